//! What a node does with the ownership table: the links of shadows, and Kafka's list of all topics.

use busbar_broker::service::{Broker, topic_configs::TopicConfigs};
use busbar_machine::catalog::{Access, Operation, TopicConfig};
use busbar_proto::ops;
use bytes::{Buf as _, BufMut as _, Bytes};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{
    CONTEXT, publish,
    settings::{apply, single_node},
};

async fn exchange(stream: &mut TcpStream, [api, version]: [u8; 2], client_id: &str, body: &[u8]) -> Bytes {
    let mut request = vec![0, api, 0, version, 0, 0, 0, 1];
    request.put_u16(client_id.len() as u16);
    request.extend([client_id.as_bytes(), body].concat());
    stream.write_u32(request.len() as u32).await.unwrap();
    stream.write_all(&request).await.unwrap();

    let mut response = vec![0_u8; stream.read_u32().await.unwrap() as usize];
    stream.read_exact(&mut response).await.unwrap();
    Bytes::from(response).slice(4..)
}

fn text(response: &mut Bytes) -> String {
    let length = response.get_i16().max(0);
    String::from_utf8(response.split_to(length as usize).to_vec()).unwrap()
}

/// All topics, as a client with this software and id sees them. An internal one is in parentheses.
async fn listed(broker: &Broker, software: &str, client_id: &str) -> Vec<String> {
    let mut stream = TcpStream::connect(broker.node().advertised.kafka.as_ref().unwrap()).await.unwrap();
    // Version 3 of ApiVersions: the header's tags, the software's name and version, and the body's tags.
    let versions = [&[0, software.len() as u8 + 1][..], software.as_bytes(), &[2, b'1', 0]].concat();
    exchange(&mut stream, [18, 3], client_id, &versions).await;

    // Version 1 of Metadata, with null for all topics.
    let mut response = exchange(&mut stream, [3, 1], client_id, &[0xff; 4]).await;
    for _ in 0..response.get_i32() {
        response.advance(4); // id
        text(&mut response); // host
        response.advance(4); // port
        text(&mut response); // rack
    }
    response.advance(4); // controller

    let mut names = Vec::new();
    for _ in 0..response.get_i32() {
        response.advance(2); // error code
        let name = text(&mut response);
        names.push(if response.get_u8() == 1 { format!("({name})") } else { name });
        for _ in 0..response.get_i32() {
            response.advance(10); // error code, index and leader
            for _replicas_then_in_sync in 0..2 {
                let nodes = response.get_i32();
                response.advance(4 * nodes as usize);
            }
        }
    }
    names
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kafka_client_is_spared_the_copies_in_the_way_that_it_understands() {
    let node = single_node().await;
    let broker = node.broker();
    let topics = "topics: {t: {}, t.dlq: {}, t.for-group.g.replay: {}, t.trial: {}, t.used: {}, u: {}}";
    apply(&node, topics, "").await.unwrap();
    let used = broker.catalog().read(|catalog| catalog.topics().by_name("t.used").unwrap().id);
    publish(&[broker], used, b"its own").await;

    let policies =
        "{name: a, topics: [t], shadow: {topic: t.trial}}\n---\n{name: b, topics: [u], shadow: {topic: t.used}}";
    let applied = broker.policies.apply(&CONTEXT, policies.as_bytes(), Default::default()).await.unwrap();
    let warnings: Vec<&String> = applied.changes.iter().flat_map(|change| &change.warnings).collect();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].contains("the copies in t.used"), "{warnings:?}");

    let java = "apache-kafka-java";
    assert_eq!(listed(broker, java, "consumer-1").await, ["t", "(t.dlq)", "(t.trial)", "t.used", "u"]);
    assert_eq!(listed(broker, "librdkafka", "rdkafka").await, ["t", "t.used", "u"]);
    let mirror_maker = "A->B|MirrorSourceConnector|replication-source-admin";
    assert_eq!(listed(broker, java, mirror_maker).await, ["t", "t.dlq", "t.trial", "t.used", "u"]);

    let links = broker.relations.links(&CONTEXT, "t").await.unwrap().links;
    let owned = Vec::from_iter(links.iter().map(|link| (link.topic.as_str(), link.role(), link.moves_with_owner)));
    let expected = [
        ("t.dlq", ops::TopicRole::DeadLetters, true),
        ("t.for-group.g.replay", ops::TopicRole::Replays, true),
        ("t.trial", ops::TopicRole::Shadow, false),
    ];
    assert_eq!(owned, expected);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_gives_a_chosen_dead_letter_topic_no_default_retention() {
    let node = single_node().await;
    let broker = node.broker();
    apply(&node, "{defaults: {retention: 1s}, topics: {jobs: {}, failed: {}}}", "").await.unwrap();
    broker.relations.add_companion(&CONTEXT, "jobs", "failed").await.unwrap();

    for (name, retention_ms) in [("jobs", Some(1000)), ("failed", None)] {
        let access = Access::OnTopic(Operation::AlterConfigs, name);
        let defaults = broker.topics.defaults_for(&CONTEXT, access).await.unwrap();
        let mut configs = TopicConfigs::new(broker.config(), TopicConfig::default());
        defaults.fill_deleted(name, &mut configs, &["retention.ms"]).unwrap();
        assert_eq!(configs.checked_settings().unwrap().retention_ms, retention_ms, "{name}");
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_names_the_shared_dead_letters_that_rights_no_longer_cover() {
    let node = single_node().await;
    let broker = node.broker();
    apply(&node, "topics: {t: {}, t.dlq: {}, other: {}}", "").await.unwrap();
    let mut request = ops::RenameTopicRequest::default();
    request.name = "t".to_owned();
    request.new_name = "u".to_owned();
    request.dry_run = true;

    for want in [vec![], vec!["t.dlq"]] {
        let effects = broker.renames.rename(&CONTEXT, &request).await.unwrap().effects;
        let topics = effects.iter().filter(|effect| effect.kind == "topic");
        assert_eq!(Vec::from_iter(topics.map(|effect| effect.name.as_str())), want);
        broker.relations.add_companion(&CONTEXT, "other", "t.dlq").await.unwrap();
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prune_keeps_dead_letters_that_are_named_after_one_topic_and_serve_a_listed_one() {
    let node = single_node().await;
    apply(&node, "topics: {t: {}, t.dlq: {}, t.dlq.replays: {}, other: {}}", "").await.unwrap();
    node.broker().relations.add_companion(&CONTEXT, "other", "t.dlq").await.unwrap();

    let planned = apply(&node, "topics: {other: {}}", "dry prune loss").await.unwrap();
    assert_eq!(Vec::from_iter(planned.changes.iter().map(|change| change.subject.as_str())), ["topic t"]);
    node.shutdown().await;
}
