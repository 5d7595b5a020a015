//! Compiles `proto/peer.proto`.

#[path = "../../proto/build/erase.rs"]
mod erase;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto/peer.proto");
    let mut descriptors = protox::compile(["peer.proto"], ["proto", "../../proto/proto"])?;
    // The imported messages and services are generated in `busbar-proto`.
    descriptors.file.iter_mut().filter(|file| file.name() != "peer.proto").for_each(|file| file.service.clear());
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        .codec_path("busbar_proto::codec::PreallocCodec")
        .extern_path(".busbar.v1", "::busbar_proto::v1")
        .compile_fds(descriptors)?;
    erase::unary_calls("busbar.peer.v1", "busbar_proto")
}
