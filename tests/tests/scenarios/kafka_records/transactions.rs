//! Both versions of the protocol of transactions, offsets in a transaction, and the APIs for operators.

use busbar_kafka::messages::{
    AddOffsetsToTxnRequest, ApiVersionsRequest, DescribeProducersRequest, DescribeTransactionsRequest, EndTxnRequest,
    FindCoordinatorRequest, InitProducerIdRequest, ListTransactionsRequest, add_partitions_to_txn::*,
    describe_producers::TopicRequest, offset_fetch::*, txn_offset_commit::*, write_txn_markers::*,
};
use busbar_proto::{
    ProducerEpoch, ProducerId, Sequence,
    batch::{BatchBuilder, BatchOptions, NO_HEADERS, ProducerState},
};

use super::*;

const ID: &str = "payments";
const GROUP: &str = "billing";
const OK: ErrorCode = ErrorCode::NONE;

/// An instance of the producer [`ID`] with its own connection.
struct Producer {
    kafka: KafkaClient,
    id: i64,
    epoch: i16,
    is_v2: bool,
}

impl Producer {
    async fn start(cluster: &ProcessCluster, is_v2: bool) -> anyhow::Result<Self> {
        eventually(LIMIT, "the producer starts", || async {
            let mut kafka = connect(cluster).await?;
            let found =
                kafka.call(3, FindCoordinatorRequest { key: ID.into(), key_type: 1, ..Default::default() }).await?;
            ensure!(found.node_id == 1, "{found:?}");
            ensure!(kafka.call(0, ListTransactionsRequest::default()).await?.error_code.is_ok(), "a shard is loading");
            let mut producer = Self { kafka, id: -1, epoch: -1, is_v2 };
            let code = producer.init(FOREVER_MS).await?;
            code.is_ok().then_some(producer).context(code)
        })
        .await
    }

    async fn init(&mut self, transaction_timeout_ms: i32) -> anyhow::Result<ErrorCode> {
        let transactional_id = Some(ID.to_owned());
        let producer_id = self.id;
        let producer_epoch = self.epoch;
        let request = InitProducerIdRequest { transactional_id, transaction_timeout_ms, producer_id, producer_epoch };
        let response = self.kafka.call(4, request).await?;
        if response.error_code.is_ok() {
            self.id = response.producer_id;
            self.epoch = response.producer_epoch;
        }
        Ok(response.error_code)
    }

    async fn add(&mut self, partitions: &[i32]) -> anyhow::Result<Vec<ErrorCode>> {
        let request = AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: ID.into(),
            v3_and_below_producer_id: self.id,
            v3_and_below_producer_epoch: self.epoch,
            v3_and_below_topics: vec![AddPartitionsToTxnTopic { name: TOPIC.into(), partitions: partitions.into() }],
        };
        let topics = self.kafka.call(3, request).await?.results_by_topic_v3_and_below;
        Ok(topics[0].results_by_partition.iter().map(|it| it.partition_error_code).collect())
    }

    async fn send(&mut self, partition: i32, sequence: i32, value: &str) -> anyhow::Result<ErrorCode> {
        let mut builder = BatchBuilder::new(BatchOptions::default());
        ensure!(builder.push(1_000, None, Some(value.as_bytes()), NO_HEADERS).is_ok());
        let id = ProducerId::new(self.id);
        let epoch = ProducerEpoch::new(self.epoch);
        let sequence = Sequence::new(sequence);
        let mut request =
            produce_request(partition, builder.build_transactional(ProducerState { id, epoch, sequence }));
        request.transactional_id = Some(ID.into());
        Ok(outcome(&self.kafka.call(11 + i16::from(self.is_v2), request).await?).0)
    }

    async fn send_offset(&mut self, committed_offset: i64) -> anyhow::Result<ErrorCode> {
        let partitions = vec![TxnOffsetCommitRequestPartition { committed_offset, ..Default::default() }];
        let request = TxnOffsetCommitRequest {
            transactional_id: ID.into(),
            group_id: GROUP.into(),
            producer_id: self.id,
            producer_epoch: self.epoch,
            topics: vec![TxnOffsetCommitRequestTopic { name: TOPIC.into(), partitions }],
            ..Default::default()
        };
        Ok(self.kafka.call(4 + i16::from(self.is_v2), request).await?.topics[0].partitions[0].error_code)
    }

    fn end_request(&self, committed: bool) -> EndTxnRequest {
        EndTxnRequest { transactional_id: ID.into(), producer_id: self.id, producer_epoch: self.epoch, committed }
    }

    async fn end(&mut self, commits: bool) -> anyhow::Result<ErrorCode> {
        let request = self.end_request(commits);
        let response = self.kafka.call(4 + i16::from(self.is_v2), request).await?;
        if response.producer_id >= 0 {
            self.id = response.producer_id;
            self.epoch = response.producer_epoch;
        }
        until_complete(&mut self.kafka).await?;
        Ok(response.error_code)
    }
}

/// On a busy machine, a response can come before the markers.
async fn until_complete(kafka: &mut KafkaClient) -> anyhow::Result<()> {
    busbar_tests::wait::within(LIMIT, "the markers are written", async {
        let state_filters = vec!["PrepareCommit".to_owned(), "PrepareAbort".to_owned()];
        let request = ListTransactionsRequest { state_filters, ..Default::default() };
        while !kafka.call(0, request.clone()).await?.transaction_states.is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    })
    .await
}

/// The values that `read_committed` returns, and the last stable offset.
async fn committed(kafka: &mut KafkaClient, partition: i32) -> anyhow::Result<(String, i64)> {
    let mut part = fetch(kafka, FetchRequest { isolation_level: 1, ..fetch_request([(partition, 0)]) }).await?;
    let data = batches(&part)?.into_iter().filter(|(header, _)| !header.attributes.is_control());
    part.records = Some(data.map(|(_, batch)| batch).collect());
    Ok((values(&part)?.join(" "), part.last_stable_offset))
}

async fn group_offset(kafka: &mut KafkaClient, require_stable: bool) -> anyhow::Result<(ErrorCode, i64)> {
    let topics = Some(vec![OffsetFetchRequestTopic { name: TOPIC.into(), partition_indexes: vec![0] }]);
    let request = OffsetFetchRequest { group_id: GROUP.into(), topics, require_stable, ..Default::default() };
    let partition = kafka.call(7, request).await?.topics.remove(0).partitions.remove(0);
    Ok((partition.error_code, partition.committed_offset))
}

#[tokio::test(flavor = "multi_thread")]
async fn version_1_adds_first_and_a_late_end_does_not_end_the_next_transaction() -> anyhow::Result<()> {
    let (mut cluster, _) = single_node(&[], partitions(1)).await?;
    let mut producer = Producer::start(&cluster, false).await?;
    assert_eq!(
        producer.add(&[0, 7]).await?,
        [ErrorCode::OPERATION_NOT_ATTEMPTED, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION]
    );
    assert_eq!(producer.send(0, 0, "not added").await?, ErrorCode::INVALID_TXN_STATE);
    assert_eq!((producer.add(&[0]).await?, producer.send(0, 0, "aborted").await?), (vec![OK], OK));
    assert_eq!(producer.send_offset(1).await?, ErrorCode::INVALID_TXN_STATE);

    let mut abandoned = std::mem::replace(&mut producer.kafka, connect(&cluster).await?);
    assert_eq!(producer.end(false).await?, OK, "a new connection may end it");
    assert_eq!((producer.add(&[0]).await?, producer.send(0, 1, "kept").await?), (vec![OK], OK));
    abandoned.send(4, producer.end_request(false)).await?;
    assert_eq!(abandoned.receive_frame().await?, None);
    let transactional_id = ID.to_owned();
    let group_id = GROUP.to_owned();
    let producer_epoch = producer.epoch;
    let add = AddOffsetsToTxnRequest { transactional_id, producer_id: producer.id, producer_epoch, group_id };
    assert_eq!((producer.kafka.call(3, add).await?.error_code, producer.send_offset(5).await?), (OK, OK));
    assert_eq!(committed(&mut producer.kafka, 0).await?, (String::new(), 2));

    cluster.kill(1).await?;
    cluster.restart(1).await?;
    eventually(LIMIT, "the transaction commits after the restart", || async {
        let mut kafka = connect(&cluster).await?;
        ensure!(kafka.call(0, ListTransactionsRequest::default()).await?.error_code == OK);
        ensure!(kafka.call(4, producer.end_request(true)).await?.error_code == OK);
        ensure!(committed(&mut kafka, 0).await? == ("kept".to_owned(), 4));
        ensure!(group_offset(&mut kafka, true).await? == (OK, 5));
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn hidden_records_stop_no_client_and_are_no_lag() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[], partitions(1)).await?;
    let client = cluster.client().await?;
    let mut producer = Producer::start(&cluster, true).await?;
    assert_eq!([producer.send(0, 0, "kept").await?, producer.send_offset(1).await?], [OK; 2]);
    assert_eq!([producer.end(true).await?, producer.send(0, 0, "aborted").await?], [OK; 2]);
    let mut other = client.transactional_producer().build().await?;
    let mut open = other.begin().await?;
    open.send(TOPIC, busbar_client::Record::new("open")).await?.await?;
    let abort = kafka.call(4, producer.end_request(false)).await?;
    assert_eq!(abort.error_code, OK, "on an old connection, as after a coordinator's move");
    until_complete(&mut kafka).await?;

    let from = |offset| FetchRequest { isolation_level: 1, ..fetch_request([(0, offset)]) };
    let (header, _) = batches(&fetch(&mut kafka, from(2)).await?)?.remove(0);
    assert_eq!((header.attributes.is_control(), header.record_count, header.next_offset().get()), (true, 1, 3));

    drop(open);
    eventually(LIMIT, "the group has no lag", || async {
        let partition = client.admin().describe_group(GROUP).await?.partitions.remove(0);
        ensure!(busbar_client::GroupProgress::of(&partition).lag == Some(0), "{partition:?}");
        Ok(())
    })
    .await?;
    let listed = fetch(&mut kafka, from(0)).await?.aborted_transactions.unwrap_or_default();
    assert_eq!(listed.first().map(|it| (it.producer_id, it.first_offset)), Some((producer.id, 4)));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn version_2_ends_each_epoch_and_a_new_instance_fences_the_old() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[], partitions(1)).await?;
    let mut old = Producer::start(&cluster, true).await?;
    let hello = ApiVersionsRequest { client_software_name: "test".into(), client_software_version: "1".into() };
    let mut features = kafka.call(4, hello).await?.finalized_features;
    assert!(features.iter().any(|feature| feature.name == "metadata.version" && feature.max_version_level == 25));
    let feature = features.remove(0);
    assert_eq!((feature.name.as_str(), feature.max_version_level), ("transaction.version", 2));

    assert_eq!((old.send(0, 0, "first").await?, old.send_offset(5).await?), (OK, OK));
    assert_eq!(group_offset(&mut kafka, false).await?, (OK, -1));
    assert_eq!(group_offset(&mut kafka, true).await?, (ErrorCode::UNSTABLE_OFFSET_COMMIT, -1));
    let first_end = old.end_request(true);
    assert_eq!((old.end(true).await?, old.epoch), (OK, first_end.producer_epoch + 1));
    for version in [4, 5] {
        assert_eq!(
            kafka.call(version, first_end.clone()).await?.error_code,
            OK,
            "Flink commits again from a checkpoint"
        );
    }
    assert_eq!((old.send(0, 0, "fenced").await?, old.send_offset(6).await?), (OK, OK));
    kafka.call(5, first_end).await?;

    let mut new = Producer::start(&cluster, true).await?;
    until_complete(&mut kafka).await?;
    assert_eq!([old.send(0, 1, "late").await?, old.send_offset(7).await?], [ErrorCode::INVALID_PRODUCER_EPOCH; 2]);
    assert_eq!([old.end(true).await?, old.init(FOREVER_MS).await?], [ErrorCode::PRODUCER_FENCED; 2]);
    assert_eq!(kafka.call(1, old.end_request(true)).await?.error_code, ErrorCode::INVALID_PRODUCER_EPOCH);
    assert_eq!(new.init(i32::MAX).await?, ErrorCode::INVALID_TRANSACTION_TIMEOUT);
    assert_eq!((new.send(0, 0, "last").await?, new.end(true).await?), (OK, OK));
    assert_eq!(committed(&mut kafka, 0).await?, ("first last".to_owned(), 6));
    assert_eq!(group_offset(&mut kafka, true).await?, (OK, 5));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_finds_a_transaction_and_aborts_it_in_all_partitions() -> anyhow::Result<()> {
    let (cluster, mut kafka) = single_node(&[], partitions(2)).await?;
    let mut producer = Producer::start(&cluster, true).await?;
    assert_eq!([producer.send(0, 0, "a").await?, producer.send(1, 0, "b").await?], [OK; 2]);
    let all = ListTransactionsRequest::default;
    let matching = |pattern: &str| ListTransactionsRequest { transactional_id_pattern: Some(pattern.into()), ..all() };
    for (request, expected) in [
        (ListTransactionsRequest { state_filters: vec!["Ongoing".into()], ..matching("pay.*") }, (OK, 1)),
        (ListTransactionsRequest { state_filters: vec!["Other".into()], ..all() }, (OK, 0)),
        (ListTransactionsRequest { producer_id_filters: vec![7], ..all() }, (OK, 0)),
        (ListTransactionsRequest { duration_filter: i64::MAX, ..all() }, (OK, 0)),
        (matching("pay"), (OK, 0)),
        (matching("("), (ErrorCode::INVALID_REGULAR_EXPRESSION, 0)),
    ] {
        let listed = kafka.call(2, request.clone()).await?;
        assert_eq!((listed.error_code, listed.transaction_states.len()), expected, "{request:?}");
    }
    let transactional_ids = vec![ID.into(), "unknown".into()];
    let states = kafka.call(0, DescribeTransactionsRequest { transactional_ids }).await?.transaction_states;
    assert_eq!((states[0].transaction_state.as_str(), &states[0].topics[0].partitions), ("Ongoing", &vec![0, 1]));
    assert_eq!(states[1].error_code, ErrorCode::TRANSACTIONAL_ID_NOT_FOUND);
    let topics = vec![TopicRequest { name: TOPIC.into(), partition_indexes: vec![0] }];
    let described = kafka.call(0, DescribeProducersRequest { topics }).await?;
    assert_eq!(described.topics[0].partitions[0].active_producers[0].current_txn_start_offset, 0);

    for (transaction_result, producer_epoch, expected) in [
        (true, producer.epoch, ErrorCode::INVALID_REQUEST),
        (false, producer.epoch + 1, ErrorCode::INVALID_PRODUCER_EPOCH),
        (false, producer.epoch, OK),
        (false, producer.epoch, ErrorCode::INVALID_TXN_STATE),
    ] {
        let topics = vec![WritableTxnMarkerTopic { name: TOPIC.into(), partition_indexes: vec![0] }];
        let producer_id = producer.id;
        let marker =
            WritableTxnMarker { producer_id, producer_epoch, transaction_result, topics, coordinator_epoch: 0 };
        let response = kafka.call(1, WriteTxnMarkersRequest { markers: vec![marker] }).await?;
        assert_eq!(response.markers[0].topics[0].partitions[0].error_code, expected);
    }
    assert_eq!(producer.end(true).await?, ErrorCode::PRODUCER_FENCED);
    assert_eq!(committed(&mut kafka, 1).await?, (String::new(), 2));
    assert_eq!(producer.init(FOREVER_MS).await?, OK, "the instance may ask for its next epoch");
    assert_eq!((producer.send(1, 0, "c").await?, producer.end(true).await?), (OK, OK));
    assert_eq!(committed(&mut kafka, 1).await?, ("c".to_owned(), 4));
    cluster.finish().await
}
