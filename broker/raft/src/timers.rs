//! The only owner of the switches for a core's heartbeat timer and election timer.
//!
//! Hibernation, heartbeat suppression and the vote restriction each have a reason to stop a timer. If they set the
//! switches themselves, waking a restored replica would let it campaign.
//!
//! Invariant: a timer runs only while no reason stops it.

use parking_lot::Mutex;

use crate::core_handle::RaftHandle;

/// The timers of one core.
pub(crate) struct Timers {
    raft: RaftHandle,
    /// Stays locked during an update until openraft's switches match the conditions.
    conditions: Mutex<Conditions>,
}

struct Conditions {
    are_needed: bool,
    may_send_heartbeats: bool,
    may_campaign: bool,
}

impl Timers {
    pub(crate) fn new(raft: RaftHandle) -> Self {
        let may_campaign = raft.runtime_config().is_elect_enabled();
        let conditions = Conditions { are_needed: true, may_send_heartbeats: true, may_campaign };
        Self { raft, conditions: Mutex::new(conditions) }
    }

    /// A replica needs no timer while it sleeps or is in contact with its peers. An overdue timer fires at once.
    pub(crate) fn set_needed(&self, are_needed: bool) {
        self.update(|conditions| conditions.are_needed = are_needed);
    }

    pub(crate) fn allow_heartbeats(&self, is_allowed: bool) {
        self.update(|conditions| conditions.may_send_heartbeats = is_allowed);
    }

    pub(crate) fn allow_campaigns(&self, is_allowed: bool) {
        self.update(|conditions| conditions.may_campaign = is_allowed);
    }

    fn update(&self, change: impl FnOnce(&mut Conditions)) {
        let mut conditions = self.conditions.lock();
        change(&mut conditions);

        // Setting a switch wakes the core even if its value stays, and scans call this for thousands of replicas.
        let switches = self.raft.runtime_config();
        let sends_heartbeats = conditions.are_needed && conditions.may_send_heartbeats;
        if switches.is_tick_enabled() != sends_heartbeats {
            switches.tick(sends_heartbeats);
        }

        let campaigns = conditions.are_needed && conditions.may_campaign;
        if switches.is_elect_enabled() != campaigns {
            switches.elect(campaigns);
        }
    }
}
