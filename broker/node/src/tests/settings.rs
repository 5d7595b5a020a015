//! Files of settings, and the defaults for new topics.

use busbar_broker::{
    config::SecurityMode,
    service::{
        queues::settings::DEAD_LETTER_TOPIC,
        settings,
        topic_configs::{
            TopicConfigs,
            defaults::TopicDefaults,
            keys::{RETENTION_BYTES, RETENTION_MS},
        },
    },
};
use busbar_machine::catalog::{Catalog, Entity, EntityChange, FeatureLevel};
use busbar_proto::ops::{ApplySettingsRequest, ApplySettingsResponse};

use super::*;

const DAY_MS: u64 = 86_400_000;
const FILE: &str = "
defaults: {retention: 7d, retention_bytes: 1GiB, max_batch_bytes: 64KiB}
topics:
  orders: &wide {partitions: 2, retention: forever, max_batch_bytes: 1MiB}
  copy: {<<: *wide, partitions: 1, durability: replicated}
  'null': {cleanup: compact, configs: {min.compaction.lag.ms: 5, segment.ms: 1000}}
  plain: {}
  plain.dlq: {}
  failed-plain: {}
queues:
  billing: {lease: 2m, from: 90s, dead_letter: 'failed-{topic}', configs: {share.isolation.level: READ_COMMITTED}}
rules:
  '*': {deny: {publish: [copy]}}
  shop: {allow: {publish: [orders, 'a*', orders], monitor: true}}
kafka_acls:
  - {effect: allow, principal: 'User:bank', operation: read, resource: topic, name: or, prefixed: true}
policies:
  - {name: mirror, topics: [orders], shadow: {topic: copy, percent: 0.5}}
";

/// A node that accepts every section, and denies nothing.
pub(super) async fn single_node() -> Node {
    single_node_with(|config| config.security.mode = Some(SecurityMode::Permissive)).await
}

async fn single_node_with(configure: fn(&mut Config)) -> Node {
    let disk = TestDisk { configure, ..TestDisk::new(Arc::new(MemoryState::default())) };
    let node = start(&disk, ANY_PORTS, None).await;
    wait_until_formed(node.broker()).await;
    node
}

/// Repeats the request as the command does, and returns the first response or any failure.
pub(super) async fn apply(node: &Node, file: &str, flags: &str) -> Result<ApplySettingsResponse, String> {
    let mut request = ApplySettingsRequest::default();
    request.file = file.to_owned().into();
    request.dry_run = flags.contains("dry");
    request.prune = flags.contains("prune");
    request.allow_data_loss = flags.contains("loss");
    let mut first = None;
    loop {
        let response = settings::apply(node.broker(), &CONTEXT, request.clone()).await.map_err(|it| it.message)?;
        if !response.failure.is_empty() {
            return Err(response.failure);
        }
        if request.dry_run || response.changes.iter().all(|change| change.done) {
            return Ok(first.unwrap_or(response));
        }
        first.get_or_insert(response);
    }
}

async fn subjects(node: &Node, file: &str, flags: &str) -> Vec<String> {
    apply(node, file, flags).await.unwrap().changes.into_iter().map(|change| change.subject).collect()
}

pub(super) async fn export(node: &Node) -> String {
    settings::export(node.broker(), &CONTEXT).await.unwrap().file
}

fn limits(node: &Node, topic: &str) -> (Option<u64>, Option<u64>, u32) {
    let config = node.broker().catalog().read(|catalog: &Catalog| catalog.topics().by_name(topic).unwrap().config);
    (config.retention_ms, config.retention_bytes, config.max_batch_bytes)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_applies_once_and_its_export_makes_the_same_cluster() {
    let node = single_node().await;
    let empty = export(&node).await;
    let planned = subjects(&node, FILE, "dry").await;
    assert_eq!(planned.len(), 14, "{planned:?}");
    assert_eq!(export(&node).await, empty);
    assert_eq!(subjects(&node, FILE, "").await, planned);
    let exported = export(&node).await;
    for file in [FILE, &exported] {
        assert_eq!(apply(&node, file, "prune").await, Ok(ApplySettingsResponse::default()), "{file}");
    }
    let other = single_node().await;
    assert_eq!(subjects(&other, &exported, "").await, planned);
    assert_eq!(export(&other).await, exported);
    apply(&other, &empty, "prune loss").await.unwrap();
    assert_eq!(export(&other).await, empty);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_default_shortens_only_a_new_topic_that_leaves_it_unset() {
    let node = single_node().await;
    apply(&node, "topics: {old: {}}", "").await.unwrap();
    apply(&node, FILE, "").await.unwrap();
    node.broker().topics.create(&CONTEXT, "released".parse().unwrap(), 1, TopicConfig::default()).await.unwrap();
    apply(&node, "{defaults: {retention: 1d}, topics: {old: {}, plain: {}, late: {}}}", "").await.unwrap();
    for topic in ["old", "released", "plain.dlq", "failed-plain"] {
        assert_eq!(limits(&node, topic), (None, None, 1 << 20), "{topic}");
    }
    assert_eq!(limits(&node, "plain"), (Some(7 * DAY_MS), Some(1 << 30), 64 << 10));
    assert_eq!(limits(&node, "late"), (Some(DAY_MS), Some(1 << 30), 64 << 10));
    assert_eq!(limits(&node, "copy"), (None, None, 1 << 20), "forever lifts the default size");
    assert_eq!(limits(&node, "null"), (None, None, 64 << 10));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_way_to_say_forever_takes_the_default_size() {
    let node = single_node().await;
    apply(&node, "defaults: {retention: 7d, retention_bytes: 1GiB}", "").await.unwrap();
    let defaults = node.broker().catalog().read(TopicDefaults::of);

    // Kafka's clients send configs. The native API also names the fields that it has stated.
    let by_name = [RETENTION_MS.to_owned()];
    for (entries, stated, size) in [
        (vec![(RETENTION_MS, "-1")], &[][..], None),
        (vec![(RETENTION_MS, "9223372036854775807")], &[][..], None),
        (vec![], &by_name[..], None),
        (vec![(RETENTION_MS, "-1"), (RETENTION_BYTES, "5000")], &[][..], Some(5_000)),
        (vec![(RETENTION_MS, "5000")], &by_name[..], Some(1 << 30)),
    ] {
        let mut configs = TopicConfigs::new(node.broker().config(), TopicConfig::default());
        entries.iter().try_for_each(|(name, value)| configs.set(name, value)).unwrap();
        defaults.fill("t", &mut configs, stated).unwrap();
        assert_eq!(configs.checked_settings().unwrap().retention_bytes, size, "{entries:?}, {stated:?}");
    }
}

/// Gives a topic two records of one key, with timestamps in 1970.
async fn publish_twice(node: &Node, name: &str) {
    let id = node.broker().catalog().read(|catalog| catalog.topics().by_name(name).unwrap().id);
    for _ in 0..2 {
        publish_keyed(&[node.broker()], id, Some(b"key"), Some(b"value")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_deleted_or_lost_without_its_flag() {
    let node = single_node().await;
    apply(&node, FILE, "").await.unwrap();
    for name in ["orders", "plain", "null"] {
        publish_twice(&node, name).await;
    }
    let before = export(&node).await;
    let fewer = "topics: {plain: {}, copy: {}}";
    for (file, flags) in [
        ("topics: {a-new: {}, orders: {retention: 4h}}", ""),
        ("topics: {plain: {configs: {retention.ms: 5}}}", ""),
        ("topics: {plain: {retention_bytes: 1}}", ""),
        ("topics: {plain: {cleanup: both}}", ""),
        ("topics: {plain: {configs: {busbar.retention.by: record_time}}}", ""),
        ("topics: {'null': {configs: {delete.retention.ms: 1}}}", ""),
        (&FILE.replace("min.compaction.lag.ms: 5,", ""), "prune"),
        ("queues: {billing: {dead_letter: off}}", ""),
        (fewer, "prune"),
    ] {
        assert!(apply(&node, file, flags).await.unwrap_err().contains("--allow-data-loss"), "{file}");
    }
    assert_eq!(apply(&node, fewer, "loss").await.unwrap().unlisted, ["topic null", "topic orders"]);
    assert_eq!(export(&node).await, before);
    assert_eq!(subjects(&node, fewer, "prune loss").await, ["topic null", "topic orders"]);
    assert_eq!(subjects(&node, "topics: {plain: {retention: 8d, partitions: 2}}", "").await.len(), 2);
    assert_eq!(limits(&node, "plain").0, Some(8 * DAY_MS));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_with_a_mistake_changes_nothing() {
    let node = single_node().await;
    apply(&node, "topics: {t: {partitions: 2}}", "").await.unwrap();
    let before = export(&node).await;
    for (mistake, message) in [
        ("topics: {t: {partitons: 3}}", "line 2: topics.t: unknown key `partitons`: did you mean `partitions`?"),
        ("defaults:\n  retention:\u{a0}7d", "no-break space"),
        ("topics:", "found no value"),
        ("topics: {t: {retention: 7}}", "not a time"),
        ("topics: {t: {retention: 0}}", "ambiguous"),
        ("topics: {t: {retention: 5M}}", "not a time"),
        ("topics: {t: {retention_bytes: 1.000GB}}", "ambiguous"),
        ("topics: {t: {retention_bytes: 1.5}}", "not a size"),
        ("topics: {t: {retention_bytes: 1.5.5GB}}", "not a size"),
        ("topics: {t: {retention_bytes: 99999999.5TiB}}", "not a size"),
        ("topics:\n  u:\n  partitions: 3", "topics.partitions: expected keys and values"),
        ("topics: {t: {partitions: 1}}", "never shrinks"),
        ("topics: {t: {replicas: 3}}", "needs 3 nodes"),
        ("topics: {t: {replicas: 0}}", "1 to 7"),
        ("topics: {u: {replicas: 3}}", "topic u: "),
        ("topics: {u: {cleanup: compact, retention: 1d}}", "cleanup: both"),
        ("topics: {u: {local_retention: 1d}}", "remote: true"),
        ("topics: {u: {retention: 1d, configs: {retention.ms: 5}}}", "remove one"),
        ("defaults: {remote: true}", "remote.url"),
        ("queues: {q: {window: 0}}", "queue q: "),
        ("policies: [{name: p, topics: [t], shadow: {topic: u, percent: 1}}]", "policy 'p'"),
        (
            "kafka_acls: [{effect: deny, principal: 'User:a', operation: read, resource: topic, name: t, host: 10.0.0/8}]",
            "is no network",
        ),
        ("---\ntopics: {}", "second document"),
    ] {
        let file = format!("rules: {{shop: {{allow: {{monitor: true}}}}}}\n{mistake}");
        let found = apply(&node, &file, "").await.unwrap_err();
        assert!(found.contains(message), "{mistake}: {found}");
    }
    assert_eq!(export(&node).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_lacks_what_older_workers_have_stored() {
    let node = single_node().await;
    let texts = [(DEAD_LETTER_TOPIC.to_owned(), Some("{topic}.dlq".to_owned()))].into();
    let change = EntityChange { entity: Entity::Group("job-17".to_owned()), number: 1, values: [].into(), texts };
    node.broker().catalog().submit(Command::ConfigureEntity(change)).await.map(drop).unwrap();
    apply(&node, "queues: {billing: {dead_letter: '{topic}.dlq'}}", "").await.unwrap();
    let exported = export(&node).await;
    assert!(exported.contains("billing"), "{exported}");
    assert!(!exported.contains("job-17"), "{exported}");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_applies_of_one_file_all_converge() {
    let node = single_node().await;
    let empty = export(&node).await;
    let changed = FILE.replace("plain: {}", "plain: {partitions: 2, retention: 9d}").replace("mirror", "renamed");
    for file in [FILE, &changed, &empty] {
        for result in futures::future::join_all([(); 3].map(|()| apply(&node, file, "prune loss"))).await {
            assert!(result.is_ok(), "{file}: {result:?}");
        }
        assert_eq!(apply(&node, file, "prune").await, Ok(ApplySettingsResponse::default()), "{file}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_apply_that_is_overtaken_loses_nothing_without_the_flag() {
    let node = single_node().await;
    apply(&node, "topics: {t: {retention: 1h, retention_bytes: 1}}", "").await.unwrap();
    publish_twice(&node, "t").await;
    // Each file raises a limit that the other lowers again.
    let files =
        ["topics: {t: {retention: 1h, retention_bytes: 2}}", "topics: {t: {retention: 2h, retention_bytes: 1}}"];
    let results = futures::future::join_all(files.map(|file| apply(&node, file, ""))).await;
    let failures: Vec<String> = results.into_iter().filter_map(Result::err).collect();
    assert!(matches!(&failures[..], [only] if only.contains("--allow-data-loss")), "{failures:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_raises_replicas_and_lowers_them_only_with_the_flag() {
    let cluster = TestCluster::start_with_three_voters().await;
    let node = cluster.nodes[0].as_ref().unwrap();
    let catalog = node.broker().catalog();
    assert!(catalog.wait_until(TIMEOUT, |it| it.feature_level() == FeatureLevel::LATEST).await);
    let file = |replicas: usize| format!("topics: {{'{TOPIC}': {{replicas: {replicas}}}}}");
    assert!(apply(node, &file(1), "").await.unwrap_err().contains("--allow-data-loss"));
    for (replicas, flags) in [(1, "loss"), (3, "")] {
        until("all nodes are up", || cluster.brokers().all(|it| node.broker().node().is_in_contact(it.node().id())))
            .await;
        assert_eq!(subjects(node, &file(replicas), flags).await.len(), 1);
        assert!(subjects(node, &file(replicas), "").await.is_empty());
        let has_moved = |it: &Catalog| it.placement().sets().all(|set| set.replicas.len() == replicas);
        assert!(catalog.wait_until(TIMEOUT, has_moved).await);
        cluster.publish(b"more").await;
    }
    cluster.catch_up().await;
    assert!(cluster.replica(2).unwrap().bounds().1 >= Offset::new(3));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_node_refuses_a_file_with_a_new_kafka_acl_before_it_changes_anything() {
    let node = single_node_with(|_| {}).await;
    let before = export(&node).await;
    for flags in ["dry", ""] {
        let refused = apply(&node, FILE, flags).await.unwrap_err();
        assert!(refused.contains("would do nothing"), "{refused}");
    }
    assert_eq!(export(&node).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn forever_is_a_change_for_dead_letters_without_a_stated_retention() {
    let node = single_node().await;
    apply(&node, "topics: {t: {}, t.dlq: {}, u: {}, u.dlq: {retention: forever}}", "").await.unwrap();
    let file = "topics: {t: {retention: forever}, t.dlq: {retention: forever}, u.dlq: {retention: forever}}";
    assert_eq!(subjects(&node, file, "").await, ["topic t.dlq"]);
    assert!(subjects(&node, file, "").await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn one_file_raises_a_batch_limit_and_changes_the_dead_letter_topic() {
    let node = single_node().await;
    apply(&node, "topics: {t: {}, t.dlq: {retention: 1d}}", "").await.unwrap();
    let file = "topics: {t: {max_batch_bytes: 2MiB}, t.dlq: {retention: 2d}}";
    assert_eq!(subjects(&node, file, "").await, ["topic t", "topic t.dlq"]);

    let (retention_ms, _, batch_bytes) = limits(&node, "t.dlq");
    assert_eq!(retention_ms, Some(2 * DAY_MS));
    assert!(batch_bytes > 2 << 20, "{batch_bytes}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reused_name_takes_no_dead_letter_topic_from_another_topic() {
    let node = single_node().await;
    apply(&node, "topics: {orders: {}, orders.dlq: {}, refunds: {}}", "").await.unwrap();
    node.broker().relations.add_companion(&CONTEXT, "refunds", "orders.dlq").await.unwrap();
    let letters = node.broker().catalog().read(|catalog| catalog.topics().by_name("orders.dlq").unwrap().id);
    publish(&[node.broker()], letters, b"letter").await;
    apply(&node, "topics: {orders.dlq: {}, refunds: {}}", "prune loss").await.unwrap();

    let refused = apply(&node, "topics: {orders: {}}", "").await.unwrap_err();
    assert!(refused.contains("another topic's dead letters"), "{refused}");

    // Pruning keeps the dead letters of a listed topic, whatever their name says.
    apply(&node, "topics: {refunds: {}}", "prune loss").await.unwrap();
    assert!(node.broker().catalog().read(|catalog| catalog.topics().by_id(letters).is_some()));

    apply(&node, "topics: {other: {}}", "prune loss").await.unwrap();
    apply(&node, "topics: {orders: {}}", "").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_keeps_a_listed_dead_letter_topic_and_the_chosen_one_of_a_listed_topic() {
    let node = single_node().await;
    let catalog = node.broker().catalog();
    assert!(catalog.wait_until(TIMEOUT, |catalog| catalog.feature_level() >= FeatureLevel::V15).await);
    apply(&node, "topics: {old: {}, old.dlq: {}, jobs: {}, failed: {}}", "").await.unwrap();
    node.broker().relations.add_companion(&CONTEXT, "jobs", "failed").await.unwrap();
    let id_of = |name: &str| catalog.read(|catalog| catalog.topics().by_name(name).map(|topic| topic.id));
    let before = ["old.dlq", "failed"].map(id_of);

    apply(&node, "topics: {old.dlq: {}, jobs: {}}", "prune loss").await.unwrap();
    assert_eq!(id_of("old"), None);
    assert_eq!(["old.dlq", "failed"].map(id_of), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn common_spellings_mean_the_same_as_the_exported_ones() {
    let lenient = "
x-week: &week {retention: 7D, retention_bytes: 1.5GiB, max_batch_bytes: 4096.0, remote: no, cleanup: Both}
topics:
  bare:
  x-ray: *week
queues: {q: {key_order: Yes, lease: 2 Min}}
kafka_acls: [{effect: DENY, principal: 'User:a', operation: DescribeConfigs, resource: TOPIC, name: bare}]
";
    let strict = "
topics: {bare: {}, x-ray: {retention: 7d, retention_bytes: 1536MiB, max_batch_bytes: 4KiB, remote: false, cleanup: both}}
queues: {q: {key_order: true, lease: 2m}}
kafka_acls: [{effect: deny, principal: 'User:a', operation: describe_configs, resource: topic, name: bare}]
";
    let node = single_node().await;
    assert!(apply(&node, lenient, "").await.unwrap().warnings.is_empty());
    assert_eq!(apply(&node, strict, "prune").await, Ok(ApplySettingsResponse::default()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_doubtful_value_keeps_its_meaning_and_gets_a_warning() {
    let node = single_node().await;
    let file = "topics: {t: &t {retention: 1.000d}, u: *t, v: {retention: 1.5d}}\nqueues: {q: {dead_letter: no}}";
    let warnings = apply(&node, file, "").await.unwrap().warnings;
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(warnings[0].starts_with("line 1: `1.000d` is read as 1d"), "{warnings:?}");
    assert!(warnings[1].starts_with("line 2: `dead_letter: no` is read as the topic named 'no'"), "{warnings:?}");

    assert_eq!(limits(&node, "t").0, Some(DAY_MS));
    let chosen = node.broker().catalog().read(|it| it.entity_configs().queues()["q"][DEAD_LETTER_TOPIC].clone());
    assert_eq!(chosen, "no");
    assert_eq!(apply(&node, &export(&node).await, "prune").await, Ok(ApplySettingsResponse::default()));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_applies_with_a_default_local_retention_of_zero() {
    let node = single_node().await;
    let values = ["log.local.retention.ms", "log.local.retention.bytes"].map(|name| (name.to_owned(), Some(0))).into();
    let change = EntityChange { entity: Entity::Broker(String::new()), number: 1, values, texts: [].into() };
    node.broker().catalog().submit(Command::ConfigureEntity(change)).await.map(drop).unwrap();
    assert_eq!(apply(&node, &export(&node).await, "prune").await, Ok(ApplySettingsResponse::default()));
}

/// The subjects of the deletions that a file makes, after its dry run has shown the same.
async fn deletions(node: &Node, file: &str) -> Vec<String> {
    let planned = subjects(node, file, "dry").await;
    let changes = apply(node, file, "").await.unwrap().changes;
    assert_eq!(changes.iter().map(|change| change.subject.clone()).collect::<Vec<_>>(), planned);
    changes.into_iter().filter(|change| change.action == "delete").map(|change| change.subject).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listed_subject_has_only_the_rules_of_its_entry() {
    let node = single_node().await;
    for section in ["rules", "roles"] {
        let all = "{a: {allow: {subscribe: [kept, pay], monitor: true}, deny: {publish: [x, y]}}, \
                   other: {allow: {monitor: true}}}";
        apply(&node, &format!("{section}: {all}"), "").await.unwrap();

        let refused = apply(&node, &format!("{section}: {{a: {{}}}}"), "").await.unwrap_err();
        assert!(refused.contains("`deny: {}`"), "{refused}");

        for (entry, removed) in [
            ("{allow: {subscribe: [kept], monitor: true}, deny: {publish: [x, y]}}", "pay"),
            ("{allow: {subscribe: [kept], monitor: false}, deny: {publish: [x, y]}}", "monitor"),
            ("{allow: {subscribe: [kept]}, deny: {publish: [x]}}", "'y'"),
            ("{allow: {subscribe: [kept]}, deny: {}}", "'x'"),
            ("{}", "kept"),
        ] {
            let found = deletions(&node, &format!("{section}: {{a: {entry}}}")).await;
            assert!(matches!(&found[..], [only] if only.contains(removed)), "{section} {entry}: {found:?}");
        }
        assert_eq!(apply(&node, &format!("{section}: {{a: {{}}}}"), "").await.unwrap().unlisted.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listed_principal_has_only_the_kafka_acls_of_the_file() {
    let node = single_node().await;
    let file = |acls: &[(&str, &str, &str)]| {
        let acls = acls.iter().map(|(effect, user, name)| {
            format!("{{effect: {effect}, principal: 'User:{user}', operation: read, resource: topic, name: {name}}}")
        });
        format!("kafka_acls: [{}]", acls.collect::<Vec<_>>().join(", "))
    };
    let all = [("allow", "a", "kept"), ("allow", "a", "pay"), ("allow", "b", "other"), ("deny", "b", "secret")];
    apply(&node, &file(&all), "").await.unwrap();

    let found = deletions(&node, &file(&all[..1])).await;
    assert!(matches!(&found[..], [only] if only.contains("pay")), "{found:?}");
    assert!(apply(&node, &file(&all[..3]), "").await.unwrap_err().contains("busbar acl remove"));

    let warnings = apply(&node, "rules: {a: {}}", "").await.unwrap().warnings;
    assert!(matches!(&warnings[..], [only] if only.contains("kept")), "{warnings:?}");
    assert_eq!(deletions(&node, "{rules: {a: {}}, kafka_acls: []}").await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_taken_off_a_queue_or_a_topics_configs_returns_to_its_default() {
    let node = single_node().await;
    let fewer = "{topics: {t: {configs: {segment.ms: 1000}}}, queues: {q: {lease: 2m}}}";
    apply(&node, fewer, "").await.unwrap();
    let before = export(&node).await;
    let more = "{topics: {t: {configs: {segment.ms: 1000, message.timestamp.type: LogAppendTime}}}, \
                queues: {q: {lease: 2m, dead_letter: off, configs: {share.isolation.level: read_committed}}}}";
    apply(&node, more, "loss").await.unwrap();

    assert!(subjects(&node, "topics: {t: {}}", "").await.is_empty());
    assert_eq!(subjects(&node, fewer, "").await, ["queue q", "topic t"]);
    assert_eq!(export(&node).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_keeps_the_opt_outs_that_its_configs_lack() {
    let node = single_node().await;
    let opted_out = "topics: {t: {configs: {busbar.backup.enable: false, busbar.match.patterns: false}}}";
    apply(&node, opted_out, "").await.unwrap();

    let without = "topics: {t: {configs: {segment.ms: 1000}}}";
    let unlisted = apply(&node, without, "").await.unwrap().unlisted;
    assert_eq!(unlisted, ["busbar.backup.enable of topic t", "busbar.match.patterns of topic t"]);
    let kept = export(&node).await;
    assert!(kept.contains("busbar.backup.enable"), "{kept}");
    assert!(kept.contains("busbar.match.patterns"), "{kept}");

    let stated = "topics: {t: {configs: {segment.ms: 1000, busbar.match.patterns: true}}}";
    assert_eq!(subjects(&node, stated, "").await, ["topic t"]);
    assert_eq!(subjects(&node, without, "").await, ["topic t"]);
    assert!(!export(&node).await.contains("busbar.match.patterns"));

    assert_eq!(subjects(&node, without, "prune").await, ["topic t"]);
    assert!(!export(&node).await.contains("busbar.backup.enable"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_does_not_lose_its_key_order_by_an_omission() {
    let node = single_node().await;
    apply(&node, "queues: {q: {key_order: true}}", "").await.unwrap();

    let refused = apply(&node, "queues: {q: {lease: 2m}}", "").await.unwrap_err();
    assert!(refused.contains("--allow-data-loss"), "{refused}");
    assert_eq!(subjects(&node, "queues: {q: {lease: 2m}}", "dry loss").await, ["queue q"]);
    assert_eq!(subjects(&node, "queues: {q: {lease: 2m, key_order: false}}", "").await, ["queue q"]);
}

/// The path of each list in a schema. `*` stands for a name, and `-` for an item.
fn lists_of(root: &serde_json::Value, schema: &serde_json::Value, path: &str, found: &mut Vec<String>) {
    if let Some(target) = schema["$ref"].as_str() {
        return lists_of(root, root.pointer(&target[1..]).unwrap(), path, found);
    }
    for choice in ["allOf", "anyOf", "oneOf"].iter().filter_map(|key| schema[key].as_array()).flatten() {
        lists_of(root, choice, path, found);
    }
    for (key, property) in schema["properties"].as_object().into_iter().flatten() {
        lists_of(root, property, &format!("{path}/{key}"), found);
    }
    if schema["additionalProperties"].is_object() {
        lists_of(root, &schema["additionalProperties"], &format!("{path}/*"), found);
    }
    if schema["items"].is_object() {
        found.push(path.to_owned());
        lists_of(root, &schema["items"], &format!("{path}/-"), found);
    }
}

/// The schema of the settings includes that of a policy.
#[tokio::test(flavor = "multi_thread")]
async fn an_empty_list_is_refused_or_stands_for_nothing() {
    use serde_json::json;

    let schema = settings::schema();
    let mut paths = Vec::new();
    lists_of(&schema, &schema, "", &mut paths);
    assert!(paths.len() >= 26, "{paths:?}");

    let node = single_node().await;
    let mut refused = Vec::new();
    for path in &paths {
        let mut file = json!([]);
        for step in path[1..].rsplit('/') {
            file = match step {
                "*" => json!({"a": file}),
                "-" => {
                    file["name"] = json!("p");
                    json!([file])
                }
                key => json!({key: file}),
            };
        }

        match apply(&node, &file.to_string(), "dry").await {
            Ok(response) if path.starts_with("/topics/") => {
                let without = apply(&node, r#"{"topics": {"a": {}}}"#, "dry").await.unwrap();
                assert_eq!(response.changes, without.changes, "{path}");
            }
            Ok(response) => {
                let mut effects =
                    response.changes.iter().filter(|it| it.subject != "policy p" || !it.differences.is_empty());
                assert_eq!(effects.next(), None, "{path}");
            }
            Err(message) => {
                assert!(message.contains("the list is empty"), "{path}: {message}");
                refused.push(path.as_str());
            }
        }
    }

    // Any other list in a policy needs a decision, because a policy acts on everything that it does not narrow.
    let in_policies = paths.iter().map(String::as_str).filter(|path| path.starts_with("/policies/"));
    assert_eq!(in_policies.filter(|path| !refused.contains(path)).collect::<Vec<_>>(), ["/policies/-/split"]);
}
