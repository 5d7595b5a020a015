//! Counts what a replay would publish.
//!
//! Compacted targets are named because a replayed record becomes the value of its key there.

use futures::future::BoxFuture;

use super::{
    DeadLetterError, DeadLetterFilter, DeadLetters, GroupReplay, ReplayReport,
    audience::Audience,
    survey::Survey,
    target::{Target, only_letter},
};
use crate::{
    admin::Admin,
    cluster::{staleness::Staleness, topic::TopicView},
};

impl DeadLetters {
    /// A dry run of [`Self::replay`], which counts the selected dead letters and names the compacted targets. The replay
    /// itself may leave out more, because only the replay checks each record against its target's limits.
    ///
    /// # Errors
    /// The dead letters can't be read, or the replay would be [incomplete](DeadLetterError::Incomplete).
    pub async fn plan_replay(
        &self,
        filter: DeadLetterFilter,
        to: Option<String>,
    ) -> Result<ReplayReport, DeadLetterError> {
        plan(self, filter, Target::topic_or_group(to)).await
    }

    /// A dry run of [`Self::republish`], with the limits of [`Self::plan_replay`].
    ///
    /// # Errors
    /// As [`Self::plan_replay`].
    pub async fn plan_republish(&self, filter: DeadLetterFilter) -> Result<ReplayReport, DeadLetterError> {
        plan(self, filter, Target::Origin).await
    }

    /// A dry run of [`Self::replay_to_group`], with the limits of [`Self::plan_replay`].
    ///
    /// # Errors
    /// As [`Self::plan_replay`].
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
        let mut audience = Audience::open(&dead.cluster, is_dry_run).await?;
        let history = dead.history().await?;
        let mut letters = dead.read_with(history.clone(), filter).await?;
        let mut survey = Survey::new(dead, &target, history, letters.selection());
        let mut report = ReplayReport::default();
        while let Some(letter) = letters.next().await? {
            if let Some(omission) = survey.omission(&letter).await? {
                omission.count_in(&mut report);
                continue;
            }
            let Some(topic) = audience.admit(&target, &letter, &mut report).await? else { continue };
            survey.note_published(&letter);
            audience.note(&topic, &survey.failed_groups(&letter));
            *report.to.entry(topic).or_default() += 1;
        }
        report.others = letters.non_dead_letters();
        report.ends = letters.ends;

        let admin = Admin::new(dead.cluster.clone());
        for topic in Staleness::allow(admin.list_topics()).await? {
            if report.to.contains_key(&topic.name) && TopicView::new(&topic).is_some_and(|view| view.compacted) {
                report.compacted.insert(topic.name);
            }
        }
        audience.report(report).await
    })
}
