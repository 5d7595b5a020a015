//! The store that the key indexes and due indexes of a node share. It is opened when the first one needs it. A store
//! that can't be opened, is damaged or refuses writes is replaced by an empty one, and the indexes are built again.
//!
//! Invariant: writes take effect in the order of their permits, even if their callers are cancelled. So no late write
//! brings back a part of an index that was deleted.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};

use busbar_proto::GroupId;
use parking_lot::RwLock;
use tokio::sync::{Mutex, Notify, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;

use super::rows::{self, DELETED, ERASING, HAS_DUE_INDEX, MANIFEST};
use crate::env::{Disk, StateError, StateStore, Tasks, state::Pair};

/// An erasure rewrites about this much in one step, which a stopping node has to wait for.
const ERASURE_STEP_BYTES: u64 = 256 << 20;

/// The right to write to the store.
pub(in crate::partition) type WritePermit = OwnedMutexGuard<()>;

/// The store from its opening to its replacement.
pub(in crate::partition) struct OpenStore {
    /// `None` once it is replaced.
    inner: RwLock<Option<Arc<dyn StateStore>>>,
    lost: CancellationToken,
    writing: Arc<Mutex<()>>,
    tasks: Tasks,
}

impl OpenStore {
    /// Runs blocking calls of the store. Cancel safe.
    pub(in crate::partition) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl FnOnce(&dyn StateStore) -> Result<T, StateError> + Send + 'static,
    ) -> Result<T, StateError> {
        let this = self.clone();
        let work = self.tasks.spawn_blocking(move || {
            let inner = this.inner.read();
            let store = inner.as_deref().filter(|_| !this.lost.is_cancelled());
            call(store.ok_or_else(|| StateError("it is being replaced".to_owned()))?)
        });
        work.await.unwrap_or_else(|error| Err(StateError(error.to_string())))
    }

    pub(in crate::partition) async fn write_permit(&self) -> WritePermit {
        self.writing.clone().lock_owned().await
    }

    /// Like [`Self::run`], and holds the permit until the calls have returned.
    pub(in crate::partition) async fn write<T: Send + 'static>(
        self: &Arc<Self>,
        permit: WritePermit,
        call: impl FnOnce(&dyn StateStore) -> Result<T, StateError> + Send + 'static,
    ) -> Result<T, StateError> {
        let work = self.run(move |store| {
            let _permit = permit;
            call(store)
        });
        work.await
    }

    /// Stores a key of a kind that each group has at most one of.
    pub(in crate::partition) async fn mark(self: &Arc<Self>, kind: u8, group: GroupId) -> Result<(), StateError> {
        let permit = self.write_permit().await;
        self.write(permit, move |store| store.put(&rows::group_key(kind, group), &[])).await
    }

    pub(super) async fn has_mark(self: &Arc<Self>, kind: u8, group: GroupId) -> Result<bool, StateError> {
        Ok(self.run(move |store| store.get(&rows::group_key(kind, group))).await?.is_some())
    }

    /// Deletes a group's key index.
    pub(super) async fn delete(self: &Arc<Self>, group: GroupId) -> Result<(), StateError> {
        let permit = self.write_permit().await;
        self.write(permit, move |store| rows::delete_all(store, group)).await
    }

    /// Has the store replaced.
    pub(in crate::partition) fn report_lost(&self, why: &str) {
        report_lost(&self.lost, why);
    }

    pub(in crate::partition) async fn wait_lost(&self) {
        self.lost.cancelled().await;
    }
}

fn report_lost(lost: &CancellationToken, why: &str) {
    if !lost.is_cancelled() {
        tracing::warn!(why, "the store of the key indexes has failed; building them again from the logs");
        lost.cancel();
    }
}

/// What the key indexes of a node share.
pub struct KeyIndexStore {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    tasks: Tasks,
    current: Arc<Mutex<Option<Arc<OpenStore>>>>,
    opened: Notify,
    /// Locked during an erasure.
    erasing: Mutex<()>,
    tail_rows: Arc<AtomicUsize>,
    rebuilds: AtomicU64,
}

impl KeyIndexStore {
    /// The store in `dir`. Nothing is opened or created yet.
    pub fn new(disk: Arc<dyn Disk>, dir: PathBuf, tasks: Tasks) -> Arc<Self> {
        let (current, opened, erasing, tail_rows, rebuilds) = Default::default();
        Arc::new(Self { disk, dir, tasks, current, opened, erasing, tail_rows, rebuilds })
    }

    /// The count of the rows that all indexes have in memory.
    pub(super) fn tail_rows(&self) -> Arc<AtomicUsize> {
        self.tail_rows.clone()
    }

    pub(super) fn count_rebuild(&self) {
        self.rebuilds.fetch_add(1, Relaxed);
    }

    /// How often an index was built from a log that already had records.
    pub(crate) fn rebuilds(&self) -> u64 {
        self.rebuilds.load(Relaxed)
    }

    /// Opens, creates or replaces the store as needed. Cancel safe.
    pub(in crate::partition) async fn open(self: &Arc<Self>) -> Result<Arc<OpenStore>, StateError> {
        let mut current = self.current.clone().lock_owned().await;
        if let Some(store) = current.as_ref().filter(|store| !store.lost.is_cancelled()) {
            return Ok(store.clone());
        }

        let this = self.clone();
        let work = self.tasks.spawn_blocking(move || -> Result<Arc<OpenStore>, StateError> {
            let store = this.open_in_place_of(current.as_deref())?;
            *current = Some(store.clone());
            this.opened.notify_one();
            Ok(store)
        });
        work.await.unwrap_or_else(|error| Err(StateError(error.to_string())))
    }

    fn open_in_place_of(&self, lost: Option<&OpenStore>) -> Result<Arc<OpenStore>, StateError> {
        let failed = |error: std::io::Error| StateError(format!("can't replace {}: {error}", self.dir.display()));
        let open = || {
            self.disk.files().create_dir_all(&self.dir).map_err(failed)?;
            self.disk.open_index(&self.dir)
        };
        let replace = || self.disk.remove_index(&self.dir).map_err(failed).and_then(|()| open());

        let store = match lost {
            Some(lost) => {
                drop(lost.inner.write().take());
                replace()?
            }
            None => open().or_else(|error| {
                let store = replace()?;
                tracing::warn!(%error, "the store of the key indexes can't be opened; building them again from the logs");
                Ok::<_, StateError>(store)
            })?,
        };

        let lost = CancellationToken::new();
        let for_hook = lost.clone();
        store.on_lost(Box::new(move |why: &str| report_lost(&for_hook, why)));
        let inner = RwLock::new(Some(store));
        Ok(Arc::new(OpenStore { inner, lost, writing: Arc::default(), tasks: self.tasks.clone() }))
    }

    /// Whether this node has ever had a key index.
    async fn exists(&self) -> bool {
        let is_open = self.current.lock().await.is_some();
        is_open || self.disk.files().list(&self.dir).is_ok()
    }

    /// Waits until this node has a store. For one caller.
    pub(crate) async fn wait_until_used(&self) {
        if !self.exists().await {
            self.opened.notified().await;
        }
    }

    /// Deletes the indexes of a replica that has stopped.
    pub(crate) async fn delete(self: &Arc<Self>, group: GroupId) -> Result<(), StateError> {
        if !self.exists().await {
            return Ok(());
        }
        let open = self.open().await?;
        let permit = open.write_permit().await;
        open.write(permit, move |store| delete_indexes(store, group)).await
    }

    /// The groups that have a due index, or need one, in ascending order.
    pub(crate) async fn groups_with_due_index(self: &Arc<Self>) -> Result<Vec<GroupId>, StateError> {
        Ok(self.read(|store| rows::groups_with(store, HAS_DUE_INDEX).map(Some)).await?.unwrap_or_default())
    }

    /// Deletes the indexes that an interrupted removal has left, and recovers from a full disk.
    pub(crate) async fn maintain(
        self: &Arc<Self>,
        has_log: impl Fn(GroupId) -> bool + Send + 'static,
    ) -> Result<(), StateError> {
        let open = self.open().await?;
        let permit = open.write_permit().await;
        let work = open.write(permit, move |store| {
            store.check_files();
            store.maintain();
            let mut groups = rows::groups_with(store, MANIFEST)?;
            groups.extend(rows::groups_with(store, HAS_DUE_INDEX)?);
            groups.into_iter().filter(|group| !has_log(*group)).try_for_each(|group| delete_indexes(store, group))
        });
        work.await
    }

    /// Runs blocking reads of the store. `None` if this node has never had a key index.
    pub(crate) async fn read<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl FnOnce(&dyn StateStore) -> Result<Option<T>, StateError> + Send + 'static,
    ) -> Result<Option<T>, StateError> {
        if self.exists().await { self.open().await?.run(call).await } else { Ok(None) }
    }

    /// Removes all deleted rows from the disk. An interrupted erasure is finished by the next, also after a restart.
    pub(crate) async fn erase_deleted(self: &Arc<Self>) -> Result<(), StateError> {
        if !self.exists().await {
            return Ok(());
        }

        let _erasing = self.erasing.lock().await;
        let open = self.open().await?;
        let permit = open.write_permit().await;
        let groups = open.write(permit, begin_erasure).await?;
        if groups.is_empty() {
            return Ok(());
        }

        for group in groups {
            let bytes = open.run(move |store| store.size_bytes(rows::records_of(group, 0..=u8::MAX))).await?;
            let steps = bytes.div_ceil(ERASURE_STEP_BYTES).clamp(1, 256).next_power_of_two();
            let width = 256 / steps;
            for step in 0..steps {
                let range = rows::records_of(group, (step * width) as u8..=((step + 1) * width - 1) as u8);
                open.run(move |store| store.compact(range)).await?;
            }
            open.run(move |store| store.compact(rows::due_rows_of(group))).await?;
        }

        let permit = open.write_permit().await;
        let finish = open.write(permit, |store| {
            store.reopen()?;
            store.delete_range(rows::keys_of_kind(ERASING))
        });
        finish.await
    }
}

fn delete_indexes(store: &dyn StateStore, group: GroupId) -> Result<(), StateError> {
    rows::delete_all(store, group)?;
    rows::delete_due_indexes(store, group)
}

/// Returns the groups with deleted rows. Rows that are deleted from now on are noted for the next erasure.
fn begin_erasure(store: &dyn StateStore) -> Result<Vec<GroupId>, StateError> {
    let deleted = rows::groups_with(store, DELETED)?;
    let begun: Vec<Pair> = deleted.into_iter().map(|group| (rows::group_key(ERASING, group), Vec::new())).collect();
    store.write(&begun, &[rows::keys_of_kind(DELETED)])?;
    rows::groups_with(store, ERASING)
}
