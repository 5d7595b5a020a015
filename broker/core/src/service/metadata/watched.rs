//! The metadata that clients watch: one copy of each watched topic, and one of the nodes for each listener. After a
//! change, one task compares the copies with the catalog and the leaders, so that only the watchers of those that
//! differ wake.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_machine::catalog::Catalog;
use busbar_proto::v1;
use futures::future::select_all;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{cluster::LocalNode, service::views};

/// The pause after a comparison is a millisecond for this many topics, which bounds its share of a core.
const TOPICS_PER_PAUSE_MS: usize = 100;
const PAUSE_MS_MAX: usize = 200;

/// `None` while no topic has the name.
type TopicCopy = Option<v1::Topic>;
/// `None` for the default listener.
type ListenerName = Option<Arc<str>>;

pub(super) struct Watched {
    node: Arc<LocalNode>,
    nodes: Mutex<BTreeMap<ListenerName, watch::Sender<Vec<v1::Node>>>>,
    /// All updates hold this lock, so an older state never replaces a newer one.
    topics: Mutex<BTreeMap<String, watch::Sender<TopicCopy>>>,
}

/// One watcher's handle to the nodes and to its topics.
pub(super) struct Subscription {
    watched: Arc<Watched>,
    nodes: watch::Receiver<Vec<v1::Node>>,
    topics: Vec<(String, watch::Receiver<TopicCopy>)>,
}

impl Watched {
    pub(super) fn start(node: Arc<LocalNode>) -> Arc<Self> {
        let versions = node.leaders.watch();
        let watched = Arc::new(Self { node, nodes: Mutex::default(), topics: Mutex::default() });
        watched.node.tasks.spawn("metadata watches", watched.clone().run(versions));
        watched
    }

    /// `names` must not be empty. The subscription starts with the current state.
    pub(super) fn subscribe(self: &Arc<Self>, names: &[String], listener: ListenerName) -> Subscription {
        let mut copies = self.topics.lock();
        let nodes = self.nodes.lock().entry(listener).or_insert_with(|| watch::Sender::new(Vec::new())).subscribe();

        let topics: Vec<_> = self.node.catalog.read(|catalog| {
            self.update_nodes(catalog);
            let subscribe = |name: &String| {
                let copy = copies.entry(name.clone()).or_insert_with(|| watch::Sender::new(None));
                self.update_topic(catalog, name, copy);
                (name.clone(), copy.subscribe())
            };
            names.iter().map(subscribe).collect()
        });
        Subscription { watched: self.clone(), nodes, topics }
    }

    async fn run(self: Arc<Self>, mut versions: watch::Receiver<u64>) {
        while versions.changed().await.is_ok() {
            let pause_ms = (self.update_all() / TOPICS_PER_PAUSE_MS).min(PAUSE_MS_MAX);
            if pause_ms > 0 {
                tokio::time::sleep(Duration::from_millis(pause_ms as u64)).await;
            }
        }
    }

    /// Returns the number of watched topics.
    fn update_all(&self) -> usize {
        let copies = self.topics.lock();
        if !copies.is_empty() {
            self.node.catalog.read(|catalog| {
                self.update_nodes(catalog);
                copies.iter().for_each(|(name, copy)| self.update_topic(catalog, name, copy));
            });
        }
        copies.len()
    }

    fn update_nodes(&self, catalog: &Catalog) {
        for (listener, copy) in self.nodes.lock().iter() {
            let nodes = views::nodes(&self.node, catalog, listener.as_deref());
            let is_current = *copy.borrow() == nodes;
            if !is_current {
                copy.send_replace(nodes);
            }
        }
    }

    fn update_topic(&self, catalog: &Catalog, name: &str, copy: &watch::Sender<TopicCopy>) {
        let topic = catalog.topics().by_name(name);
        let is_current = match (topic, &*copy.borrow()) {
            (Some(topic), Some(view)) => views::is_current(&self.node, catalog, topic, view),
            (topic, view) => topic.is_none() && view.is_none(),
        };
        if !is_current {
            copy.send_replace(topic.map(|topic| views::topic(&self.node, catalog, topic)));
        }
    }
}

impl Subscription {
    /// Waits for a change since the last [`Self::read`]. Cancel safe.
    pub(super) async fn changed(&mut self) {
        let any_topic = select_all(self.topics.iter_mut().map(|(_, copy)| Box::pin(copy.changed())));
        tokio::select! {
            _ = self.nodes.changed() => {}
            _ = any_topic => {}
        }
    }

    /// The topics that exist, and the nodes. The nodes are read last, so that they include the topics' replicas.
    pub(super) fn read(&mut self) -> (Vec<v1::Topic>, Vec<v1::Node>) {
        let topics = self.topics.iter_mut().filter_map(|(_, copy)| copy.borrow_and_update().clone()).collect();
        (topics, self.nodes.borrow_and_update().clone())
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut copies = self.watched.topics.lock();
        for (name, receiver) in self.topics.drain(..) {
            drop(receiver);
            if copies.get(&name).is_some_and(|copy| copy.is_closed()) {
                copies.remove(&name);
            }
        }
    }
}
