//! The injected object store. It needs no conditional writes, renames or multipart uploads.
//!
//! Paths are relative to the bucket's URL, and their parts are separated by `/`. A write that fails or is cancelled may
//! still take effect, also much later.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;

/// The most names in one [`Page`].
pub const LIST_NAMES_MAX: usize = 1000;

/// A failed request. Its message names the cause, and has no secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BucketError {
    /// The bucket exists, and has no such object.
    #[error("{0}")]
    Missing(String),
    /// The object does not have the expected length or content.
    #[error("{0}")]
    Damaged(String),
    /// The bucket can't be reached, does not exist, or refuses the request.
    #[error("{0}")]
    Unavailable(String),
}

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Listed {
    /// The object's path, relative to the directory that was listed.
    pub name: String,
    /// The object's length.
    pub bytes: u64,
}

/// A request in flight. Dropping the future cancels the request.
pub type Request<'a, T> = BoxFuture<'a, Result<T, BucketError>>;

/// A part of a listing. Objects are in no order, within a page or between pages.
pub struct Page {
    /// At most [`LIST_NAMES_MAX`] objects. A short page does not end the listing.
    pub objects: Vec<Listed>,
    /// The request for the next page, which is sent when first polled; `None` on the last page.
    pub next: Option<Request<'static, Self>>,
}

impl Page {
    /// The objects of this page and of all later pages, sorted by name.
    ///
    /// # Errors
    /// The request for a page has failed.
    pub async fn collect_sorted(mut self) -> Result<Vec<Listed>, BucketError> {
        while let Some(request) = self.next {
            let page = request.await?;
            self.objects.extend(page.objects);
            self.next = page.next;
        }

        self.objects.sort_unstable();
        Ok(self.objects)
    }
}

/// The objects under one URL. The caller limits the time and the number of requests.
pub trait Bucket: Send + Sync + 'static {
    /// Stores the concatenation of `chunks`, atomically and durably.
    fn put<'a>(&'a self, path: &'a str, chunks: Vec<Bytes>) -> Request<'a, ()>;
    /// Reads a whole object. An object larger than `bytes_max` counts as damaged, and is not downloaded.
    fn get<'a>(&'a self, path: &'a str, bytes_max: u64) -> Request<'a, Bytes>;
    /// A part of an object. An object that ends before the range does counts as damaged.
    fn get_range<'a>(&'a self, path: &'a str, range: Range<u64>) -> Request<'a, Bytes>;
    /// Begins to list the objects at any depth under `dir` whose names sort after `after`. Both `after` and the results
    /// are relative to `dir`. An object that is stored or deleted during the listing may or may not appear.
    fn list<'a>(&'a self, dir: &'a str, after: Option<&'a str>) -> Request<'a, Page>;
    /// The names of the directories directly under `dir`, in no order. An empty `dir` stands for the root.
    fn list_dirs<'a>(&'a self, dir: &'a str) -> Request<'a, Vec<String>>;
    /// Deletes objects. A missing object is not an error.
    fn delete(&self, paths: Vec<String>) -> Request<'_, ()>;
}

/// Opens buckets with the node's credentials.
pub trait Buckets: Send + Sync + 'static {
    /// Opens the bucket at `url`, such as `s3://bucket/prefix`, without sending a request.
    ///
    /// # Errors
    /// The URL or the settings are invalid.
    fn open(&self, url: &str) -> Result<Arc<dyn Bucket>, BucketError>;

    /// Like [`Self::open`], for the directory of another cluster, which may need other settings and credentials.
    ///
    /// # Errors
    /// The URL or the settings are invalid.
    fn open_source(&self, url: &str) -> Result<Arc<dyn Bucket>, BucketError> {
        self.open(url)
    }
}

/// Buckets in memory, for tests and simulation. Each URL is a bucket of its own.
#[derive(Debug, Default)]
pub struct MemoryBuckets(Mutex<BTreeMap<String, Arc<MemoryBucket>>>);

impl MemoryBuckets {
    /// The bucket at `url`, which is empty at first.
    pub fn bucket(&self, url: &str) -> Arc<MemoryBucket> {
        self.0.lock().entry(url.to_owned()).or_default().clone()
    }
}

impl Buckets for MemoryBuckets {
    fn open(&self, url: &str) -> Result<Arc<dyn Bucket>, BucketError> {
        Ok(self.bucket(url))
    }
}

/// Opens no bucket.
#[derive(Clone, Copy, Debug)]
pub struct NoBuckets;

impl Buckets for NoBuckets {
    fn open(&self, _url: &str) -> Result<Arc<dyn Bucket>, BucketError> {
        Err(BucketError::Unavailable("this node was started without support for buckets".to_owned()))
    }
}

/// A bucket in memory. A request takes effect when it is made.
#[derive(Debug, Default)]
pub struct MemoryBucket {
    /// The objects, by path.
    pub objects: Mutex<BTreeMap<String, Bytes>>,
    /// While this is set, all requests fail.
    pub is_down: Mutex<bool>,
}

impl MemoryBucket {
    fn respond<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut BTreeMap<String, Bytes>) -> Result<T, BucketError>,
    ) -> Request<'static, T> {
        let is_down = self.is_down.lock();
        let result = if *is_down {
            Err(BucketError::Unavailable("the bucket is down".to_owned()))
        } else {
            request(&mut self.objects.lock())
        };
        drop(is_down);

        std::future::ready(result).boxed()
    }

    /// Reads the bytes that `select` takes from an object. `select` returns `None` if the object has the wrong length.
    fn read(&self, path: &str, select: impl FnOnce(&Bytes) -> Option<Bytes>) -> Request<'static, Bytes> {
        self.respond(|objects| {
            let object = objects.get(path).ok_or_else(|| BucketError::Missing("no such object".to_owned()))?;
            select(object).ok_or_else(|| BucketError::Damaged(format!("it has {} bytes", object.len())))
        })
    }
}

/// The objects under `dir`.
fn under(objects: &BTreeMap<String, Bytes>, dir: &str) -> impl Iterator<Item = Listed> {
    let prefix = if dir.is_empty() { String::new() } else { format!("{dir}/") };
    objects.range(prefix.clone()..).map_while(move |(path, object)| {
        Some(Listed { name: path.strip_prefix(&prefix)?.to_owned(), bytes: object.len() as u64 })
    })
}

/// Pages from the end of `remaining`, so that a caller that relies on ascending names fails in tests.
fn descending_pages(mut remaining: Vec<Listed>) -> Page {
    let first = remaining.len().saturating_sub(LIST_NAMES_MAX);
    let objects = remaining.drain(first..).rev().collect();
    let next = (first > 0).then(|| futures::future::lazy(|_| Ok(descending_pages(remaining))).boxed());
    Page { objects, next }
}

impl Bucket for MemoryBucket {
    fn put<'a>(&'a self, path: &'a str, chunks: Vec<Bytes>) -> Request<'a, ()> {
        self.respond(|objects| {
            objects.insert(path.to_owned(), chunks.concat().into());
            Ok(())
        })
    }

    fn get<'a>(&'a self, path: &'a str, bytes_max: u64) -> Request<'a, Bytes> {
        self.read(path, |object| (object.len() as u64 <= bytes_max).then(|| object.clone()))
    }

    fn get_range<'a>(&'a self, path: &'a str, range: Range<u64>) -> Request<'a, Bytes> {
        let part = |object: &Bytes| object.slice(range.start as usize..range.end as usize);
        self.read(path, |object| (range.end <= object.len() as u64).then(|| part(object)))
    }

    fn list<'a>(&'a self, dir: &'a str, after: Option<&'a str>) -> Request<'a, Page> {
        self.respond(|objects| {
            let is_wanted = |object: &Listed| after.is_none_or(|after| object.name.as_str() > after);
            Ok(descending_pages(under(objects, dir).filter(is_wanted).collect()))
        })
    }

    fn list_dirs<'a>(&'a self, dir: &'a str) -> Request<'a, Vec<String>> {
        self.respond(|objects| {
            let mut names: Vec<String> =
                under(objects, dir).filter_map(|it| Some(it.name.split_once('/')?.0.into())).collect();
            names.dedup();
            Ok(names)
        })
    }

    fn delete(&self, paths: Vec<String>) -> Request<'_, ()> {
        self.respond(|objects| {
            paths.iter().for_each(|path| drop(objects.remove(path)));
            Ok(())
        })
    }
}
