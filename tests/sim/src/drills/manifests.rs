//! Damages the manifests of the orders.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use busbar_proto::TopicId;

use super::{rehearsal::Rehearsal, shop::ORDERS, site::Site};

/// Cuts or changes the newest manifest of one of a topic's Raft groups. Returns the path.
pub(super) fn damage_newest(it: &mut Rehearsal, topic: TopicId) -> anyhow::Result<String> {
    let mut objects = it.bucket.objects();
    let of_topic = objects.keys().filter(|path| path.contains(&topic.to_string()));
    let newest_by_group: BTreeMap<_, _> =
        of_topic.filter_map(|path| Some((path.split_once("/manifests/")?.0, path))).collect();
    let candidates: Vec<String> = newest_by_group.into_values().cloned().collect();
    ensure!(!candidates.is_empty(), "the topic has no manifest");

    let path = it.rng.pick(&candidates).clone();
    let mut content = objects[&path].to_vec();
    let position = it.rng.within(0..content.len() as u64) as usize;
    if it.rng.percent(50) {
        it.timeline.note(format!("{path} is cut to {position} bytes"));
        content.truncate(position);
    } else {
        it.timeline.note(format!("{path} has a flipped bit in byte {position}"));
        content[position] ^= 1;
    }
    objects.insert(path.clone(), content.into());
    Ok(path)
}

/// Damages a manifest of a running cluster, which must replace it and lose no record, whichever node leads.
pub(super) fn damage_until_replaced(it: &mut Rehearsal, name: &str) -> anyhow::Result<()> {
    it.until("the leaders have uploaded records", |it| has_uploaded(&it.sites[name]))?;
    let (topic, _) = it.sites[name].topic(ORDERS).context("there are no orders")?;
    let path = damage_newest(it, topic)?;
    wait_until_replaced(it, name, &path)
}

/// Damages a manifest while all nodes are down, so that no node has a copy in memory.
pub(super) fn damage_during_restart(it: &mut Rehearsal, name: &'static str) -> anyhow::Result<()> {
    let (topic, _) = it.sites[name].topic(ORDERS).context("there are no orders")?;
    it.timeline.note("all nodes restart, and forget the manifests");
    it.site(name).cut_power();
    let path = damage_newest(it, topic)?;

    it.site(name).start();
    wait_until_replaced(it, name, &path)
}

fn wait_until_replaced(it: &mut Rehearsal, name: &str, path: &str) -> anyhow::Result<()> {
    let is_replaced = |it: &Rehearsal| !it.bucket.objects().contains_key(path);
    let has_losses = |it: &Rehearsal| !it.sites[name].lost(ORDERS).is_empty();
    it.until("the damaged manifest is replaced and swept", |it| is_replaced(it) || has_losses(it))?;
    ensure!(!has_losses(it), "records are lost, although only a manifest was damaged");

    it.bucket.audit().count("manifests-replaced");
    Ok(())
}

/// Whether each of the orders' leaders has loaded a manifest with records.
fn has_uploaded(site: &Site) -> bool {
    let Some(leaders) = site.leaders(ORDERS) else { return false };
    leaders.into_iter().all(|(_, replica)| replica.set().remote().status.lock().bytes > 0)
}
