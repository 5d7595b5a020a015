//! The script of each drill.
//!
//! | drill | what must hold |
//! |---|---|
//! | `fork` | The copy stops, and the cluster loses nothing. An old copy does not stop it. |
//! | `old-disks` | It changes nothing there before the take-over. Both histories stay readable. |
//! | `loss` | What the replicas had is uploaded again, and the rest is named. |
//! | `damaged-source` | The restore is not called complete. |
//! | `disaster` | No work is skipped. A restore that is repeated after a drill promises only what the drill has got. |
//! | `power` | The bucket has nothing that the replicas have lost. |
//! | `damaged-manifest` | The leader replaces the manifest. Without a leader, a restore that lacks records says so. |

use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_proto::ops;

use super::{
    Drill,
    checks::{diverged_orders, require_all, require_no_skipped_work},
    manifests,
    rehearsal::{ERASE_WITHIN, Rehearsal},
    shop::{DEAD_LETTERS, ORDERS, PAYMENTS, Records},
};
use crate::remote::{BucketFault, URL};

/// The cluster that is there first, the one on a copy of its disks, and the one that restores.
const FIRST: &str = "first";
const COPY: &str = "copy";
const RESTORED: &str = "restored";
/// A cluster that restores while the first one still runs.
const SPARE: &str = "spare";
/// A commit that has seen an object just before its loss takes effect within this time.
const COMMIT_TIME: Duration = Duration::from_millis(400);

pub(super) fn rehearse(it: &mut Rehearsal, drill: Drill) -> anyhow::Result<()> {
    let disks = it.empty_disks();
    it.start(FIRST, disks, true);
    it.create_topics(FIRST)?;
    it.start_shop(FIRST);
    it.until("orders come in", |it| it.sites[FIRST].shop.acknowledged.lock().len() > 10)?;
    if drill != Drill::Power {
        it.run_with_faults(FIRST);
    }
    match drill {
        Drill::Fork | Drill::Any => fork(it),
        Drill::OldDisks => old_disks(it),
        Drill::Loss => loss(it),
        Drill::DamagedSource => damaged_source(it),
        Drill::Disaster => disaster(it),
        Drill::Power => power(it),
        Drill::DamagedManifest => damaged_manifest(it),
    }
}

fn fork(it: &mut Rehearsal) -> anyhow::Result<()> {
    // The hard case is an idle cluster, whose groups leave no trace beside a copy that merges and sweeps.
    if it.rng.percent(50) {
        it.settle(FIRST)?;
    }
    let disks = it.sites[FIRST].copy_disks();
    let is_old = it.rng.percent(50);
    if is_old {
        let newest = |it: &Rehearsal| it.bucket.objects().keys().rfind(|path| path.contains("/heartbeats/")).cloned();
        // The first new heartbeat may have been announced before the copy.
        for _ in 0..2 {
            let before = newest(it);
            it.until("a heartbeat", |it| newest(it) > before)?;
        }
    }
    it.start(COPY, disks, true);
    if it.rng.percent(70) {
        it.start_shop(COPY);
    }
    it.pass(3 * it.settings.delete_delay + Duration::from_secs(4));
    ensure!(!(is_old && it.sites[FIRST].is_stopped()), "an old copy has stopped the cluster");
    it.until("the copy stops", |it| it.sites[COPY].is_stopped())?;
    it.destroy(COPY);
    it.pass(Duration::from_secs(1));
    // A restart empties the caches.
    it.site(FIRST).cut_power();
    it.site(FIRST).start();
    let acknowledged = it.sites[FIRST].shop.acknowledged.lock().clone();
    require_all("the cluster beside a copy", &acknowledged, &it.read(FIRST, ORDERS)?)?;
    it.pass(Duration::from_secs(3));
    if it.sites[FIRST].is_stopped() {
        it.take_over(FIRST)?;
    }
    it.sites[FIRST].shop.is_open.store(true, Relaxed);
    it.run_with_faults(FIRST);
    settle_and_restore(it, FIRST)
}

fn old_disks(it: &mut Rehearsal) -> anyhow::Result<()> {
    let disks = it.sites[FIRST].copy_disks();
    let shared = it.sites[FIRST].shop.acknowledged.lock().clone();
    it.run_with_faults(FIRST);
    it.settle(FIRST)?;
    let mut lost = it.destroy(FIRST);
    wait_for_writes(it)?;
    let before = it.bucket.objects().clone();
    let outage = if it.rng.percent(60) { it.rng.ms(2_000..9_000) } else { Duration::ZERO };
    it.bucket.disturb(BucketFault::Outage(None), outage);
    it.start(COPY, disks, true);
    it.sites[COPY].shop.acknowledged.lock().clone_from(&shared);
    it.start_shop(COPY);
    it.until("the old disks stop", |it| it.sites[COPY].is_stopped())?;
    it.pass(2 * it.settings.delete_delay);
    ensure!(*it.bucket.objects() == before, "the old disks have changed the bucket");
    it.take_over(COPY)?;
    it.run_with_faults(COPY);
    it.settle(COPY)?;
    it.pass(3 * it.settings.delete_delay);
    // An order that was in flight at the copy is in both histories.
    let own = it.read(COPY, ORDERS)?;
    lost.retain(|at, name| own.get(at) != Some(name));
    require_all("the history that was set aside", &lost, &diverged_orders(it, COPY)?)?;
    settle_and_restore(it, COPY)
}

fn loss(it: &mut Rehearsal) -> anyhow::Result<()> {
    let mut floors = BTreeMap::new();
    for _ in 0..it.rng.within(1..4) {
        it.pass_ms(300..3_000);
        let is_emptied = it.rng.percent(15);
        lose_objects(it, is_emptied);
        it.pass(COMMIT_TIME);
        floors = it.sites[FIRST].local_starts();
        if it.rng.percent(30) {
            it.timeline.note("all nodes restart");
            it.site(FIRST).cut_power();
            it.site(FIRST).start();
            it.until("the orders have leaders", |it| it.sites[FIRST].leaders(ORDERS).is_some())?;
        }
    }
    it.pass_ms(1_000..4_000);
    // The groups may be stuck at records that are lost.
    it.sites[FIRST].shop.is_open.store(false, Relaxed);
    it.pass(ERASE_WITHIN + 2 * it.settings.delete_delay);
    it.until("all is uploaded", |it| it.sites[FIRST].is_uploaded(ORDERS))?;
    let lost = it.sites[FIRST].lost(ORDERS);
    it.timeline.note(format!("lost: {lost:?}; the replicas had the records from {floors:?}"));
    it.bucket.audit().count(if lost.is_empty() { "losses-repaired" } else { "losses-named" });
    let was_local = |(partition, offsets): &&(u32, std::ops::Range<u64>)| Some(&offsets.end) > floors.get(partition);
    ensure!(!lost.iter().any(|range| was_local(&range)), "records are lost that the replicas still had");
    let mut kept = it.destroy(FIRST);
    kept.retain(|(partition, offset), _| !lost.iter().any(|it| it.0 == *partition && it.1.contains(offset)));
    let report = restore(it, |request| request.accept_data_loss = true)?;
    ensure!(lost.is_empty() || !report.is_complete, "a restore without the lost records is called complete");
    require_all("the restore, apart from what was named as lost,", &kept, &it.read(RESTORED, ORDERS)?)
}

/// Deletes all objects or a few, mostly recent ones, whose records the replicas may be about to delete.
fn lose_objects(it: &mut Rehearsal, is_emptied: bool) {
    let mut paths: Vec<String> = it.bucket.objects().keys().cloned().collect();
    if !is_emptied {
        let orders = it.sites[FIRST].topic(ORDERS).map(|(id, _)| id.to_string()).unwrap_or_default();
        let of_orders: Vec<_> =
            paths.iter().filter(|path| path.contains(&orders) && path.contains("/objects/")).collect();
        let recent =
            of_orders.iter().rev().take(3).copied().filter(|_| it.rng.percent(60)).cloned().collect::<Vec<_>>();
        paths.retain(|_| it.rng.percent(8));
        paths.extend(recent);
    }
    it.timeline
        .note(format!("the bucket loses {}", if is_emptied { "everything".to_owned() } else { paths.join(" ") }));
    it.bucket.objects().retain(|path, _| !paths.contains(path));
}

fn damaged_manifest(it: &mut Rehearsal) -> anyhow::Result<()> {
    wait_for_writes(it)?;
    // Under load, the next upload replaces the manifest. In an idle group only a sweep can.
    manifests::damage_until_replaced(it, FIRST)?;
    it.settle(FIRST)?;
    manifests::damage_until_replaced(it, FIRST)?;

    manifests::damage_during_restart(it, FIRST)?;
    if it.rng.percent(60) {
        return settle_and_restore(it, FIRST);
    }

    it.settle(FIRST)?;
    let orders = it.read(FIRST, ORDERS)?;
    let (topic, _) = it.sites[FIRST].topic(ORDERS).context("there are no orders")?;
    let acknowledged = it.destroy(FIRST);
    require_all("the restarted cluster", &acknowledged, &orders)?;

    wait_for_writes(it)?;
    manifests::damage_newest(it, topic)?;
    if restore(it, |_| {})?.is_complete {
        require_all("a complete restore", &acknowledged, &it.read(RESTORED, ORDERS)?)?;
    }
    Ok(())
}

fn damaged_source(it: &mut Rehearsal) -> anyhow::Result<()> {
    it.settle(FIRST)?;
    let (orders, _) = it.sites[FIRST].topic(ORDERS).context("there are no orders")?;
    let acknowledged = it.destroy(FIRST);
    wait_for_writes(it)?;
    let is_of_orders = |path: &&String| path.contains(&orders.to_string()) && path.contains("/objects/");
    let paths: Vec<String> = it.bucket.objects().keys().filter(is_of_orders).cloned().collect();
    let path = it.rng.pick(&paths).clone();
    let mut bytes = it.bucket.objects().remove(&path).unwrap_or_default().to_vec();
    let at = it.rng.within(0..bytes.len() as u64) as usize;
    let damage = *it.rng.pick(&["missing", "cut", "flipped"]);
    it.timeline.note(format!("{path} is {damage}"));
    match damage {
        "cut" => bytes.truncate(at),
        _ => bytes[at] ^= 1,
    }
    if damage != "missing" {
        it.bucket.objects().insert(path, bytes.into());
    }
    let verify = damage == "flipped";
    if restore(it, |request| request.verify = verify)?.is_complete {
        // The object was garbage.
        return require_all("a complete restore", &acknowledged, &it.read(RESTORED, ORDERS)?);
    }
    ensure!(it.sites[RESTORED].topic(ORDERS).is_none(), "a damaged topic is restored without consent");
    let mut request = whole_restore();
    request.verify = verify;
    request.accept_data_loss = true;
    ensure!(!it.restore(RESTORED, request)?.is_complete, "a restore with gaps is called complete");
    ensure!(!it.restore(RESTORED, whole_restore())?.is_complete, "its repetition is called complete");
    let rest = it.read(RESTORED, ORDERS)?;
    require_all("the source", &rest, &acknowledged)
}

fn disaster(it: &mut Rehearsal) -> anyhow::Result<()> {
    let has_spare = it.rng.percent(30);
    if has_spare {
        drill_on_spare(it)?;
    }

    it.pass_ms(2_000..8_000);
    it.destroy(FIRST);
    wait_for_writes(it)?;
    if has_spare {
        it.restore(SPARE, whole_restore())?;
        it.bucket.audit().count("repeated-restores");
    }

    let report = restore(it, |_| {})?;
    if report.groups.iter().any(|group| group.rewound_partitions > 0) {
        it.bucket.audit().count("rewinds");
    }
    require_no_skipped_work(it, RESTORED)
}

/// Restores the running cluster into a spare one. The shop pauses, so that no sweep takes what the spare still reads.
fn drill_on_spare(it: &mut Rehearsal) -> anyhow::Result<()> {
    it.settle(FIRST)?;
    it.source_receipts = it.sites[FIRST].shop.receipts.lock().clone();

    let disks = it.empty_disks();
    let has_bucket = false;
    it.start(SPARE, disks, has_bucket);
    it.restore(SPARE, whole_restore())?;

    it.sites[FIRST].shop.is_open.store(true, Relaxed);
    Ok(())
}

fn power(it: &mut Rehearsal) -> anyhow::Result<()> {
    for _ in 0..4 {
        it.pass_ms(1_000..3_000);
        it.timeline.note("all nodes lose power");
        it.site(FIRST).cut_power();
        it.pass_ms(200..1_000);
        it.site(FIRST).start();
        it.until("the orders have leaders", |it| it.sites[FIRST].leaders(ORDERS).is_some())?;
        it.pass(Duration::from_secs(1));
        ensure!(!it.sites[FIRST].is_stopped(), "the bucket has what the replicas had not synced");
    }
    // Such a topic may lose what it has acknowledged. Its bucket must agree with it all the same.
    it.sites[FIRST].shop.is_open.store(false, Relaxed);
    it.settle(FIRST)?;
    let orders = it.read(FIRST, ORDERS)?;
    it.sites[FIRST].shop.receipts.lock().retain(|receipt| orders.values().any(|name| *name == receipt.name));
    *it.sites[FIRST].shop.acknowledged.lock() = orders;
    settle_and_restore(it, FIRST)
}

/// The common end: a cluster that has uploaded everything is restored with all its records and offsets.
fn settle_and_restore(it: &mut Rehearsal, name: &str) -> anyhow::Result<()> {
    it.settle(name)?;
    ensure!(!it.sites[name].is_stopped(), "{name} has met another history");
    let records = all_records(it, name)?;
    let offsets = it.sites[name].offsets();
    let cluster_id = it.sites[name].cluster_id().context("it has no id")?;
    require_all(name, &it.destroy(name), &records[0])?;
    wait_for_writes(it)?;
    let has_diverged =
        it.bucket.objects().keys().any(|path| path.starts_with(&cluster_id) && path.contains("/diverged/"));
    let report = restore(it, |_| {})?;
    // Of another history's offsets alone, a restore says nothing.
    ensure!(report.is_complete || has_diverged, "the restore is incomplete");
    let is_topic_left_out =
        it.bucket.objects().keys().any(|path| path.contains("/topics/") && path.contains("/diverged/"));
    ensure!(!(report.is_complete && is_topic_left_out), "the restore does not tell of the other history");
    ensure!(all_records(it, RESTORED)? == records, "the restore has other records");
    let restored = it.sites[RESTORED].offsets();
    ensure!(restored == offsets, "the groups are at {restored:?}, and were at {offsets:?}");
    require_no_skipped_work(it, RESTORED)
}

fn all_records(it: &mut Rehearsal, name: &str) -> anyhow::Result<Vec<Records>> {
    [ORDERS, PAYMENTS, DEAD_LETTERS].into_iter().map(|topic| it.read(name, topic)).collect()
}

/// Waits for the writes that a cluster has left in flight.
fn wait_for_writes(it: &mut Rehearsal) -> anyhow::Result<()> {
    it.bucket.heal();
    it.until("late writes arrive", |it| !it.bucket.has_late_writes())?;
    it.pass(Duration::from_secs(1));
    Ok(())
}

fn whole_restore() -> ops::RestoreRequest {
    let mut request = ops::RestoreRequest::default();
    request.url = URL.to_owned();
    request
}

/// Starts a new cluster, mostly with a bucket of its own, and restores into it.
fn restore(
    it: &mut Rehearsal,
    change: impl FnOnce(&mut ops::RestoreRequest),
) -> anyhow::Result<ops::StartRestoreResponse> {
    let disks = it.empty_disks();
    let has_bucket = it.rng.percent(70);
    it.start(RESTORED, disks, has_bucket);
    let mut request = whole_restore();
    change(&mut request);
    it.restore(RESTORED, request)
}
