//! Compiles the gRPC definitions in `proto/` with protox, a protobuf compiler in Rust, so `protoc` is not needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files =
        ["busbar/v1/broker.proto", "busbar/v1/admin.proto", "busbar/v1/groups.proto", "busbar/peer/v1/peer.proto"];
    for file in files {
        println!("cargo:rerun-if-changed=proto/{file}");
    }
    let descriptors = protox::compile(files, ["proto"])?;
    tonic_prost_build::configure().bytes(".").codec_path("crate::codec::PreallocCodec").compile_fds(descriptors)?;
    Ok(())
}
