//! The text of `busbar group describe` for a queue.

use busbar_views::{
    groups::Group,
    queues::{Queue, QueueCounts},
};

use super::{number, unavailable_text};
use crate::{
    output::{Table, count, list, printable},
    units::age_text,
};

/// The queue's totals, and a line for each special condition, such as a pause.
fn heading_text(group: &Group, Queue { workers, counts }: &Queue) -> String {
    let name = &group.group;
    let size = count(workers.len() as u64, "worker");
    let mut head = format!("{name}: a queue with {size}; shard {} on node {}", group.shard, number(group.leader));
    let [waiting, leased, delayed, _, dead, dropped, oldest] = cells(counts);
    head += &format!("\n{waiting} waiting, {leased} leased, {delayed} delayed, {dead} dead, {dropped} dropped");
    if counts.oldest_seconds.is_some() {
        head += &format!("; the oldest is {oldest} old");
    }

    let paused = group.partitions.iter().filter(|it| it.queue.as_ref().is_some_and(|counts| counts.breaker_open));
    if counts.breaker_open {
        head += &format!("\nthe breaker is open in {}", count(paused.count() as u64, "partition"));
    }
    if let Some(error) = &counts.dead_letter_error {
        head += &format!("\ndead letters can't be stored: {}", printable(error));
    }
    head.extend(group.canary.as_ref().map(|canary| format!("\n{canary}")));
    head.extend(group.pause.as_ref().map(|pause| format!("\n{pause}")));
    head += &super::evict::bans_text(group);
    head.extend(unavailable_text(group));
    head
}

pub(super) fn description_text(group: &Group, queue: &Queue) -> String {
    let head = heading_text(group, queue);

    let workers = &queue.workers;
    let mut listed = Table::new(["worker", "name", "host", "topics"]);
    for worker in workers {
        let name = worker.name.as_deref().map_or_else(|| "-".to_owned(), printable);
        listed.row([printable(&worker.id), name, worker.host.clone(), list(&worker.topics)]);
    }
    let listed = if workers.is_empty() { String::new() } else { format!("\n\n{listed}") };

    let mut partitions =
        Table::new(["partition", "committed", "waiting", "leased", "delayed", "given up", "dead", "dropped", "oldest"]);
    for partition in &group.partitions {
        let name = format!("{}/{}", partition.topic, partition.partition);
        let committed = number(partition.committed);
        let [waiting, leased, delayed, given_up, dead, dropped, oldest] =
            cells(&partition.queue.clone().unwrap_or_default());
        partitions.row([name, committed, waiting, leased, delayed, given_up, dead, dropped, oldest]);
    }
    format!("{head}{listed}\n\n{partitions}")
}

fn cells(counts: &QueueCounts) -> [String; 7] {
    [
        number(counts.waiting),
        number(counts.leased),
        number(counts.delayed),
        number(counts.given_up),
        counts.dead_letters.to_string(),
        counts.dropped.to_string(),
        age_text(counts.oldest_seconds),
    ]
}
