//! Canary versions of a consumer group: their share, their rollback, and the stored bytes.

use busbar_machine::group::{
    Canary, CanaryRollback, CanaryRule, Command, GroupShard, Join, Outcome, TopicInfo, TopicView,
};
use busbar_proto::{GroupName, MemberId, TopicId, policy::Percent};
use bytes::Bytes;
use proptest::{collection::vec, prelude::*};

fn group() -> GroupName {
    "g".parse().unwrap()
}

fn percent(percent: f64) -> Percent {
    percent.try_into().unwrap()
}

fn rule(policy_version: u64, share: f64) -> CanaryRule {
    CanaryRule { policy: "p".to_owned(), policy_version, version: "v2".to_owned(), percent: percent(share) }
}

fn set(revision: u64, rule: Option<CanaryRule>) -> Command {
    Command::SetCanary { group: group(), revision, rule }
}

fn roll_back(rule: CanaryRule) -> Command {
    let why = CanaryRollback { at_ms: 1, deliveries: 20, failures: 9, limit: percent(5.0) };
    Command::RollBackCanary { group: group(), rule, why }
}

fn join(instance: u8, version: &str, partitions: u32) -> Command {
    let known = vec![TopicInfo { id: TopicId::from_bytes([7; 16]), name: "t".parse().unwrap(), partitions }];
    let join = Join {
        group: group(),
        member: None,
        name: String::new(),
        instance: Bytes::from(vec![instance]),
        topics: ["t".parse().unwrap()].into(),
        session_timeout_ms: 1_000,
        seen: TopicView { catalog_version: 1, known, gone: vec![] },
    };
    Command::JoinAs { join, version: version.to_owned() }
}

/// Applies a command as a replica does, and restarts from a checkpoint.
fn apply(shard: &mut GroupShard, command: Command) -> Outcome {
    assert_eq!(Command::decode(&command.encode()).unwrap(), command);
    let outcome = shard.apply(command);
    assert_eq!(GroupShard::decode(&shard.encode()).unwrap(), *shard);
    outcome
}

fn accept(shard: &mut GroupShard, command: Command) {
    let outcome = apply(shard, command);
    assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
}

/// The partitions that are meant for canary members, and for the others.
fn targets(shard: &GroupShard) -> (usize, usize) {
    let group = shard.group(&group()).unwrap();
    let targets: Vec<MemberId> = group.partitions().values().filter_map(|position| position.target).collect();
    let canary = targets.iter().filter(|member| group.members()[*member].version == "v2").count();
    (canary, targets.len() - canary)
}

#[test]
fn a_share_is_rounded_to_the_nearest_but_leaves_neither_side_empty() {
    for (share, partitions, expected) in
        [(10.0, 10, 1), (10.0, 16, 2), (0.01, 4, 1), (99.0, 4, 3), (100.0, 4, 4), (10.0, 1, 1), (0.0, 4, 0)]
    {
        assert_eq!(Canary { rule: rule(1, share), rollback: None }.share_of(partitions), expected, "{share} %");
    }
}

#[test]
fn a_rollback_stays_until_the_policy_has_a_new_version() {
    let shard = &mut GroupShard::new();
    for command in [join(1, "v2", 10), set(1, Some(rule(1, 20.0)))] {
        accept(shard, command);
    }
    assert_eq!(targets(shard), (10, 0), "without a stable member the canary reads everything");
    accept(shard, join(2, "v1", 10));
    assert_eq!(targets(shard), (2, 8));
    assert_eq!(apply(shard, roll_back(rule(1, 20.0))), Outcome::CanaryChanged(true));
    for repeated in [roll_back(rule(1, 20.0)), set(2, Some(rule(1, 20.0)))] {
        assert_eq!(apply(shard, repeated), Outcome::CanaryChanged(false));
    }
    accept(shard, join(3, "v2", 10));
    assert_eq!(targets(shard), (0, 10));
    accept(shard, Command::Remove { group: group(), member: MemberId::new(2), joins: 1, now_ms: 0 });
    assert_eq!(targets(shard), (0, 0), "a version that has failed does not take over");
    for command in [join(4, "", 10), set(3, Some(rule(2, 30.0)))] {
        accept(shard, command);
    }
    assert_eq!(apply(shard, roll_back(rule(1, 20.0))), Outcome::CanaryChanged(false), "a late one");
    assert!(apply(shard, set(2, None)).into_result().is_err(), "from a leader with old policies");
    assert_eq!(targets(shard), (3, 7));
    accept(shard, set(4, None));
    assert_eq!(targets(shard), (6, 4), "all members are alike again");
}

#[test]
fn the_stored_bytes_do_not_change() {
    let hex = |bytes: Bytes| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let mut shard = GroupShard::new();
    let mut found = Vec::new();
    for command in [join(1, "v2", 1), set(1, Some(rule(1, 10.0))), roll_back(rule(1, 10.0))] {
        found.push(hex(command.encode()));
        accept(&mut shard, command);
    }
    found.push(hex(shard.encode()));
    let mut found = found.into_iter();
    crate::golden::replay("group_canary.txt", |_| found.next().unwrap());
}

proptest! {
    #[test]
    fn every_partition_has_a_target_and_the_canary_has_its_share(
        partitions in 1..40_u32,
        share in 0..=100_u8,
        canaries in vec(any::<bool>(), 0..8),
    ) {
        let shard = &mut GroupShard::new();
        let canary = Canary { rule: rule(1, share.into()), rollback: None };
        let first = [join(100, "", partitions), set(1, Some(canary.rule.clone())), join(101, "v2", partitions)];
        let more = (0..).zip(canaries).map(|(at, is_canary)| join(at, if is_canary { "v2" } else { "v1" }, partitions));
        for command in first.into_iter().chain(more) {
            accept(shard, command);
        }
        let expected = canary.share_of(partitions) as usize;
        prop_assert_eq!(targets(shard), (expected, partitions as usize - expected));
    }
}
