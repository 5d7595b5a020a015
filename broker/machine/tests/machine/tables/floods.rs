//! One anonymous application fills a table. The others go on, and lose nothing.

use busbar_machine::{
    capacity::family,
    catalog::{Command, SweepCommand},
    group::{
        GroupShard, PartitionKey, ShardLimits,
        kafka::{OffsetEntry, OffsetMetadata},
    },
    transaction::{ALL_ID_BYTES_MAX, ID_BYTES_MAX, IDS_MAX, TransactionalId, UNFINISHED_MAX},
};
use busbar_proto::{Offset, PartitionId, limits};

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
