//! Topics and partitions as text. Their JSON is in [`busbar_views`].

use busbar_views::topics::{Partition, TopicSettings};

use crate::{output::count, units};

/// A one-line summary of replication, durability, key index and retention.
pub(crate) fn settings_text(settings: &TopicSettings) -> String {
    let time_text = |ms| units::duration_text(std::time::Duration::from_millis(ms));
    let size = settings.retention_bytes.map(|bytes| format!("{} a partition", bytes_text(bytes)));
    let mut kept = Vec::new();
    if let Some(min_age_ms) = settings.retention_min_age_ms {
        kept.push(format!("each record until finished by {}", settings.retention_groups.join(" and ")));
        kept.push(format!("at least {}", time_text(min_age_ms)));
        kept.extend(settings.retention_ms.map(|ms| format!("at most {}", time_text(ms))));
        kept.extend(size.map(|size| format!("full at {size}")));
    } else {
        kept.extend(size);
        kept.extend(settings.retention_ms.map(time_text));
    }
    let kept = match (settings.cleanup, kept.is_empty()) {
        ("delete", true) => "everything".to_owned(),
        ("delete", false) => kept.join(", "),
        (_, true) => "the newest record of each key".to_owned(),
        (_, false) => format!("the newest record of each key, {}", kept.join(", ")),
    };
    let key_index = if settings.key_index { ", key index" } else { "" };
    format!("{}, durability {}{key_index}, keeps {kept}", count(settings.replicas, "replica"), settings.durability)
}

/// Formats the replicas as `1,2(-17),3`, where node 2 is 17 entries behind.
pub(crate) fn replicas_with_lag(partition: &Partition) -> String {
    let behind = |node: u64| partition.lag.iter().find(|lag| lag.node == node).map_or(0, |lag| lag.entries);
    let shown = partition.replicas.iter().map(|&node| match behind(node) {
        0 => node.to_string(),
        entries => format!("{node}(-{entries})"),
    });
    crate::output::list(&shown.collect::<Vec<_>>())
}

/// The partitions of one Raft group: `0,3,6`, or `0,3,6,...,297` for many.
pub(crate) fn partitions_text(partitions: &[u32]) -> String {
    match partitions {
        [first, second, third, .., last] if partitions.len() > 8 => format!("{first},{second},{third},...,{last}"),
        all => crate::output::list(all),
    }
}

/// `10GiB`, or `1000 bytes` if no unit divides the size.
pub(crate) fn bytes_text(bytes: u64) -> String {
    if bytes.is_multiple_of(1 << 10) { units::size_text(bytes) } else { count(bytes, "byte") }
}

/// `1`, or `none`.
pub(crate) fn leader_text(leader: Option<u64>) -> String {
    leader.map_or_else(|| "none".to_owned(), |node| node.to_string())
}
