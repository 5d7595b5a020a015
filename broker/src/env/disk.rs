//! The disk seam: where a node keeps its log, its state and its name. Above the log engine's `Vfs`, because who runs the
//! engine's work belongs to it, too: threads of its own, or a simulation.

use std::{path::Path, sync::Arc};

use busbar_storage::{
    LogEngine, LogOptions, OpenError, RecoveryReport,
    vfs::{Vfs, real::RealVfs},
};

use super::state::{StateError, StateStore};

/// A disk, with what is opened on it.
pub trait Disk: Send + Sync {
    /// Its files.
    fn files(&self) -> Arc<dyn Vfs>;
    /// Opens the log in `folder`, and sees to it that its work is done.
    fn open_log(&self, folder: &Path, options: LogOptions) -> Result<(LogEngine, RecoveryReport), OpenError>;
    /// Opens the state store in `folder`.
    fn open_state(&self, folder: &Path) -> Result<Arc<dyn StateStore>, StateError>;
}

/// Opens a state store in a directory. The binary supplies it, because this crate does not link RocksDB.
pub type OpenState = fn(&Path) -> Result<Arc<dyn StateStore>, StateError>;

/// The real file system.
#[derive(Clone, Copy, Debug)]
pub struct SystemDisk {
    /// Opens the state store.
    pub open_state: OpenState,
}

impl Disk for SystemDisk {
    fn files(&self) -> Arc<dyn Vfs> {
        Arc::new(RealVfs::default())
    }

    fn open_log(&self, folder: &Path, options: LogOptions) -> Result<(LogEngine, RecoveryReport), OpenError> {
        LogEngine::open(self.files(), folder, options)
    }

    fn open_state(&self, folder: &Path) -> Result<Arc<dyn StateStore>, StateError> {
        (self.open_state)(folder)
    }
}
