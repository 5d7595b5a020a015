//! Watches the topics that patterns match, however many they are, with one stream. The broker does the matching.
//!
//! Invariant: only a response of the newest known catalog adds or removes a topic, so a node that lags does neither. A
//! topic that leaves the set is marked as gone first. If it returns, it has a new [`TopicWatch`]. A renamed topic
//! leaves and returns in one step.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicBool},
};

use busbar_proto::{
    ErrorCode, Reason, Refusal, TopicId, TopicSelection,
    backoff::Backoff,
    limits,
    ops::{WatchTopicsRequest, WatchTopicsResponse, topics_client::TopicsClient},
    v1,
};
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::sync::{Notify, watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Response, Status, Streaming};

use super::{
    TopicWatch,
    refresh::{DELAY_MAX, DELAY_MIN, RESPONSE_TIMEOUT},
    stream::{Source, WatchStream},
};
use crate::{
    cluster::{
        Cluster,
        channel::Channel,
        error::ClientError,
        policies::{self, ClientPolicies, PolicyStore},
        topic::TopicView,
        watch_state::WatchState,
    },
    runtime::task::Kind,
};

/// The topics that a selection's patterns match, which are kept current until the set is dropped.
#[derive(Debug)]
pub(crate) struct TopicSet {
    state: Arc<SetState>,
    /// The topics that were left out at the start, because they are hidden from patterns.
    pub(crate) hidden: Vec<String>,
    _running: DropGuard,
}

/// The topics of a set at one time.
#[derive(Debug, Default)]
pub(crate) struct Matches {
    topics: BTreeMap<TopicId, Arc<TopicWatch>>,
    catalog_version: u64,
}

#[derive(Debug)]
struct SetState {
    request: WatchTopicsRequest,
    /// The patterns, for the log.
    name: String,
    matches: watch::Sender<Matches>,
    refresh_requested: Arc<Notify>,
    policies: watch::Receiver<ClientPolicies>,
}

impl TopicSet {
    /// Starts to watch the patterns of `selection`; `None` if it has none. When `open` returns, the set has each topic
    /// that was created before the call, and the client has the cluster's policies.
    ///
    /// # Errors
    /// No broker responds.
    pub(crate) async fn open(
        cluster: &Arc<Cluster>,
        selection: &TopicSelection,
    ) -> Result<Option<Arc<Self>>, ClientError> {
        if !selection.has_patterns() {
            return Ok(None);
        }

        cluster.check_connected().await?;
        let mut request = WatchTopicsRequest::default();
        request.topics = selection.texts();
        let state = Arc::new(SetState {
            name: request.topics.join(" "),
            request,
            matches: watch::Sender::default(),
            refresh_requested: Arc::default(),
            policies: PolicyStore::start(cluster),
        });

        let hidden = state.catch_up(cluster).await?;
        policies::wait_loaded(cluster).await?;

        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let stream = WatchStream { cluster: cluster.clone(), source: state.clone() };
        let refresh = state.clone().refresh(cluster.clone());
        cluster.tasks.spawn(Kind::TopicWatch, async move {
            tokio::select! { () = stopped.cancelled() => {}, () = stream.run() => {}, () = refresh => {} }
        });
        Ok(Some(Arc::new(Self { state, hidden, _running: stop.drop_guard() })))
    }

    /// Returns once the set has each topic that was created before the call.
    ///
    /// # Errors
    /// No broker responds.
    pub(crate) async fn catch_up(&self, cluster: &Arc<Cluster>) -> Result<(), ClientError> {
        self.state.catch_up(cluster).await.map(drop)
    }

    /// The selection's names, patterns and exclusions.
    pub(crate) fn texts(&self) -> &[String] {
        &self.state.request.topics
    }

    /// The topics that match now.
    pub(crate) fn topics(&self) -> Vec<Arc<TopicWatch>> {
        self.state.matches.borrow().topics.values().cloned().collect()
    }

    pub(crate) fn get(&self, id: TopicId) -> Option<Arc<TopicWatch>> {
        self.state.matches.borrow().topics.get(&id).cloned()
    }

    /// A receiver that is notified when a topic enters or leaves the set.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Matches> {
        self.state.matches.subscribe()
    }

    /// Whether a refusal about a matched topic may only mean that the topic has left its set, which is no error.
    pub(crate) fn may_have_left(refusal: &Refusal) -> bool {
        refusal.reason == Reason::UnknownTopic || refusal.error_code() == Some(ErrorCode::PermissionDenied)
    }

    /// Requests a refresh from all nodes, because another node knows a topic that the set lacks.
    pub(crate) fn request_refresh(&self) {
        self.state.refresh_requested.notify_one();
    }
}

impl SetState {
    /// Returns the names of the hidden topics.
    async fn catch_up(&self, cluster: &Arc<Cluster>) -> Result<Vec<String>, ClientError> {
        let call = cluster.repeatable("match the topics");
        let mut first = cluster.call(call, |channel| self.first_response(channel)).await?;
        let hidden = std::mem::take(&mut first.hidden);
        self.update(cluster, first);
        Ok(hidden)
    }

    fn first_response(&self, channel: Channel) -> BoxFuture<'static, Result<Response<WatchTopicsResponse>, Status>> {
        let opening = self.open(channel);
        Box::pin(async move {
            let first = opening.await?.into_inner().message().await?;
            first.map(Response::new).ok_or_else(|| Status::unavailable("the node has closed the stream"))
        })
    }

    /// Asks all nodes whenever a topic's user suspects its leaders, because the stream's node may be cut off.
    async fn refresh(self: Arc<Self>, cluster: Arc<Cluster>) {
        let mut backoff = Backoff::new(DELAY_MIN, DELAY_MAX);
        loop {
            self.refresh_requested.notified().await;
            let mut pending = FuturesUnordered::new();
            for address in cluster.members() {
                if let Ok(channel) = cluster.pool.metadata_channel(&address) {
                    pending.push(crate::time::timeout(RESPONSE_TIMEOUT, self.first_response(channel)));
                }
            }

            while let Some(response) = pending.next().await {
                let Ok(Ok(response)) = response.map(|it| it.map(Response::into_inner)) else { continue };
                let metadata = response.metadata.unwrap_or_default();
                cluster.learn_addresses(&metadata.nodes);
                if self.apply(response.catalog_version, &metadata.topics) {
                    backoff.reset();
                }
            }
            crate::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Merges one node's response. Returns whether anything has changed.
    fn apply(&self, catalog_version: u64, topics: &[v1::Topic]) -> bool {
        let listed: BTreeMap<TopicId, &v1::Topic> =
            topics.iter().filter_map(|topic| Some((TopicId::from_slice(&topic.id)?, topic))).collect();

        let mut has_view_changed = false;
        let has_set_changed = self.matches.send_if_modified(|matches| {
            for (id, topic) in &listed {
                if let Some(known) = matches.topics.get(id) {
                    has_view_changed |= known.state.view.send_if_modified(|view| view.merge(topic));
                }
            }
            if catalog_version < matches.catalog_version {
                return false;
            }
            matches.catalog_version = catalog_version;
            self.replace_topics(&mut matches.topics, &listed)
        });
        has_view_changed || has_set_changed
    }

    /// Makes `known` have exactly the `listed` topics. Returns whether a topic has entered or left.
    fn replace_topics(
        &self,
        known: &mut BTreeMap<TopicId, Arc<TopicWatch>>,
        listed: &BTreeMap<TopicId, &v1::Topic>,
    ) -> bool {
        let mut has_changed = false;
        for (_, left) in known.extract_if(.., |id, watch| listed.get(id).is_none_or(|it| *it.name != *watch.name)) {
            left.state.view.send_if_modified(TopicView::mark_deleted);
            has_changed = true;
        }

        for (id, topic) in listed {
            if !known.contains_key(id)
                && let Some(watch) = self.watch_of(topic)
            {
                known.insert(*id, watch);
                has_changed = true;
            }
        }
        has_changed
    }

    fn watch_of(&self, topic: &v1::Topic) -> Option<Arc<TopicWatch>> {
        let mut view = TopicView::new(topic)?;
        view.is_matched = true;
        let state = Arc::new(WatchState {
            name: topic.name.clone(),
            view: watch::Sender::new(view),
            refresh_requested: self.refresh_requested.clone(),
            suspect: AtomicBool::new(false),
        });
        let name = topic.name.as_str().into();
        Some(Arc::new(TopicWatch { name, state, _running: None, _policies: self.policies.clone() }))
    }
}

impl Source for SetState {
    type Update = WatchTopicsResponse;

    fn name(&self) -> &str {
        &self.name
    }

    fn open(&self, channel: Channel) -> BoxFuture<'static, Result<Response<Streaming<Self::Update>>, Status>> {
        let mut stub = TopicsClient::new(channel).max_decoding_message_size(limits::MESSAGE_BYTES_MAX);
        let request = self.request.clone();
        Box::pin(async move { stub.watch_topics(request).await })
    }

    fn update(&self, cluster: &Cluster, response: Self::Update) {
        let metadata = response.metadata.unwrap_or_default();
        cluster.learn(&metadata.nodes);
        self.apply(response.catalog_version, &metadata.topics);
    }
}
