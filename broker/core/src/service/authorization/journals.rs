//! Who may write the journal of a dead-letter topic, and so replay or discard its dead letters.
//!
//! That takes a right on the original topic, whichever rule covers the journal. A chosen name does not say whose dead
//! letters a topic has, but the catalog does: groups and queues link it to each topic that they read.
//!
//! A node does not read the journal's entries, so a right on one of several original topics is enough here. The client
//! checks the original topic of each dead letter.

use busbar_machine::catalog::{Access, Catalog};
use busbar_proto::{TopicName, derived::origin_of_journal};

use crate::cluster::LocalNode;

/// The cause of a denial. It names no topic, because the caller may not be allowed to see the original ones.
pub(super) const CAUSE: &str =
    "a replay or discard needs the right to publish to or manage the dead letters' original topic";

/// Whether `access` is a publish to a journal, and the caller `has` a right on none of the original topics. Locks the
/// catalog only for a journal.
pub(super) fn lacks_right(node: &LocalNode, access: Access<'_>, has: impl Fn(Access<'_>) -> bool) -> bool {
    let Access::Publish(journal) = access else { return false };
    let Some(dead_letters) = origin_of_journal(journal) else { return false };
    let originals = node.catalog.read(|catalog| originals_of(catalog, dead_letters));

    let may_decide_over =
        |topic: &TopicName| has(Access::Publish(topic.as_str())) || has(Access::ManageTopic(topic.as_str()));
    !originals.is_empty() && !originals.iter().any(may_decide_over)
}

/// The existing topics whose dead letters go to `dead_letters`.
fn originals_of(catalog: &Catalog, dead_letters: &str) -> Vec<TopicName> {
    let topics = catalog.topics();
    let Some(topic) = topics.by_name(dead_letters) else { return Vec::new() };
    let owners = topics.owners_of(topic.id).filter(|(_, link)| link.role.is_part_of_owner());
    owners.map(|(original, _)| original.name.clone()).collect()
}
