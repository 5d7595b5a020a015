//! Topics with a key index: callers that race for a few keys, and contenders for a lock. Their calls have their own
//! checker, `busbar_checker::keys`. Each client has its own address, so that it can lose responses or be cut off alone.

mod callers;

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use busbar_broker::partition::Replica;
use busbar_checker::keys::{KeyState, Op};
use busbar_client::Client;
use busbar_proto::compaction::KeyHash;
use tokio::time::sleep;

use self::callers::{Caller, FUTURE_MS, LEASE, key_name, topic_options};
pub(super) use self::callers::{Journal, LOCKS, TOPICS};
use super::{Workload, create, number_of, topics};
use crate::{net::MachineId, rng::SimRng};

const CLIENTS: u8 = 2;
/// The callers of one client share requests.
const CALLERS_PER_CLIENT: usize = 2;
const CONTENDERS: u8 = 2;
/// The choices for the interval between a caller's turns.
const TICK_MS: [u64; 3] = [100, 200, 200];
/// The share of turns during which the client's connections break, and how soon.
const LOST_RESPONSE_PERCENT: u64 = 4;
const LOST_RESPONSE_MS: Range<u64> = 0..16;
/// The share of holders that are cut off from all nodes for two leases.
const CUT_OFF_PERCENT: u64 = 20;
const CONTENDER_PAUSE_MS: Range<u64> = 0..1_500;
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The first of the clients' addresses. The other workloads count from 0.
const FIRST_ADDRESS: u32 = 90;

/// Creates the topics, and starts the clients.
pub(super) async fn start(workload: &Workload, client: &Client) {
    let mut rng = workload.rng();
    let partitions = workload.load.keyed_partitions();
    for target in topics::KEYED {
        target.created(&create(client, target.name, topic_options(target.name, partitions), 1).await.id);
    }
    let journal = workload.keys.get_or_init(|| Journal::new(partitions, Duration::from_millis(*rng.pick(&TICK_MS))));
    let following = journal.clone().follow_expiries(client.clone());
    let stop = workload.stop.clone();
    tokio::spawn(async move { stop.run_until_cancelled(following).await });

    for number in 0..CLIENTS + CONTENDERS {
        let address = MachineId::of_client(FIRST_ADDRESS + u32::from(number));
        let client = workload.client_at(address).await;
        let caller = |rng: &mut SimRng| Caller::new(journal.clone(), client.clone(), rng.draw());
        if number < CLIENTS {
            for _ in 0..CALLERS_PER_CLIENT {
                tokio::spawn(call(workload.clone(), caller(&mut rng), address));
            }
        } else {
            tokio::spawn(contend(workload.clone(), caller(&mut rng), address));
        }
    }
}

async fn call(workload: Workload, mut caller: Caller, address: MachineId) {
    let mut rng = workload.rng();
    while !workload.stop.is_cancelled() {
        drop(workload.open.subscribe().wait_for(|is_open| *is_open).await);
        workload.in_flight.fetch_add(1, Relaxed);
        caller.await_turn().await;
        let break_after = rng.percent(LOST_RESPONSE_PERCENT).then(|| rng.ms(LOST_RESPONSE_MS));
        let breaking = async {
            if let Some(delay) = break_after {
                sleep(delay).await;
                workload.network.reset_incoming(address);
            }
        };
        tokio::join!(caller.take_turn(), breaking);
        workload.in_flight.fetch_sub(1, Relaxed);
    }
}

async fn contend(workload: Workload, mut caller: Caller, address: MachineId) {
    let mut rng = workload.rng();
    while !workload.stop.is_cancelled() {
        drop(workload.open.subscribe().wait_for(|is_open| *is_open).await);
        workload.in_flight.fetch_add(1, Relaxed);
        let is_cut_off = rng.percent(CUT_OFF_PERCENT);
        let network = workload.network.clone();
        let mut reconnecting = None;
        let disturb = || {
            if is_cut_off {
                network.cut_off(address, true);
                reconnecting = Some(tokio::spawn(async move {
                    sleep(2 * LEASE).await;
                    network.cut_off(address, false);
                }));
            }
        };
        caller.hold_lock(disturb).await;
        if let Some(reconnecting) = reconnecting {
            drop(reconnecting.await);
        }
        workload.in_flight.fetch_sub(1, Relaxed);
        sleep(rng.ms(CONTENDER_PAUSE_MS)).await;
    }
}

/// Records what a replica's own index says of each key, as reads. Clients never see the index of a follower. Must run as
/// a task of the replica's node, which must be caught up. Ends only once the index is available, and the leader has
/// deleted each key that expires during the run, although no call meets it.
pub async fn read_key_index(workload: Workload, replica: Arc<Replica>) {
    let Some(journal) = workload.keys.get() else { return };
    let first = number_of(&replica) - replica.partition().get();
    let is_checked = |target: &topics::Target| target.number == first && target.name != LOCKS;
    let Some(target) = topics::KEYED.into_iter().find(is_checked) else { return };

    let keys = journal.keys_of(replica.partition().get());
    let hashes: Vec<KeyHash> = keys.iter().map(|key| KeyHash::of(key_name(*key).as_bytes())).collect();
    let began = journal.stamp();
    let values = loop {
        match async { replica.key_index()?.values(&hashes).await }.await {
            Ok((_, values)) => {
                if values.iter().flatten().all(|value| value.expires_ms.is_none_or(|at_ms| at_ms == FUTURE_MS)) {
                    break values;
                }
            }
            Err(refusal) => tracing::debug!(%refusal, "a key index can't be read yet"),
        }
        sleep(RETRY_DELAY).await;
    };
    for (key, value) in keys.into_iter().zip(values) {
        let state = KeyState { key, version: value.map(|value| value.record.offset.get()) };
        journal.note(target.name, key, began, Op::Version(state));
    }
}

/// Reads each key and each log with a new client, and checks all calls.
///
/// # Errors
/// A read fails, or a rule is broken.
pub async fn check_keys(workload: Workload) -> anyhow::Result<()> {
    let Some(journal) = workload.keys.get().cloned() else { return Ok(()) };
    journal.check(workload.client().await).await
}

impl Workload {
    /// How often the calls on keys and locks have had each result.
    pub fn key_counts(&self) -> BTreeMap<String, u64> {
        self.keys.get().map(|journal| journal.counts()).unwrap_or_default()
    }
}
