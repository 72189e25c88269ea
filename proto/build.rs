//! Compiles the protos with a compiler written in Rust: no `protoc` is needed.

use std::path::PathBuf;
use std::{env, fs};

use prost::Message;
use tonic_prost_build::{Builder, FileDescriptorSet};

const ETCD_FILES: [&str; 6] = [
    "etcd/data.proto",
    "etcd/cluster.proto",
    "etcd/auth.proto",
    "etcd/lock.proto",
    "etcd/election.proto",
    "etcd/import.proto",
];

/// Their modules are hidden and not part of the crate's API, so their types may grow without a mark.
const INTERNAL_PACKAGES: [&str; 2] = ["calamus.relay.v1", "calamus.copies.v1"];

/// The messages that hold a secret. `lib.rs` gives them a `Debug` that omits it.
const SECRETS: [&str; 3] = [
    ".calamus.v1.SignInRequest",
    ".calamus.v1.SignInResponse",
    ".calamus.v1.NewPassword",
];

/// The calls that were added to a service after version 0.1.0: generated file, name and request
/// type. They get a default body, so that older implementations of the service still compile. No
/// other call may have the same request type, and a streamed response must be named
/// `<Call>Response`.
const ADDED_CALLS: &[(&str, &str, &str)] = &[
    (
        "calamus.raft.v1.rs",
        "Ask",
        "tonic::Streaming<super::AskRequest>",
    ),
    (
        "calamus.raft.v1.rs",
        "Pulse",
        "tonic::Streaming<super::PulseRequest>",
    ),
    (
        "calamus.raft.v1.rs",
        "Beat",
        "tonic::Streaming<super::BeatRequest>",
    ),
    (
        "calamus.raft.v1.rs",
        "ForwardStream",
        "tonic::Streaming<super::ForwardStreamRequest>",
    ),
    ("calamus.raft.v1.rs", "Meet", "super::MeetRequest"),
    ("calamus.v1.rs", "AcceptLoss", "super::AcceptLossRequest"),
    ("calamus.v1.rs", "Health", "super::HealthRequest"),
    (
        "calamus.v1.rs",
        "ListConnections",
        "super::ListConnectionsRequest",
    ),
    (
        "calamus.v1.rs",
        "EndConnections",
        "super::EndConnectionsRequest",
    ),
    ("calamus.v1.rs", "Rewind", "super::RewindDatabaseRequest"),
    (
        "calamus.v1.rs",
        "DescribeBackups",
        "super::DescribeBackupsRequest",
    ),
    ("calamus.v1.rs", "Rebuild", "super::RebuildTextIndexRequest"),
    (
        "calamus.v1.rs",
        "DescribeTrees",
        "super::DescribeTreesRequest",
    ),
    (
        "calamus.v1.rs",
        "TxnStream",
        "tonic::Streaming<super::TxnStreamRequest>",
    ),
    (
        "calamus.v1.rs",
        "WatchBatches",
        "super::WatchBatchesRequest",
    ),
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=calamus");
    println!("cargo:rerun-if-changed=etcd");
    let descriptors = protox::compile(own_files()?, ["."])?;
    // For the reflection service.
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    generator(&descriptors)
        .skip_debug(SECRETS)
        // It was released with these traits, which prost omits if a field repeats a message.
        .type_attribute(".calamus.raft.v1.PulseRequest", "#[derive(Eq, Hash)]")
        .compile_fds(descriptors)?;

    for (file, call, request) in ADDED_CALLS {
        let path = out.join(file);
        let generated = fs::read_to_string(&path)?;
        let code = with_default_body(generated, call, request)
            .ok_or(format!("the call {call} was not generated as expected"))?;
        fs::write(path, code)?;
    }

    if env::var_os("CARGO_FEATURE_ETCD").is_some() {
        let descriptors = protox::Compiler::new(["."])?
            .include_imports(true)
            .open_files(ETCD_FILES)?
            .file_descriptor_set();
        fs::write(
            out.join("etcd-descriptors.bin"),
            descriptors.encode_to_vec(),
        )?;
        generator(&descriptors).compile_fds(descriptors)?;
    }

    for entry in fs::read_dir(&out)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "rs") {
            let code = with_shared_unary_calls(&fs::read_to_string(&path)?);
            // `src/boxed.rs` adds a method to a client.
            let code = code.replace(
                "inner: tonic::client::",
                "pub(crate) inner: tonic::client::",
            );
            fs::write(path, code)?;
        }
    }
    Ok(())
}

/// Calamus' own files: all of `calamus/v1`, and the protocols between nodes.
fn own_files() -> std::io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir("calamus/v1")? {
        let path = entry?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "proto")
        {
            files.push(path);
        }
    }
    files.sort();
    files.push("calamus/raft/v1/raft.proto".into());
    files.push("calamus/relay/v1/relay.proto".into());
    files.push("calamus/copies/v1/copies.proto".into());
    Ok(files)
}

/// Configures the generator. Each type that is not frozen becomes `non_exhaustive`, with the types
/// nested in it, so that it can grow without a break.
fn generator(descriptors: &FileDescriptorSet) -> Builder {
    let frozen: Vec<&str> = include_str!("frozen.txt").lines().collect();
    let mut builder = tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::codec::FittedCodec");
    for file in &descriptors.file {
        let messages = file.message_type.iter().map(|message| message.name());
        let enums = file.enum_type.iter().map(|enumeration| enumeration.name());
        for name in messages.chain(enums) {
            let path = format!(".{}.{name}", file.package());
            if !frozen.contains(&path.as_str()) && !INTERNAL_PACKAGES.contains(&file.package()) {
                builder = builder.type_attribute(path, "#[non_exhaustive]");
            }
        }
    }
    builder
}

/// Makes a method of a service trait optional. A response stream becomes a `BoxStream`, because an
/// associated type cannot have a default. tonic's `generate_default_stubs` would remove the
/// associated types of released calls too.
fn with_default_body(mut code: String, call: &str, request: &str) -> Option<String> {
    let method = code.find(&format!("tonic::Request<{request}>"))?;
    let end = method + code[method..].find(';')?;
    let body = format!(" {{ drop(request); Err(tonic::Status::unimplemented({call:?})) }}");
    code.replace_range(end..=end, &body);

    let comment = format!("/// Server streaming response type for the {call} method.");
    let Some(start) = code.find(&comment) else {
        return Some(code);
    };
    let end = start + code[start..].find(';')?;
    code.replace_range(start..=end, "");
    let boxed = format!("BoxStream<super::{call}Response>");
    let code = code.replace(&format!("Self::{call}Stream"), &boxed);
    Some(code.replace(&format!("T::{call}Stream"), &boxed))
}

/// Sends the unary calls of clients and servers through `src/unary.rs`.
fn with_shared_unary_calls(code: &str) -> String {
    const CODEC: &str = "let codec = crate::codec::FittedCodec::default();";
    const OF_CLIENT: &str = "self.inner.unary(req, path, codec)";
    const OF_SERVER: &str = "grpc.unary(method, req)";

    // Each call makes its codec, and then uses it. So each part holds the rest of one call.
    let mut parts = code.split(CODEC);
    let mut changed = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        if part.contains(OF_CLIENT) {
            changed += &part.replace(OF_CLIENT, "crate::unary::call(&mut self.inner, req, path)");
        } else if part.contains(OF_SERVER) {
            changed += "let (method, codec) = crate::unary::serve(method);";
            changed += part;
        } else {
            changed += CODEC;
            changed += part;
        }
    }
    changed
}
