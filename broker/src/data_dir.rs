//! The data folder's identity: which node of which cluster it belongs to. A folder never changes either: a node that
//! finds somebody else's data refuses to start.
//!
//! ```text
//!   DIR/node.json   who      DIR/log/   the log engine      DIR/state/   the state store (can be rebuilt)
//!   DIR/joining     what a new node asks to join with, until it has an id
//! ```

use std::{
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::Arc,
};

use busbar_proto::NodeId;
use busbar_storage::vfs::{Open, Vfs};
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;
const IDENTITY: &str = "node.json";
const TICKET: &str = "joining";

/// The content of `node.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirIdentity {
    format: u32,
    /// The cluster's name.
    pub cluster: String,
    /// Told apart from other clusters of that name; empty until the node has learned it.
    #[serde(default)]
    pub incarnation: String,
    /// The node's id.
    pub node: NodeId,
}

impl DirIdentity {
    /// Of a new node.
    pub fn new(cluster: String, incarnation: String, node: NodeId) -> Self {
        Self { format: FORMAT, cluster, incarnation, node }
    }
}

/// Where a folder keeps what.
#[derive(Clone, Debug)]
pub struct DataDir {
    path: PathBuf,
    files: Arc<dyn Vfs>,
}

impl DataDir {
    /// Makes the folder if it is missing.
    pub fn open(files: Arc<dyn Vfs>, path: &Path) -> io::Result<Self> {
        let context = |error: io::Error| {
            io::Error::new(error.kind(), format!("can't use the data folder {}: {error}", path.display()))
        };
        files.create_dir_all(path).map_err(context)?;
        let folder = Self { path: path.to_owned(), files };
        if folder.files.file_len(&folder.file()).is_err() {
            folder.settle();
        }
        Ok(folder)
    }

    /// Makes the names of a new folder durable, its own and of those around it: with one of them all would be gone that is
    /// in it. What can't be synced was not made here: the root of an image that can only be read, above a mounted disk.
    fn settle(&self) {
        for parent in self.path.ancestors().skip(1) {
            let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
            if let Err(error) = self.files.sync_dir(parent) {
                return tracing::debug!(folder = %parent.display(), %error, "a folder above the data folder is not synced");
            }
        }
    }

    /// The log engine's folder.
    pub fn log(&self) -> PathBuf {
        self.path.join("log")
    }

    /// The state store's folder.
    pub fn state(&self) -> PathBuf {
        self.path.join("state")
    }

    fn file(&self) -> PathBuf {
        self.path.join(IDENTITY)
    }

    /// Whose folder it is; `None` if it is new.
    pub fn identity(&self) -> io::Result<Option<DirIdentity>> {
        let path = self.file();
        let text = match self.read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io::Error::new(error.kind(), format!("can't read {}: {error}", path.display()))),
        };
        let identity: DirIdentity = serde_json::from_slice(&text)
            .map_err(|error| io::Error::other(format!("{} is damaged: {error}", path.display())))?;
        if identity.format != FORMAT {
            let message = format!("{} is of format {}, this version reads {FORMAT}", path.display(), identity.format);
            return Err(io::Error::other(message));
        }
        Ok(Some(identity))
    }

    /// Refuses a folder that is a node's and has no log any more, as when a disk is not mounted. What the node had voted
    /// for and acknowledged would be forgotten, and nobody could tell: its peers know it by `node.json`. To be called
    /// before the log is opened, which makes a new one.
    pub fn check_log(&self) -> io::Result<()> {
        let is_there = match self.files.list(&self.log().join("journal")) {
            // A disk that is mounted there, and new, is not empty either.
            Ok(names) => names.iter().any(|name| name.ends_with(".journal")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(error),
        };
        let Some(whose) = self.identity()?.filter(|_| !is_there) else { return Ok(()) };
        let (path, node) = (self.log(), whose.node);
        let message = format!(
            "{} holds no log, but the folder is node {node}'s: is a disk not mounted? If the log is lost, drain and \
             remove node {node}, then let it join as a new node with an empty data folder",
            path.display()
        );
        Err(io::Error::new(io::ErrorKind::NotFound, message))
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.files.open(path, Open::Existing)?;
        let mut text = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
        let read = file.read_at(&mut text, 0)?;
        text.truncate(read);
        Ok(text)
    }

    /// What a new node asks to join with, drawn when it is first asked for. By it the cluster knows a node again that did
    /// not hear the answer, or whose first start was cut short. Gone once the folder is claimed.
    pub fn ticket(&self) -> io::Result<u64> {
        match self.read(&self.path.join(TICKET)).map(|text| serde_json::from_slice(&text)) {
            Ok(Ok(known)) => return Ok(known),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(Err(_)) | Err(_) => {}
        }
        let drawn = rand::random::<u64>().max(1);
        self.write(TICKET, drawn.to_string().as_bytes())?;
        Ok(drawn)
    }

    /// Records whose folder it is; durable on return.
    pub fn claim(&self, identity: &DirIdentity) -> io::Result<()> {
        self.write(IDENTITY, &serde_json::to_vec_pretty(identity)?)?;
        match self.files.remove_file(&self.path.join(TICKET)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Writes a file as a whole; durable on return.
    fn write(&self, name: &str, text: &[u8]) -> io::Result<()> {
        let draft = self.path.join(format!("{name}.new"));
        let file = self.files.open(&draft, Open::Fresh)?;
        file.write_at(&[IoSlice::new(text)], 0)?;
        file.sync_data()?;
        self.files.rename(&draft, &self.path.join(name))?;
        self.files.sync_dir(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use busbar_storage::{
        LogEngine, LogOptions,
        sim::{Loss, SimVfs},
        vfs::real::RealVfs,
    };

    use super::*;

    #[test]
    fn a_claimed_folder_remembers() {
        let place = tempfile::tempdir().unwrap();
        let folder = DataDir::open(Arc::new(RealVfs::default()), &place.path().join("new")).unwrap();
        assert_eq!(folder.identity().unwrap(), None);
        let identity = DirIdentity::new("c".into(), String::new(), NodeId::new(3));
        folder.claim(&identity).unwrap();
        assert_eq!(folder.identity().unwrap(), Some(identity));
        std::fs::write(folder.file(), "{").unwrap();
        assert!(folder.identity().unwrap_err().to_string().contains("node.json is damaged"));
    }

    #[test]
    fn a_claimed_folder_without_its_log_is_refused() {
        let place = tempfile::tempdir().unwrap();
        let folder = DataDir::open(Arc::new(RealVfs::default()), place.path()).unwrap();
        folder.check_log().expect("a new one has none");
        let options = LogOptions { file_bytes: 1 << 20, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(Arc::new(RealVfs::default()), &folder.log(), options).unwrap();
        engine.close();
        folder.claim(&DirIdentity::new("c".into(), String::new(), NodeId::new(3))).unwrap();
        folder.check_log().expect("it is as it was left");
        std::fs::remove_dir_all(folder.log()).unwrap();
        std::fs::create_dir_all(folder.log().join("journal/lost+found")).unwrap();
        let refused = folder.check_log().unwrap_err().to_string();
        assert!(refused.contains("the folder is node 3's"), "{refused}");
    }

    #[test]
    fn a_new_folder_outlasts_a_power_loss_with_those_around_it() {
        let (files, path) = (SimVfs::new(), Path::new("/srv/busbar/data"));
        files.record();
        let identity = DirIdentity::new("c".into(), "i".into(), NodeId::new(3));
        DataDir::open(Arc::new(files.clone()), path).unwrap().claim(&identity).unwrap();
        let found = files.crashed_at(files.trace_len(), Loss::All);
        for (folder, name) in [("/", "srv"), ("/srv", "busbar"), ("/srv/busbar", "data")] {
            assert!(found.list(Path::new(folder)).unwrap().iter().any(|found| found == name), "{name} is gone");
        }
        assert_eq!(DataDir::open(Arc::new(found), path).unwrap().identity().unwrap(), Some(identity));
    }

    #[test]
    fn a_node_asks_to_join_with_the_same_ticket_until_it_has_an_id() {
        let (files, path) = (SimVfs::new(), Path::new("/data"));
        files.record();
        let ticket = DataDir::open(Arc::new(files.clone()), path).unwrap().ticket().unwrap();
        let found = files.crashed_at(files.trace_len(), Loss::All);
        let folder = DataDir::open(Arc::new(found.clone()), path).unwrap();
        assert!(ticket > 0 && folder.ticket().unwrap() == ticket, "its first start was cut short");
        found.fail_reads(Some(TICKET));
        assert!(folder.ticket().is_err(), "with another one it would be counted twice");
        found.fail_reads(None);
        folder.claim(&DirIdentity::new("c".into(), "i".into(), NodeId::new(3))).unwrap();
        assert_ne!(folder.ticket().unwrap(), ticket, "of another node");
    }
}
