//! A directory as a bucket. The file system backend of `object_store` is not used, because it keeps the files of killed
//! writers and treats a missing directory as empty.
//!
//! The directory must exist and have an entry, such as [`MARKER`]: an empty one may be the mount point of a share that
//! is not mounted. Names that start with a dot are not objects.
//!
//! Invariant: only the node's user can open what is created here, whatever the umask. The bucket has the same records
//! and verifiers as a data directory.

use std::{
    fs::{self, DirBuilder, File, Permissions},
    io::{self, BufWriter, ErrorKind, Read as _, Seek as _, Write as _},
    ops::Range,
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use busbar_env::{
    Bucket, BucketError,
    bucket::{Page, Request},
    bucket_url::is_plain_path,
};
use bytes::Bytes;
use futures::FutureExt as _;
use tokio::sync::{Semaphore, oneshot};

use crate::{
    check_length, ends_before, invalid_path,
    listing::{self, Listing},
    missing,
};

const MARKER: &str = ".busbar-bucket";
/// Where objects are written before they get their names.
const STAGING: &str = ".staging";
/// A staged file older than this is removed, because its writer was probably killed. A writer that was only slow fails
/// and tries again.
const STAGED_AGE_MAX: Duration = Duration::from_secs(600);
const THREADS_MAX: usize = 16;
const FILE_MODE: u32 = 0o600;
const DIR_MODE: u32 = 0o700;
/// How many times a put tries to create the object's directory and rename the staged file. A concurrent deletion may
/// remove the still empty directory between the two steps.
const RENAME_ATTEMPTS: usize = 8;

/// Creates a directory and its parents, unless they exist, and makes it a bucket.
///
/// # Errors
/// The directory can't be created, or is read-only.
pub fn create_directory(root: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(DIR_MODE).create(root)?;
    mark_directory(root)
}

/// Makes an existing directory a bucket.
///
/// # Errors
/// The directory is missing or read-only.
pub fn mark_directory(root: &Path) -> io::Result<()> {
    File::options().create(true).append(true).mode(FILE_MODE).open(root.join(MARKER))?;
    File::open(root)?.sync_all()
}

#[derive(Clone)]
pub(crate) struct Directory {
    files: Arc<Files>,
    threads: Arc<Semaphore>,
}

impl Directory {
    pub(crate) fn new(root: PathBuf) -> Self {
        let files = Arc::new(Files { root });
        Self { files, threads: Arc::new(Semaphore::new(THREADS_MAX)) }
    }

    /// The request for one page of `listing`. Each page but the last carries the request for the page after it.
    fn next_page(self, dir: String, mut listing: Listing) -> Request<'static, Page> {
        let bucket = self.clone();
        let read = move |files: &Files| {
            let objects = files.list(&dir, |path| listing.next_page(path))?;
            let next = (!listing.is_finished()).then(|| bucket.next_page(dir, listing));
            Ok(Page { objects, next })
        };
        async move { self.run(read).await }.boxed()
    }

    /// Runs `work` on a new thread, so that a hung network share can't use up the threads that read the node's log.
    fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Files) -> Result<T, BucketError> + Send + 'static,
    ) -> Request<'_, T> {
        async move {
            let permit = self.threads.clone().acquire_owned().await;

            let files = self.files.clone();
            let (sender, result) = oneshot::channel();
            let thread = std::thread::Builder::new().name("bucket".to_owned()).spawn(move || {
                let _ = sender.send(work(&files));
                drop(permit);
            });
            thread.map_err(|error| BucketError::Unavailable(format!("can't start a thread: {error}")))?;

            result.await.unwrap_or_else(|_| Err(BucketError::Unavailable("the request's thread failed".to_owned())))
        }
        .boxed()
    }
}

impl Bucket for Directory {
    fn put<'a>(&'a self, path: &'a str, chunks: Vec<Bytes>) -> Request<'a, ()> {
        let path = path.to_owned();
        self.run(move |files| {
            let path = files.object(&path)?;
            files.check_root()?;
            files.put(&path, &chunks).map_err(|error| files.unavailable(&error))
        })
    }

    fn get<'a>(&'a self, path: &'a str, bytes_max: u64) -> Request<'a, Bytes> {
        let path = path.to_owned();
        self.run(move |files| files.read(&path, |length| check_length(length, bytes_max).map(|()| 0..length)))
    }

    fn get_range<'a>(&'a self, path: &'a str, range: Range<u64>) -> Request<'a, Bytes> {
        let path = path.to_owned();
        let select = |length| if range.end <= length { Ok(range) } else { Err(ends_before(range.end)) };
        self.run(move |files| files.read(&path, select))
    }

    fn list<'a>(&'a self, dir: &'a str, after: Option<&'a str>) -> Request<'a, Page> {
        self.clone().next_page(dir.to_owned(), Listing::new(after))
    }

    fn list_dirs<'a>(&'a self, dir: &'a str) -> Request<'a, Vec<String>> {
        let dir = dir.to_owned();
        self.run(move |files| files.list(&dir, listing::dirs))
    }

    fn delete(&self, paths: Vec<String>) -> Request<'_, ()> {
        self.run(move |files| {
            let paths = paths.iter().map(|path| files.object(path)).collect::<Result<Vec<_>, _>>()?;
            files.check_root()?;
            files.delete(&paths).map_err(|error| files.unavailable(&error))
        })
    }
}

/// The blocking file operations behind a [`Directory`].
struct Files {
    root: PathBuf,
}

impl Files {
    fn object(&self, path: &str) -> Result<PathBuf, BucketError> {
        if is_plain_path(path) { Ok(self.root.join(path)) } else { Err(invalid_path(path)) }
    }

    fn check_root(&self) -> Result<(), BucketError> {
        let advice = match fs::read_dir(&self.root).map(|mut entries| entries.next()) {
            Ok(Some(Ok(_))) => return Ok(()),
            Ok(None) => format!("is empty: mount it, or for a new bucket create the file {MARKER} in it"),
            Err(error) if error.kind() == ErrorKind::NotFound => "does not exist: mount it, or correct the URL".into(),
            Err(error) | Ok(Some(Err(error))) => format!("can't be read: {error}"),
        };
        Err(BucketError::Unavailable(format!("the directory {} {advice}", self.root.display())))
    }

    fn unavailable(&self, error: &io::Error) -> BucketError {
        let advice = if error.kind() == ErrorKind::PermissionDenied {
            ": a bucket's files are private, so all that use the directory must run as the user who owns them"
        } else {
            ""
        };
        self.check_root().err().unwrap_or_else(|| BucketError::Unavailable(format!("{error}{advice}")))
    }

    /// The directories between the root and `path`, innermost first.
    fn parents<'a>(&'a self, path: &'a Path) -> impl Iterator<Item = &'a Path> {
        path.ancestors().skip(1).take_while(|dir| *dir != self.root)
    }

    /// Reads the range that `select` chooses by the object's length.
    fn read(
        &self,
        path: &str,
        select: impl FnOnce(u64) -> Result<Range<u64>, BucketError>,
    ) -> Result<Bytes, BucketError> {
        let failed = |error: io::Error| {
            if listing::is_absent(&error) {
                self.check_root().err().unwrap_or_else(missing)
            } else {
                self.unavailable(&error)
            }
        };

        let mut file = File::open(self.object(path)?).map_err(failed)?;
        let range = select(file.metadata().map_err(failed)?.len())?;
        let length = range.end.saturating_sub(range.start);

        let mut bytes = Vec::with_capacity(length as usize);
        file.seek(io::SeekFrom::Start(range.start)).map_err(failed)?;
        file.take(length).read_to_end(&mut bytes).map_err(failed)?;
        if bytes.len() as u64 == length { Ok(bytes.into()) } else { Err(ends_before(range.end)) }
    }

    fn list<T>(&self, dir: &str, list: impl FnOnce(&Path) -> io::Result<Vec<T>>) -> Result<Vec<T>, BucketError> {
        let dir = if dir.is_empty() { self.root.clone() } else { self.object(dir)? };
        let names = list(&dir).map_err(|error| self.unavailable(&error))?;
        self.check_root().map(|()| names)
    }

    /// Stores an object durably. The file gets its name only when it is complete, so no reader sees a part of it.
    fn put(&self, path: &Path, chunks: &[Bytes]) -> io::Result<()> {
        let mut staged = self.write_staged(chunks)?;
        let parents = self.parents(path).collect::<Vec<_>>();
        rename_with_retries(&staged, path, &parents)?;
        staged.disable_cleanup(true);

        // Sync every parent directory, because another writer may have created one and not synced it yet.
        for dir in parents {
            sync_dir(dir)?;
        }
        sync_dir(&self.root)
    }

    /// Writes and syncs a new file in [`STAGING`]. Dropping the returned path removes the file.
    fn write_staged(&self, chunks: &[Bytes]) -> io::Result<tempfile::TempPath> {
        let staging = self.root.join(STAGING);
        create_dir(&staging)?;
        remove_stale(&staging)?;

        let mode = Permissions::from_mode(FILE_MODE);
        let staged = tempfile::Builder::new().rand_bytes(16).permissions(mode).tempfile_in(&staging)?;
        let mut writer = BufWriter::with_capacity(32 << 10, staged.as_file());
        chunks.iter().try_for_each(|chunk| writer.write_all(chunk))?;
        writer.into_inner()?.sync_all()?;
        Ok(staged.into_temp_path())
    }

    fn delete(&self, paths: &[PathBuf]) -> io::Result<()> {
        for path in paths {
            fs::remove_file(path).or_else(|error| if listing::is_absent(&error) { Ok(()) } else { Err(error) })?;
        }

        for siblings in paths.chunk_by(|a, b| a.parent() == b.parent()) {
            let remaining_parent = self.remove_empty_parents(&siblings[0]);
            // Erased records must not come back after a power failure.
            sync_dir(remaining_parent)?;
        }
        Ok(())
    }

    /// Removes the empty directories between `path` and the root. Returns the innermost directory that remains.
    fn remove_empty_parents<'a>(&'a self, path: &'a Path) -> &'a Path {
        for dir in self.parents(path) {
            let removed = fs::remove_dir(dir);
            if removed.is_err_and(|error| error.kind() != ErrorKind::NotFound) {
                return dir;
            }
        }
        &self.root
    }
}

/// Renames `staged` to `path`, and tries again if a concurrent deletion has removed one of the still empty `parents`.
fn rename_with_retries(staged: &Path, path: &Path, parents: &[&Path]) -> io::Result<()> {
    let mut attempt = 1;
    loop {
        let renamed = create_parents(parents).and_then(|()| fs::rename(staged, path));
        match renamed {
            Err(error) if error.kind() == ErrorKind::NotFound && attempt < RENAME_ATTEMPTS => attempt += 1,
            outcome => return outcome,
        }
    }
}

/// Creates `parents`, which are listed innermost first. `create_dir_all` would recreate a missing root, and so hide
/// that a share is not mounted.
fn create_parents(parents: &[&Path]) -> io::Result<()> {
    for dir in parents.iter().rev() {
        create_dir(dir)?;
    }
    Ok(())
}

fn create_dir(dir: &Path) -> io::Result<()> {
    let created = DirBuilder::new().mode(DIR_MODE).create(dir);
    created.or_else(|error| if error.kind() == ErrorKind::AlreadyExists { Ok(()) } else { Err(error) })
}

/// Syncs `dir`. A missing directory is not an error, because a concurrent deletion removes the directories it empties.
fn sync_dir(dir: &Path) -> io::Result<()> {
    match File::open(dir) {
        Ok(opened) => opened.sync_all(),
        Err(error) if listing::is_absent(&error) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Removes what killed writers have left. Other nodes do the same, so a file may be gone at any step.
fn remove_stale(staging: &Path) -> io::Result<()> {
    for entry in fs::read_dir(staging)?.flatten() {
        let age = entry.metadata().ok().and_then(|metadata| metadata.modified().ok()?.elapsed().ok());
        if age.is_some_and(|age| age > STAGED_AGE_MAX) {
            let _ = fs::remove_file(entry.path());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use busbar_env::bucket::Listed;

    use super::*;

    fn marked() -> (tempfile::TempDir, Directory) {
        let root = tempfile::tempdir().unwrap();
        mark_directory(root.path()).unwrap();
        let bucket = Directory::new(root.path().to_owned());
        (root, bucket)
    }

    #[tokio::test]
    async fn a_missing_or_unmounted_directory_is_unavailable_and_stays_as_it_is() {
        let mount_point = tempfile::tempdir().unwrap();
        for (root, cause) in [(mount_point.path().to_owned(), "is empty"), (mount_point.path().join("b"), "not exist")]
        {
            let bucket = Directory::new(root);
            for error in [
                bucket.get("a", 1).await.unwrap_err(),
                bucket.list("a", None).await.map(drop).unwrap_err(),
                bucket.list_dirs("").await.unwrap_err(),
                bucket.put("a/b", vec![]).await.unwrap_err(),
                bucket.delete(vec!["a".into()]).await.unwrap_err(),
            ] {
                assert!(matches!(&error, BucketError::Unavailable(text) if text.contains(cause)), "{error:?}");
            }
        }
        assert_eq!(fs::read_dir(mount_point.path()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn a_killed_writers_file_is_not_listed_and_is_removed_when_old() {
        let (root, bucket) = marked();
        let [old, new] = ["old", "new"].map(|name| root.path().join(STAGING).join(name));
        fs::create_dir(root.path().join(STAGING)).unwrap();
        File::create(&old).unwrap().set_modified(SystemTime::now() - 2 * STAGED_AGE_MAX).unwrap();
        File::create(&new).unwrap();
        bucket.put("a", vec![]).await.unwrap();
        assert_eq!(bucket.list("", None).await.unwrap().objects, [Listed { name: "a".to_owned(), bytes: 0 }]);
        assert!(!old.exists());
        assert!(new.exists());
    }

    #[tokio::test]
    async fn empty_directories_go_without_failing_a_put() {
        let (root, bucket) = marked();
        let churn = async |path: &str| {
            for _ in 0..20 {
                bucket.put(path, vec![]).await.unwrap();
                bucket.delete(vec![path.to_owned()]).await.unwrap();
            }
        };
        tokio::join!(churn("a/b/1"), churn("a/b/2"));
        assert!(!root.path().join("a").exists());
    }

    #[tokio::test]
    async fn all_that_is_created_is_private() {
        let parent = tempfile::tempdir().unwrap();
        let root = parent.path().join("new/bucket");
        create_directory(&root).unwrap();
        Directory::new(root.clone()).put("a/b/object", vec!["record".into()]).await.unwrap();

        for path in ["..", "", MARKER, STAGING, "a", "a/b", "a/b/object"] {
            let mode = fs::metadata(root.join(path)).unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0, "'{path}' has the mode {mode:o}");
        }
    }

    #[tokio::test]
    async fn no_path_leaves_the_directory() {
        let (_root, bucket) = marked();
        for path in ["../a", "/a", "a/../../b"] {
            assert_eq!(bucket.get(path, 1).await, Err(invalid_path(path)));
        }
    }
}
