//! The metric of injected faults.

use crate::{cluster::LocalNode, service::policies::faults, telemetry::exposition::Exposition};

pub(super) fn export(node: &LocalNode, out: &mut Exposition) {
    let mut counts = Vec::new();
    for ((policy, kind), count) in faults::injected(node) {
        let name = policy.name.to_string();
        let version = policy.version.to_string();
        counts.push((vec![("policy", name), ("version", version), ("fault", kind.to_owned())], count));
    }
    out.counters(
        "busbar_injected_faults_total",
        "Faults that a policy has injected for Kafka clients and in queues.",
        counts,
    );
}
