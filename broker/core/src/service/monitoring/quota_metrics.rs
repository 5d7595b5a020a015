//! The metrics of rate limits and storage quotas.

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

    export_storage(node, out);
}

fn export_storage(node: &LocalNode, out: &mut Exposition) {
    let quotas = &node.catalog.storage_quotas;
    let mut used = Vec::new();
    let mut limits = Vec::new();
    node.catalog.read(|catalog| {
        for active in catalog.policies().active().policies() {
            let Some(quota) = active.policy.storage_quota else { continue };
            let usage = quotas.usage(catalog, &active.policy);
            for (resource, value, limit) in [
                ("bytes", usage.bytes, quota.bytes),
                ("topics", usage.topics, quota.topics),
                ("partitions", usage.partitions, quota.partitions),
            ] {
                let labels = vec![("policy", active.policy.name.clone()), ("resource", resource.to_owned())];
                limits.extend(limit.map(|limit| (labels.clone(), limit)));
                used.push((labels, value));
            }
        }
    });
    let help = "The `bytes`, `topics` or `partitions` that count towards a storage quota. Every node reports the \
                cluster's total.";
    out.gauges("busbar_storage_quota_used", help, used);
    out.gauges("busbar_storage_quota_limit", "What a storage quota allows.", limits);

    let accounts = quotas.accounts.lock();
    let refusals = accounts.iter().map(|(name, account)| (vec![("policy", name.to_string())], account.refusals()));
    out.counters("busbar_storage_quota_refusals_total", "Batches that a full storage quota refused.", refusals);
}
