//! The state of topic watches. It is separate from `watch`, whose tasks need the `Cluster` that holds this registry.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use busbar_proto::{TopicId, v1};
use tokio::sync::{Notify, watch};
use tokio_util::sync::DropGuard;

use super::topic::TopicView;

/// The running watches by topic name. A watch stops when the last user drops its [`DropGuard`].
#[derive(Debug, Default)]
pub(super) struct WatchRegistry {
    by_name: HashMap<String, (Weak<WatchState>, Weak<DropGuard>)>,
}

impl WatchRegistry {
    /// The running watch of this topic. A watch of a deleted topic with the same name gets no new users.
    pub(super) fn find(&mut self, name: &str, id: TopicId) -> Option<(Arc<WatchState>, Arc<DropGuard>)> {
        self.by_name.retain(|_, (_, running)| running.strong_count() > 0);
        let (state, running) = self.by_name.get(name)?;
        let running = running.upgrade()?;
        let state = state.upgrade()?;
        state.follows(id).then_some((state, running))
    }

    pub(super) fn get(&self, name: &str) -> Option<Arc<WatchState>> {
        let (state, _) = self.by_name.get(name)?;
        state.upgrade()
    }

    /// The names of the first `limit` watched topics, in alphabetical order.
    pub(super) fn first_names(&self, limit: usize) -> Vec<String> {
        let running = self.by_name.iter().filter(|(_, (_, running))| running.strong_count() > 0);
        let names: BTreeSet<&String> = running.map(|(name, _)| name).collect();
        names.into_iter().take(limit).cloned().collect()
    }

    pub(super) fn insert(&mut self, state: &Arc<WatchState>, running: &Arc<DropGuard>) {
        self.by_name.insert(state.name.clone(), (Arc::downgrade(state), Arc::downgrade(running)));
    }
}

/// The state that a watch's users, stream and refresh task share.
#[derive(Debug)]
pub(super) struct WatchState {
    pub(super) name: String,
    pub(super) view: watch::Sender<TopicView>,
    /// The matched topics of a set share this.
    pub(super) refresh_requested: Arc<Notify>,
    /// A node does not know the topic, or knows another with its name. Either the node lags or the topic was deleted.
    pub(super) suspect: AtomicBool,
}

/// What a node's metadata says about the watched topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TopicLookup {
    /// The topic exists; `changed` is whether the view was updated.
    Found { changed: bool },
    /// No topic has its name, or a different one does.
    Missing,
}

impl WatchState {
    fn follows(&self, id: TopicId) -> bool {
        let view = self.view.borrow();
        view.id == id && !view.gone
    }

    pub(super) fn apply(&self, metadata: &v1::MetadataResponse) -> TopicLookup {
        match metadata.topics.iter().find(|topic| topic.name == self.name) {
            Some(topic) if self.view.borrow().is_of(topic) => {
                TopicLookup::Found { changed: self.view.send_if_modified(|view| view.merge(topic)) }
            }
            _ => TopicLookup::Missing,
        }
    }

    pub(super) fn suspect(&self) {
        self.suspect.store(true, Ordering::Release);
        self.refresh_requested.notify_one();
    }
}
