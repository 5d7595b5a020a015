//! The journals of followers that ran before the source or the target was renamed.
//!
//! A journal is named after both topics, and the source may be in another cluster, so no rename can take it along. But
//! it is linked to the target by id, and its checkpoints have the source's id.

use std::sync::Arc;

use busbar_proto::{ErrorCode, ops::TopicRole};

use super::{ShadowError, baselines::Baselines, checkpoint::Checkpoint};
use crate::{
    TopicLineage,
    admin::Admin,
    cluster::Cluster,
    patterns::scan::{Scan, Span, bounds},
};

/// Stands between the target's and the source's name in that of a journal.
pub(super) const INFIX: &str = ".from.";

/// What the followers under other names have left.
#[derive(Default)]
pub(super) struct FormerJournals {
    /// The last checkpoint of each.
    pub(super) checkpoints: Vec<(Checkpoint, Baselines)>,
    /// What their copies may call the source.
    pub(super) source_names: Vec<String>,
}

impl FormerJournals {
    /// Reads the target's journals, apart from the follower's `own`, and keeps those of this source.
    pub(super) async fn find(
        cluster: &Arc<Cluster>,
        target: &str,
        own: &str,
        source: &TopicLineage,
    ) -> Result<Self, ShadowError> {
        let mut found = Self::default();
        for link in Admin::new(cluster.clone()).topic_links_of(target).await? {
            let journal = link.topic.as_str();
            if link.role() != TopicRole::Journal || link.owner != target || journal == own || !journal.contains(INFIX) {
                continue;
            }

            let last = match last_checkpoint(cluster, journal).await {
                // It belongs to another team's follower.
                Err(ShadowError::Read(error)) if error.error_code() == Some(ErrorCode::PermissionDenied) => None,
                last => last?,
            };
            if let Some(last) = last.filter(|(saved, _)| source.includes(saved.source.topic)) {
                found.checkpoints.push(last);
                // Either topic's name may contain the infix too.
                let names = journal.match_indices(INFIX).map(|(at, _)| journal[at + INFIX.len()..].to_owned());
                found.source_names.extend(names);
            }
        }
        Ok(found)
    }
}

async fn last_checkpoint(
    cluster: &Arc<Cluster>,
    journal: &str,
) -> Result<Option<(Checkpoint, Baselines)>, ShadowError> {
    let (spans, _) = bounds(cluster, journal).await?;
    let last = spans.first().map(|span| Span { from: span.from.max(span.to.saturating_sub(1)), ..*span });
    let Some(record) = Scan::<ShadowError>::new(cluster, journal, last).next().await? else { return Ok(None) };
    Ok(Checkpoint::parse(record.value()).map(|saved| {
        let baselines = Baselines::read(&record, &saved);
        (saved, baselines)
    }))
}
