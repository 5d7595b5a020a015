//! Damages the manifests of the orders.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use busbar_proto::TopicId;

use super::{rehearsal::Rehearsal, shop::ORDERS, site::Site};

/// Cuts or changes the newest manifest of one of a topic's Raft groups. Returns the path and the intact content.
pub(super) fn damage_newest(it: &mut Rehearsal, topic: TopicId) -> anyhow::Result<(String, bytes::Bytes)> {
    let mut objects = it.bucket.objects();
    let of_topic = objects.keys().filter(|path| path.contains(&topic.to_string()));
    let newest_by_group: BTreeMap<_, _> =
        of_topic.filter_map(|path| Some((path.split_once("/manifests/")?.0, path))).collect();
    let candidates: Vec<String> = newest_by_group.into_values().cloned().collect();
    ensure!(!candidates.is_empty(), "the topic has no manifest");

    let path = it.rng.pick(&candidates).clone();
    let intact = objects[&path].clone();
    let mut content = intact.to_vec();
    let position = it.rng.within(0..content.len() as u64) as usize;
    if it.rng.percent(50) {
        it.timeline.note(format!("{path} is cut to {position} bytes"));
        content.truncate(position);
    } else {
        it.timeline.note(format!("{path} has a flipped bit in byte {position}"));
        content[position] ^= 1;
    }
    objects.insert(path.clone(), content.into());
    Ok((path, intact))
}

/// Damages a manifest of a running cluster, which must replace it and lose no record.
pub(super) fn damage_until_replaced(it: &mut Rehearsal, name: &str) -> anyhow::Result<()> {
    it.until("the leaders know their manifests", |it| informed_terms(&it.sites[name]).is_some())?;
    let terms = informed_terms(&it.sites[name]);
    let (topic, _) = it.sites[name].topic(ORDERS).context("there are no orders")?;
    let (path, intact) = damage_newest(it, topic)?;

    let is_replaced = |it: &Rehearsal| !it.bucket.objects().contains_key(&path);
    // A new leader may have no copy in memory. It must then name the loss, and the operator puts the manifest back.
    let needs_operator = |it: &Rehearsal| !it.sites[name].lost(ORDERS).is_empty();
    it.until("the damaged manifest is replaced and swept", |it| is_replaced(it) || needs_operator(it))?;
    if !needs_operator(it) {
        it.bucket.audit().count("manifests-replaced");
        return Ok(());
    }

    ensure!(informed_terms(&it.sites[name]) != terms, "records are lost, although the leader knew the manifest");
    it.timeline.note(format!("{path} is put back"));
    it.bucket.audit().count("manifests-put-back");
    it.bucket.objects().insert(path.clone(), intact);
    it.until("the records are back", |it| is_replaced(it) && !needs_operator(it))
}

/// The terms of the orders' leaders, by partition; `None` until each leader has loaded a manifest with records.
fn informed_terms(site: &Site) -> Option<BTreeMap<u32, u64>> {
    let mut terms = BTreeMap::new();
    for (_, replica) in site.leaders(ORDERS)? {
        if replica.set().remote().status.lock().bytes == 0 {
            return None;
        }
        terms.insert(replica.partition().get(), replica.group().leadership().term.get());
    }
    Some(terms)
}
