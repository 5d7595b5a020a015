//! An application of the real client: a group member and a transactional producer, on a machine of their own. What a
//! crashed instance has sent arrives while its successor runs.

use std::{ops::Range, time::Duration};

use busbar_checker::Kind;
use busbar_client::{
    Client, ClientError, DeadLetterPolicy, GroupConsumer, Record, Transaction, TransactionOutcome, TransactionToken,
    TransactionalProducer,
};
use tokio::time::{sleep, timeout};

use super::{
    NATIVE,
    log::Recorded,
    plan::{Action, INPUTS_MAX, Plan, TIMEOUT_MS},
};
use crate::{
    net::MachineId,
    rng::SimRng,
    workload::{TOPIC, Workload},
};

pub(super) const GROUP: &str = "processors";
const SESSION: Duration = Duration::from_secs(2);
/// Some transactions outlast it.
const LEASE: Duration = Duration::from_secs(3);
const INPUT_WAIT: Duration = Duration::from_millis(20);
/// The share of sends and of ends whose connections break, so that their requests are retried and also arrive late.
const LATE_PERCENT: u64 = 4;
/// The share of commits that the application stops waiting for, and when.
const INTERRUPTED_PERCENT: u64 = 10;
const INTERRUPTED_MS: Range<u64> = 0..40;
const COMMIT_LIMIT: Duration = Duration::from_secs(10);
const CRASHED_MS: Range<u64> = 200..8_000;
const FILLER_BYTES: Range<u64> = 0..1_500;

/// What outlives an instance.
struct Application {
    workload: Workload,
    rng: SimRng,
    id: String,
    timeout: Duration,
    /// The current instance's machine.
    machine_id: MachineId,
    unresolved: Option<(Recorded, TransactionToken)>,
}

pub(super) async fn run(workload: Workload) {
    let mut rng = workload.rng();
    let id = new_id(&workload);
    let machine_id = MachineId::of_client(0);
    let mut application = Application { timeout: rng.ms(TIMEOUT_MS), workload, rng, id, machine_id, unresolved: None };
    // A named member takes over its predecessor's partitions at once.
    let name = if application.rng.percent(60) { application.id.clone() } else { String::new() };
    while let Err(error) = application.run_instance(&name).await {
        tracing::debug!("an instance of {} ends: {error:#}", application.id);
        sleep(application.rng.ms(0..300)).await;
    }
}

fn new_id(workload: &Workload) -> String {
    format!("{NATIVE}-{}", workload.next_process())
}

impl Application {
    async fn run_instance(&mut self, name: &str) -> anyhow::Result<()> {
        self.machine_id = MachineId::of_client(self.workload.next_process());
        let client = self.workload.client_at(self.machine_id).await;
        let mut producer = self.producer(&client).await?;
        self.resolve(&mut producer).await?;
        let group = client.group(GROUP).topics([TOPIC]).member_name(name).session_timeout(SESSION).lease(LEASE);
        let mut consumer = group.max_deliveries(0).dead_letter(DeadLetterPolicy::Off).build().await?;
        while self.workload.pause().await {
            let mut recorded = Recorded::begin(&self.workload, NATIVE);
            let mut transaction = producer.begin().await.inspect_err(|error| recorded.note(error))?;
            recorded.note(format!("{} {}", self.id, transaction.token()));
            let plan = Plan::draw(&mut self.rng, self.workload.load.partitions, self.timeout);
            for action in plan.actions {
                if let Err(error) = self.act(action, &mut recorded, &mut transaction, (&client, &mut consumer)).await {
                    recorded.note(&error);
                    recorded.end(Kind::Fail);
                    return Err(error);
                }
            }
            self.end(recorded, transaction, plan.commits).await;
            if self.unresolved.is_some() && self.rng.percent(40) {
                return self.crash();
            }
            self.resolve(&mut producer).await?;
        }
        Ok(())
    }

    async fn producer(&self, client: &Client) -> Result<TransactionalProducer, ClientError> {
        client.transactional_producer().id(self.id.clone()).timeout(self.timeout).build().await
    }

    /// It goes on after a failed send or acknowledgement, because the commit must then abort.
    async fn act(
        &mut self,
        action: Action,
        recorded: &mut Recorded,
        transaction: &mut Transaction<'_>,
        (client, consumer): (&Client, &mut GroupConsumer),
    ) -> anyhow::Result<()> {
        match action {
            Action::Consume => {
                for _ in 0..INPUTS_MAX {
                    let Ok(next) = timeout(INPUT_WAIT, consumer.next()).await else { break };
                    let Some(record) = next? else { break };
                    let partition = record.partition();
                    let offset = record.offset();
                    let claim = record.claim();
                    recorded.consume(GROUP, partition, offset);
                    recorded.note(format!("ack {partition}@{offset} in claim {claim}: {:?}", transaction.ack(record)));
                }
            }
            Action::Send(topic, partition) => {
                self.maybe_break_connections(recorded);
                let (value, acknowledge) = recorded.send(topic, partition);
                recorded.note(format!("send {value} to {topic}-{partition}"));
                let record = Record::new(format!("{value} {}", ".".repeat(self.rng.within(FILLER_BYTES) as usize)));
                match transaction.send(topic, record.partition(partition)).await {
                    Ok(sent) => drop(tokio::spawn(async { sent.await.map(|stored| acknowledge(Some(stored.offset))) })),
                    Err(error) => recorded.note(error),
                }
            }
            Action::Wait(time) => sleep(time).await,
            Action::Fence => {
                recorded.is_fenced = self.producer(client).await.is_ok();
                recorded.note(format!("fenced: {}", recorded.is_fenced));
            }
            Action::Crash { keeps_id } => {
                if !keeps_id {
                    self.id = new_id(&self.workload);
                }
                return self.crash();
            }
        }
        Ok(())
    }

    async fn end(&mut self, recorded: Recorded, transaction: Transaction<'_>, commits: bool) {
        self.maybe_break_connections(&recorded);
        if !commits {
            // Otherwise dropping aborts it.
            if self.rng.percent(50) {
                drop(timeout(COMMIT_LIMIT, transaction.abort()).await);
            }
            return recorded.end(Kind::Fail);
        }
        let limit = if self.rng.percent(INTERRUPTED_PERCENT) { self.rng.ms(INTERRUPTED_MS) } else { COMMIT_LIMIT };
        let token = transaction.token();
        recorded.note("commit");
        let kind = timeout(limit, transaction.commit()).await.map_or(Kind::Info, |outcome| kind_of(&recorded, outcome));
        recorded.end(kind);
        self.unresolved = (kind == Kind::Info).then_some((recorded, token));
    }

    async fn resolve(&mut self, producer: &mut TransactionalProducer) -> anyhow::Result<()> {
        if let Some((recorded, token)) = &self.unresolved {
            let outcome = producer.resolve(*token).await.inspect_err(|error| recorded.note(error))?;
            let kind = kind_of(recorded, outcome);
            recorded.count(if kind == Kind::Info { "forgotten" } else { "resolved" });
            recorded.end(kind);
        }
        self.unresolved = None;
        Ok(())
    }

    fn maybe_break_connections(&mut self, recorded: &Recorded) {
        if self.rng.percent(LATE_PERCENT) {
            recorded.note("the connections break");
            let time = self.rng.ms(1..20);
            self.disconnect(time, true);
        }
    }

    fn crash(&mut self) -> anyhow::Result<()> {
        let time = self.rng.ms(CRASHED_MS);
        self.disconnect(time, false);
        anyhow::bail!("crashed")
    }

    /// Holds back the machine's traffic for a time.
    fn disconnect(&self, time: Duration, resets: bool) {
        let network = self.workload.network.clone();
        let machine_id = self.machine_id;
        network.cut_off(machine_id, true);
        tokio::spawn(async move {
            sleep(time).await;
            if resets {
                network.reset_incoming(machine_id);
            }
            network.cut_off(machine_id, false);
        });
    }
}

fn kind_of(recorded: &Recorded, outcome: TransactionOutcome) -> Kind {
    let (kind, cause) = match outcome {
        TransactionOutcome::Committed => return Kind::Ok,
        TransactionOutcome::Aborted(cause) => (Kind::Fail, cause.to_string()),
        TransactionOutcome::Unknown { cause, .. } => (Kind::Info, cause.to_string()),
    };
    recorded.note(cause);
    kind
}
