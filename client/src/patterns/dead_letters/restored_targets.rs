//! Finds out whether the records of a replay have survived a restore of their target topic.
//!
//! The replay journal notes where the republished records end. A restore from the bucket gives the target a new id and
//! may lose the newest records. The target's lineage lists the earlier ids, and up to which offsets their records have
//! survived.

use std::{collections::BTreeMap, sync::Arc};

use busbar_proto::Reason;

use super::{journal::STORED_HEADER, originals::is_denied};
use crate::{
    TopicLineage,
    cluster::Cluster,
    consumer::ConsumedRecord,
    error::ClientError,
    patterns::{
        positions::Positions,
        scan::{bounds, id_of},
    },
};

/// The target topics of one journal. Each topic is looked up once.
pub(super) struct RestoredTargets<'a> {
    cluster: &'a Arc<Cluster>,
    lineages: BTreeMap<String, Option<TopicLineage>>,
}

impl<'a> RestoredTargets<'a> {
    pub(super) fn new(cluster: &'a Arc<Cluster>) -> Self {
        Self { cluster, lineages: BTreeMap::new() }
    }

    /// Whether `target` was restored without some records of the entry that the journal's record `closing` closes.
    pub(super) async fn has_lost_records(
        &mut self,
        target: &str,
        closing: &ConsumedRecord,
    ) -> Result<bool, ClientError> {
        let Some(stored) = stored_ends(closing) else { return Ok(false) };

        if !self.lineages.contains_key(target) {
            let lineage = self.fetch_lineage(target).await?;
            self.lineages.insert(target.to_owned(), lineage);
        }

        // A finished replay stays finished if an unrelated topic has taken the target's name.
        let lineage = self.lineages[target].as_ref().filter(|lineage| lineage.includes(stored.topic));
        Ok(lineage.is_some_and(|lineage| stored.exceed(lineage)))
    }

    /// `None` if the topic is missing or hidden from the caller, who then can't replay to that topic either.
    async fn fetch_lineage(&self, target: &str) -> Result<Option<TopicLineage>, ClientError> {
        match bounds(self.cluster, target).await {
            Ok((_, described)) => TopicLineage::fetch(self.cluster, id_of(&described)?).await.map(Some),
            Err(error) if error.reason() == Some(Reason::UnknownTopic) || is_denied(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// `None` without the header, which the stored journals of releases before 0.5.0 lack.
fn stored_ends(record: &ConsumedRecord) -> Option<Positions> {
    let header = record.header(STORED_HEADER)?;
    let (topic, offsets) = std::str::from_utf8(header).ok()?.split_once(' ')?;
    Positions::parse(topic, offsets)
}
