//! The example that keeps its offsets in PostgreSQL books each order once, whatever happens to its members.

use std::{ops::Range, time::Duration};

use anyhow::ensure;
use busbar_client::{Client, GroupError, GroupHandle, Job, OffsetUpdate, Record};
use tokio::{sync::mpsc, task::JoinHandle};

use crate::{
    condition, execute,
    fake::Cluster,
    in_real_time,
    offsets_example::{Pool, SCHEMA, book, stored_offset},
    postgres::Postgres,
};

type Order = (OffsetUpdate, Job);

struct Member {
    handle: GroupHandle,
    task: JoinHandle<Result<(), GroupError>>,
}

impl Member {
    async fn stop(self) {
        self.handle.stop();
        in_real_time("the stop", self.task).await.expect("no panic").expect("committed");
    }
}

struct Shop {
    postgres: Postgres,
    pool: Pool,
    cluster: Cluster,
    client: Client,
}

impl Shop {
    async fn open(partitions: u32) -> Self {
        let postgres = Postgres::create().await;
        execute(&postgres, SCHEMA).await;
        let pool = Pool::new(&postgres.address()).expect("a valid address");
        let (cluster, client) = Cluster::with_topic(partitions).await;
        // A machine that stalls must not end a session.
        cluster.edit_all(|state| state.coordinator.session_timeout_ms = 600_000);
        Self { postgres, pool, cluster, client }
    }

    async fn start<F>(&self, handler: impl Fn(Pool, Order) -> F + Send + Sync + 'static) -> Member
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        let pool = self.pool.clone();
        let group = self.client.group("g").topics(["t"]).offsets_from(move |it| stored_offset(pool.clone(), it));
        let worker = group.worker().concurrency(4).build().await.expect("a member");
        let handle = worker.handle();
        let task = tokio::spawn(worker.run_with_state(self.pool.clone(), handler, std::future::pending::<()>()));
        Member { handle, task }
    }

    /// Ends a member without a commit, and lets its session expire.
    async fn kill(&self, member: Member) {
        member.task.abort();
        assert!(member.task.await.is_err_and(|error| error.is_cancelled()));
        self.cluster.edit_all(|state| {
            let members: Vec<_> = state.group("g").members.keys().copied().collect();
            state.expel("g", &members);
        });
    }

    async fn publish(&self, records: impl IntoIterator<Item = Record>) {
        let producer = self.client.producer("t").build().await.expect("a producer");
        for record in records {
            drop(producer.send(record).await.expect("room"));
        }
        producer.close().await.expect("stored");
    }

    /// The ledger in the order of its rows, once it has `rows` or more.
    async fn ledger(&self, rows: usize) -> Vec<i64> {
        let connection = self.pool.get().await.expect("a connection");
        let filled = async {
            loop {
                let found = connection.query("SELECT cents FROM ledger ORDER BY id", &[]).await.expect("rows");
                if found.len() >= rows {
                    return found.iter().map(|row| row.get(0)).collect();
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        in_real_time("the orders are booked", filled).await
    }
}

fn orders(cents: Range<i64>) -> impl Iterator<Item = Record> {
    cents.map(|cents| Record::new(cents.to_string()).key(cents.to_string()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn postgres_has_each_effect_once_through_kills_and_rebalances() {
    let shop = Shop::open(4).await;
    for round in 0..4 {
        let first = round * 60;
        shop.publish(orders(first..first + 60)).await;
        let killed = shop.start(book).await;
        shop.ledger(first as usize + 10).await;

        let passing = shop.start(book).await;
        in_real_time("a rebalance", condition(|| !passing.handle.assignment().is_empty())).await;
        shop.ledger(first as usize + 20).await;
        passing.stop().await;

        shop.ledger(first as usize + 40).await;
        shop.kill(killed).await;
    }

    let last = shop.start(book).await;
    shop.ledger(240).await;
    last.stop().await;

    let mut ledger = shop.ledger(0).await;
    ledger.sort_unstable();
    assert_eq!(ledger, Vec::from_iter(0..240));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn postgres_has_each_effect_once_through_retries_a_delay_and_a_dead_letter() {
    let shop = Shop::open(1).await;
    let delayed = Record::new("3").deliver_after(Duration::from_secs(1));
    shop.publish(orders(0..3).chain([delayed]).chain(orders(4..6)).chain([Record::new("no number")])).await;

    let failing = async |pool: Pool, order: Order| {
        let delivery = (order.1.offset(), order.1.attempt());
        ensure!(delivery != (1, 1), "a failure before the transaction");
        book(pool, order).await?;
        ensure!(delivery != (4, 1), "the response to the commit is lost");
        Ok(())
    };
    let first = shop.start(failing).await;
    in_real_time("the dead letter", condition(|| first.handle.stats().dead_lettered == 1)).await;
    first.stop().await;

    // The stored offset is still that of the dead letter.
    let second = shop.start(book).await;
    shop.publish(orders(6..7)).await;
    assert_eq!(shop.ledger(7).await, Vec::from_iter(0..7));
    second.stop().await;
    assert_eq!(shop.cluster.values_by_partition("t.dlq").concat(), ["no number"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn postgres_refuses_a_frozen_former_owner() {
    let shop = Shop::open(1).await;
    shop.publish(orders(0..3)).await;
    let (held, mut holding) = mpsc::unbounded_channel();
    let freezing = move |_: Pool, order: Order| {
        held.send(order).expect("the test listens");
        std::future::pending::<anyhow::Result<()>>()
    };

    let former = shop.start(freezing.clone()).await;
    let frozen = in_real_time("a delivery", holding.recv()).await.expect("an order");
    shop.kill(former).await;
    let assert_refused = async || {
        let error = book(shop.pool.clone(), frozen.clone()).await.expect_err("a former owner");
        assert_eq!(error.to_string(), "the partition has another offset or owner");
    };

    // The former owner wakes up before the new one has booked the order, and afterwards.
    let successor = shop.start(freezing).await;
    in_real_time("the same order", holding.recv()).await.expect("an order");
    assert_refused().await;
    shop.kill(successor).await;

    let last = shop.start(book).await;
    shop.ledger(3).await;
    assert_refused().await;
    last.stop().await;
    assert_eq!(shop.ledger(0).await, [0, 1, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn postgres_gets_the_lost_effects_again_after_a_restore_or_a_crash() {
    let mut shop = Shop::open(1).await;
    let running = shop.start(book).await;
    shop.publish(orders(0..5)).await;
    shop.ledger(5).await;
    shop.postgres.back_up().await;
    shop.publish(orders(5..10)).await;
    shop.ledger(10).await;

    // The backup has the claim of the running member, so only the offset shows the restore.
    shop.postgres.restore().await;
    shop.publish(orders(10..12)).await;
    assert_eq!(shop.ledger(12).await, Vec::from_iter(0..12));
    running.stop().await;

    shop.postgres.restore().await;
    let restarted = shop.start(book).await;
    assert_eq!(shop.ledger(12).await, Vec::from_iter(0..12));

    shop.postgres.crash();
    shop.publish(orders(12..14)).await;
    in_real_time("the partition waits", condition(|| restarted.handle.stats().hook_failures > 1)).await;
    shop.postgres.start().await;
    assert_eq!(shop.ledger(14).await, Vec::from_iter(0..14));

    restarted.stop().await;
}
