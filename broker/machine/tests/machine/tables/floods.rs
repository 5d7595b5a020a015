//! One anonymous application fills a table. The others go on, and lose nothing.

use busbar_machine::{
    capacity::family,
    catalog::{Command, SweepCommand},
    group::{
        self, Edit, GroupShard, PartitionKey, ShardLimits,
        kafka::{OffsetEntry, OffsetMetadata},
    },
    transaction::{ALL_ID_BYTES_MAX, ID_BYTES_MAX, IDS_MAX, TransactionalId, UNFINISHED_MAX},
};
use busbar_proto::{GroupName, Offset, PartitionId, limits};

use super::{HOUR_MS, KEY, WEEK_MS, World};

/// How many numbered names are accepted before the first refusal.
fn flood(prefix: &str, mut add: impl FnMut(&str) -> bool) -> usize {
    (0..100_000).take_while(|number| add(&format!("{prefix}-{number}"))).count()
}

#[test]
fn generated_names_have_one_family() {
    for (name, expected) in [
        ("billing", "billing"),
        ("s3-sink-v2", "s3-sink-v2"),
        ("job-7-3", "job-"),
        ("console-consumer-51234", "console-consumer-"),
        ("anonymous.deadbeef-0a1b-4c2d-8e3f-123456789abc", "anonymous."),
        ("1b4e28ba-2fa1-41d2-883f-0016d3cca427", ""),
        ("web-7d9f8c6b5-xkcdq", "web-"),
        ("größe€12", "größe€"),
    ] {
        assert_eq!(family(name), expected);
    }
}

#[test]
fn abandoned_groups_keep_their_offsets_and_leave_room_for_others() {
    let mut world = World::new();
    let limit = ShardLimits::WITH_RESERVES.groups;
    assert_eq!(flood("app", |name| world.commit(name)), limit);
    assert_eq!(world.alerts(), ["groups"]);
    assert_eq!(flood("other", |name| world.commit(name)), limit / 20);
    assert!(world.commit("billing"));
    assert!(world.commit("app-0"));
    assert_eq!(world.shard.groups().len(), limit + limit / 20 + 1);
    assert_eq!(world.shard.active_groups().count(), 0, "the coordinator's rounds skip them");
    world.propose(world.shard.idle_before(2).unwrap());
    assert!(world.commit("app-1"));
    assert!(world.alerts().is_empty());

    world.shard = GroupShard::new();
    assert_eq!(flood("app", |name| world.commit(name)), limits::GROUPS_PER_SHARD_MAX);
    assert!(!world.commit("billing"), "older entries keep their results");
}

/// Adds groups until the table is just over three quarters full.
fn nearly_fill(world: &mut World, name: impl Fn(usize) -> String) {
    let present = world.shard.groups().len();
    for number in present..=ShardLimits::WITH_RESERVES.groups * 3 / 4 {
        world.now_ms += 1;
        assert!(world.commit(&name(number)));
    }
}

fn is_job(name: &GroupName) -> bool {
    family(name.as_str()) == "job-"
}

#[test]
fn a_nearly_full_table_evicts_the_old_groups_of_its_largest_family() {
    let mut world = World::new();
    world.propose(group::Command::RaiseToLevel14);
    assert!(world.commit("monthly"));
    (0..5_000).for_each(|number| assert!(world.commit(&format!("tenant-{number}"))));
    assert!(world.shard.surplus_before(i64::MAX).is_empty(), "the table has room");

    nearly_fill(&mut world, |number| format!("job-{number}"));
    assert_eq!(world.alerts(), ["groups"]);
    let sample = world.shard.sample_groups(101);
    let jobs = sample.groups.iter().filter(|(name, _)| is_job(name)).count();
    assert_eq!((sample.groups.len(), jobs, sample.omitted), (101, 50, 37_400));
    assert!(sample.groups.iter().any(|(name, _)| name.as_str() == "monthly"));

    let before_ms = world.now_ms - 100;
    let surplus = world.shard.surplus_before(before_ms);
    assert_eq!((surplus.len(), surplus[0].as_str()), (2_501, "job-5001"));
    assert!(surplus.iter().all(is_job));

    assert!(world.commit("job-5001"));
    for group in surplus {
        world.propose(group::Command::Edit(Box::new(Edit::Expire { group, before_ms, only_if_empty: false })));
    }
    assert_eq!(world.shard.groups().len(), 35_001, "the group that has returned meanwhile stays");
    assert!(world.alerts().is_empty());
    world.assert_survives_a_restart();
}

#[test]
fn small_families_are_evicted_only_if_they_fill_the_table() {
    let mut world = World::new();
    assert!(world.commit("monthly"));
    let before_ms = world.now_ms + 1;
    nearly_fill(&mut world, |number| format!("job-{number}"));
    assert!(world.shard.surplus_before(before_ms).is_empty(), "the flood is recent");

    // Names such as `run-jkl` do not look generated.
    let word =
        |number: usize| number.to_string().bytes().map(|digit| char::from(digit - b'0' + b'j')).collect::<String>();
    let mut world = World::new();
    nearly_fill(&mut world, |number| format!("run-{}", word(number)));
    let surplus = world.shard.surplus_before(world.now_ms);
    assert_eq!((surplus.len(), surplus[0].as_str()), (2_501, "run-j"));
}

#[test]
fn a_group_is_empty_once_its_topics_are_gone_and_until_it_gets_offsets() {
    let mut world = World::new();
    assert!(world.commit("g"));
    let expire = Edit::Expire { group: "g".parse().unwrap(), before_ms: 2, only_if_empty: true };
    let expire = group::Command::Edit(Box::new(expire));
    assert_eq!(expire.encode(), &b"\x01\x16\x05\x01g\x04\x01"[..]);
    assert_eq!(group::Command::decode(&expire.encode()).as_ref(), Ok(&expire));
    assert_eq!(world.shard.empty_before(2).count(), 0);
    assert_eq!(world.shard.apply(expire.clone()), group::Outcome::IdleRemoved(0));

    let gone = group::TopicView { catalog_version: 2, known: Vec::new(), gone: vec![KEY.topic] };
    world.propose(group::Command::UpdateTopics(gone));
    assert_eq!([1, 2].map(|before_ms| world.shard.empty_before(before_ms).count()), [0, 1]);
    world.assert_survives_a_restart();
    assert_eq!(world.shard.apply(expire), group::Outcome::IdleRemoved(1));
    assert_eq!(world.shard.empty_before(2).count(), 0);
}

#[test]
fn large_groups_leave_bytes_for_others() {
    let mut world = World::new();
    let entry = |partition| OffsetEntry {
        key: PartitionKey { partition: PartitionId::new(partition), ..KEY },
        offset: Some(Offset::new(1)),
        metadata: Some(OffsetMetadata { text: "m".repeat(4096), ..OffsetMetadata::default() }),
    };
    flood("app", |name| world.commit_entries(name, (0..100).map(entry).collect()));
    assert_eq!(world.alerts(), ["group_bytes"]);
    assert!(world.commit_entries("billing", (0..100).map(entry).collect()));
}

#[test]
fn a_job_evicts_its_own_oldest_idle_ids() {
    let mut world = World::new();
    let billing = world.init("billing");
    let open = world.init("job-0");
    world.begin("job-0", open).unwrap();
    world.now_ms += 24 * HOUR_MS;
    for number in 1..=IDS_MAX {
        world.now_ms += 100;
        world.init(&format!("job-{number}"));
    }
    world.init("shipping");
    assert_eq!(["job-0", "job-1", "job-3", "job-4"].map(|id| world.has_id(id)), [true, false, false, true]);
    assert_eq!(world.shard.transactions().evicted(), 3);
    world.begin("billing", billing).unwrap();
    assert_eq!(world.alerts(), ["transactional_ids"]);
    world.assert_survives_a_restart();
}

#[test]
fn long_ids_are_bounded_by_their_bytes() {
    let mut world = World::new();
    world.init("abandoned");
    world.now_ms += 2 * HOUR_MS;
    world.init("billing");
    let long = |number: usize| format!("job-{number:04}-{}", "x".repeat(ID_BYTES_MAX - 9));
    let most = ALL_ID_BYTES_MAX / ID_BYTES_MAX;
    for number in 0..most {
        world.init(&long(number));
    }
    assert_eq!(["abandoned", "billing", &long(0), &long(1)].map(|id| world.has_id(id)), [false, true, false, true]);
    world.assert_survives_a_restart();
    let is_valid = |text: String| text.parse::<TransactionalId>().is_ok();
    assert!(is_valid("€".repeat(1000)));
    assert_eq!([long(0) + "x", "x".repeat(600) + "\n", format!("__atomic.a.{:600}", 1)].map(is_valid), [false; 3]);
}

#[test]
fn open_transactions_leave_room_for_others() {
    let mut world = World::new();
    let mut begin = |id: &str| {
        let producer = world.init(id);
        world.begin(id, producer).is_ok()
    };
    assert_eq!(flood("job", &mut begin), UNFINISHED_MAX);
    assert!(begin("billing"));
    assert_eq!(world.alerts(), ["open_transactions"]);
}

#[test]
fn producer_names_leave_room_for_others_and_stay_while_they_write() {
    let mut world = World::new();
    let quiet = world.claim("quiet", None).unwrap();
    let writing = world.claim("pod-00", None).unwrap();
    world.now_ms += 1;
    assert_eq!(flood("pod", |name| world.claim(name, None).is_some()), limits::NAMED_PRODUCERS_MAX - 2);
    world.claim("billing", None).unwrap();
    assert_eq!(world.alerts(), ["producer_names"]);
    world.assert_survives_a_restart();
    world.now_ms += WEEK_MS + 1;
    world.submit(Command::Sweep(SweepCommand::KeepNames { ids: vec![writing], now_ms: world.now_ms }));
    world.claim("pod-99999", None).unwrap();
    assert!([quiet, writing].iter().all(|id| world.catalog.producers().by_id(*id).is_some()));
    assert_eq!(world.catalog.producers().named().len(), limits::NAMED_PRODUCERS_MAX, "the reserve is free again");
    assert!(world.alerts().is_empty());
}

#[test]
fn settings_leave_room_for_others_and_only_unchanged_ones_are_swept() {
    let mut world = World::new();
    let text = "x".repeat(10_000);
    let mut configure = |group: &str| {
        world.catalog.entity_configs().check_room_for(group).map(|()| world.configure(group, &text)).is_ok()
    };
    assert_eq!(flood("job", &mut configure), 105);
    assert!(configure("billing"));
    assert!(configure("job-0"));
    assert_eq!(world.alerts(), ["config_bytes"]);
    world.forget_settings("job-0", "what it had before");
    world.forget_settings("job-1", &text);
    assert_eq!(
        ["job-0", "job-1"].map(|name| world.catalog.entity_configs().queues().contains_key(name)),
        [true, false]
    );
}
