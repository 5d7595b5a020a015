//! Healing in `busbar cluster status`, and `busbar cluster unpin`.

use std::time::Duration;

use busbar_proto::{TopicName, ops, time::time_text};
use serde::Serialize;

use super::CommonArgs;
use crate::output::{Table, count, list};

/// The text lists at most this many moves, and this many Raft groups that are not rebuilt.
const SHOWN_MAX: usize = 10;

#[derive(clap::Args)]
pub(super) struct UnpinArgs {
    /// The topic whose partitions healing may move again
    #[arg(required_unless_present = "all")]
    topic: Option<TopicName>,
    /// Unpin all topics
    #[arg(long, conflicts_with = "topic")]
    all: bool,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Serialize)]
struct Unpinned {
    unpinned: u32,
}

pub(super) async fn unpin(args: UnpinArgs) -> anyhow::Result<()> {
    let placement = args.common.server.connect().await?.admin().placement();
    let unpinned = placement.unpin(args.topic.as_ref().map(TopicName::as_str)).await?.unpinned;
    Ok(args
        .common
        .output
        .print(&Unpinned { unpinned }, |it| format!("unpinned {}", count(it.unpinned, "Raft group")))?)
}

#[derive(Serialize)]
pub(super) struct Healing {
    after_ms: u64,
    active: bool,
    dead_nodes: Vec<u64>,
    pinned: u32,
    first_pinned: Vec<String>,
    unhealed: u32,
    first_unhealed: Vec<String>,
    unrelieved_disks: Vec<String>,
    moves: Vec<Move>,
}

#[derive(Serialize)]
struct Move {
    partitions: String,
    from: Vec<u64>,
    to: Vec<u64>,
    reason: String,
    time_ms: i64,
    done: bool,
}

impl From<ops::HealingStatus> for Healing {
    fn from(status: ops::HealingStatus) -> Self {
        let view = |ops::HealingMove { partitions, from, to, reason, time_ms, done, .. }| Move {
            partitions,
            from,
            to,
            reason,
            time_ms,
            done,
        };
        Self {
            after_ms: status.after_ms,
            active: status.active,
            dead_nodes: status.dead_nodes,
            pinned: status.pinned,
            first_pinned: status.first_pinned,
            unhealed: status.unhealed,
            first_unhealed: status.first_unhealed,
            unrelieved_disks: status.unrelieved_disks,
            moves: status.moves.into_iter().map(view).collect(),
        }
    }
}

impl Healing {
    pub(super) fn text(&self) -> String {
        if !self.active {
            return "healing waits for a higher feature level".to_owned();
        }

        let after = humantime::format_duration(Duration::from_millis(self.after_ms));
        let mut text = format!("healing is on: a node that is down for {after} counts as dead");
        if !self.dead_nodes.is_empty() {
            text += &format!("\ndead nodes: {}; drain and remove those that won't return", list(&self.dead_nodes));
        }
        if let Some(first) = self.first_pinned.first() {
            let pinned = count(self.pinned, "Raft group");
            text += &format!("\npinned, and so not balanced: {pinned}, such as {first} (`busbar cluster unpin`)");
        }
        if self.unhealed > 0 {
            text += &format!("\nnot rebuilt: {}", count(self.unhealed, "Raft group"));
            text.extend(self.first_unhealed.iter().take(SHOWN_MAX).map(|line| format!("\n  {line}")));
        }
        text.extend(self.unrelieved_disks.iter().map(|line| format!("\n{line}")));

        if self.moves.is_empty() {
            return text;
        }

        let mut table = Table::new(["started", "partition", "from", "to", "state", "reason"]);
        for shown in self.moves.iter().take(SHOWN_MAX) {
            table.row([
                time_text(shown.time_ms),
                shown.partitions.clone(),
                list(&shown.from),
                list(&shown.to),
                if shown.done { "done" } else { "moving" }.to_owned(),
                shown.reason.clone(),
            ]);
        }
        format!("{text}\n\n{table}")
    }

    /// Whether [`Self::text`] cuts the list of moves.
    pub(super) fn hides_moves(&self) -> bool {
        self.active && self.moves.len() > SHOWN_MAX
    }
}
