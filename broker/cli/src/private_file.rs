//! Files that hold secrets or records. Those with secrets are replaced atomically, and read up to a limit.

use std::{
    fs::{DirBuilder, File, Permissions},
    io::{self, Read as _, Write as _},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::Path,
};

use rustix::{fs::Mode, process::umask};

/// Only the owner may read the file.
pub(crate) const PRIVATE: u32 = 0o600;
/// Everyone who may enter the directory may read the file.
pub(crate) const PUBLIC: u32 = 0o644;

const READ_BYTES_MAX: u64 = 1 << 20;

/// Writes a file that never has wider permissions than `mode`. Missing directories are created for the owner alone.
pub(crate) fn write(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(text.as_bytes())?;
    file.as_file().set_permissions(Permissions::from_mode(mode))?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    File::open(dir)?.sync_all()
}

/// Extends the umask, so that no file of this process is open to everyone. That covers RocksDB's files too, and a data
/// directory whose own mode keeps nobody out. Call it before other threads create files.
pub(crate) fn hide_new_files_from_others() {
    let inherited = umask(Mode::RWXO);
    umask(inherited | Mode::RWXO);
}

/// Reads a text file of at most 1 MiB.
pub(crate) fn read(path: &Path) -> io::Result<String> {
    let mut text = String::new();
    match File::open(path)?.take(READ_BYTES_MAX + 1).read_to_string(&mut text)? as u64 {
        ..=READ_BYTES_MAX => Ok(text),
        _ => Err(io::Error::other("it is larger than 1 MiB")),
    }
}
