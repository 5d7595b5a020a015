//! Finds the names that match a client's regular expression. Matching takes time in proportion to the sizes of the
//! expression and of all names, so it runs on a blocking thread, one expression at a time. A member's expression is
//! matched again only when the topics have changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

use busbar_machine::catalog::{Catalog, Role, Topic, TopicKind};
use busbar_proto::{Reason, Refusal, TopicName};
use parking_lot::Mutex;
use regex_lite::{Regex, RegexBuilder};
use tokio::sync::Semaphore;

use super::GroupError;
use crate::{cluster::LocalNode, env::Tasks};

const TEXT_BYTES_MAX: usize = 4 << 10;
const COMPILED_BYTES_MAX: usize = 256 << 10;
/// The limits on what is remembered. When one is reached, all is forgotten.
const CACHED_EXPRESSIONS_MAX: usize = 1024;
const CACHED_NAMES_MAX: usize = 100_000;

/// The topics that matched, and the fingerprint of all topics at that time.
type Matches = (u64, Arc<[TopicName]>);

/// Matches the expressions of all Kafka clients of a node.
pub struct RegexMatcher {
    cache: Mutex<BTreeMap<String, Matches>>,
    running: Arc<Semaphore>,
}

impl Default for RegexMatcher {
    fn default() -> Self {
        Self { cache: Mutex::default(), running: Arc::new(Semaphore::new(1)) }
    }
}

impl RegexMatcher {
    /// The topics whose whole name matches.
    pub(super) async fn topics(&self, node: &LocalNode, text: String) -> Result<Arc<[TopicName]>, GroupError> {
        let current = node.catalog.read(fingerprint);
        if let Some((cached_fingerprint, names)) = self.cache.lock().get(&text)
            && *cached_fingerprint == current
        {
            return Ok(names.clone());
        }

        let all = || node.catalog.read(|catalog| topics(catalog).map(|topic| topic.name.clone()).collect::<Vec<_>>());
        let names: Arc<[TopicName]> = self.filter(&node.tasks, text.clone(), all, TopicName::as_str).await?.into();
        // If the topics changed meanwhile, the names may not belong to the fingerprint, and must not be cached.
        if node.catalog.read(fingerprint) != current {
            return Ok(names);
        }

        let mut cache = self.cache.lock();
        let cached_names: usize = cache.values().map(|(_, names)| names.len()).sum();
        if cache.len() >= CACHED_EXPRESSIONS_MAX || cached_names >= CACHED_NAMES_MAX {
            cache.clear();
        }
        cache.insert(text, (current, names.clone()));
        Ok(names)
    }

    /// The items whose whole name matches. They are listed only when it is this expression's turn.
    pub async fn filter<T: Send + 'static>(
        &self,
        tasks: &Tasks,
        expression: String,
        items: impl FnOnce() -> Vec<T>,
        name: fn(&T) -> &str,
    ) -> Result<Vec<T>, GroupError> {
        let stopped = || Refusal::new(Reason::ShuttingDown, "the node is stopping");
        let permit = self.running.clone().acquire_owned().await.map_err(|_| stopped())?;

        let mut items = items();
        let matching = tasks.spawn_blocking(move || {
            let _permit = permit;
            let regex = compile(&expression)?;
            items.retain(|item| regex.is_match(name(item)));
            Ok::<Vec<T>, String>(items)
        });
        matching.await.map_err(|_| stopped())?.map_err(GroupError::InvalidRegex)
    }
}

/// The topics that an expression can match. A replay topic is for one group, and `orders.*` would match it by accident.
fn topics(catalog: &Catalog) -> impl Iterator<Item = &Topic> {
    let table = catalog.topics().ownership();
    catalog
        .topics()
        .iter()
        .filter(move |topic| topic.kind == TopicKind::Records && !table.has_role(topic.id, Role::Replays))
}

/// Leaves out the dead letters and shadows of the other `matched` topics, so that a member gets each record once.
pub(super) fn without_copies(catalog: &Catalog, matched: &BTreeSet<TopicName>) -> BTreeSet<TopicName> {
    let is_copy = |name: &TopicName| {
        let topic = catalog.topics().by_name(name.as_str());
        topic.is_some_and(|topic| catalog.repeats_records(topic, |original| matched.contains(&original.name)))
    };
    matched.iter().filter(|name| !is_copy(name)).cloned().collect()
}

/// Changes when a topic is created, deleted or renamed.
fn fingerprint(catalog: &Catalog) -> u64 {
    let mut hasher = DefaultHasher::new();
    topics(catalog).for_each(|topic| (topic.id.as_bytes(), topic.name.as_str()).hash(&mut hasher));
    hasher.finish()
}

fn compile(text: &str) -> Result<Regex, String> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(format!("it has {} bytes, and at most {TEXT_BYTES_MAX} are allowed", text.len()));
    }

    let build =
        |text: &str| RegexBuilder::new(text).size_limit(COMPILED_BYTES_MAX).build().map_err(|it| it.to_string());
    // Compile the bare expression first. The invalid `a)|(b` would become valid inside the parentheses below.
    build(text)?;
    build(&format!("^(?:{text})$"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expression_matches_whole_names_and_is_bounded() {
        let regex = compile("orders|(^pay.*)").unwrap();
        assert_eq!(
            ["orders", "orders.eu", "payments", "repay"].map(|it| regex.is_match(it)),
            [true, false, true, false]
        );
        for text in ["[", "a)|(b", "(a{1000}){1000}", &"a".repeat(TEXT_BYTES_MAX + 1)] {
            assert!(compile(text).is_err(), "{text}");
        }
    }
}
