//! Compiles the gRPC definitions in `proto/` with protox, a protobuf compiler in Rust, so `protoc` is not needed.

use std::{env, error::Error, fs, path::Path};

use tonic_prost_build::Builder;

/// Their generated types are exhaustive and released: a new field or call would break the programs that use them.
const FROZEN: &[&str] =
    &["busbar/v1/broker.proto", "busbar/v1/admin.proto", "busbar/v1/groups.proto", "busbar/peer/v1/peer.proto"];

/// Their messages can gain fields, and their services calls.
const EXTENSIBLE: &[&str] = &[
    "busbar/ops/v1/acls.proto",
    "busbar/ops/v1/canaries.proto",
    "busbar/ops/v1/deliveries.proto",
    "busbar/ops/v1/kafka_groups.proto",
    "busbar/ops/v1/placement.proto",
    "busbar/ops/v1/policies.proto",
    "busbar/ops/v1/status.proto",
    "busbar/ops/v1/topics.proto",
    "busbar/ops/v1/traffic.proto",
    "busbar/ops/v1/users.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    write_descriptors()?;
    let extensible = tonic_prost_build::configure().type_attribute(".", "#[non_exhaustive]");
    compile(EXTENSIBLE, extensible.extern_path(".busbar.v1", "crate::v1").generate_default_stubs(true))?;
    compile(FROZEN, tonic_prost_build::configure())
}

fn compile(files: &[&str], builder: Builder) -> Result<(), Box<dyn Error>> {
    for file in files {
        println!("cargo:rerun-if-changed=proto/{file}");
    }
    let mut descriptors = protox::compile(files, ["proto"])?;
    // The services of an imported file are generated with that file.
    descriptors.file.iter_mut().filter(|file| !files.contains(&file.name())).for_each(|file| file.service.clear());
    Ok(builder.bytes(".").codec_path("crate::codec::PreallocCodec").compile_fds(descriptors)?)
}

/// Writes the descriptors of the clients' services, with their comments, for gRPC reflection.
fn write_descriptors() -> Result<(), Box<dyn Error>> {
    let files = FROZEN.iter().chain(EXTENSIBLE).filter(|file| !file.starts_with("busbar/peer/"));
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_source_info(true).open_files(files)?;
    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join("descriptors.bin"), compiler.encode_file_descriptor_set())?)
}
