//! The operator, who erases records by offset and by key, and reads the receipts.

use std::{ops::Range, time::Duration};

use anyhow::ensure;
use busbar_client::{Admin, Erase};
use tokio::time::{Instant, sleep, timeout};

use super::{
    Erasures, Subject, key_name,
    ledger::{Place, Selection},
};
use crate::{rng::SimRng, workload::REPLICAS};

const PAUSE_MS: Range<u64> = 1_000..5_000;
const KEYS: Range<u64> = 1..4;
const RANGE_RECORDS: Range<u64> = 1..8;
/// The share of erasures that begin with a partition's newest record, which may be undecided or a key's last value.
const NEWEST_PERCENT: u64 = 30;
const ATTEMPT_LIMIT: Duration = Duration::from_secs(15);
/// The client waits this long before it repeats a request, so a quicker call had one attempt.
const CLIENT_RETRY_DELAY: Duration = Duration::from_millis(500);
const RECEIPT_INTERVAL: Duration = Duration::from_millis(500);

impl Erasures {
    /// Erases records until the workload stops.
    pub(super) async fn operate(self) {
        let mut rng = self.workload.rng();
        let admin = self.workload.client().await.admin();
        while self.pause(rng.ms(PAUSE_MS)).await {
            let subject = *rng.pick(&Subject::ALL);
            let is_by_key = rng.percent(50);
            self.erase(&admin, subject, is_by_key, &mut rng).await;
        }
    }

    /// Erases some records of each topic, by key and by offset in turn.
    pub async fn erase_in_each_topic(self) {
        let mut rng = self.workload.rng();
        let admin = self.workload.client().await.admin();
        let mut is_by_key = rng.percent(50);
        for subject in Subject::ALL {
            self.erase(&admin, subject, is_by_key, &mut rng).await;
            is_by_key = !is_by_key;
        }
    }

    /// Notes how far the erasures are.
    pub(super) async fn follow_receipts(self) {
        let admin = self.workload.client().await.admin();
        loop {
            sleep(RECEIPT_INTERVAL).await;
            let ids = self.ledger.lock().ids(false);
            for id in ids {
                if let Ok(receipt) = admin.erasure(id).await
                    && receipt.stage != "removing"
                {
                    self.ledger.lock().removed(id, receipt.closed_ms.is_some());
                }
            }
        }
    }

    /// Each receipt must be complete, with a clean scan of each replica and of the bucket.
    pub(super) async fn check_receipts(&self, admin: &Admin) -> anyhow::Result<()> {
        let ids = self.ledger.lock().ids(true);
        for id in ids {
            let receipt = admin.erasure(id).await?;
            ensure!(receipt.is_complete, "a receipt is not complete: {receipt:?}");
            ensure!(receipt.scans.iter().all(|scan| scan.matches == 0), "a receipt has a match: {receipt:?}");

            let own = || receipt.scans.iter().filter(|scan| scan.topic == receipt.topic);
            let replicas = own().filter(|scan| scan.node.is_some()).count();
            ensure!(replicas >= REPLICAS, "a receipt lacks a replica: {receipt:?}");
            let has_bucket = own().any(|scan| scan.node.is_none());
            ensure!(has_bucket == self.workload.bucket.is_some(), "a receipt is wrong about the bucket: {receipt:?}");
            self.ledger.lock().removed(id, true);
        }
        Ok(())
    }

    /// Repeats the request until it is acknowledged.
    async fn erase(&self, admin: &Admin, subject: Subject, is_by_key: bool, rng: &mut SimRng) {
        let Some(selection) = self.select(subject, is_by_key, rng) else { return };
        let records = match &selection {
            Selection::Keys(keys) => Erase::keys(keys.iter().copied().map(key_name)),
            Selection::Offsets(partition, offsets) => Erase::offsets(*partition, offsets.clone()),
        };
        let number = self.ledger.lock().begin(subject, selection);
        *self.last_erased.lock() = subject;

        let began = Instant::now();
        loop {
            match timeout(ATTEMPT_LIMIT, admin.erase(subject.name(), records.clone())).await {
                Ok(Ok(response)) => {
                    let is_confirmed = response.unconfirmed_nodes.is_empty();
                    let is_only_attempt = began.elapsed() < CLIENT_RETRY_DELAY;
                    return self.ledger.lock().acknowledged(number, response.id, is_confirmed, is_only_attempt);
                }
                failed => self.ledger.lock().timeline.note(format!("the erasure has failed: {failed:?}")),
            }
            sleep(CLIENT_RETRY_DELAY).await;
        }
    }

    /// `None` if the topic has no record yet.
    fn select(&self, subject: Subject, is_by_key: bool, rng: &mut SimRng) -> Option<Selection> {
        let ledger = self.ledger.lock();
        let of_topic = ledger.records().filter(|(_, record)| record.subject == subject);
        let placed: Vec<(Place, Option<u64>)> = of_topic.filter_map(|(_, it)| Some((it.place?, it.key))).collect();
        let keys: Vec<u64> = placed.iter().filter_map(|(_, key)| *key).collect();
        if keys.is_empty() {
            return None;
        }
        if is_by_key {
            return Some(Selection::Keys((0..rng.within(KEYS)).map(|_| *rng.pick(&keys)).collect()));
        }

        let ((partition, drawn), _) = *rng.pick(&placed);
        let newest = placed.iter().filter(|(place, _)| place.0 == partition).map(|(place, _)| place.1).max()?;
        let start = if rng.percent(NEWEST_PERCENT) { newest } else { drawn };
        Some(Selection::Offsets(partition, start..(start + rng.within(RANGE_RECORDS)).min(newest + 1)))
    }
}
