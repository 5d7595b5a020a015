//! The topics that a client's [`Keys`](super::Keys) have open. All calls for a topic share its watch, its queues and
//! its producer ids.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use busbar_proto::{PartitionId, filter::DigestNames, partition_of_key};
use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    gather::Queue,
    leader::Leader,
    producers::{ProducerIds, ProducerPool},
    read::Read,
    update::UpdateCache,
    write::Attempt,
};
use crate::{
    cluster::{Cluster, watch::TopicWatch},
    error::ClientError,
    producer::{Confirmations, Role, TimeChecks, TimeWarnings},
};

/// A topic without a call for this long is closed when another is opened.
const IDLE_TIME: Duration = Duration::from_secs(300);

type Opening = BoxFuture<'static, Result<Arc<Topic>, ClientError>>;

pub(crate) struct KeyTopics {
    pub(super) cluster: Arc<Cluster>,
    pub(super) updates: UpdateCache,
    by_name: Mutex<BTreeMap<Arc<str>, Entry>>,
}

enum Entry {
    /// Ends when its last caller is dropped.
    Opening(WeakShared<Opening>),
    Open {
        topic: Arc<Topic>,
        used_at: Instant,
    },
}

impl KeyTopics {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        Self { cluster, updates: UpdateCache::default(), by_name: Mutex::default() }
    }

    /// The topic that has this name, unless it is closed or deleted.
    pub(super) fn get(&self, name: &str) -> Option<Arc<Topic>> {
        let now = self.cluster.env.now();
        let mut by_name = self.by_name.lock();
        let Entry::Open { topic, used_at } = by_name.get_mut(name)? else { return None };
        *used_at = now;
        (!topic.is_gone()).then(|| topic.clone())
    }

    /// Opens a topic. Concurrent callers share one attempt. Cancel safe.
    pub(super) async fn open(&self, name: &Arc<str>) -> Result<Arc<Topic>, ClientError> {
        let opening = self.join_opening(name);
        let opened = opening.await;

        let used_at = self.cluster.env.now();
        let mut by_name = self.by_name.lock();
        match (by_name.get(name), &opened) {
            (Some(Entry::Open { topic, .. }), _) if !topic.is_gone() => return Ok(topic.clone()),
            (_, Ok(topic)) => by_name.insert(name.clone(), Entry::Open { topic: topic.clone(), used_at }),
            (_, Err(_)) => by_name.remove(name),
        };
        opened
    }

    fn join_opening(&self, name: &Arc<str>) -> Shared<Opening> {
        let mut by_name = self.by_name.lock();
        if let Some(Entry::Opening(opening)) = by_name.get(name)
            && let Some(opening) = opening.upgrade()
        {
            return opening;
        }

        let now = self.cluster.env.now();
        by_name.retain(|_, entry| match entry {
            Entry::Opening(opening) => opening.upgrade().is_some(),
            Entry::Open { topic, used_at } => now < *used_at + IDLE_TIME && !topic.is_gone(),
        });

        let opening = Topic::open(self.cluster.clone(), name.clone()).boxed().shared();
        if let Some(weak) = opening.downgrade() {
            by_name.entry(name.clone()).or_insert(Entry::Opening(weak));
        }
        opening
    }
}

impl fmt::Debug for KeyTopics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyTopics").finish_non_exhaustive()
    }
}

/// One topic id. A topic with a key index can't grow, so its partitions are fixed.
pub(super) struct Topic {
    pub(super) cluster: Arc<Cluster>,
    pub(super) watch: Arc<TopicWatch>,
    pub(super) producer_ids: ProducerIds,
    pub(super) digest: DigestNames,
    partitions: Vec<OnceLock<Box<Partition>>>,
    confirmations: Mutex<Confirmations>,
    time_warnings: TimeWarnings,
}

/// The state of a partition that has had a call.
pub(super) struct Partition {
    pub(super) leader: Leader,
    pub(super) producers: ProducerPool,
    pub(super) writes: Queue<Attempt>,
    pub(super) gets: Queue<Read>,
    pub(super) versions: Queue<Read>,
}

impl Topic {
    async fn open(cluster: Arc<Cluster>, name: Arc<str>) -> Result<Arc<Self>, ClientError> {
        let watch = TopicWatch::open(&cluster, &name).await?;
        let count = watch.view().partitions();
        Ok(Arc::new(Self {
            cluster,
            watch,
            producer_ids: ProducerIds::default(),
            digest: DigestNames::default(),
            partitions: (0..count).map(|_| OnceLock::new()).collect(),
            confirmations: Mutex::default(),
            time_warnings: TimeWarnings::default(),
        }))
    }

    pub(super) fn is_gone(&self) -> bool {
        self.watch.view().gone
    }

    pub(super) fn partition_id(&self, key: &[u8]) -> PartitionId {
        partition_of_key(key, self.partitions.len() as u32)
    }

    pub(super) fn partition(&self, key: &[u8]) -> &Partition {
        let id = self.partition_id(key);
        self.partitions[id.get() as usize].get_or_init(|| {
            let leader = Leader::new(self.cluster.clone(), self.watch.clone(), id);
            Box::new(Partition {
                producers: ProducerPool::default(),
                writes: Queue::new(leader.clone()),
                gets: Queue::new(leader.clone()),
                versions: Queue::new(leader.clone()),
                leader,
            })
        })
    }

    pub(super) fn time_checks(&self) -> TimeChecks<'_> {
        TimeChecks {
            cluster: &self.cluster,
            topic: &self.watch,
            role: Role::Application,
            confirmations: &self.confirmations,
            warnings: &self.time_warnings,
        }
    }
}
