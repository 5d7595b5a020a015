//! The queue's replay topics. A leader names those that a request for records lacks, so a queue without replays pays
//! nothing for them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_proto::{TopicId, derived::ReplayTopic, ops};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{
    cluster::{Cluster, watch::TopicWatch},
    runtime::task::Kind,
};

/// How long a call without records waits for its lookups. A lookup that fails takes as long, or its caller would spin.
const LOOKUP_WAIT: Duration = Duration::from_millis(300);

#[derive(Debug, Default)]
pub(crate) struct ReplayTopics(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    by_name: BTreeMap<Arc<str>, Entry>,
    /// Counts the topics that have become readable.
    additions: u64,
}

#[derive(Debug)]
struct Entry {
    watch: Arc<TopicWatch>,
    /// Unset after a refusal, until a leader names the topic again. The entry stays for the calls in flight.
    is_readable: bool,
}

impl ReplayTopics {
    /// The readable replay topics of `origins`.
    pub(crate) fn of(&self, origins: &[Arc<TopicWatch>]) -> Vec<Arc<TopicWatch>> {
        let is_wanted = |replays: ReplayTopic<'_>| origins.iter().any(|origin| *origin.name == *replays.origin);
        let mut topics = self.readable();
        topics.retain(|topic| ReplayTopic::of(&topic.name).is_some_and(is_wanted));
        topics
    }

    fn readable(&self) -> Vec<Arc<TopicWatch>> {
        let state = self.0.lock();
        let entries = state.by_name.values().filter(|entry| entry.is_readable && !entry.watch.view().gone);
        entries.map(|entry| entry.watch.clone()).collect()
    }

    /// Changes whenever [`Self::of`] may have another topic.
    pub(crate) fn additions(&self) -> u64 {
        self.0.lock().additions
    }

    pub(super) fn get(&self, id: TopicId) -> Option<Arc<TopicWatch>> {
        self.0.lock().by_name.values().find(|entry| entry.watch.view().id == id).map(|entry| entry.watch.clone())
    }

    /// Stops leasing from a topic that was deleted or denied. Returns whether it is a replay topic.
    pub(super) fn suspend(&self, id: TopicId) -> bool {
        let mut state = self.0.lock();
        let Some(entry) = state.by_name.values_mut().find(|entry| entry.watch.view().id == id) else { return false };
        entry.is_readable = false;
        true
    }

    /// Makes a request ask for the topics that are not known yet.
    pub(super) fn ask_in(&self, request: &mut ops::LeaseRequest) {
        let id_of = |topic: &Arc<TopicWatch>| Bytes::copy_from_slice(topic.view().id.as_bytes());
        request.reads_replay_topics = true;
        request.known_replay_topics = self.readable().iter().map(id_of).collect();
    }

    /// Looks up the topics that a response names. Leased records don't wait for that.
    pub(super) async fn learn(self: &Arc<Self>, cluster: &Arc<Cluster>, response: &ops::LeaseResponse) {
        if response.new_replay_topics.is_empty() {
            return;
        }

        let (done, finished) = oneshot::channel::<()>();
        let lookup = self.clone().look_up(cluster.clone(), response.new_replay_topics.clone());
        cluster.tasks.spawn(Kind::QueueCall, async move {
            lookup.await;
            drop(done);
        });
        if response.leased.is_empty() {
            drop(crate::time::timeout(LOOKUP_WAIT, finished).await);
        }
    }

    async fn look_up(self: Arc<Self>, cluster: Arc<Cluster>, names: Vec<String>) {
        for name in names {
            match TopicWatch::open(&cluster, &name).await {
                Ok(watch) => {
                    let mut state = self.0.lock();
                    state.by_name.insert(watch.name.clone(), Entry { watch, is_readable: true });
                    state.additions += 1;
                }
                Err(error) => {
                    tracing::debug!(topic = name, %error, "cannot read the replay topic yet");
                    crate::time::sleep(LOOKUP_WAIT).await;
                }
            }
        }
    }
}
