//! What a replay has done, and what it has left out.

use std::collections::{BTreeMap, BTreeSet};

/// The result of a replay.
///
/// ```no_run
/// # fn example(report: busbar_client::ReplayReport) {
/// for (topic, letters) in &report.to {
///     println!("{letters} to {topic}");
/// }
/// println!("{} in all", report.replayed());
/// # }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplayReport {
    /// The number of replayed dead letters, by target topic. For a replay to a group, that is the group's replay topic.
    pub to: BTreeMap<String, u64>,
    /// The targets that are compacted. There, a replayed record becomes the value of its key.
    pub compacted: BTreeSet<String>,
    /// How many of the replayed dead letters came from an earlier, unfinished replay.
    pub taken_up: u64,
    /// Dead letters that lack their original's value, or that the target topic does not accept because they lack a key
    /// or are too large with the replay headers. They stay pending.
    pub left_out: u64,
    /// Dead letters whose original topic no longer exists. They stay pending and can be replayed to another topic.
    pub homeless: u64,
    /// Dead letters whose original record was removed, differs, or may not be read. Only a cluster that enforces ACLs
    /// has these. They stay pending, and can be replayed by naming the target topic, or with
    /// [`GroupReplay::trust`](crate::GroupReplay::trust).
    pub unverified: u64,
    /// Dead letters from topics that the caller may neither publish to nor manage, and from compacted topics that the
    /// caller may not read. They stay pending.
    pub denied: u64,
    /// Dead letters whose record another dead letter has replayed. They count as replayed from now on.
    pub repeated: u64,
    /// Dead letters whose key has a later record in a compacted topic. They stay pending.
    pub superseded: u64,
    /// Dead letters whose record the group has finished after a reset. They stay pending, and
    /// [`DeadLetterFilter::all`](crate::DeadLetterFilter::all) replays them anyway.
    pub finished: u64,
    /// Dead letters whose record the group is about to get again after a reset. They stay pending.
    pub due_again: u64,
    /// Dead letters whose record the group may have finished since: they are from before 0.8.0 and the group was reset,
    /// or the group or its offsets were deleted. They stay pending, and
    /// [`DeadLetterFilter::all`](crate::DeadLetterFilter::all) replays them.
    pub uncertain: u64,
    /// Records that are not dead letters.
    pub others: u64,
    /// The dead letters whose group can't get a replay, such as a Kafka group, by the cause. They stay pending.
    pub refused: BTreeMap<String, u64>,
    /// The groups that have no member for their replayed records now. The records wait, and count as lag.
    pub waiting_groups: BTreeSet<String>,
    /// After a replay to a topic: the groups that get records which they had not given up. It has only the groups that
    /// the caller may see.
    pub other_groups: BTreeSet<String>,
    /// Who else gets the records, who does not get them yet, and which records were stored again, for people. A
    /// replay also logs these sentences.
    pub warnings: Vec<String>,
    /// Where the dead-letter topic's partitions ended, for [`DeadLetterFilter::before`](crate::DeadLetterFilter::before).
    pub ends: Vec<u64>,
}

impl ReplayReport {
    /// The total number of replayed dead letters.
    pub fn replayed(&self) -> u64 {
        self.to.values().sum()
    }

    /// Whether the replay has done its job. No group waits for the records of a deleted topic, so those fail only a
    /// replay that has nothing else. Dead letters that need no replay never fail it.
    pub fn is_complete(&self) -> bool {
        let has_only_homeless = self.homeless > 0 && self.to.is_empty();
        let left = self.left_out + self.unverified + self.denied + self.uncertain;
        left == 0 && self.refused.is_empty() && !has_only_homeless
    }

    /// A sentence for each kind of dead letter that was left out, with what to do. The names of options get
    /// `option_prefix`, such as `--` for a command.
    pub fn omissions(&self, option_prefix: &str) -> Vec<String> {
        let [to, trust, republish, all] =
            ["to", "trust", "republish", "all"].map(|name| format!("`{option_prefix}{name}`"));
        // `THEM` stands for the pronoun that fits the number.
        let mut sentences = Vec::new();
        let mut add = |letters: u64, one: &str, many: &str, rest: &str| match letters {
            0 => {}
            1 => sentences.push(format!("1 {one}{}", rest.replace("THEM", "it"))),
            _ => sentences.push(format!("{letters} {many}{}", rest.replace("THEM", "them"))),
        };

        let rest = ": raise the topic's batch limit for one that is too large, and discard one that lacks its value \
                    or a required key";
        add(self.left_out, "can't be replayed as it is", "can't be replayed as they are", rest);
        let rest = format!(": name another topic with {to}, or discard THEM");
        add(self.homeless, "came from a deleted topic", "came from deleted topics", &rest);
        let rest = format!(
            " no matching original record: if you trust THEM, name the topic with {trust}, or with {to} to publish \
             THEM for all its groups"
        );
        add(self.unverified, "has", "have", &rest);
        let rest = " the right to publish to or manage the topic, and to read a compacted one: ask an administrator";
        add(self.denied, "needs", "need", rest);
        add(
            self.repeated,
            "is for a record that another dead letter has replayed, and counts",
            "are for records that another dead letter has replayed, and count",
            " as replayed",
        );
        let rest = " key in a compacted topic: discard THEM";
        add(self.superseded, "would undo a later record of its", "would undo a later record of their", rest);
        let rest =
            format!(" that the group has finished since, after a reset: discard THEM, or repeat THEM with {all}");
        add(self.finished, "is for a record", "are for records", &rest);
        add(self.due_again, "is for a record", "are for records", " that the group gets again anyway, after a reset");
        let rest = format!(
            " that the group may have finished since it was reset or created again: discard THEM, or replay THEM with \
             {all}"
        );
        add(self.uncertain, "is for a record", "are for records", &rest);
        for (cause, letters) in &self.refused {
            let [one, many] = ["its", "their"].map(|whose| format!("can't be replayed to {whose} group ({cause})"));
            add(*letters, &one, &many, &format!(": to publish THEM for all groups of the topic, use {republish}"));
        }
        sentences
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replay_that_leaves_dead_letters_out_is_incomplete_and_names_an_option() {
        let one = ReplayReport { to: [("t".to_owned(), 1)].into(), ..ReplayReport::default() };
        assert!(ReplayReport::default().is_complete());
        for (report, is_complete, advice) in [
            (ReplayReport { left_out: 1, ..one.clone() }, false, "batch limit"),
            (ReplayReport { unverified: 1, ..one.clone() }, false, "`--trust`"),
            (ReplayReport { uncertain: 1, ..one.clone() }, false, "replay it with `--all`"),
            (ReplayReport { denied: 1, ..one.clone() }, false, "administrator"),
            (ReplayReport { refused: [("why".to_owned(), 1)].into(), ..one.clone() }, false, "`--republish`"),
            (ReplayReport { superseded: 1, ..ReplayReport::default() }, true, "discard"),
            (ReplayReport { finished: 1, ..ReplayReport::default() }, true, "repeat it with `--all`"),
            (ReplayReport { due_again: 1, ..ReplayReport::default() }, true, "1 is for a record that"),
            (ReplayReport { due_again: 2, ..ReplayReport::default() }, true, "2 are for records that"),
            (ReplayReport { homeless: 1, ..one }, true, "`--to`"),
            (ReplayReport { homeless: 1, ..ReplayReport::default() }, false, "`--to`"),
        ] {
            assert_eq!(report.is_complete(), is_complete, "{report:?}");
            assert!(report.omissions("--").concat().contains(advice), "{report:?}");
        }
    }
}
