//! The metric of injected faults.

use crate::{cluster::LocalNode, service::policies::faults, telemetry::exposition::Exposition};

pub(super) fn export(node: &LocalNode, out: &mut Exposition) {
    let mut counts = Vec::new();
    for ((policy, kind), count) in faults::injected(node) {
        let name = policy.name.to_string();
        let version = policy.version.to_string();
        counts.push((vec![("policy", name), ("version", version), ("fault", kind.to_owned())], count));
    }
    let help = "Faults that a policy has injected. For Kafka clients: `produce_delay`, `produce_abort`, \
                `lost_response`, `fetch_delay` or `fetch_abort`. In queues: `delay`, `abort` or `duplicate`.";
    out.counters("busbar_injected_faults_total", help, counts);
}
