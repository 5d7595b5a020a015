//! Plans for a topic that acknowledges from memory. Such a topic survives the crash of one node only if the others pass
//! on what it has forgotten before it returns.
//!
//! Invariant: faults hit one machine, and after a crash it stays down for longer than an election takes.

use std::time::Duration;

use super::{Fault, Kind, Victim};
use crate::net::MachineId;

/// The shortest time for which a crashed node stays down.
const DOWN_MIN: Duration = Duration::from_secs(4);

/// Redirects a fault to `weak`. A fault that would involve other nodes, or end in a quick restart, becomes a crash.
pub(super) fn confine(fault: Fault, weak: MachineId) -> Fault {
    let victim = Victim::Node(weak);
    let kind = match fault.kind {
        Kind::Move(partition) => Kind::Move(partition),
        Kind::Freeze(_) => Kind::Freeze(victim),
        Kind::Isolate(_) | Kind::Cut(..) => Kind::Isolate(weak),
        Kind::SlowDisk(_) => Kind::SlowDisk(weak),
        Kind::AtCheckpoint(_) => Kind::AtCheckpoint(weak),
        Kind::LostState(_) => Kind::LostState(weak),
        Kind::Kill(_) => Kind::Kill(victim),
        _ => Kind::PowerLoss(victim),
    };
    Fault { kind, lasts: if kind.is_crash() { fault.lasts.max(DOWN_MIN) } else { fault.lasts }, ..fault }
}
