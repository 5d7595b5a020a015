//! The parts of a run that only scheduled records need.

use super::{HEAL_LIMIT, Run};
use crate::{
    outcome::Failure,
    workload::{self, Workload},
};

impl Run {
    /// Waits until the group and the queue have delivered all that is due soon.
    pub(super) fn finish_scheduled(&mut self) -> Result<(), Failure> {
        if !self.workload.load.has_scheduled {
            return Ok(());
        }
        let check = self.world.clients.spawn(workload::check_scheduled(self.workload.clone()));
        let finished = self.until(2 * HEAL_LIMIT, "the scheduled records are delivered", |_| check.is_finished());
        self.conclude_scheduled(finished)
    }

    /// Waits until the restored cluster has delivered the reminders that were still waiting.
    pub(super) fn finish_restored_scheduled(&mut self, restored: &Workload) -> Result<(), Failure> {
        if !self.workload.load.has_scheduled {
            return Ok(());
        }
        let check = self.world.clients.spawn(workload::check_restored_scheduled(restored.clone()));
        let finished = self.await_unchecked("the restored reminders are delivered", |_| check.is_finished());
        self.conclude_scheduled(finished)
    }

    fn conclude_scheduled(&mut self, finished: Result<(), Failure>) -> Result<(), Failure> {
        let mut ledger = self.workload.scheduled.lock();
        if finished.is_err() {
            self.timeline.note(ledger.backlog.clone());
        }
        ledger.violation.take().map_or(finished, |violation| Err(Failure::Invariant(violation)))
    }
}
