//! Previews, receipts and lists of erasures, for people. Pure.

use busbar_proto::time::time_text;
use busbar_views::erasure::{ErasedTopic, ErasureNote, ErasureReceipt, ErasureStart, ErasureSummary};

use crate::{
    output::{self, Table, count, printable},
    units::rounded_size_text,
};

const MISSING_IDS: &str = "some ids are missing: the automatic erasures of settled dead letters have no receipt, and \
    the oldest receipts make room for new ones";

/// The topics that an erasure changes, below `heading`.
pub(super) fn start(heading: &str, start: &ErasureStart) -> String {
    let mut table = Table::new(["topic", "partitions", "records", "tombstones", "notes"]);
    for topic in &start.topics {
        let records = topic.records.map_or_else(|| "by key".to_owned(), |records| records.to_string());
        table.row([
            topic.name.clone(),
            topic.partitions.to_string(),
            records,
            topic.tombstones.to_string(),
            remarks(topic),
        ]);
    }

    let mut lines = vec![heading.to_owned(), table.to_string()];
    lines.extend(start.notes.iter().map(note));
    if !start.unconfirmed_nodes.is_empty() {
        let nodes = output::list(&start.unconfirmed_nodes);
        lines.push(format!("these nodes have not confirmed that they hide the records: {nodes}"));
    }
    lines.join("\n")
}

fn remarks(topic: &ErasedTopic) -> String {
    let role = topic.role.as_ref().map(|role| role.replace('_', " "));
    let remarks = [
        role.as_deref(),
        topic.in_trash.then_some("in the trash"),
        topic.erases_superseded.then_some("with the older records of their keys"),
    ];
    Vec::from_iter(remarks.into_iter().flatten()).join("; ")
}

pub(super) fn receipt(receipt: &ErasureReceipt) -> String {
    let summary = &receipt.summary;
    let closed = summary.closed_ms.map(|at_ms| format!(", closed {}", time_text(at_ms))).unwrap_or_default();
    let mut lines = vec![
        format!("erasure {} of {}: {}", summary.id, summary.topic, state(summary)),
        format!("requested {}{closed}", time_text(summary.requested_ms)),
    ];
    // The nodes' counts are known only once all nodes have removed the records.
    if summary.stage != "removing" {
        lines.push(format!("removed {}, counted on the node that had the most", count(summary.records, "record")));
    }

    let mut table = Table::new(["scanned", "topic", "partitions", "time", "size", "matches"]);
    for scan in &receipt.scans {
        table.row([
            scan.node.map_or_else(|| "bucket".to_owned(), |node| format!("node {node}")),
            scan.topic.clone(),
            scan.partitions.to_string(),
            time_text(scan.at_ms),
            rounded_size_text(scan.bytes as f64),
            scan.matches.to_string(),
        ]);
    }
    if !receipt.scans.is_empty() {
        lines.push(table.to_string());
        lines.push("a scan leaves out the partitions that can't have the records, such as empty ones".to_owned());
    }
    lines.extend(receipt.notes.iter().map(note));
    lines.join("\n")
}

/// With `is_whole`, the list is not narrowed to a topic, so a missing id needs an explanation.
pub(super) fn list(erasures: &[ErasureSummary], is_whole: bool) -> String {
    if erasures.is_empty() {
        return "no erasures".to_owned();
    }

    let mut table = Table::new(["id", "topic", "requested", "state"]);
    for erasure in erasures {
        table.row([erasure.id.to_string(), erasure.topic.clone(), time_text(erasure.requested_ms), state(erasure)]);
    }
    if is_whole && erasures.iter().any(|erasure| erasure.id > erasures.len() as u64) {
        return format!("{table}\n{MISSING_IDS}");
    }
    table.to_string()
}

fn state(erasure: &ErasureSummary) -> String {
    if erasure.complete {
        "complete".to_owned()
    } else if erasure.needs_operator {
        format!("{}, and needs an operator", erasure.stage)
    } else if erasure.closed_ms.is_some() {
        "closed, but copies may remain".to_owned()
    } else {
        erasure.stage.clone()
    }
}

fn note(note: &ErasureNote) -> String {
    let until = note.until_ms.map(|until_ms| format!(" (until {})", time_text(until_ms))).unwrap_or_default();
    printable(&format!("{}: {}{until}", note.kind.replace('_', " "), note.message))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(id: u64, stage: &str) -> ErasureSummary {
        ErasureSummary {
            id,
            topic: "t".to_owned(),
            stage: stage.to_owned(),
            complete: stage == "closed",
            needs_operator: false,
            requested_ms: 0,
            closed_ms: None,
            records: 1,
        }
    }

    #[test]
    fn a_receipt_counts_records_only_after_their_removal() {
        let text =
            |stage| receipt(&ErasureReceipt { summary: summary(1, stage), scans: Vec::new(), notes: Vec::new() });
        assert!(text("closed").contains("removed 1 record,"));
        assert!(!text("removing").contains("removed"));
    }

    #[test]
    fn a_whole_list_explains_its_missing_ids() {
        for (ids, is_whole, want) in [([2, 1], true, false), ([3, 1], true, true), ([3, 1], false, false)] {
            let text = list(&ids.map(|id| summary(id, "closed")), is_whole);
            assert_eq!(text.contains(MISSING_IDS), want, "{text}");
        }
    }
}
