//! `calamus database dump`.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use atomic_write_file::AtomicWriteFile;
use calamus_commands::common::{new_private_file, print};
use calamus_commands::data::DataArgs;
use calamus_commands::interrupt;
use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use calamus_proto::v1::database_dumps_client::DatabaseDumpsClient;
use calamus_proto::v1::dump_part::Kind;
use calamus_proto::v1::{Consistency, DumpDatabaseRequest, DumpManifest, DumpPart};
use clap::Args;
use prost::Message;
use tonic::{Code, Streaming};

use super::{Progress, file, report, unless_interrupted};

/// Writes a whole database to a file, as of one moment. --database chooses it.
///
/// The file has the trees with their lifetimes, leases and indexes, the counters, the time series and
/// etcd's keys. The command names what it leaves out, such as the users.
#[derive(Debug, Args)]
pub struct DumpArgs {
    /// The file, which appears only when it is complete, or - for stdout.
    file: PathBuf,
    /// Read the node's own state, which may be older. A delayed replica needs this.
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    data: DataArgs,
}

pub async fn run(args: &DumpArgs) -> Outcome {
    let _interrupt = interrupt::guard(interrupt::GRACE, || {});
    let mut output = Output::open(&args.file).map_err(|error| unwritable(args, error))?;
    let is_stream = matches!(output, Output::Stream(_));
    let manifest = unless_interrupted(copy(args, output.file())).await?;
    output.finish().map_err(|error| unwritable(args, error))?;

    let text = report("dumped", &manifest, args.data.json());
    if is_stream {
        // The stream may be stdout. The dump is complete even if stderr fails.
        let _ = io::stderr().write_all(text.as_bytes());
        return Ok(Exit::Done);
    }
    print(text, Exit::Done)
}

async fn copy(args: &DumpArgs, out: &mut File) -> Result<DumpManifest, Failure> {
    let write_failed = |error| unwritable(args, error);
    let mut parts = open_stream(args).await?;
    let limit = args.data.timeout();
    let first = next(&mut parts, limit).await?.unwrap_or_default();
    let Some(Kind::Manifest(manifest)) = first.kind.clone() else {
        return Err(broken("the node has sent no manifest"));
    };
    file::write_header(out).map_err(write_failed)?;
    file::write_part(out, &first).map_err(write_failed)?;

    let mut progress = Progress::new(&manifest, !args.data.json());
    while let Some(part) = next(&mut parts, limit).await? {
        let Some(Kind::Entries(dumped)) = &part.kind else {
            return Err(broken(
                "the node has sent a part that this version does not know",
            ));
        };
        progress.add(dumped.entries.len(), part.encoded_len());
        file::write_part(out, &part).map_err(write_failed)?;
    }
    progress.check_complete().map_err(|why| broken(&why))?;
    Ok(manifest)
}

async fn open_stream(args: &DumpArgs) -> Result<Streaming<DumpPart>, Failure> {
    let mut request = DumpDatabaseRequest::default();
    if args.local {
        request.set_consistency(Consistency::Local);
    }
    let send = |channel, request| async {
        let mut service =
            DatabaseDumpsClient::new(channel).max_decoding_message_size(file::MAX_PART_BYTES);
        service.dump_database(request).await
    };
    let client = args.data.connect().await?;
    match client.call_read(request, send).await {
        Ok(parts) => Ok(parts),
        Err(error) if error.0.code == Code::Unimplemented => Err(Failure::new(
            "the dump failed",
            error.0.message,
            "a dump needs release 0.2.0, so upgrade that node, or name a newer node first in --endpoints; `calamus cluster status` shows the versions",
        )),
        Err(error) => Err(args.data.read_failed("the dump", &error)),
    }
}

async fn next(
    parts: &mut Streaming<DumpPart>,
    limit: Duration,
) -> Result<Option<DumpPart>, Failure> {
    match tokio::time::timeout(limit, parts.message()).await {
        Ok(part) => part.map_err(|status| broken(status.message())),
        Err(_) => Err(broken("the node has sent nothing within --timeout")),
    }
}

fn broken(why: &str) -> Failure {
    let next = "run it again; if the database changes too fast, dump a paused replica with --local";
    Failure::new("the dump is not complete", why, next)
}

fn unwritable(args: &DumpArgs, error: io::Error) -> Failure {
    let what = format!("cannot write the dump to {}", args.file.display());
    Failure::new(what, error, "check the path and the free space")
}

enum Output {
    File(AtomicWriteFile),
    /// Stdout, a pipe or a device.
    Stream(File),
}

impl Output {
    fn open(path: &Path) -> io::Result<Output> {
        if path == Path::new("-") || path == Path::new("/dev/stdout") {
            if io::stdout().is_terminal() {
                return Err(io::Error::other(
                    "a dump is binary, and stdout is a terminal",
                ));
            }
            let stdout = io::stdout().as_fd().try_clone_to_owned()?;
            return Ok(Output::Stream(stdout.into()));
        }
        if path.exists() && !path.is_file() {
            return File::options().write(true).open(path).map(Output::Stream);
        }
        // Replace the target of a symbolic link, not the link.
        let target = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        new_private_file(&target).map(Output::File)
    }

    fn file(&mut self) -> &mut File {
        match self {
            Output::File(file) => file.as_file_mut(),
            Output::Stream(file) => file,
        }
    }

    fn finish(self) -> io::Result<()> {
        match self {
            Output::File(file) => file.commit(),
            Output::Stream(_) => Ok(()),
        }
    }
}
