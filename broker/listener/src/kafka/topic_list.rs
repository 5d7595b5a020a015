//! What a Metadata response for all topics shows of owned topics.
//!
//! A classic consumer matches its regular expression against that list itself, so the list alone can keep it from
//! reading dead letters or a shadow beside their originals. A request that names a topic gets it as usual.
//!
//! | client | a topic that holds only copies |
//! |---|---|
//! | Java's consumer, and others that skip internal topics in patterns | is marked as internal |
//! | librdkafka, which ignores that mark | is left out |
//! | admin clients, with which MirrorMaker 2 finds its topics | is listed as usual |

use std::{collections::BTreeSet, sync::atomic::Ordering};

use busbar_machine::catalog::{Catalog, Role};
use busbar_proto::{TopicId, v1};

use super::Call;

/// Takes out of `topics` what the caller must not match. Returns the ids of the topics to mark as internal.
pub(super) fn conceal(call: &Call, topics: &mut Vec<v1::Topic>) -> BTreeSet<TopicId> {
    let spares_copies = !is_admin_client(&call.client_id);
    let ignores_mark = call.is_librdkafka.load(Ordering::Relaxed);

    let mut internal = BTreeSet::new();
    call.broker.catalog().read(|catalog| {
        topics.retain(|topic| {
            let Some(id) = TopicId::from_slice(&topic.id) else { return true };
            let is_copy = spares_copies && holds_only_copies(catalog, id);
            internal.extend(is_copy.then_some(id));
            // A replay topic is for one group alone.
            let is_left_out = catalog.topics().ownership().has_role(id, Role::Replays) || (is_copy && ignores_mark);
            !is_left_out
        });
    });
    internal
}

/// Whether the software that a client names in ApiVersions is librdkafka or one of its bindings.
pub(super) fn is_librdkafka(name: &str, version: &str) -> bool {
    name.contains("rdkafka") || version.contains("rdkafka") || name.starts_with("confluent-kafka")
}

/// A request does not say what kind of client sends it. These are the default id of Java's admin client, and the end of
/// those that MirrorMaker 2 and Kafka Streams give theirs.
fn is_admin_client(client_id: &str) -> bool {
    client_id.starts_with("adminclient") || client_id.ends_with("admin")
}

fn holds_only_copies(catalog: &Catalog, id: TopicId) -> bool {
    catalog.topics().by_id(id).is_some_and(|topic| catalog.holds_only_copies(topic))
}
