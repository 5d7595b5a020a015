//! Access to the applied state machine. The apply task changes it through `Applier`. All other tasks read it and watch
//! its progress through [`AppliedMachine`].

use std::io;

use busbar_proto::{LogIndex, LogPosition};
use bytes::Bytes;
use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::watch;

use crate::machine::{Applied, Machine, MachineError};

/// The progress of the state machine. Readers watch it, as do proposers that wait for an entry of their term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppliedState {
    /// Last applied entry.
    pub at: LogPosition,
    /// Offset after the last applied record.
    pub mark: u64,
}

/// The applied machine. The apply task writes it, and all other tasks read it.
pub struct AppliedMachine<M> {
    machine: RwLock<M>,
    applied: watch::Sender<AppliedState>,
    trims: watch::Sender<()>,
}

impl<M: Machine> AppliedMachine<M> {
    /// Starts with `machine` and nothing applied.
    pub fn new(machine: M) -> Self {
        Self {
            machine: RwLock::new(machine),
            applied: watch::Sender::new(AppliedState::default()),
            trims: watch::Sender::new(()),
        }
    }

    /// Locks the machine for reading. Hold the guard briefly and never across an await, because apply waits for it.
    pub fn read(&self) -> RwLockReadGuard<'_, M> {
        self.machine.read()
    }

    /// Returns a watch of the applied state.
    pub fn watch(&self) -> watch::Receiver<AppliedState> {
        self.applied.subscribe()
    }

    /// Returns a watch that changes when a log start may have moved. Unlike [`Self::watch`], records don't wake it.
    pub fn watch_trims(&self) -> watch::Receiver<()> {
        self.trims.subscribe()
    }

    pub fn applied(&self) -> AppliedState {
        *self.applied.borrow()
    }
}

/// The apply task's access to a machine of any type.
pub trait Applier: Send + Sync + 'static {
    fn apply(&self, at: LogPosition, head: &[u8]) -> Result<Applied, MachineError>;
    fn advance(&self, at: LogPosition);
    fn mark(&self) -> u64;
    fn applied_index(&self) -> LogIndex;
    fn encode(&self) -> Bytes;
    fn restore(&self, encoded: &[u8], installed: bool) -> Result<(), MachineError>;
    /// Decodes a peer's checkpoint, calls `persist`, and then replaces the live state. In that order, an undecodable
    /// checkpoint is never stored, and no reader sees a state that a crash would undo.
    fn install(&self, encoded: &[u8], persist: &dyn Fn() -> io::Result<()>) -> io::Result<()>;
    fn forget_below(&self, index: LogIndex);
    fn publish(&self, state: AppliedState);
    /// A separate machine of the same type, in its initial state.
    fn new_empty(&self) -> Box<dyn Applier>;
}

impl<M: Machine> Applier for AppliedMachine<M> {
    fn apply(&self, at: LogPosition, head: &[u8]) -> Result<Applied, MachineError> {
        let applied = self.machine.write().apply(at, head)?;
        if applied.may_move_log_start() {
            self.trims.send_replace(());
        }
        Ok(applied)
    }

    fn advance(&self, at: LogPosition) {
        self.machine.write().advance(at);
    }

    fn mark(&self) -> u64 {
        self.machine.read().mark()
    }

    fn applied_index(&self) -> LogIndex {
        self.applied().at.index
    }

    fn encode(&self) -> Bytes {
        self.machine.read().encode()
    }

    fn restore(&self, encoded: &[u8], installed: bool) -> Result<(), MachineError> {
        self.machine.write().restore(encoded, installed)
    }

    fn install(&self, encoded: &[u8], persist: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        let is_from_peer = true;
        let mut replacement = M::default();
        replacement.restore(encoded, is_from_peer).map_err(io::Error::other)?;

        persist()?;

        *self.machine.write() = replacement;
        self.trims.send_replace(());
        Ok(())
    }

    fn forget_below(&self, index: LogIndex) {
        self.machine.write().forget_below(index);
    }

    fn publish(&self, state: AppliedState) {
        self.applied.send_replace(state);
    }

    fn new_empty(&self) -> Box<dyn Applier> {
        Box::new(Self::new(M::default()))
    }
}
