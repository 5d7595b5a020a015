//! A transactional Kafka client, some of whose requests arrive late.

use std::{sync::Arc, time::Duration};

use anyhow::bail;
use busbar_checker::Kind;
use busbar_kafka::ErrorCode;
use tokio::time::{Instant, sleep};

use super::{
    KAFKA_V2,
    log::Recorded,
    plan::{Action, INPUTS_MAX, Plan, TIMEOUT_MS},
};
use crate::{
    kafka::{KafkaClient, KafkaTransactions, Step, has_code},
    workload::{TOPIC, Workload, kafka::BACKOFF},
};

pub(super) const GROUP: &str = "kafka-processors";
/// The errors that a client does not retry.
const FINAL: [ErrorCode; 7] = [
    ErrorCode::PRODUCER_FENCED,
    ErrorCode::INVALID_PRODUCER_EPOCH,
    ErrorCode::INVALID_PRODUCER_ID_MAPPING,
    ErrorCode::INVALID_TXN_STATE,
    ErrorCode::TRANSACTION_ABORTABLE,
    ErrorCode::UNKNOWN_PRODUCER_ID,
    ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER,
];

/// The ownership of the first partition. It moves on as soon as an offset is pending, as it may in a rebalance.
pub(super) type Input = Arc<tokio::sync::Mutex<()>>;

struct Processor {
    workload: Workload,
    protocol: &'static str,
    timeout: Duration,
    input: Input,
    client: KafkaClient,
    producer: KafkaTransactions,
}

pub(super) async fn run(workload: Workload, protocol: &'static str, input: Input) {
    let mut rng = workload.rng();
    let timeout = rng.ms(TIMEOUT_MS);
    let client = workload.kafka_client(None).with_late_requests(rng.split());
    let producer = with_new_id(&workload, protocol, timeout);
    let mut processor = Processor { workload: workload.clone(), protocol, timeout, input, client, producer };
    let mut needs_epoch = true;
    while workload.pause().await {
        let mut recorded = Recorded::begin(&workload, protocol);
        while needs_epoch && processor.step(&recorded, Step::Init).await.is_err() {
            processor.producer = processor.producer.successor();
        }
        recorded.note(processor.producer.describe());
        let plan = Plan::draw(&mut rng, workload.load.partitions, timeout);
        let began = Instant::now();
        let (result, kind) = match processor.act(&mut recorded, plan.actions).await {
            Ok(()) if plan.commits => {
                let result = processor.step(&recorded, Step::Commit).await;
                let kind = if result.is_ok() { Kind::Ok } else { Kind::Info };
                (result, kind)
            }
            Ok(()) => (processor.step(&recorded, Step::Abort).await, Kind::Fail),
            Err(error) => (Err(error), Kind::Fail),
        };
        recorded.end(kind);
        // In version 1, only a new epoch keeps such a request from ending the next transaction.
        let is_exposed = processor.client.take_unanswered_ends() && protocol != KAFKA_V2;
        needs_epoch = result.is_err() || is_exposed;
        // Safe, and expected after a clock jump. But real applications stop at most of these.
        if let Some(code) = result.as_ref().err().and_then(|error| error.downcast_ref::<ErrorCode>())
            && !recorded.is_fenced
            && began.elapsed() < timeout
        {
            recorded.count(code);
        }
    }
}

fn with_new_id(workload: &Workload, protocol: &str, timeout: Duration) -> KafkaTransactions {
    let id = format!("{protocol}-{}", workload.next_process());
    KafkaTransactions::new(id, protocol == KAFKA_V2, timeout.as_millis() as i32)
}

impl Processor {
    async fn act(&mut self, recorded: &mut Recorded, actions: Vec<Action>) -> anyhow::Result<()> {
        for action in actions {
            match action {
                Action::Consume => self.consume(recorded).await?,
                Action::Send(topic, partition) => {
                    let (value, acknowledge) = recorded.send(topic, partition);
                    acknowledge(self.step(recorded, Step::Produce((topic, partition as i32), value)).await?);
                }
                Action::Wait(time) => sleep(time).await,
                Action::Fence => {
                    let successor = self.producer.successor();
                    let fenced = std::mem::replace(&mut self.producer, successor);
                    self.step(recorded, Step::Init).await?;
                    self.producer = fenced;
                    recorded.is_fenced = true;
                }
                Action::Crash { keeps_id } => {
                    recorded.note(format!("{action:?}"));
                    self.producer = if keeps_id {
                        self.producer.successor()
                    } else {
                        with_new_id(&self.workload, self.protocol, self.timeout)
                    };
                    bail!("crashed");
                }
            }
        }
        Ok(())
    }

    async fn consume(&mut self, recorded: &Recorded) -> anyhow::Result<()> {
        let Ok(_owned) = self.input.clone().try_lock_owned() else { return Ok(()) };
        let offsets = self.unprocessed().await;
        recorded.note(format!("input {:?}", offsets.as_ref().map_err(|error| format!("{error:#}"))));
        let offsets = offsets.unwrap_or_default();
        let Some(last) = offsets.last() else { return Ok(()) };
        offsets.iter().for_each(|offset| recorded.consume(GROUP, 0, *offset));
        self.step(recorded, Step::Offset(GROUP, (TOPIC, 0), last + 1)).await.map(drop)
    }

    /// The offsets of the group's next records.
    async fn unprocessed(&mut self) -> anyhow::Result<Vec<u64>> {
        let committed = self.client.stable_offset(GROUP, TOPIC, 0).await?;
        let from = self.client.log_start(TOPIC, 0).await?.max(committed.unwrap_or(0));
        let (records, _) = self.client.fetch(TOPIC, 0, from).await?;
        Ok(records.iter().take(INPUTS_MAX).map(|record| record.offset.get()).collect())
    }

    /// Repeats a step until it succeeds or fails for good.
    async fn step(&mut self, recorded: &Recorded, step: Step) -> anyhow::Result<Option<u64>> {
        loop {
            let result = self.producer.attempt(&mut self.client, step).await;
            recorded.note(match &result {
                Ok(Some(offset)) => format!("{step:?} at {offset}"),
                Ok(None) => format!("{step:?}"),
                Err(error) => format!("{step:?}: {error:#}"),
            });
            match result {
                Err(error) if !has_code(&error, &FINAL) => sleep(BACKOFF).await,
                result => return result,
            }
        }
    }
}
