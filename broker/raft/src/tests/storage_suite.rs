//! Runs openraft's storage suite on the log store and the state machine, with the real log engine in a temporary
//! directory.

use std::sync::{Arc, atomic::AtomicU64};

use busbar_env::{Tasks, state::MemoryState};
use busbar_machine::partition::SetMachine;
use busbar_proto::GroupId;
use busbar_storage::{LogEngine, LogOptions, vfs::real::RealVfs};
use bytes::Bytes;
use openraft::{
    EntryPayload, StorageError,
    entry::RaftEntry as _,
    storage::{RaftLogReader as _, RaftLogStorageExt as _},
    testing::log::{StoreBuilder, Suite},
};
use tempfile::TempDir;

use crate::{
    adapter::{
        applied_machine::AppliedMachine,
        convert,
        log_store::LogStore,
        read_retry::ReadRetry,
        state_machine::{StateMachine, StateMachineParts},
    },
    types::{Proposal, RaftEntry, TypeConfig},
};

struct Builder;

/// Keeps the engine and its directory alive while a test runs.
struct EngineGuard {
    _dir: TempDir,
    engine: LogEngine,
}

impl Drop for EngineGuard {
    fn drop(&mut self) {
        self.engine.close();
    }
}

impl StoreBuilder<TypeConfig, LogStore, StateMachine, EngineGuard> for Builder {
    async fn build(&self) -> Result<(EngineGuard, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let options = LogOptions { file_bytes: 1 << 20, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(Arc::new(RealVfs::default()), dir.path(), options).unwrap();
        let log = engine.group(busbar_storage::GroupId(1)).unwrap();
        let floor = Arc::new(AtomicU64::new(0));
        let parts = StateMachineParts {
            group: GroupId::new(1),
            store: Arc::new(MemoryState::default()),
            log: log.clone(),
            tasks: Tasks::new(),
            applier: Arc::new(AppliedMachine::new(SetMachine::new())),
        };
        let machine = StateMachine::open(parts, floor.clone()).await.unwrap();
        let store = LogStore::new(log, floor, false, ReadRetry::disabled());
        Ok((EngineGuard { _dir: dir, engine }, store, machine))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openraft_storage_suite() {
    Suite::test_all(Builder).await.unwrap();
}

#[tokio::test]
async fn a_start_reads_heads_and_replication_reads_whole_entries() {
    let (_engine, mut store, _) = Builder.build().await.unwrap();
    let entry = |payload: &'static str| {
        let proposal = Proposal { mark: 1, time_ms: 0, head_len: 4, payload: Bytes::from(payload) };
        RaftEntry::new(convert::log_id(1, 0), EntryPayload::Normal(proposal))
    };
    store.blocking_append([entry("head and body")]).await.unwrap();
    assert_eq!(store.try_get_log_entries(0..1).await.unwrap(), [entry("head")]);
    assert_eq!(store.limited_get_log_entries(0, 1).await.unwrap(), [entry("head and body")]);
}
