//! Connects the pure state machine of a group with records to the Raft adapter.

use busbar_machine::partition::SetMachine;
use busbar_proto::{LogIndex, LogPosition};
use bytes::Bytes;

use crate::raft::{Applied, Machine, machine::MachineError};

impl Machine for SetMachine {
    fn apply(&mut self, at: LogPosition, head: &[u8]) -> Result<Applied, MachineError> {
        let applied = SetMachine::apply(self, at, head);
        applied.map(Applied::Partition).map_err(|error| MachineError(format!("entry {at}: {error}")))
    }

    fn advance(&mut self, at: LogPosition) {
        SetMachine::advance(self, at);
    }

    fn mark(&self) -> u64 {
        SetMachine::mark(self)
    }

    fn encode(&self) -> Bytes {
        SetMachine::encode(self)
    }

    fn forget_below(&mut self, index: LogIndex) {
        SetMachine::forget_below(self, index);
    }

    fn restore(&mut self, encoded: &[u8], installed: bool) -> Result<(), MachineError> {
        *self = if encoded.is_empty() {
            Self::new()
        } else {
            Self::decode(encoded).map_err(|error| MachineError(format!("checkpoint: {error}")))?
        };
        if installed {
            self.begin_after_checkpoint();
        }
        Ok(())
    }
}
