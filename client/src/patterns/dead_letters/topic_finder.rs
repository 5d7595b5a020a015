//! Finds the topic that a dead letter or a journal entry names by its id.
//!
//! The name beside the id is only a hint, because the topic may have been renamed, and another may have taken its name.
//! A restore from the bucket gives a topic a new id, and the topic's lineage then lists the earlier one.
//!
//! Invariant: a topic that is found has the id, or was restored from the topic that had it.

use std::{collections::BTreeMap, sync::Arc};

use busbar_proto::{Reason, TopicId, TopicName, derived::ReplayTopic};
use futures::future::BoxFuture;

use super::{candidate::key_hash, originals::is_denied};
use crate::{
    TopicLineage,
    admin::Admin,
    cluster::{Cluster, staleness::Staleness},
    error::ClientError,
    missing_topic,
};

/// A publisher of dead letters chooses the ids in them, so only this many results are remembered.
const RESULTS_MAX: usize = 1024;
/// Only this many owners of a shared dead-letter topic are asked for their lineage.
const OWNERS_MAX: usize = 64;

/// What has become of a topic.
#[derive(Clone, Debug)]
pub(super) enum Whereabouts {
    /// The topic, or the one that was restored from it, has this name now.
    Found { name: String, lineage: TopicLineage },
    /// The caller may not describe the stored name, and sees the topic under no other.
    Hidden,
    /// No topic that the caller sees has or had the id.
    Deleted { is_name_reused: bool },
}

/// Finds topics for the records of one dead-letter topic and of its journal.
#[derive(Debug)]
pub(super) struct TopicFinder {
    cluster: Arc<Cluster>,
    dead_letters: String,
    /// By the id and the hash of the name.
    results: BTreeMap<(TopicId, u128), Whereabouts>,
    /// The names of the dead-letter topic's owners, once they are needed.
    owners: Option<Vec<String>>,
    /// The names of all topics. They are listed only if a stored name does not lead to the stored id.
    names: Option<BTreeMap<TopicId, String>>,
}

impl TopicFinder {
    pub(super) fn new(cluster: &Arc<Cluster>, dead_letters: &str) -> Self {
        let dead_letters = dead_letters.to_owned();
        Self { cluster: cluster.clone(), dead_letters, results: BTreeMap::new(), owners: None, names: None }
    }

    /// Finds the topic that had this name and id. Cancel safe.
    pub(super) async fn find(&mut self, name: &str, id: TopicId) -> Result<Whereabouts, ClientError> {
        let key = (id, key_hash(name.as_bytes()));
        if let Some(known) = self.results.get(&key) {
            return Ok(known.clone());
        }

        let found = self.search(name, id).await?;
        if self.results.len() >= RESULTS_MAX {
            self.results.clear();
        }
        self.results.insert(key, found.clone());
        Ok(found)
    }

    fn search<'a>(&'a mut self, name: &'a str, id: TopicId) -> BoxFuture<'a, Result<Whereabouts, ClientError>> {
        Box::pin(async move {
            let named = self.id_of(name).await?;
            let holder = if named == Ok(Some(id)) { Some(name.to_owned()) } else { self.name_of(id).await? };

            // A topic can be restored beside its source. The dead letters that were restored with it then belong to
            // the restored topic, so an owner of the dead letters comes before another topic that has the id.
            let relatives = self.relatives_like(name).await?;
            if holder.as_ref().is_none_or(|holder| !relatives.contains(holder)) {
                for relative in relatives.iter().take(OWNERS_MAX) {
                    if let Ok(Some(current)) = self.id_of(relative).await?
                        && let Some(found) = self.if_heir(relative, current, id).await?
                    {
                        return Ok(found);
                    }
                }
            }
            if let Some(name) = holder {
                return Ok(Whereabouts::Found { name, lineage: TopicLineage::new(id, Vec::new()) });
            }

            match named {
                Err(Denied) => Ok(Whereabouts::Hidden),
                Ok(None) => Ok(Whereabouts::Deleted { is_name_reused: false }),
                Ok(Some(current)) => {
                    let restored = self.if_heir(name, current, id).await?;
                    Ok(restored.unwrap_or(Whereabouts::Deleted { is_name_reused: true }))
                }
            }
        })
    }

    /// The owners of the dead-letter topic or, if `name` is that of a replay topic, their replay topics for that group.
    async fn relatives_like(&mut self, name: &str) -> Result<Vec<String>, ClientError> {
        if self.owners.is_none() {
            let admin = Admin::new(self.cluster.clone());
            let links = Staleness::allow(admin.topic_owners(&self.dead_letters)).await?;
            self.owners = Some(links.into_iter().map(|link| link.owner).filter(|owner| !owner.is_empty()).collect());
        }

        let owners = self.owners.iter().flatten();
        let Some(ReplayTopic { group, .. }) = ReplayTopic::of(name) else { return Ok(owners.cloned().collect()) };
        let names = owners.filter_map(|origin| ReplayTopic { origin, group }.name().ok());
        Ok(names.map(|name| name.to_string()).collect())
    }

    /// The topic `name`, whose id is `current`, if it has or had the id `wanted`.
    async fn if_heir(&self, name: &str, current: TopicId, wanted: TopicId) -> Result<Option<Whereabouts>, ClientError> {
        let lineage = if current == wanted {
            TopicLineage::new(current, Vec::new())
        } else {
            TopicLineage::fetch(&self.cluster, current).await?
        };
        Ok(lineage.includes(wanted).then(|| Whereabouts::Found { name: name.to_owned(), lineage }))
    }

    /// The id of the topic that has this name now. A forged dead letter may have any text as a name.
    async fn id_of(&self, name: &str) -> Result<Result<Option<TopicId>, Denied>, ClientError> {
        if name.parse::<TopicName>().is_err() {
            return Ok(Ok(None));
        }

        match Staleness::allow(missing_topic::metadata(&self.cluster, name)).await {
            Ok(found) => {
                let topic = found.topics.iter().find(|topic| topic.name == name);
                Ok(Ok(topic.and_then(|topic| TopicId::from_slice(&topic.id))))
            }
            Err(error) if is_denied(&error) => Ok(Err(Denied)),
            Err(error) if error.reason() == Some(Reason::UnknownTopic) => Ok(Ok(None)),
            Err(error) => Err(error),
        }
    }

    async fn name_of(&mut self, id: TopicId) -> Result<Option<String>, ClientError> {
        if self.names.is_none() {
            let topics = Admin::new(self.cluster.clone()).list_topics().await?;
            let names = topics.into_iter().filter_map(|topic| Some((TopicId::from_slice(&topic.id)?, topic.name)));
            self.names = Some(names.collect());
        }
        Ok(self.names.as_ref().and_then(|names| names.get(&id)).cloned())
    }
}

/// The caller may not describe a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Denied;
