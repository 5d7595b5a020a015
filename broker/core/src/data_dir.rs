//! The data directory and its identity: the node and cluster that it belongs to. The identity never changes. A node
//! that finds another node's data refuses to start.
//!
//! ```text
//!   DIR/node.json   the identity
//!   DIR/log/        the log engine
//!   DIR/state/      the state store (can be rebuilt)
//!   DIR/keys/       the key indexes (can be rebuilt), once the node has had one
//!   DIR/joining     a new node's join ticket, until the node has an id
//!   DIR/recovering  exists while `busbar cluster recover` changes the logs
//!   DIR/refused     why the node must not start again: its cluster knows it with another data directory
//! ```

use std::{
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::Arc,
};

use busbar_proto::NodeId;
use busbar_raft::network::replacement_steps;
use busbar_storage::vfs::{Open, Vfs};
use serde::{Deserialize, Serialize};
use serde_json::Value;

const FORMAT: u32 = 1;
const CHECKSUM: &str = "checksum";
pub const IDENTITY: &str = "node.json";
const TICKET: &str = "joining";
const RECOVERING: &str = "recovering";
pub(crate) const REFUSED: &str = "refused";
/// The file with which an operator ends the wait for a node that will not return.
pub(crate) const ACCEPT_DATA_LOSS: &str = "accept-data-loss";
const RESTORE_IDENTITY: &str = "copy it from a backup of this node, or replace this node with a new one";

/// The content of `node.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirIdentity {
    format: u32,
    /// The cluster's name.
    pub cluster: String,
    /// The cluster id, which distinguishes clusters of the same name. Empty until the node has learned it.
    #[serde(default)]
    pub incarnation: String,
    /// The node's id.
    pub node: NodeId,
    /// How the node came to its cluster.
    #[serde(default, skip_serializing_if = "Origin::is_empty")]
    pub origin: Origin,
}

/// How a node came to its cluster, as far as it must remember that.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// The seeds with which the node founded the cluster, itself included. Empty unless the node was such a seed.
    pub founders: Vec<Founder>,
    /// The dead nodes to replace, which were registered at this node's peer address when this node joined.
    pub replaces: Vec<NodeId>,
}

/// A data directory that was empty when the seeds founded their cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founder {
    /// See [`DataDir::ticket`].
    pub ticket: u64,
    pub peer_address: String,
}

impl Origin {
    /// The founders with their ids.
    pub fn founders(&self) -> impl Iterator<Item = (NodeId, &Founder)> {
        (1..).map(NodeId::new).zip(&self.founders)
    }

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl DirIdentity {
    /// The identity of a new node.
    pub fn new(cluster: String, incarnation: String, node: NodeId) -> Self {
        Self { format: FORMAT, cluster, incarnation, node, origin: Origin::default() }
    }

    #[must_use]
    pub fn with_origin(self, origin: Origin) -> Self {
        Self { origin, ..self }
    }

    /// One wrong digit would make this node another one, so the file has a checksum.
    fn encode(&self) -> io::Result<Vec<u8>> {
        let mut fields = serde_json::to_value(self)?;
        fields[CHECKSUM] = checksum(fields.clone()).into();
        Ok(serde_json::to_vec_pretty(&fields)?)
    }

    /// Releases up to 0.7.0 write no checksum.
    fn decode(text: &[u8]) -> io::Result<Self> {
        let mut fields: Value = serde_json::from_slice(text)?;
        let stored = fields.as_object_mut().and_then(|fields| fields.remove(CHECKSUM));
        if stored.is_some_and(|stored| stored != checksum(fields.clone())) {
            return Err(io::Error::other("its checksum is wrong"));
        }
        Ok(serde_json::from_value(fields)?)
    }
}

/// Covers the fields that a later release adds too, so that this one can still read the file.
fn checksum(mut fields: Value) -> u32 {
    fields.sort_all_objects();
    crc32fast::hash(fields.to_string().as_bytes())
}

/// A node's data directory.
#[derive(Clone, Debug)]
pub struct DataDir {
    path: PathBuf,
    files: Arc<dyn Vfs>,
}

impl DataDir {
    /// Opens the directory, creating it for this user alone if it is missing.
    pub fn open(files: Arc<dyn Vfs>, path: &Path) -> io::Result<Self> {
        let context = |error: io::Error| {
            io::Error::new(error.kind(), format!("can't use the data directory {}: {error}", path.display()))
        };
        files.create_dir_all(path).map_err(context)?;

        let dir = Self { path: path.to_owned(), files };
        if dir.files.file_len(&dir.file()).is_err() {
            dir.sync_ancestors();
        }
        Ok(dir)
    }

    /// Syncs the ancestors of a new directory: losing one of their entries would lose all the data. An ancestor that
    /// can't be synced was not created here, such as the read-only root of an image above a mounted disk.
    fn sync_ancestors(&self) {
        for parent in self.path.ancestors().skip(1) {
            let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
            if let Err(error) = self.files.sync_dir(parent) {
                return tracing::debug!(dir = %parent.display(), %error, "can't sync a parent of the data directory");
            }
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The log engine's directory.
    pub fn log(&self) -> PathBuf {
        self.path.join("log")
    }

    /// The state store's directory.
    pub fn state(&self) -> PathBuf {
        self.path.join("state")
    }

    /// The directory of the key indexes.
    pub fn keys(&self) -> PathBuf {
        self.path.join("keys")
    }

    fn file(&self) -> PathBuf {
        self.path.join(IDENTITY)
    }

    /// Reads the identity; `None` if the directory is new.
    pub fn identity(&self) -> io::Result<Option<DirIdentity>> {
        let path = self.file();
        let text = match self.read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => {
                let advice = "check the disk, and that this user has read and write access to the whole data directory";
                return Err(io::Error::new(error.kind(), format!("can't read {}: {error}; {advice}", path.display())));
            }
        };

        let identity = DirIdentity::decode(&text).map_err(|error| {
            io::Error::other(format!(
                "{} is damaged: {error}. If neither cluster.seeds nor cluster.join is set, delete the file, and the node \
                 writes it again. Otherwise {RESTORE_IDENTITY}",
                path.display()
            ))
        })?;
        if identity.format != FORMAT {
            let message = format!("{} has format {}, but this version reads {FORMAT}", path.display(), identity.format);
            return Err(io::Error::other(message));
        }
        Ok(Some(identity))
    }

    /// Fails if a directory with a log has no identity. Call this before such a node asks others for its id: it would
    /// join as a new node, with the votes and the replicas of the old one.
    pub fn require_identity(&self) -> io::Result<()> {
        if self.identity()?.is_some() {
            return Ok(());
        }
        let message = format!("{} is missing, but the directory has a log: {RESTORE_IDENTITY}", self.file().display());
        Err(io::Error::new(io::ErrorKind::NotFound, message))
    }

    /// Fails if the directory belongs to a node but has no log, as when a disk is not mounted. The node would silently
    /// forget its votes and acknowledgements, because its peers identify it by `node.json`. Call this before opening
    /// the log, which would create a new one.
    pub fn check_log(&self) -> io::Result<()> {
        let has_log = match self.files.list(&self.log().join("journal")) {
            // Look for journal files: a newly mounted disk is not empty either.
            Ok(names) => names.iter().any(|name| name.ends_with(".journal")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(error),
        };
        let Some(identity) = self.identity()?.filter(|_| !has_log) else { return Ok(()) };

        let path = self.log();
        let node = identity.node;
        let message = format!(
            "{} holds no log, but the data directory belongs to node {node}: check that its disk is mounted. If the \
             log is lost, {}",
            path.display(),
            replacement_steps(node)
        );
        Err(io::Error::new(io::ErrorKind::NotFound, message))
    }

    /// Records that the node's cluster knows it with another data directory.
    pub fn mark_refused(&self, reason: &str) -> io::Result<()> {
        self.write(REFUSED, reason.as_bytes())
    }

    /// Records durably whether a recovery is in progress.
    pub(crate) fn set_recovering(&self, is_recovering: bool) -> io::Result<()> {
        if is_recovering {
            return self.write(RECOVERING, b"");
        }
        self.files.remove_file(&self.path.join(RECOVERING))?;
        self.files.sync_dir(&self.path)
    }

    /// Fails if a recovery was interrupted: some groups would count the lost nodes as voters, and others would not.
    pub fn check_not_recovering(&self) -> io::Result<()> {
        let path = self.path.display();
        let marker = self.path.join(RECOVERING);
        match self.files.file_len(&marker) {
            Ok(_) => Err(io::Error::other(format!(
                "a recovery was interrupted: run `busbar cluster recover {path} --accept-data-loss` again"
            ))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(io::Error::new(error.kind(), format!("can't read {}: {error}", marker.display()))),
        }
    }

    /// Fails if [`DataDir::mark_refused`] was called on this directory.
    pub fn check_not_refused(&self) -> io::Result<()> {
        let path = self.path.join(REFUSED);
        match self.read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(io::Error::new(error.kind(), format!("can't read {}: {error}", path.display()))),
            Ok(reason) => Err(io::Error::other(format!(
                "this node was stopped at an earlier start: {}. If the directory has been restored since, or if that \
                 cluster is obsolete and its nodes are stopped, delete the file {} (`busbar data-dir clear-refusal`) \
                 and start the node again",
                String::from_utf8_lossy(&reason),
                path.display()
            ))),
        }
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.files.open(path, Open::Existing)?;
        let mut text = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
        let read = file.read_at(&mut text, 0)?;
        text.truncate(read);
        Ok(text)
    }

    /// Returns the join ticket, a random number drawn on first use. It lets the cluster recognize a joining node that
    /// missed the response or whose first start was interrupted. Claiming the directory removes it.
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

    /// Writes the identity, durably.
    pub fn claim(&self, identity: &DirIdentity) -> io::Result<()> {
        self.write(IDENTITY, &identity.encode()?)?;
        match self.files.remove_file(&self.path.join(TICKET)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Replaces a file atomically and durably.
    fn write(&self, name: &str, text: &[u8]) -> io::Result<()> {
        let temp_path = self.path.join(format!("{name}.new"));
        let file = self.files.open(&temp_path, Open::Fresh)?;
        file.write_at(&[IoSlice::new(text)], 0)?;
        file.sync_data()?;
        self.files.rename(&temp_path, &self.path.join(name))?;
        self.files.sync_dir(&self.path)
    }
}

/// Writes `node.json` again if it is removed or truncated while the node runs. Only now is its content still known.
pub struct IdentityWatch {
    dir: DataDir,
    /// The last intact content, and the length of its file.
    known: Option<(DirIdentity, u64)>,
    has_warned: bool,
}

impl IdentityWatch {
    pub fn new(dir: DataDir) -> Self {
        Self { dir, known: None, has_warned: false }
    }

    /// Blocks.
    pub fn check(&mut self) {
        let len = self.dir.files.file_len(&self.dir.file()).ok();
        if len == self.known.as_ref().map(|(_, len)| *len) {
            return;
        }
        if let Some(found) = self.dir.identity().ok().flatten().zip(len) {
            self.known = Some(found);
            return;
        }

        let Some((identity, _)) = &self.known else { return };
        let written = self.dir.claim(identity);
        let file = self.dir.file();
        match &written {
            Ok(()) => tracing::warn!("{} was removed or damaged; the node has written it again", file.display()),
            Err(_) if self.has_warned => {}
            Err(error) => tracing::warn!(%error, "{} is missing or damaged, and can't be written", file.display()),
        }
        self.has_warned = written.is_err();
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
    fn a_claimed_directory_keeps_its_identity() {
        let temp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(Arc::new(RealVfs::default()), &temp.path().join("new")).unwrap();
        assert_eq!(dir.identity().unwrap(), None);
        let identity = DirIdentity::new("c".into(), String::new(), NodeId::new(3));
        let founders = vec![Founder { ticket: u64::MAX, peer_address: "a:1".into() }];
        let origin = Origin { founders, replaces: vec![NodeId::new(2)] };
        for identity in [identity.clone(), identity.with_origin(origin)] {
            dir.claim(&identity).unwrap();
            assert_eq!(dir.identity().unwrap(), Some(identity));
        }
        std::fs::write(dir.file(), "{").unwrap();
        assert!(dir.identity().unwrap_err().to_string().contains("node.json is damaged"));
    }

    #[test]
    fn no_wrong_bit_gives_a_node_another_identity() {
        let files = SimVfs::new();
        let dir = DataDir::open(Arc::new(files.clone()), Path::new("/data")).unwrap();
        let identity = DirIdentity::new("c".into(), "1234".into(), NodeId::new(3));
        dir.claim(&identity).unwrap();
        let intact = dir.read(&dir.file()).unwrap();
        for bit in 0..intact.len() * 8 {
            let mut damaged = intact.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            files.set_content(&dir.file(), damaged);
            assert!(dir.identity().ok().is_none_or(|found| found.as_ref() == Some(&identity)), "bit {bit}");
        }

        files.set_content(&dir.file(), serde_json::to_vec_pretty(&identity).unwrap());
        assert_eq!(dir.identity().unwrap(), Some(identity), "earlier releases wrote no checksum");
    }

    #[test]
    fn a_running_node_writes_its_lost_identity_again() {
        let files = SimVfs::new();
        let dir = DataDir::open(Arc::new(files.clone()), Path::new("/data")).unwrap();
        assert!(dir.require_identity().unwrap_err().to_string().contains("is missing"));
        dir.claim(&DirIdentity::new("c".into(), String::new(), NodeId::new(3))).unwrap();
        let mut watch = IdentityWatch::new(dir.clone());
        watch.check();
        let identity = DirIdentity::new("c".into(), "learned later".into(), NodeId::new(3));
        dir.claim(&identity).unwrap();
        watch.check();

        files.remove_file(&dir.file()).unwrap();
        watch.check();
        assert_eq!(dir.identity().unwrap(), Some(identity.clone()));
        files.set_content(&dir.file(), b"{".to_vec());
        watch.check();
        assert_eq!(dir.identity().unwrap(), Some(identity));
    }

    #[test]
    #[cfg(unix)]
    fn an_unreadable_recovery_marker_is_an_error() {
        let temp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(Arc::new(RealVfs::default()), temp.path()).unwrap();
        dir.check_not_recovering().expect("a new directory has no marker");

        // A link to itself can't be read even by root.
        let marker = temp.path().join(RECOVERING);
        std::os::unix::fs::symlink(&marker, &marker).unwrap();
        let refused = dir.check_not_recovering().unwrap_err().to_string();
        assert!(refused.contains("can't read"), "{refused}");
    }

    #[test]
    fn a_new_directory_is_private() {
        let temp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(Arc::new(RealVfs::default()), &temp.path().join("new")).unwrap();
        let mode = std::os::unix::fs::MetadataExt::mode(&dir.path().metadata().unwrap());
        assert_eq!(mode & 0o777, 0o700);
    }

    #[test]
    fn a_claimed_directory_without_its_log_is_refused() {
        let temp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(Arc::new(RealVfs::default()), temp.path()).unwrap();
        dir.check_log().expect("a new directory needs no log");
        let options = LogOptions { file_bytes: 1 << 20, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(Arc::new(RealVfs::default()), &dir.log(), options).unwrap();
        engine.close();
        dir.claim(&DirIdentity::new("c".into(), String::new(), NodeId::new(3))).unwrap();
        dir.check_log().expect("the log is present");
        std::fs::remove_dir_all(dir.log()).unwrap();
        std::fs::create_dir_all(dir.log().join("journal/lost+found")).unwrap();
        let refused = dir.check_log().unwrap_err().to_string();
        assert!(refused.contains("belongs to node 3"), "{refused}");
    }

    #[test]
    fn a_new_directory_and_its_ancestors_survive_a_power_loss() {
        let files = SimVfs::new();
        let path = Path::new("/srv/busbar/data");
        files.record();
        let identity = DirIdentity::new("c".into(), "i".into(), NodeId::new(3));
        DataDir::open(Arc::new(files.clone()), path).unwrap().claim(&identity).unwrap();
        let found = files.crashed_at(files.trace_len(), Loss::All);
        for (dir, name) in [("/", "srv"), ("/srv", "busbar"), ("/srv/busbar", "data")] {
            assert!(found.list(Path::new(dir)).unwrap().iter().any(|found| found == name), "{name} is gone");
        }
        assert_eq!(DataDir::open(Arc::new(found), path).unwrap().identity().unwrap(), Some(identity));
    }

    #[test]
    fn the_join_ticket_is_stable_until_the_node_has_an_id() {
        let files = SimVfs::new();
        let path = Path::new("/data");
        files.record();
        let ticket = DataDir::open(Arc::new(files.clone()), path).unwrap().ticket().unwrap();
        let found = files.crashed_at(files.trace_len(), Loss::All);
        let dir = DataDir::open(Arc::new(found.clone()), path).unwrap();
        assert!(ticket > 0, "the ticket survives a crash");
        assert!(dir.ticket().unwrap() == ticket, "the ticket survives a crash");
        found.fail_reads(Some(TICKET));
        assert!(dir.ticket().is_err(), "a new ticket would register the node twice");
        found.fail_reads(None);
        dir.claim(&DirIdentity::new("c".into(), "i".into(), NodeId::new(3))).unwrap();
        assert_ne!(dir.ticket().unwrap(), ticket, "a later ticket is a new one");
    }
}
