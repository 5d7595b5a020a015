//! Compiles the gRPC definitions in `proto/` with protox, a protobuf compiler in Rust, so `protoc` is not needed.

mod erase;

use std::{env, error::Error, fmt::Write as _, fs, path::Path};

use tonic_prost_build::Builder;

/// The files of `busbar.v1`.
const V1: &[&str] = &[
    "busbar/v1/broker.proto",
    "busbar/v1/admin.proto",
    "busbar/v1/groups.proto",
    "busbar/v1/keys.proto",
    "busbar/v1/schedule.proto",
];

/// The files of `busbar.ops.v1`.
const OPS: &[&str] = &[
    "busbar/ops/v1/acls.proto",
    "busbar/ops/v1/canaries.proto",
    "busbar/ops/v1/deliveries.proto",
    "busbar/ops/v1/diagnostics.proto",
    "busbar/ops/v1/erasures.proto",
    "busbar/ops/v1/group_offsets.proto",
    "busbar/ops/v1/kafka_groups.proto",
    "busbar/ops/v1/placement.proto",
    "busbar/ops/v1/policies.proto",
    "busbar/ops/v1/queues.proto",
    "busbar/ops/v1/restores.proto",
    "busbar/ops/v1/settings.proto",
    "busbar/ops/v1/status.proto",
    "busbar/ops/v1/topics.proto",
    "busbar/ops/v1/traffic.proto",
    "busbar/ops/v1/transactions.proto",
    "busbar/ops/v1/users.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    write_descriptors()?;
    write_layouts()?;

    let ops = tonic_prost_build::configure().type_attribute(".", "#[non_exhaustive]");
    compile(OPS, ops.extern_path(".busbar.v1", "crate::v1").generate_default_stubs(true))?;
    compile(V1, tonic_prost_build::configure())?;

    erase::unary_calls("busbar.ops.v1", "crate")?;
    erase::unary_calls("busbar.v1", "crate")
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

/// Writes the descriptors of the services, with their comments, for gRPC reflection.
fn write_descriptors() -> Result<(), Box<dyn Error>> {
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_source_info(true).open_files(all_files())?;
    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join("descriptors.bin"), compiler.encode_file_descriptor_set())?)
}

fn all_files() -> impl Iterator<Item = &'static str> {
    V1.iter().chain(OPS).copied()
}

/// Writes the tables of `src/elements.rs`: where each message has lists, and which messages the calls exchange.
fn write_layouts() -> Result<(), Box<dyn Error>> {
    let files = protox::compile(all_files(), ["proto"])?.file;
    let mut scopes: Vec<_> = files.iter().map(|file| (format!(".{}", file.package()), &file.message_type)).collect();
    let mut messages = Vec::new();
    while let Some((scope, declared)) = scopes.pop() {
        for message in declared {
            let name = format!("{scope}.{}", message.name());
            scopes.push((name.clone(), &message.nested_type));
            messages.push((name, &message.field));
        }
    }
    let index_of = |name: &str| messages.iter().position(|(found, _)| found == name).ok_or("an unknown message");

    let mut code = "const LAYOUTS: &[&[(u32, Field)]] = &[\n".to_owned();
    for (_, fields) in &messages {
        code.push_str("&[");
        for field in *fields {
            let kind = match (field.label().as_str_name(), field.r#type().as_str_name()) {
                ("LABEL_REPEATED", "TYPE_MESSAGE") => format!("Messages({})", index_of(field.type_name())?),
                ("LABEL_REPEATED", "TYPE_STRING" | "TYPE_BYTES") => "Strings".to_owned(),
                ("LABEL_REPEATED", _) => "Numbers".to_owned(),
                (_, "TYPE_MESSAGE") => format!("Message({})", index_of(field.type_name())?),
                _ => continue,
            };
            write!(code, "({}, Field::{kind}),", field.number())?;
        }
        code.push_str("],\n");
    }

    code.push_str("];\nconst CALLS: &[(TypeId, usize, usize)] = &[\n");
    for method in files.iter().flat_map(|file| &file.service).flat_map(|service| &service.method) {
        for (name, limit) in [(method.input_type(), "REQUEST"), (method.output_type(), "RESPONSE")] {
            let path = name.replace(".busbar.ops.v1.", "crate::ops::").replace(".busbar.v1.", "crate::v1::");
            writeln!(code, "(TypeId::of::<{path}>(), {}, {limit}_ELEMENTS_MAX),", index_of(name)?)?;
        }
    }

    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join("layouts.rs"), code + "];\n")?)
}
