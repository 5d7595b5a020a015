//! Ascending, paged lists of a directory's files.
//!
//! A directory can only be read whole and in no order. To do that for each page would take quadratic time, so a list
//! that goes beyond its first page reads ahead, and keeps the names for its next pages.

use std::{
    collections::VecDeque,
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use busbar_env::bucket::{LIST_NAMES_MAX, Listed};
use parking_lot::Mutex;

const READ_AHEAD_NAMES: usize = 64 * LIST_NAMES_MAX;
const LISTS_MAX: usize = 4;
/// How long names that were read ahead are used.
const AGE_MAX: Duration = Duration::from_secs(10);

/// The lists in progress, oldest first.
#[derive(Default)]
pub(crate) struct Listings(Mutex<VecDeque<ReadAhead>>);

struct ReadAhead {
    dir: PathBuf,
    /// The last name that was returned.
    after: String,
    names: VecDeque<String>,
    read_at: Instant,
}

impl Listings {
    pub(crate) fn page(&self, dir: &Path, after: Option<&str>) -> io::Result<Vec<String>> {
        let kept = {
            let mut lists = self.0.lock();
            lists.retain(|list| list.read_at.elapsed() < AGE_MAX);
            let at = lists.iter().rposition(|list| list.dir == dir && Some(&*list.after) == after);
            at.and_then(|at| lists.remove(at))
        };
        let (mut names, read_at) = match kept {
            Some(list) => (list.names, list.read_at),
            None => {
                (scan(dir, after, if after.is_some() { READ_AHEAD_NAMES } else { LIST_NAMES_MAX })?, Instant::now())
            }
        };
        let page: Vec<_> = names.drain(..names.len().min(LIST_NAMES_MAX)).collect();
        // Only full pages are kept, so the end of a list is always read afresh.
        if let Some(last) = page.last().filter(|_| names.len() >= LIST_NAMES_MAX) {
            let mut lists = self.0.lock();
            if lists.len() == LISTS_MAX {
                lists.pop_front();
            }
            lists.push_back(ReadAhead { dir: dir.to_owned(), after: last.clone(), names, read_at });
        }
        Ok(page)
    }
}

/// The first `count` files under `dir` that sort after `after`.
fn scan(dir: &Path, after: Option<&str>, count: usize) -> io::Result<VecDeque<String>> {
    let after = after.unwrap_or_default();
    // Descending. Directories end with a `/`, so they sort as their files do.
    let mut pending = vec![String::new()];
    let mut found = VecDeque::new();
    while let Some(path) = pending.pop().filter(|_| found.len() < count) {
        if !path.is_empty() && !path.ends_with('/') {
            found.push_back(path);
            continue;
        }
        let start = pending.len();
        visit(&dir.join(&path), |name, is_dir| {
            let child = format!("{path}{name}{}", if is_dir { "/" } else { "" });
            if *child > *after || (is_dir && after.starts_with(&child)) {
                pending.push(child);
            }
        })?;
        pending[start..].sort_unstable_by(|a, b| b.cmp(a));
    }
    Ok(found)
}

/// A file that is gone by now stays in the page as an empty one, because a short page ends the list.
pub(crate) fn with_lengths(dir: &Path, names: Vec<String>) -> io::Result<Vec<Listed>> {
    let listed = |name: String| match fs::metadata(dir.join(&name)) {
        Ok(metadata) => Ok(Listed { name, bytes: metadata.len() }),
        Err(error) if is_absent(&error) => Ok(Listed { name, bytes: 0 }),
        Err(error) => Err(error),
    };
    names.into_iter().map(listed).collect()
}

pub(crate) fn dirs(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    visit(dir, |name, is_dir| names.extend(is_dir.then(|| name.to_owned())))?;
    names.sort_unstable();
    Ok(names)
}

/// Passes the name of each entry, and whether it is a directory. A directory that is gone has none.
fn visit(dir: &Path, mut visitor: impl FnMut(&str, bool)) -> io::Result<()> {
    let entries = match fs::read_dir(dir) {
        Err(error) if is_absent(&error) => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let (name, kind) = match entry.and_then(|entry| Ok((entry.file_name(), entry.file_type()?))) {
            Err(error) if is_absent(&error) => continue,
            entry => entry?,
        };
        // Only root may read `lost+found`, which is at the top of a volume.
        if let Some(name) = name.to_str().filter(|name| !name.starts_with('.') && *name != "lost+found") {
            visitor(name, kind.is_dir());
        }
    }
    Ok(())
}

pub(crate) fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_ascend_and_the_last_one_is_fresh() {
        let root = tempfile::tempdir().unwrap();
        let listings = Listings::default();
        fs::create_dir(root.path().join("a")).unwrap();
        let mut expected: Vec<_> = (0..3500).map(|n| format!("a/{n}")).chain(["a-b".into(), "a0".into()]).collect();
        expected.iter().for_each(|name| fs::write(root.path().join(name), "").unwrap());
        let mut listed = Vec::<String>::new();
        for (length, kept) in [(1000, 0), (1000, 1), (1000, 0), (503, 0)] {
            let page = listings.page(root.path(), listed.last().map(String::as_str)).unwrap();
            assert_eq!((page.len(), listings.0.lock().len()), (length, kept));
            listed.extend(page);
            if kept == 1 {
                fs::write(root.path().join("late"), "").unwrap();
            }
        }
        expected.push("late".into());
        expected.sort();
        assert_eq!(listed, expected);
    }
}
