//! The producers of one caller for one topic.
//!
//! Under load, the single records of concurrent requests are collected in a round and sent together, by a second
//! producer that lingers. [`Rounds`] decides when a round is complete.
//!
//! A batch costs the brokers about the same whatever its size, so rounds save work. A record with an idempotency key
//! is a batch of its own. Such requests wait in rounds of their own, and then share a Raft entry.

use std::time::Duration;

use axum::http::StatusCode;
use busbar_client::{Client, Delivery, Producer, ProducerBuilder, Reason, Record, StoredOnce, internal};
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, OnceCell},
    time::{Instant, timeout_at},
};

use super::{
    BODY_BYTES_MAX, Outcomes, Stored,
    atomic::AtomicPublisher,
    rounds::{LINGER, Rounds, Step},
};
use crate::problem::Problem;

/// How long records may wait for a rate limit or for buffer space.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);
/// The producer's timeout. Together with `ACCEPT_TIMEOUT`, it stays below the timeouts of most proxies.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest wait for acknowledgements, since a policy may give the producer any timeout. Without such a policy, the
/// producer's own error comes first, and says more.
const OUTCOME_TIMEOUT: Duration = DELIVERY_TIMEOUT.saturating_add(Duration::from_secs(2));
/// A record waits this long for the producer of rounds to open, and is then sent by itself.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// The most partitions of a topic that uses rounds, because sending a round visits every partition. In a wider topic,
/// the producer's send slots make batches grow.
const ROUND_PARTITIONS_MAX: u32 = 32;
/// How often the caller's right is checked ahead of a body, and how long a request waits for that.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Publisher {
    builder: ProducerBuilder,
    producer: Producer,
    /// The producer that sends the rounds, opened for the first round.
    lingering: OnceCell<Producer>,
    rounds: Mutex<Rounds>,
    /// The rounds of requests with an idempotency key.
    once_rounds: Mutex<Rounds>,
    once_round_complete: Notify,
    atomic: AtomicPublisher,
    /// When a check last found no denial.
    allowed_at: Mutex<Option<Instant>>,
}

/// Counts a request as in flight until it is dropped.
struct InFlight<'a>(&'a Mutex<Rounds>);

impl Publisher {
    pub(super) async fn open(client: &Client, topic: &str) -> Result<Self, Problem> {
        let builder = client.producer(topic).delivery_timeout(DELIVERY_TIMEOUT);
        let producer = builder.clone().build().await?;
        Ok(Self {
            builder,
            producer,
            lingering: OnceCell::new(),
            rounds: Mutex::default(),
            once_rounds: Mutex::default(),
            once_round_complete: Notify::new(),
            atomic: AtomicPublisher::default(),
            allowed_at: Mutex::default(),
        })
    }

    pub(crate) fn body_bytes_max(&self) -> usize {
        BODY_BYTES_MAX.max(self.producer.batch_bytes_max())
    }

    /// Keeps a caller without the right from making the node read and parse a body. The brokers still check each batch.
    pub(super) async fn authorize(&self, client: &Client) -> Result<(), Problem> {
        let now = Instant::now();
        if self.allowed_at.lock().is_some_and(|at| now < at + CHECK_INTERVAL) {
            return Ok(());
        }

        if let Ok(Some(denial)) =
            timeout_at(now + CHECK_TIMEOUT, internal::publish_denial(client, &self.producer)).await
        {
            return Err(denial.into());
        }
        *self.allowed_at.lock() = Some(Instant::now());
        Ok(())
    }

    /// Sends `records`, and returns an outcome for each. If the producer does not accept a record, that record and all
    /// later ones fail with the same problem.
    pub(super) async fn send(&self, records: &[Record]) -> Outcomes {
        let now = Instant::now();
        // `Send` bypasses the round, `Join` adds the record to the round, and `Complete` also sends the round.
        let (step, _in_flight) = self.enter(&self.rounds, records, now);
        let producer = match step {
            Step::Send => &self.producer,
            // If the producer of rounds does not open in time, the record is sent by itself.
            Step::Join | Step::Complete => self.lingering(now + OPEN_TIMEOUT).await.unwrap_or(&self.producer),
        };

        let mut deliveries = Vec::new();
        let mut refused = None;
        for record in records {
            match submit(producer, record, now + ACCEPT_TIMEOUT).await {
                Ok(delivery) => deliveries.push(delivery),
                Err(problem) => {
                    refused = Some(problem);
                    break;
                }
            }
        }

        if step == Step::Complete {
            // The first poll of `flush` sends the round. Awaiting it would also wait for the other requests' records.
            drop(producer.flush().now_or_never());
        }

        let mut outcomes = Vec::with_capacity(records.len());
        let deadline = Instant::now() + OUTCOME_TIMEOUT;
        for delivery in deliveries {
            outcomes.push(wait_until_stored(delivery, deadline).await);
        }
        if let Some(problem) = refused {
            outcomes.resize(records.len(), Err(problem));
        }
        outcomes
    }

    /// Counts a request in `rounds` if its records may join one, and decides its step.
    fn enter<'a>(&self, rounds: &'a Mutex<Rounds>, records: &[Record], now: Instant) -> (Step, Option<InFlight<'a>>) {
        if records.len() != 1 || self.producer.partitions() > ROUND_PARTITIONS_MAX {
            return (Step::Send, None);
        }
        let step = rounds.lock().enter(now);
        (step, Some(InFlight(rounds)))
    }

    /// Waits until the round of a request with an idempotency key is complete, or has lasted for `LINGER`.
    async fn wait_for_once_round(&self, records: &[Record]) -> Option<InFlight<'_>> {
        let now = Instant::now();
        // Created first, because another thread may complete the round right after this request has joined it.
        let completed = self.once_round_complete.notified();
        let (step, in_flight) = self.enter(&self.once_rounds, records, now);
        let ends_round = match step {
            Step::Send => false,
            Step::Join => timeout_at(now + LINGER, completed).await.is_err(),
            Step::Complete => true,
        };
        if ends_round {
            self.once_round_complete.notify_waiters();
        }
        in_flight
    }

    /// Refuses a whole list if one of its records could never be delivered.
    pub(super) async fn check_schedules(&self, records: &[Record]) -> Result<(), Problem> {
        for (index, record) in records.iter().enumerate() {
            let checked = self.producer.check_schedule(record).await;
            checked.map_err(|error| Problem::invalid(format_args!("record {}: {error}", index + 1)))?;
        }
        Ok(())
    }

    async fn lingering(&self, deadline: Instant) -> Option<&Producer> {
        let open = || Box::pin(self.builder.clone().linger(LINGER).build());
        timeout_at(deadline, self.lingering.get_or_try_init(open)).await.ok()?.ok()
    }

    pub(super) async fn send_atomically(&self, client: &Client, records: &[Record]) -> Outcomes {
        match self.atomic.send(client, self.producer.topic(), records).await {
            Ok(stored) => stored.into_iter().map(Ok).collect(),
            Err(problem) => vec![Err(problem); records.len()],
        }
    }

    /// Serves a request with `Idempotency-Key`: stores `records` unless a request on any node has used the key.
    pub(super) async fn publish_once(&self, key: &[u8], content_key: &[u8], records: &[Record]) -> Outcomes {
        let _in_flight = self.wait_for_once_round(records).await;
        let sent = busbar_client::internal::publish_list_once(&self.producer, key, content_key, records).await;
        let stored = |stored: StoredOnce| {
            let StoredOnce { partition, offset, duplicate, differs, unsplit, .. } = stored;
            let topic = stored.topic().to_owned();
            if differs {
                let detail = format!(
                    "the Idempotency-Key was used for other content, which is stored in partition {partition} at \
                     offset {offset} of topic {topic:?}: repeat that request unchanged, or give a new one a new key"
                );
                return Err(Problem::invalid(detail).with_status(StatusCode::UNPROCESSABLE_ENTITY));
            }
            Ok(Stored {
                topic,
                partition,
                offset,
                duplicate: Some(duplicate),
                unsplit: unsplit.then_some(true),
                time_in_seconds: None,
            })
        };
        let outcomes = sent.unwrap_or_else(|refusal| vec![Err(refusal); records.len()]);
        outcomes.into_iter().map(|outcome| outcome.map_err(Problem::from).and_then(stored)).collect()
    }
}

/// Waits until `producer` has accepted the record for sending.
async fn submit(producer: &Producer, record: &Record, deadline: Instant) -> Result<Delivery, Problem> {
    let Ok(accepted) = timeout_at(deadline, producer.send(record.clone())).await else {
        let detail = format!("not sent within {ACCEPT_TIMEOUT:?}: a rate limit applies, or the topic is stalled");
        return Err(Problem::new(Reason::Overloaded, detail));
    };
    accepted.map_err(Problem::from)
}

async fn wait_until_stored(delivery: Delivery, deadline: Instant) -> Result<Stored, Problem> {
    let Ok(delivered) = timeout_at(deadline, Stored::delivered(delivery)).await else {
        let detail = format!("not acknowledged within {OUTCOME_TIMEOUT:?}: the record may still be stored");
        return Err(Problem::new(Reason::OutcomeUnknown, detail));
    };
    Ok(delivered?)
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.lock().leave();
    }
}
