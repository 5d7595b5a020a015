//! The topics that a reader's patterns match. Groups, queues and plain readers all get their topics from here. A
//! group's replay topics are found in the same way.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{Access, Acls, Catalog, Topic, TopicKind};
use busbar_proto::{GroupName, TopicSelection, derived::ReplayTopic};
use tokio::{sync::watch, time::Instant};

use super::{RequestContext, authorization::Authorizer};
use crate::{cluster::LocalNode, env::clock::timer_now};

/// The pause after a match. Matching visits all topics, and its result may be long, so changes are handled together.
pub(super) const PAUSE: Duration = Duration::from_millis(250);

/// Matches one caller's patterns, and tells when to match them again.
pub(super) struct Matcher {
    authorizer: Arc<Authorizer>,
    context: RequestContext,
    selection: TopicSelection,
    /// Counts the changes of the catalog and of leaders.
    versions: watch::Receiver<u64>,
    rules: watch::Receiver<Arc<Acls>>,
    is_outdated: bool,
    paused_until: Instant,
}

impl Matcher {
    pub(super) fn new(
        node: &LocalNode,
        authorizer: Arc<Authorizer>,
        context: RequestContext,
        selection: TopicSelection,
    ) -> Self {
        let versions = node.leaders.watch();
        let rules = authorizer.watch_rules();
        Self { authorizer, context, selection, versions, rules, is_outdated: true, paused_until: timer_now() }
    }

    pub(super) fn has_patterns(&self) -> bool {
        self.selection.has_patterns()
    }

    /// Whether a topic of this name is selected, whatever the rights.
    pub(super) fn selects_name(&self, name: &str) -> bool {
        self.selection.matches(name)
    }

    /// The selection's names, patterns and exclusions.
    pub(super) fn texts(&self) -> Vec<String> {
        self.selection.texts()
    }

    /// The matched topics that the caller may read, without those that are hidden from patterns.
    pub(super) fn find<'a>(&mut self, catalog: &'a Catalog) -> Vec<&'a Topic> {
        self.is_outdated = false;
        self.paused_until = timer_now() + PAUSE;
        if !self.has_patterns() {
            return Vec::new();
        }

        catalog.topics().iter().filter(|topic| self.selects(topic) && !self.leaves_out(catalog, topic)).collect()
    }

    /// The names of the topics that [`Self::find`] leaves out only because they are hidden from patterns.
    pub(super) fn find_hidden(&self, catalog: &Catalog) -> Vec<String> {
        let hidden = catalog.topics().iter().filter(|topic| self.selects(topic) && self.leaves_out(catalog, topic));
        hidden.map(|topic| topic.name.to_string()).collect()
    }

    /// A shadow's target is there to be read, so only the readers of its source do without it.
    fn leaves_out(&self, catalog: &Catalog, topic: &Topic) -> bool {
        let is_read = |source: &Topic| {
            self.selection.is_named(source.name.as_str())
                || (self.selects(source) && !catalog.hides_from_patterns(source))
        };
        catalog.hides_from_patterns(topic) || catalog.repeats_records(topic, is_read)
    }

    fn selects(&self, topic: &Topic) -> bool {
        let name = topic.name.as_str();
        // A group that started a topic during its restore would commit offset 0, and so not get its saved offsets.
        topic.kind == TopicKind::Records
            && !topic.config.remote.is_restoring
            && self.selection.matches(name)
            && self.authorizer.allows(&self.context, Access::Subscribe(name))
    }

    /// The caller's [`replay_topics`]. They may change whenever the matches may.
    pub(super) fn find_replays<'a, 'n>(
        &self,
        catalog: &'a Catalog,
        group: &GroupName,
        origins: impl Iterator<Item = &'n str>,
    ) -> Vec<&'a Topic> {
        replay_topics(&self.authorizer, &self.context, catalog, group, origins)
    }

    /// Waits until [`Self::is_due`]. Cancel safe.
    pub(super) async fn due(&mut self) {
        if !self.is_outdated {
            tokio::select! {
                biased;
                Ok(()) = self.versions.changed() => {}
                Ok(()) = self.rules.changed() => {}
                else => std::future::pending().await,
            }
            self.is_outdated = true;
        }
        tokio::time::sleep_until(self.paused_until).await;
    }

    /// Whether the last result of [`Self::find`] may be outdated, and the pause after it is over.
    pub(super) fn is_due(&self) -> bool {
        self.is_outdated && self.paused_until <= timer_now()
    }
}

/// A group's replay topics for `origins`, as far as they exist and the caller may read them.
pub(super) fn replay_topics<'a, 'n>(
    authorizer: &Authorizer,
    context: &RequestContext,
    catalog: &'a Catalog,
    group: &GroupName,
    origins: impl Iterator<Item = &'n str>,
) -> Vec<&'a Topic> {
    let names = origins.filter_map(|origin| ReplayTopic { origin, group: group.as_str() }.name().ok());
    let topics = names.filter_map(|name| catalog.topics().by_name(name.as_str()));
    let topics = topics.filter(|topic| !topic.config.remote.is_restoring);
    topics.filter(|topic| authorizer.allows(context, Access::Subscribe(topic.name.as_str()))).collect()
}
