//! The metrics of rate limits and quotas.

use std::sync::atomic::Ordering::Relaxed;

use crate::{cluster::LocalNode, telemetry::exposition::Exposition};

pub(super) fn export(node: &LocalNode, out: &mut Exposition) {
    let quotas = &node.admission.quotas;
    let mut requests = Vec::new();
    let mut seconds = Vec::new();
    for ((policy, resource), counters) in quotas.counters() {
        let name = policy.name.to_string();
        let version = policy.version.to_string();
        let labels = vec![("policy", name), ("version", version), ("limit", resource.name().to_owned())];
        requests.push((labels.clone(), counters.throttled.load(Relaxed)));
        seconds.push((labels, counters.waited_us.load(Relaxed) as f64 / 1e6));
    }
    let help = "Batches and reads that a limit delayed, and requests refused for a limit on connections.";
    out.counters("busbar_throttled_requests_total", help, requests);
    out.counters("busbar_throttled_seconds_total", "The time that requests have waited for a limit.", seconds);
    let help = "Bytes of published batches that wait for a limit.";
    out.gauge("busbar_throttled_bytes", help, quotas.waiting_bytes.load(Relaxed));
}
