//! What the commands of all kinds of index share: creating, listing, dropping, export and import.
//!
//! A feature implements [`Spec`], flattens [`Manage`] into its subcommands, and calls [`create`].

use std::path::{Path, PathBuf};
use std::time::Duration;

use calamus_client::{Client, IndexState, IndexStatus, ReadError, Tree, TxnError};
use calamus_commands::args::ReadArgs;
use calamus_commands::bytes::escape;
use calamus_commands::common::{print, waits_for};
use calamus_commands::credentials::warn;
use calamus_commands::data::DataArgs;
use calamus_commands::input::{Documents, Input, InputError};
use calamus_commands::{question, table};
use calamus_host::failure::{Exit, Failure};
use calamus_replication::error::reason;
use clap::{Args, Subcommand};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::layer::validate;
use crate::{Definition, Kind};

/// How often a command that waits for a build reports its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
const MAX_DEFINITION_BYTES: usize = 64 << 10;

/// A definition as an export has it, with the client's calls for its kind.
#[allow(async_fn_in_trait, reason = "a command runs on one thread")]
pub trait Spec: Serialize + DeserializeOwned {
    type Kind: Kind;
    /// The command that reads an export, such as `index import`.
    const IMPORT: &'static str;

    /// The definition as a node gets it.
    fn message(&self) -> <Self::Kind as Kind>::Definition;
    /// Its fields and options, for a table.
    fn summary(&self) -> String;

    async fn create(&self, client: &Client, upgrade_format: bool) -> Result<IndexStatus, TxnError>;
    async fn wait_until_ready(
        &self,
        client: &Client,
        limit: Duration,
    ) -> Result<IndexStatus, ReadError>;
    async fn drop(tree: &Tree, name: &str) -> Result<bool, TxnError>;
    /// The tree with the empty name stands for all.
    async fn list(tree: &Tree) -> Result<Vec<(Self, IndexStatus)>, ReadError>;
}

/// The options of the commands that create indexes.
#[derive(Args)]
pub struct BuildArgs {
    /// Raise the version of a database that is too old for indexes. There is no way back: older
    /// versions of Calamus cannot open the database afterwards. A terminal asks instead.
    #[arg(long)]
    upgrade_format: bool,
    /// Return at once, while the index is built in the background.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    data: DataArgs,
}

#[derive(Subcommand)]
pub enum Manage {
    /// List the indexes, with their state and size.
    List(ListArgs),
    /// Drop an index. The documents stay.
    Drop(DropArgs),
    /// Print the definitions as JSON lines, for `import`.
    Export(ListArgs),
    /// Create the indexes of an export. Those that exist stay as they are.
    Import(ImportArgs),
}

#[derive(Args)]
pub struct ListArgs {
    /// Only those of this tree.
    tree: Option<String>,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    data: DataArgs,
}

#[derive(Args)]
pub struct DropArgs {
    /// The tree.
    tree: String,
    /// The index.
    name: String,
    #[command(flatten)]
    data: DataArgs,
}

#[derive(Args)]
pub struct ImportArgs {
    /// The file, or `-` for stdin.
    file: PathBuf,
    #[command(flatten)]
    build: BuildArgs,
}

impl Manage {
    /// Runs the command for one kind of index.
    pub async fn run<S: Spec>(self) -> Result<Exit, Failure> {
        match self {
            Manage::List(args) => list::<S>(&args).await,
            Manage::Drop(args) => drop_index::<S>(&args).await,
            Manage::Export(args) => {
                let indexes = args.fetch::<S>().await?;
                if indexes.is_empty() && !args.data.json() {
                    eprintln!("calamus: there is no {} to export", S::Kind::NOUN);
                }
                let lines = indexes.iter().map(|(spec, _)| format!("{}\n", json!(spec)));
                print(lines.collect::<String>(), Exit::Done)
            }
            Manage::Import(args) => create(&read_export::<S>(&args.file)?, &args.build).await,
        }
    }
}

/// Creates these indexes one after the other, and prints the state of each.
pub async fn create<S: Spec>(specs: &[S], args: &BuildArgs) -> Result<Exit, Failure> {
    let client = args.data.connect().await?;
    for spec in specs {
        let definition = spec.message();
        let index = title::<S>(definition.tree(), definition.name());
        let mut status = define(&client, spec, &index, args).await?;
        if needs_wait(&status, args.no_wait) {
            status = wait(&args.data, |limit| spec.wait_until_ready(&client, limit)).await?;
        }
        report(spec, &status, &args.data)?;
    }
    Ok(Exit::Done)
}

/// Whether a command must [`wait`] for a build, which also returns its failure.
pub fn needs_wait(status: &IndexStatus, no_wait: bool) -> bool {
    match status.state {
        IndexState::Ready => false,
        IndexState::Building => !no_wait,
        _ => true,
    }
}

/// Repeats a wait of the client until the build has ended, and reports its progress in between.
pub async fn wait<F>(
    data: &DataArgs,
    wait_for: impl Fn(Duration) -> F,
) -> Result<IndexStatus, Failure>
where
    F: Future<Output = Result<IndexStatus, ReadError>>,
{
    loop {
        match wait_for(PROGRESS_INTERVAL).await {
            Ok(status) => return Ok(status),
            Err(ReadError(why)) if why.reason == reason::TIMEOUT => waits_for(
                why.message.trim_end_matches("; wait longer"),
                "the build continues if you interrupt this command",
            ),
            Err(error) => return Err(data.read_failed("waiting for the build", &error)),
        }
    }
}

/// Prints the state of an index, and its warnings.
pub fn report<S: Spec>(spec: &S, status: &IndexStatus, data: &DataArgs) -> Result<Exit, Failure> {
    if data.json() {
        data.tell(&as_json(spec, status));
        return Ok(Exit::Done);
    }
    let definition = spec.message();
    let index = title::<S>(definition.tree(), definition.name());
    let size = table::bytes(status.bytes);
    let line = format!(
        "{index} is {}: {} keys, {size}\n",
        progress(status),
        status.tree_keys
    );
    let printed = print(line, Exit::Done);
    print_warnings(&status.warnings);
    printed
}

/// Prints the warnings of an index or of a query to stderr.
pub fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        warn(warning);
    }
}

async fn define(
    client: &Client,
    spec: &impl Spec,
    index: &str,
    args: &BuildArgs,
) -> Result<IndexStatus, Failure> {
    let failed = |error| {
        args.data
            .txn_failed(&format!("creating the {index}"), &error)
    };
    match spec.create(client, args.upgrade_format).await {
        Err(error) if error.failure().reason == reason::UPGRADE_NEEDED && !args.upgrade_format => {
            let why = &error.failure().message;
            if question::can_ask() {
                eprintln!("calamus: {why}");
                if question::confirms("Raise the version now?") {
                    return spec.create(client, true).await.map_err(failed);
                }
            }
            args.data.tell(&json!({ "outcome": "not_committed", "error": reason::UPGRADE_NEEDED, "message": why }));
            let next = "run `calamus cluster upgrade`, or add --upgrade-format";
            Err(Failure::new(
                format!("the {index} was not created"),
                why,
                next,
            ))
        }
        result => result.map_err(failed),
    }
}

impl ListArgs {
    async fn fetch<S: Spec>(&self) -> Result<Vec<(S, IndexStatus)>, Failure> {
        let client = self.data.connect().await?;
        let tree = self.tree.as_deref().unwrap_or_default();
        let listed = S::list(&self.read.tree(&client, tree)).await;
        listed.map_err(|error| self.data.read_failed("listing the indexes", &error))
    }
}

async fn list<S: Spec>(args: &ListArgs) -> Result<Exit, Failure> {
    let indexes = args.fetch::<S>().await?;
    if args.data.json() {
        let lines = indexes
            .iter()
            .map(|(spec, status)| format!("{}\n", as_json(spec, status)));
        return print(lines.collect::<String>(), Exit::Done);
    }
    let mut rows = table::new(&["tree", "name", "fields", "state", "size", "skipped"]);
    let mut failures = String::new();
    for (spec, status) in &indexes {
        let definition = spec.message();
        rows.add_row([
            escape(definition.tree().as_bytes()),
            escape(definition.name().as_bytes()),
            escape(spec.summary().as_bytes()),
            progress(status),
            table::bytes(status.bytes),
            status.skipped.to_string(),
        ]);
        if let IndexState::Failed(why) = &status.state {
            failures += &format!("failed: {why}\n");
        }
    }
    let printed = print(format!("{}\n{failures}", rows.trim_fmt()), Exit::Done);
    for (_, status) in &indexes {
        print_warnings(&status.warnings);
    }
    printed
}

async fn drop_index<S: Spec>(args: &DropArgs) -> Result<Exit, Failure> {
    let index = title::<S>(&args.tree, &args.name);
    let client = args.data.connect().await?;
    let result = S::drop(&client.tree(&args.tree), &args.name).await;
    let dropped = result.map_err(|error| {
        args.data
            .txn_failed(&format!("dropping the {index}"), &error)
    })?;
    args.data.tell(&json!({ "dropped": dropped }));
    if !dropped {
        let next = format!("`calamus {} list` shows those that exist", S::Kind::NAME);
        return Err(
            Failure::new("nothing was dropped", format!("there is no {index}"), next)
                .with_exit(Exit::No),
        );
    }
    if args.data.json() {
        return Ok(Exit::Done);
    }
    print(format!("dropped the {index}\n"), Exit::Done)
}

/// Reads and checks all definitions, so that a bad one stops the import before it changes anything.
fn read_export<S: Spec>(file: &Path) -> Result<Vec<S>, Failure> {
    let input = Input::open(file, S::IMPORT)?;
    let source = input.source.clone();
    let failed = |error| source.failure(error, "no index was created");
    let mut documents = Documents::new(input.buffer(), source.clone(), MAX_DEFINITION_BYTES);
    let mut specs = Vec::new();
    while let Some(document) = documents.next("").map_err(failed)? {
        let invalid = |what: String| {
            let next = format!("`calamus {} export` prints the format", S::Kind::NAME);
            failed(InputError::Line {
                line: document.line,
                what,
                next,
            })
        };
        let spec: S = serde_json::from_slice(&document.text)
            .map_err(|error| invalid(escape(error.to_string().as_bytes())))?;
        validate::<S::Kind>(&spec.message()).map_err(|error| invalid(error.to_string()))?;
        specs.push(spec);
    }
    Ok(specs)
}

fn title<S: Spec>(tree: &str, name: &str) -> String {
    format!(
        "{} `{}` of tree `{}`",
        S::Kind::NOUN,
        escape(name.as_bytes()),
        escape(tree.as_bytes())
    )
}

fn state_word(status: &IndexStatus) -> &'static str {
    match status.state {
        IndexState::Ready => "ready",
        IndexState::Failed(_) => "failed",
        _ => "building",
    }
}

fn progress(status: &IndexStatus) -> String {
    if status.state != IndexState::Building {
        return state_word(status).to_owned();
    }
    let percent = 100 * status.built_keys / status.tree_keys.max(1);
    format!("building ({} %)", percent.min(99))
}

fn as_json(spec: &impl Spec, status: &IndexStatus) -> Value {
    let mut document = json!(spec);
    document["state"] = state_word(status).into();
    if let IndexState::Failed(why) = &status.state {
        document["failure"] = why.as_str().into();
    }
    document["built_keys"] = status.built_keys.into();
    document["tree_keys"] = status.tree_keys.into();
    document["skipped"] = status.skipped.into();
    document["bytes"] = status.bytes.into();
    if !status.warnings.is_empty() {
        document["warnings"] = json!(status.warnings);
    }
    document
}
