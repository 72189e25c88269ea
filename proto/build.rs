//! Compiles the protos with a compiler written in Rust: no `protoc` is needed.

use std::path::PathBuf;
use std::{env, fs};

use prost::Message;

const FILES: [&str; 5] = [
    "calamus/v1/kv.proto",
    "calamus/v1/watch.proto",
    "calamus/v1/cluster.proto",
    "calamus/v1/backup.proto",
    "calamus/raft/v1/raft.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    for file in FILES {
        println!("cargo:rerun-if-changed={file}");
    }
    let descriptors = protox::compile(FILES, ["."])?;
    // For the reflection service.
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    tonic_prost_build::configure().bytes(".").compile_fds(descriptors)?;

    // `Raft::meet` is newer than version 0.1.0, so it needs a default body for older implementations to compile. tonic's
    // `generate_default_stubs` would break them in another way: it removes the associated stream types.
    let raft = out.join("calamus.raft.v1.rs");
    let mut code = fs::read_to_string(&raft)?;
    let method = code.find("tonic::Request<super::MeetRequest>").ok_or("`Raft::meet` was not generated")?;
    let end = method + code[method..].find(';').ok_or("`Raft::meet` is not a declaration")?;
    code.replace_range(end..=end, r#" { drop(request); Err(tonic::Status::unimplemented("Meet")) }"#);
    Ok(fs::write(raft, code)?)
}
