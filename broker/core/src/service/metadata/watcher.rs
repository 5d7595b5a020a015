//! One client's watch of metadata.
//!
//! Invariant: each response differs from the one before it, and has a higher version.
//!
//! The version is a counter that all watches of this node share. The node raises the counter after the catalog or the
//! leaders have changed, and `notify_watchers` raises it on demand.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

use busbar_machine::catalog::Acls;
use busbar_proto::{Refusal, v1};
use tokio::sync::watch;

use super::{MetadataHandler, access_to, watched::Subscription};
use crate::service::{RequestContext, authorization::topics::is_visible};

/// The most topics that one watch subscribes to by name, which bounds its memory.
const SUBSCRIBED_TOPICS_MAX: usize = 16;

pub(super) struct Watcher {
    handler: MetadataHandler,
    context: RequestContext,
    topics: Vec<String>,
    source: Source,
    /// The rules decide which topics the caller sees.
    rules: watch::Receiver<Arc<Acls>>,
    /// The hash and the version of the last response. A copy of it could take megabytes.
    last: Option<(u64, u64)>,
}

enum Source {
    Named(Subscription),
    /// A watch of many or all topics looks at them after every change.
    Any(watch::Receiver<u64>),
}

impl Watcher {
    pub(super) fn new(handler: MetadataHandler, context: RequestContext, topics: Vec<String>) -> Self {
        let source = match topics.len() {
            1..=SUBSCRIBED_TOPICS_MAX => Source::Named(handler.watched.subscribe(&topics, context.listener.clone())),
            _ => Source::Any(handler.node.leaders.watch()),
        };
        let mut rules = handler.authorizer.watch_rules();
        // For the first response.
        rules.mark_changed();
        Self { handler, context, topics, source, rules, last: None }
    }

    /// Waits until the caller's view of the metadata differs from the last response, and returns the new view.
    pub(super) async fn next_response(&mut self) -> Result<v1::MetadataResponse, Refusal> {
        loop {
            self.wait_for_change().await?;
            let mut response = self.read()?;

            let hash = hash_of(&response);
            if let Some((last_hash, last_version)) = self.last {
                if hash == last_hash {
                    continue;
                }
                // The metadata has changed, but the node has not raised its version yet. Raise the version now, so that
                // two different responses never share one.
                if response.version == last_version {
                    self.handler.node.leaders.notify_watchers();
                    response.version += 1;
                }
            }
            self.last = Some((hash, response.version));
            return Ok(response);
        }
    }

    async fn wait_for_change(&mut self) -> Result<(), Refusal> {
        let access = access_to(&self.topics);
        tokio::select! {
            biased;
            refusal = self.handler.authorizer.revoked(&self.context, access.as_slice()) => Err(refusal),
            _ = self.rules.changed() => Ok(()),
            () = self.source.changed() => Ok(()),
            refusal = self.handler.node.catalog.isolation.wait_isolated() => Err(refusal),
        }
    }

    fn read(&mut self) -> Result<v1::MetadataResponse, Refusal> {
        let handler = &self.handler;
        let context = &self.context;
        let response = match &mut self.source {
            Source::Any(_) => handler.current(context, &self.topics),
            Source::Named(subscription) => {
                let (mut topics, nodes) = subscription.read();
                topics.retain(|topic| is_visible(&handler.authorizer, context, &topic.name));
                v1::MetadataResponse { nodes, topics, ..handler.empty_response() }
            }
        };

        // A client takes a response without its topic for a deletion. If the client has only lost its right, fail
        // instead.
        if let Some(access) = access_to(&self.topics).filter(|_| response.topics.is_empty()) {
            handler.authorizer.authorize(context, access)?;
        }
        Ok(response)
    }
}

impl Source {
    /// Cancel safe.
    async fn changed(&mut self) {
        match self {
            Self::Named(subscription) => subscription.changed().await,
            Self::Any(versions) => _ = versions.changed().await,
        }
    }
}

pub(super) fn hash_of(response: &v1::MetadataResponse) -> u64 {
    let mut hasher = DefaultHasher::new();
    response.nodes.hash(&mut hasher);
    for topic in &response.topics {
        let v1::Topic {
            name,
            id,
            partitions,
            config,
            changes,
            earlier_partition_counts,
            key_index: _,
            enables_timers,
            // `changes` covers it.
            group_retention: _,
        } = topic;
        (name, id, partitions, config, changes, earlier_partition_counts, enables_timers).hash(&mut hasher);
    }
    hasher.finish()
}
