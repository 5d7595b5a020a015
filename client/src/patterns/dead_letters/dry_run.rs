//! Counts what a replay would publish.
//!
//! In the report, `left_out` counts the dead letters that lack the original's value, and `homeless` those without a
//! usable target. Compacted targets are named because a replayed record would overwrite a newer value of its key there.

use busbar_proto::{TopicName, limits::TOPICS_MAX};
use futures::future::BoxFuture;

use super::{
    DeadLetterError, DeadLetterFilter, DeadLetters, GroupReplay, ReplayReport,
    audience::Audience,
    target::{Target, only_letter},
};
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
        plan(self, filter, Target::topic_or_origin(to)).await
    }

    /// A dry run of [`Self::replay_to_group`], with the limits of [`Self::plan_replay`].
    ///
    /// # Errors
    /// The dead letters can't be read, or the replay would be refused.
    pub async fn plan_replay_to_group(
        &self,
        filter: DeadLetterFilter,
        options: GroupReplay,
    ) -> Result<ReplayReport, DeadLetterError> {
        plan(self, filter, Target::Group(options)).await
    }
}

fn plan(
    dead: &DeadLetters,
    filter: DeadLetterFilter,
    target: Target,
) -> BoxFuture<'_, Result<ReplayReport, DeadLetterError>> {
    Box::pin(async move {
        if target.corrected_value().is_some() {
            only_letter(dead.read(filter.clone()).await?).await?;
        }

        let is_dry_run = true;
        let mut audience = Audience::new(dead.cluster.clone(), is_dry_run);
        let mut letters = dead.read(filter).await?;
        let mut report = ReplayReport::default();
        while let Some(letter) = letters.next().await? {
            if !letter.metadata().is_replayable() {
                report.left_out += 1;
                continue;
            }
            let Some(topic) = audience.admit(&target, letter.metadata(), &mut report).await? else { continue };

            // A forged dead letter may name anything as its topic.
            let has_room = report.to.len() < TOPICS_MAX || report.to.contains_key(&topic);
            if has_room && topic.parse::<TopicName>().is_ok() {
                audience.note(&topic, letter.metadata());
                *report.to.entry(topic).or_default() += 1;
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
        audience.report(report).await
    })
}
