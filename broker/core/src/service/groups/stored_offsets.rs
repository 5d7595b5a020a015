//! Refuses an operator's change of offsets that a group takes from the application's database, because the members
//! would override the change.

use busbar_delivery::mark::Mark;
use busbar_machine::group::{Committed, PartitionKey};
use busbar_proto::{GroupName, Reason, Refusal};

use crate::groups::Shard;

/// Fails if a member with stored offsets has made the last commit in one of the partitions `keys`.
pub(super) fn require_resettable(
    shard: &Shard,
    group: &GroupName,
    keys: impl Iterator<Item = PartitionKey>,
) -> Result<(), Refusal> {
    // A queue's state takes long to decode, so the shard is not locked meanwhile.
    let commits: Vec<Committed> = {
        let machine = shard.read();
        let Some(found) = machine.group(group) else { return Ok(()) };
        keys.filter_map(|key| found.partitions().get(&key)?.committed.clone()).collect()
    };
    if !commits.iter().any(|committed| Mark::is_in(committed.offset, &committed.state)) {
        return Ok(());
    }

    // Kafka's responses have only an error code, so the log must name the cause.
    tracing::warn!(%group, "refused to change the offsets of a group that takes them from the application's database");
    let message = format!(
        "group '{group}' takes its offsets from the application's database, so a reset would have no effect: stop the \
         members, and change the offsets there. If the group no longer uses the database, delete the group first"
    );
    Err(Refusal::new(Reason::FailedPrecondition, message))
}
