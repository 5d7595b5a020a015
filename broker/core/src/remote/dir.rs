//! A directory of a bucket, and the requests to it.

use std::{
    fmt,
    ops::Range,
    str::FromStr,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use busbar_machine::remote::Source;
use busbar_proto::{PartitionId, TopicId};
use bytes::Bytes;

use super::{Operation, RemoteStore, losses::Suspects, store::Call};
use crate::env::{
    BucketError,
    bucket::{LIST_NAMES_MAX, Listed, Page, Request},
};

/// The directories of a Raft group.
pub const MANIFESTS: &str = "manifests";
pub const SPARES: &str = "spares";
pub const OBJECTS: &str = "objects";
pub const DIVERGED: &str = "diverged";

/// The longest download: the largest object, with a batch of the largest size at its end.
const DOWNLOAD_BYTES_MAX: u64 = 384 << 20;

/// A directory. Clones are cheap, and all requests are cancel safe.
#[derive(Clone)]
pub struct Dir {
    store: Arc<RemoteStore>,
    at: Arc<Source>,
    /// Shared by clones, so a Raft group's leader learns of the damage that any job or reader on this node has met.
    pub(super) suspects: Arc<Suspects>,
}

impl fmt::Display for Dir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Source { url, path } = &*self.at;
        if path.is_empty() { f.write_str(url) } else { write!(f, "{}/{path}", url.trim_end_matches('/')) }
    }
}

impl Dir {
    pub(crate) fn new(store: Arc<RemoteStore>, at: Source) -> Self {
        Self { store, at: Arc::new(at), suspects: Arc::default() }
    }

    pub(crate) fn store(&self) -> &Arc<RemoteStore> {
        &self.store
    }

    /// The directory's bucket and path.
    pub fn source(&self) -> &Arc<Source> {
        &self.at
    }

    #[must_use]
    pub fn join(&self, name: impl fmt::Display) -> Self {
        Self::new(self.store.clone(), Source { url: self.at.url.clone(), path: self.path_of(&name.to_string()) })
    }

    /// The directory of all topics, within a cluster's directory.
    #[must_use]
    pub fn topics(&self) -> Self {
        self.join("topics")
    }

    /// The directory of the heartbeats, within a cluster's directory.
    #[must_use]
    pub fn heartbeats(&self) -> Self {
        self.join("heartbeats")
    }

    /// The directory of one topic, within a cluster's directory.
    #[must_use]
    pub fn topic(&self, id: TopicId) -> Self {
        self.topics().join(id)
    }

    /// The directory of the Raft group whose first partition is `first`, within a topic's directory.
    #[must_use]
    pub fn set(&self, first: PartitionId) -> Self {
        self.join(first)
    }

    fn path_of(&self, name: &str) -> String {
        if self.at.path.is_empty() { name.to_owned() } else { format!("{}/{name}", self.at.path) }
    }

    /// The error for an object whose content is wrong.
    pub fn damaged(&self, name: &str, cause: impl fmt::Display) -> BucketError {
        BucketError::Damaged(format!("{} is damaged: {cause}", self.join(name)))
    }

    fn count_bytes(&self, operation: Operation, bytes: usize) {
        self.store.counts(operation).bytes.fetch_add(bytes as u64, Relaxed);
    }

    fn call(&self, operation: Operation, name: &Self, bytes: Option<u64>) -> Call<'_> {
        Call { operation, dir: &self.at, name: name.to_string(), bytes }
    }

    /// Stores an object. After an error, it may still appear.
    pub async fn put(&self, name: &str, chunks: Vec<Bytes>) -> Result<(), BucketError> {
        let bytes: usize = chunks.iter().map(Bytes::len).sum();
        let call = self.call(Operation::Put, &self.join(name), Some(bytes as u64));
        self.store.request(call, &self.path_of(name), |bucket, path| bucket.put(path, chunks.clone())).await?;
        self.count_bytes(Operation::Put, bytes);
        Ok(())
    }

    /// A whole object of at most `bytes_max`.
    pub async fn get(&self, name: &str, bytes_max: u64) -> Result<Bytes, BucketError> {
        let call = self.call(Operation::Get, &self.join(name), None);
        let got = self.store.request(call, &self.path_of(name), |bucket, path| bucket.get(path, bytes_max)).await;
        got.inspect(|bytes| self.count_bytes(Operation::Get, bytes.len()))
    }

    /// A part of an object.
    pub async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Bytes, BucketError> {
        let length = range.end.saturating_sub(range.start);
        match length {
            0 => return Ok(Bytes::new()),
            1..=DOWNLOAD_BYTES_MAX => {}
            _ => return Err(self.damaged(name, format_args!("it is said to have {length} bytes"))),
        }

        let call = self.call(Operation::Get, &self.join(name), Some(length));
        let path = self.path_of(name);
        let got = self.store.request(call, &path, |bucket, path| bucket.get_range(path, range.clone())).await;
        got.inspect(|bytes| self.count_bytes(Operation::Get, bytes.len()))
    }

    /// Copies an object to the same name in another directory.
    pub(crate) async fn copy_to(&self, name: &str, target: &Self) -> Result<(), BucketError> {
        let bytes = self.get(name, DOWNLOAD_BYTES_MAX).await?;
        target.put(name, vec![bytes]).await
    }

    /// Begins to list the objects at any depth whose names sort after `after`.
    pub(crate) async fn first_page(&self, after: Option<String>) -> Result<Page, BucketError> {
        let call = self.call(Operation::List, self, Some(0));
        let from = (self.at.path.clone(), after);
        self.store.request(call, &from, |bucket, (path, after)| bucket.list(path, after.as_deref())).await
    }

    /// Continues a listing with the request in [`Page::next`].
    pub(crate) async fn next_page(&self, next: Request<'static, Page>) -> Result<Page, BucketError> {
        self.store.request_once(self.call(Operation::List, self, Some(0)), next).await
    }

    /// Passes each object at any depth that sorts after `after` to `visit`, in no order.
    pub async fn visit(&self, after: Option<String>, mut visit: impl FnMut(&Listed)) -> Result<(), BucketError> {
        let mut page = self.first_page(after).await?;
        loop {
            page.objects.iter().for_each(&mut visit);
            let Some(next) = page.next else { return Ok(()) };
            page = self.next_page(next).await?;
        }
    }

    /// The objects whose names are of one kind, ascending.
    pub async fn names<N: FromStr + Ord>(&self) -> Result<Vec<N>, BucketError> {
        self.names_after(None).await
    }

    /// Like [`Self::names`], but only the names whose text sorts after `after`.
    pub(crate) async fn names_after<N: FromStr + Ord>(&self, after: Option<String>) -> Result<Vec<N>, BucketError> {
        let mut names = Vec::new();
        self.visit(after, |listed| names.extend(listed.name.parse::<N>().ok())).await?;
        names.sort_unstable();
        Ok(names)
    }

    /// The names of the subdirectories, ascending.
    pub async fn list_dirs(&self) -> Result<Vec<String>, BucketError> {
        let call = self.call(Operation::List, self, Some(0));
        let mut names = self.store.request(call, &self.at.path, |bucket, path| bucket.list_dirs(path)).await?;
        names.sort_unstable();
        Ok(names)
    }

    /// Deletes objects. A missing object is no error.
    pub async fn delete(&self, names: &[impl fmt::Display + Sync]) -> Result<(), BucketError> {
        for some in names.chunks(LIST_NAMES_MAX) {
            let paths: Vec<String> = some.iter().map(|name| self.path_of(&name.to_string())).collect();
            let call = self.call(Operation::Delete, self, Some(0));
            self.store.request(call, &(), |bucket, ()| bucket.delete(paths.clone())).await?;
        }
        Ok(())
    }
}
