//! Tests of a relay whose database goes back to an earlier state and reuses sequences. The relay stops, and marks no
//! row as done that it has not stored.

use std::{convert::Infallible, sync::Arc};

use busbar_client::{MemoryOutbox, OUTBOX_SEQUENCE_HEADER, OutboxRow, OutboxStore, Record, RelayError};
use parking_lot::Mutex;

use crate::{
    fake::{Cluster, numbers},
    group_reading::store,
    groups::until,
    outbox::{finish, relay},
    soon,
};

/// A database whose content can be replaced.
#[derive(Clone)]
struct Restorable(Arc<Mutex<MemoryOutbox>>);

impl Restorable {
    fn new(outbox: &MemoryOutbox) -> Self {
        Self(Arc::new(Mutex::new(outbox.clone())))
    }

    fn restore(&self, outbox: &MemoryOutbox) {
        *self.0.lock() = outbox.clone();
    }

    fn current(&self) -> MemoryOutbox {
        self.0.lock().clone()
    }
}

impl OutboxStore for Restorable {
    type Error = Infallible;

    async fn pending(&mut self, after: u64, limit: usize) -> Result<Vec<OutboxRow>, Infallible> {
        self.current().pending(after, limit).await
    }

    async fn done(&mut self, up_to: u64) -> Result<(), Infallible> {
        self.current().done(up_to).await
    }
}

fn outbox_of<R: Into<Record>>(records: impl IntoIterator<Item = R>) -> MemoryOutbox {
    let outbox = MemoryOutbox::new();
    records.into_iter().for_each(|record| assert!(outbox.push("t", record).is_ok()));
    outbox
}

fn new_rows(count: usize) -> MemoryOutbox {
    outbox_of((0..count).map(|number| format!("new {number}")))
}

#[tokio::test(start_paused = true)]
async fn a_restore_under_an_idle_relay_stops_it_before_it_marks_a_row() {
    for count in [1, 10, 11] {
        let (cluster, client) = Cluster::with_topic(1).await;
        let before = outbox_of(numbers(10));
        let after = new_rows(count);
        let database = Restorable::new(&before);
        let mut relay = relay(&client, database.clone());
        let restore = async {
            until("the first rows", &cluster, |_| before.is_empty()).await;
            database.restore(&after);
        };
        let (ended, ()) = soon("the failure", async { tokio::join!(relay.run(), restore) }).await;
        assert!(matches!(ended, Err(RelayError::AnotherOutbox { sequence: 10, offset: 9, .. })), "{ended:?}");
        assert_eq!((after.len(), cluster.values(0)), (count, numbers(10)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_restore_while_rows_are_in_flight_marks_only_the_rows_that_were_stored() {
    let (cluster, client) = Cluster::with_topic(1).await;
    // The backup has the first three rows, and later rows are new.
    let after = outbox_of(numbers(3).into_iter().chain((3..12).map(|number| format!("new {number}"))));
    let database = Restorable::new(&outbox_of(numbers(10)));
    cluster.edit_all(|state| state.held = true);
    let mut relay = relay(&client, database.clone());
    let restore = async {
        until("the rows are fetched", &cluster, |cluster| cluster.edit(0, |at| at.log.fences > 0)).await;
        database.restore(&after);
        cluster.edit_all(|state| state.held = false);
    };
    let (ended, ()) = soon("the failure", async { tokio::join!(relay.run(), restore) }).await;
    assert!(matches!(ended, Err(RelayError::AnotherOutbox { .. })), "{ended:?}");
    assert_eq!((after.len(), cluster.values(0)), (9, numbers(10)));
}

#[tokio::test(start_paused = true)]
async fn a_new_row_is_not_skipped_because_the_last_stored_row_matches() {
    let event = |id: &str| Record::new("same").header("ce_id", id.to_owned());
    for (old, new) in [(Record::new("old"), Record::new("new")), (event("a"), event("b"))] {
        let (cluster, client) = Cluster::with_topic(1).await;
        let before = outbox_of([old, Record::new("heartbeat")]);
        finish(&client, before.clone(), &before).await;
        let after = outbox_of([new, Record::new("heartbeat"), Record::new("later")]);
        let ended = soon("the failure", relay(&client, after.clone()).run()).await;
        assert!(matches!(ended, Err(RelayError::AnotherOutbox { sequence: 2, .. })), "{ended:?}");
        assert_eq!((after.len(), cluster.values(0).len()), (3, 2));
    }
}

#[tokio::test(start_paused = true)]
async fn stored_rows_are_found_among_the_records_of_other_relays() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let other = client.producer("t").build().await.expect("a producer");
    for rows in 1..=3 {
        let outbox = outbox_of(numbers(rows));
        assert_eq!(finish(&client, outbox.clone(), &outbox).await.stored_before, rows as u64 - 1);
        for _ in 0..200 {
            drop(other.send(Record::new("other").header(OUTBOX_SEQUENCE_HEADER, "1")).await.expect("accepted"));
        }
        soon("flush", other.flush()).await.expect("stored");
    }
    let outbox = outbox_of(numbers(3));
    assert_eq!(finish(&client, outbox.clone(), &outbox).await.stored_before, 3);
    // A row whose record retention has removed is stored again rather than assumed to be stored.
    cluster.edit(0, |partition| partition.log.start = 100);
    let outbox = outbox_of(numbers(3));
    assert_eq!(finish(&client, outbox.clone(), &outbox).await.sent, 3);
}

#[tokio::test(start_paused = true)]
async fn stored_rows_are_found_behind_an_undecodable_batch() {
    let (cluster, client) = Cluster::with_topic(1).await;
    store(&cluster, 1, &[]);
    for want in [(3, 0), (0, 3)] {
        let outbox = outbox_of(numbers(3));
        let stats = finish(&client, outbox.clone(), &outbox).await;
        assert_eq!((stats.sent, stats.stored_before), want);
    }
}

/// A store that gives each row a new event id at each read.
struct NewIds(MemoryOutbox, u64);

impl OutboxStore for NewIds {
    type Error = Infallible;

    async fn pending(&mut self, after: u64, limit: usize) -> Result<Vec<OutboxRow>, Infallible> {
        let mut rows = self.0.pending(after, limit).await?;
        for row in &mut rows {
            self.1 += 1;
            row.record.headers.push(("ce_id".to_owned(), self.1.to_string().into()));
        }
        Ok(rows)
    }

    async fn done(&mut self, up_to: u64) -> Result<(), Infallible> {
        self.0.done(up_to).await
    }
}

#[tokio::test(start_paused = true)]
async fn rows_that_differ_at_each_read_are_not_taken_for_a_restore() {
    let (cluster, client) = Cluster::with_topic(1).await;
    let outbox = outbox_of(numbers(40));
    finish(&client, NewIds(outbox.clone(), 0), &outbox).await;
    assert_eq!(cluster.values(0), numbers(40));
}
