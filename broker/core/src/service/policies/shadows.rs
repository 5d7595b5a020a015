//! Links the target of a policy's shadow to its sources, so that no pattern delivers the copies beside the originals.

use busbar_machine::catalog::{Catalog, Role, TopicKind};
use busbar_proto::{ops, policy::Policy};

use crate::{
    cluster::LocalNode,
    service::linking::{self, Choice},
};

/// Links the targets of the changed policies, and adds a warning for each that patterns go on matching. Only an
/// administrator applies a shadow, so the target may be altered.
pub(super) async fn link_targets(node: &LocalNode, changes: &mut ops::PolicyChanges) {
    for change in &mut changes.changes {
        let Some(policy) = change.after.as_ref().and_then(|after| Policy::from_json(&after.document).ok()) else {
            continue;
        };
        let Some(shadow) = &policy.shadow else { continue };

        let sources = node.catalog.read(|catalog| sources(catalog, &policy));
        let owners: Vec<&str> = sources.iter().map(String::as_str).collect();
        let target = shadow.topic.as_str();
        let choice = Choice { topic: target, owners: &owners, role: Role::Shadow, may_alter: &|_| true };
        let cause = match linking::link(node, &choice).await {
            Ok(linked) if linked.still_matches => "it has had records, or the upgrade is not finished".to_owned(),
            Ok(_) => continue,
            Err(refusal) => refusal.message,
        };
        change.warnings.push(format!(
            "policy {}: patterns may deliver the copies in {target} beside the originals ({cause}): run `busbar topic \
             config {target} --set busbar.match.patterns=false`, or set it to true",
            policy.name
        ));
    }
}

fn sources(catalog: &Catalog, policy: &Policy) -> Vec<String> {
    let topics = catalog.topics().iter().filter(|topic| topic.kind == TopicKind::Records);
    let selected = topics.filter(|topic| policy.shadows(topic.name.as_str()) && !catalog.hides_from_patterns(topic));
    selected.map(|topic| topic.name.to_string()).collect()
}
