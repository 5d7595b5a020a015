//! Counts what a replay would publish.
//!
//! A replay republishes dead letters to their original topic, or to the topic `to`. In the report, `left_out` counts
//! the dead letters that lack the original's value, and `homeless` those without a usable target. Compacted targets are
//! named because a replayed record would overwrite a newer value of its key there.

use busbar_proto::{TopicName, limits::TOPICS_MAX};
use futures::future::BoxFuture;

use super::{DeadLetterError, DeadLetterFilter, DeadLetters, ReplayReport};
use crate::{
    admin::Admin,
    cluster::{staleness::Staleness, topic::TopicView},
};

impl DeadLetters {
    /// A dry run of [`Self::replay`], which counts the selected dead letters and names the compacted targets. The replay
    /// itself may leave out more, because only the replay checks each record against its target and its original.
    ///
    /// # Errors
    /// The dead letters can't be read.
    pub async fn plan_replay(
        &self,
        filter: DeadLetterFilter,
        to: Option<String>,
    ) -> Result<ReplayReport, DeadLetterError> {
        plan(self, filter, to).await
    }
}

fn plan(
    dead: &DeadLetters,
    filter: DeadLetterFilter,
    to: Option<String>,
) -> BoxFuture<'_, Result<ReplayReport, DeadLetterError>> {
    Box::pin(async move {
        let mut letters = dead.read(filter).await?;
        let mut report = ReplayReport::default();
        while let Some(letter) = letters.next().await? {
            let target = to.as_ref().unwrap_or(&letter.metadata().topic);
            // A forged dead letter may name anything as its topic.
            let has_room = report.to.len() < TOPICS_MAX || report.to.contains_key(target);
            if !letter.metadata().is_replayable() {
                report.left_out += 1;
            } else if has_room && target.parse::<TopicName>().is_ok() {
                *report.to.entry(target.clone()).or_default() += 1;
            } else {
                report.homeless += 1;
            }
        }
        report.others = letters.non_dead_letters();

        let admin = Admin::new(dead.cluster.clone());
        for topic in Staleness::allow(admin.list_topics()).await? {
            if report.to.contains_key(&topic.name) && TopicView::new(&topic).is_some_and(|view| view.compacted) {
                report.compacted.insert(topic.name);
            }
        }
        Ok(report)
    })
}
