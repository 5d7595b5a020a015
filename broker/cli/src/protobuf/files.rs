//! Compiles `.proto` files and descriptor sets with their imports. A source may have any encoding that editors save.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fs,
    io::Read as _,
    path::{Path, PathBuf},
    rc::Rc,
};

use anyhow::ensure;
use prost_reflect::{DescriptorPool, FileDescriptor, prost_types::FileDescriptorProto};
use protox::{
    Compiler, Error,
    file::{File, FileResolver, GoogleFileResolver},
};

use super::{any, descriptor_set, field_names, source::parse};

const FILE_BYTES_MAX: u64 = 16 << 20;
/// The files of protoc that only define options, and that the library lacks.
const OPTION_FILES: [&str; 3] =
    ["google/protobuf/cpp_features.proto", "google/protobuf/go_features.proto", "google/protobuf/java_features.proto"];

/// Compiles the files at `paths` into one pool. Returns the sources among them, and the files of each descriptor set
/// that no other file of the set imports. An error names the file and the line.
pub(super) fn compile(paths: &[PathBuf], import_dirs: &[PathBuf]) -> Result<Vec<FileDescriptor>, String> {
    let mut resolver = Resolver { dirs: import_dirs.to_vec(), ..Resolver::default() };
    let mut names = Vec::new();
    for path in paths {
        names.extend(resolver.add(path).map_err(|error| format!("can't read {}: {error}", path.display()))?);
    }

    let aliases = resolver.aliases.clone();
    let mut compiler = Compiler::with_file_resolver(resolver);
    // Only the error's `Debug` form has the position.
    compiler.open_files(&names).map_err(|error| {
        let hint = "; name its directory with --proto-path, or write a descriptor set with --include_imports";
        let text = if error.file().is_some() { format!("{error:?}") } else { error.to_string() };
        format!("{text}{}", if error.is_file_not_found() { hint } else { "" })
    })?;

    let pool = with_built_in_types(compiler.descriptor_pool());
    let mut files = Vec::new();
    for name in &names {
        let file = pool.get_file_by_name(aliases.borrow().get(name).unwrap_or(name));
        let file = file.ok_or_else(|| format!("can't compile {name}"))?;
        if !files.contains(&file) {
            files.push(file);
        }
    }
    Ok(files)
}

/// Adds the types that an `Any` may hold although no file imports them.
fn with_built_in_types(mut pool: DescriptorPool) -> DescriptorPool {
    let global = DescriptorPool::global();
    let well_known = ["any", "duration", "empty", "field_mask", "struct", "timestamp", "wrappers"]
        .into_iter()
        .filter_map(|name| global.get_file_by_name(&format!("google/protobuf/{name}.proto")))
        .map(|file| file.file_descriptor_proto().clone());

    for file in well_known.chain([any::placeholder_file()]) {
        // This fails if the user's files define the same types under another file name.
        let mut larger = pool.clone();
        if larger.add_file_descriptor_proto(file).is_ok() {
            pool = larger;
        }
    }
    pool
}

fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "the file is larger than {} MiB", FILE_BYTES_MAX >> 20);
    Ok(bytes)
}

/// Gives the compiler the files of the command line, and finds their imports.
#[derive(Default)]
struct Resolver {
    /// The named sources, by their paths. A pipe can be read only once.
    sources: BTreeMap<String, Vec<u8>>,
    /// The files of the descriptor sets.
    compiled: BTreeMap<String, FileDescriptorProto>,
    dirs: Vec<PathBuf>,
    /// The name under which each source was opened first.
    opened: RefCell<BTreeMap<PathBuf, String>>,
    /// The later names of sources, each with the first one.
    aliases: Rc<RefCell<BTreeMap<String, String>>>,
}

impl Resolver {
    /// Reads a file of the command line, and returns the names to compile.
    fn add(&mut self, path: &Path) -> anyhow::Result<Vec<String>> {
        let bytes = read(path)?;
        // Imports start at the root of a tree of files, which is at or above the file's directory.
        self.dirs.extend(std::path::absolute(path)?.ancestors().skip(1).map(Path::to_owned));

        let Some(mut files) = descriptor_set::decode(&bytes)? else {
            let name = path.display().to_string();
            self.sources.insert(name.clone(), bytes);
            return Ok(vec![name]);
        };
        files.iter_mut().for_each(field_names::separate);
        let mut names: Vec<String> = files.iter().map(|file| file.name().to_owned()).collect();
        names.retain(|name| !files.iter().any(|file| file.dependency.contains(name)));
        self.compiled.extend(files.into_iter().map(|file| (file.name().to_owned(), file)));
        Ok(names)
    }

    /// A file that only passes on the source at `path`, if that is open under another name. A named file may also be
    /// imported, and would then define its messages twice.
    fn alias(&self, name: &str, path: &Path) -> Option<File> {
        let path = fs::canonicalize(path).ok()?;
        let first = self.opened.borrow_mut().entry(path).or_insert_with(|| name.to_owned()).clone();
        if first == name {
            return None;
        }

        self.aliases.borrow_mut().insert(name.to_owned(), first.clone());
        Some(File::from_file_descriptor_proto(FileDescriptorProto {
            name: Some(name.to_owned()),
            dependency: vec![first],
            public_dependency: vec![0],
            ..FileDescriptorProto::default()
        }))
    }
}

impl FileResolver for Resolver {
    fn resolve_path(&self, path: &Path) -> Option<String> {
        Some(path.display().to_string())
    }

    fn open_file(&self, name: &str) -> Result<File, Error> {
        if let Some(bytes) = self.sources.get(name) {
            return self.alias(name, Path::new(name)).map_or_else(|| parse(name, bytes), Ok);
        }

        // The library works only with its own version of Google's files, whichever version a directory has.
        if let Ok(built_in) = GoogleFileResolver::new().open_file(name) {
            return Ok(built_in);
        }
        if OPTION_FILES.contains(&name) {
            return File::from_source(name, "");
        }
        if let Some(file) = self.compiled.get(name) {
            return Ok(File::from_file_descriptor_proto(file.clone()));
        }

        let Some(path) = self.dirs.iter().map(|dir| dir.join(name)).find(|path| path.is_file()) else {
            return Err(Error::file_not_found(name));
        };
        let bytes = read(&path).map_err(|error| Error::new(format!("can't read {}: {error}", path.display())))?;
        self.alias(name, &path).map_or_else(|| parse(name, &bytes), Ok)
    }
}
