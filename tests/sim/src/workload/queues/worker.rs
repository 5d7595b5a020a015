//! A worker of the queue, on its own machine. While jobs are sent it also fails at random, outlasts its leases, is cut
//! off, and vanishes. Afterwards only poison stops it, so that the queue can finish.

use std::{ops::Range, time::Duration};

use busbar_client::{PullOptions, Queue, Receipt, Settle, StartAt};
use tokio::time::{sleep, timeout};

use super::{GROUP, JOBS, Moment, Workload, job::Poison, ledger::Held};
use crate::{net::MachineId, os, rng::SimRng};

const PULL_RECORDS: Range<u64> = 1..6;
const PULL_WAIT_MS: Range<u64> = 200..1_500;
/// The share of pulls that are dropped after a moment, perhaps with records on their way.
const CANCEL_PERCENT: u64 = 3;
const CANCEL_MS: Range<u64> = 1..30;
/// After this time a worker gives up on a request, whose outcome is then unknown.
const REQUEST_LIMIT: Duration = Duration::from_secs(8);
const WORK_MS: Range<u64> = 0..60;
/// The shares of pulls after which a worker does each of these things.
const VANISH_PERCENT: u64 = 2;
const CUT_OFF_PERCENT: u64 = 2;
const EXTEND_PERCENT: u64 = 6;
const SLOW_PERCENT: u64 = 4;
/// How long a worker is cut off or slow, and by how much it extends.
const LONG_MS: Range<u64> = 200..5_000;
/// From ten seconds on, a nacked record takes no place in the window.
const POSTPONE_MS: Range<u64> = 10_000..11_000;
/// The backoff of [`Poison::BacksOff`], which is no postponement.
const BACKOFF: Duration = Duration::from_secs(9);
/// The share of the restarts that are slow, and their pause.
const SLOW_RESTART_PERCENT: u64 = 15;
const RESTART_MS: Range<u64> = 2_000..20_000;
const IDLE_POLL: Duration = Duration::from_millis(500);

struct Worker {
    workload: Workload,
    rng: SimRng,
    machine_id: MachineId,
    queue: Queue,
    /// `None` if the brokers are not told which pulls are this worker's.
    name: Option<String>,
}

pub(super) async fn run(workload: Workload) {
    let rng = workload.rng();
    let machine_id = MachineId::of_client(workload.next_process());
    let queue = workload.client_at(machine_id).await.queue(GROUP);
    let mut worker = Worker { workload, rng, machine_id, queue, name: None };
    loop {
        worker.name = worker.rng.percent(70).then(|| format!("worker-{}", worker.workload.next_process()));
        while worker.work().await {}
        worker.workload.queue.lock().count("vanished");
        if worker.misbehaves(SLOW_RESTART_PERCENT) {
            sleep(worker.rng.ms(RESTART_MS)).await;
        }
    }
}

impl Worker {
    /// True with this probability, while jobs are sent.
    fn misbehaves(&mut self, percent: u64) -> bool {
        *self.workload.open.borrow() && self.rng.percent(percent)
    }

    fn has_no_work(&self) -> bool {
        let ledger = self.workload.queue.lock();
        ledger.is_idle || ledger.is_drained
    }

    /// Pulls once, and settles the jobs. Returns false if the worker vanishes instead.
    async fn work(&mut self) -> bool {
        while self.has_no_work() {
            sleep(IDLE_POLL).await;
        }
        let leases = self.pull().await;
        if leases.is_empty() {
            return true;
        }
        if self.misbehaves(VANISH_PERCENT) || leases.iter().any(|(held, _)| held.poison == Some(Poison::Crashes)) {
            return false;
        }
        if self.misbehaves(CUT_OFF_PERCENT) {
            self.cut_off();
        }
        if self.misbehaves(EXTEND_PERCENT) {
            let by = self.rng.percent(70).then(|| self.rng.ms(LONG_MS));
            self.settle(&leases, vec![Settle::Extend { by }; leases.len()]).await;
            sleep(self.rng.ms(LONG_MS) / 2).await;
        }
        let work_ms = if self.misbehaves(SLOW_PERCENT) { LONG_MS } else { WORK_MS };
        sleep(self.rng.ms(work_ms)).await;
        let at_once = if self.rng.percent(50) { 1 } else { leases.len() };
        for leases in leases.chunks(at_once) {
            let outcomes = leases.iter().map(|(held, _)| self.outcome(*held)).collect();
            self.settle(leases, outcomes).await;
        }
        true
    }

    async fn pull(&mut self) -> Vec<(Held, Receipt)> {
        let mut options = PullOptions::default();
        options.max_records = self.rng.within(PULL_RECORDS) as u32;
        options.wait = self.rng.ms(PULL_WAIT_MS);
        options.start = StartAt::Earliest;
        options.worker = self.name.clone();
        let limit = if self.misbehaves(CANCEL_PERCENT) { self.rng.ms(CANCEL_MS) } else { REQUEST_LIMIT };
        let asked = Moment::now();
        match timeout(limit, self.queue.pull(&[JOBS.name], options)).await {
            Ok(Ok(records)) => {
                let mut ledger = self.workload.queue.lock();
                if records.is_empty() {
                    ledger.waited(asked);
                }
                return records.into_iter().filter_map(|it| Some((ledger.leased(&it, asked)?, it.receipt))).collect();
            }
            Ok(Err(error)) => {
                tracing::debug!(%error, "a pull has failed");
                sleep(self.rng.ms(50..500)).await;
            }
            Err(_) => {}
        }
        Vec::new()
    }

    fn cut_off(&mut self) {
        let network = self.workload.network.clone();
        let machine_id = self.machine_id;
        let lasts = self.rng.ms(LONG_MS);
        network.cut_off(machine_id, true);
        tokio::spawn(async move {
            sleep(lasts).await;
            network.cut_off(machine_id, false);
        });
    }

    fn outcome(&mut self, held: Held) -> Settle {
        let reason = String::from("failed");
        let pause = self.rng.ms(0..500);
        let after = self.rng.percent(50).then_some(pause);
        match held.poison {
            Some(Poison::BacksOff) if held.attempt == 1 => Settle::Nack { after: Some(BACKOFF), reason },
            Some(Poison::BacksOff) => Settle::Ack,
            Some(Poison::Rejected) => Settle::Reject { reason },
            Some(_) => Settle::Nack { after, reason },
            None if self.misbehaves(5) => Settle::Nack { after, reason },
            None if self.misbehaves(1) => Settle::Nack { after: Some(self.rng.ms(POSTPONE_MS)), reason },
            None if self.misbehaves(2) => Settle::NackUncounted { after, reason },
            None if self.misbehaves(4) => Settle::Release { after: pause },
            None => Settle::Ack,
        }
    }

    async fn settle(&self, leases: &[(Held, Receipt)], outcomes: Vec<Settle>) {
        let ledger = &self.workload.queue;
        let sent_at = os::elapsed();
        let settlements = || leases.iter().zip(&outcomes);
        settlements().for_each(|((held, _), settle)| ledger.lock().settling(*held, settle));
        let request = settlements().map(|((_, receipt), settle)| (receipt.clone(), settle.clone())).collect();
        let results = timeout(REQUEST_LIMIT, self.queue.settle(request)).await.unwrap_or_default();
        for (((held, _), settle), result) in settlements().zip(results) {
            match result {
                Ok(result) => ledger.lock().settled(*held, settle, sent_at, result),
                Err(error) => tracing::debug!(%error, "a settlement has failed"),
            }
        }
    }
}
