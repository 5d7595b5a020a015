//! Compiles a `.proto` file with its imports, each in any encoding that editors save.

use std::{
    fs,
    io::Read as _,
    path::{Path, PathBuf},
};

use anyhow::ensure;
use busbar_proto::text;
use prost_reflect::FileDescriptor;
use protox::{
    Compiler, Error,
    file::{File, FileResolver, GoogleFileResolver},
};

const FILE_BYTES_MAX: u64 = 16 << 20;

/// Compiles the file at `path`. An error names the file and the line.
pub(super) fn compile(path: &Path, import_dirs: &[PathBuf]) -> Result<FileDescriptor, String> {
    let name = path.display().to_string();
    let source = read(path).map_err(|error| format!("can't read {name}: {error}"))?;

    // Imports start at the root of a tree of files, which is at or above the file's directory.
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let dirs = import_dirs.iter().cloned().chain(absolute.ancestors().skip(1).map(Path::to_owned)).collect();

    let mut compiler = Compiler::with_file_resolver(Resolver { name: name.clone(), source, dirs });
    // Only the error's `Debug` form has the position.
    compiler.open_file(path).map_err(|error| {
        let hint = if error.is_file_not_found() { "; name its directory with --proto-path" } else { "" };
        format!("{error:?}{hint}")
    })?;
    compiler.descriptor_pool().get_file_by_name(&name).ok_or_else(|| format!("can't compile {name}"))
}

fn read(path: &Path) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "the file is larger than {} MiB", FILE_BYTES_MAX >> 20);

    // Like protoc, accept comments in an old encoding. Names are ASCII.
    Ok(text::decode_lossy(&bytes))
}

/// Gives the compiler the main file under `name`, and finds its imports.
struct Resolver {
    name: String,
    source: String,
    dirs: Vec<PathBuf>,
}

impl FileResolver for Resolver {
    fn resolve_path(&self, _: &Path) -> Option<String> {
        Some(self.name.clone())
    }

    fn open_file(&self, name: &str) -> Result<File, Error> {
        if name == self.name {
            return File::from_source(name, &self.source);
        }

        let Some(path) = self.dirs.iter().map(|dir| dir.join(name)).find(|path| path.is_file()) else {
            return GoogleFileResolver::new().open_file(name);
        };
        let source = read(&path).map_err(|error| Error::new(format!("can't read {}: {error}", path.display())))?;
        File::from_source(name, &source)
    }
}
