//! `calamus database`. Except for `dump`, `load` and `trust`, its calls go to `default`, whatever `--database` says.

mod connections;
mod flags;
mod rewind;
mod show;
mod trust;

use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use calamus_client::{Client, Options, ReadError, TxnError};
use calamus_commands::common::{ClientArgs, block_on, print, waits_for};
use calamus_commands::credentials::{CredentialFlags, act_as, database_name, user_peers, warn};
use calamus_commands::databases::{as_json, as_table};
use calamus_commands::{question, shared_names, unguarded};
use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use calamus_proto::v1::{
    ConfigureDatabaseRequest, CreateDatabaseRequest, DatabaseInfo, DatabaseState, EtcdRoutes,
};
use calamus_proto::{DEFAULT_DATABASE, is_database_id};
use clap::{Args, Subcommand, value_parser};
use serde_json::json;

use self::flags::{Settings, keep_time};
use crate::dumps::{dump, load};
use crate::rules::DEFAULT_KEEP_SECONDS;

/// The time for one call. A move may take any time.
const DEADLINE: Duration = Duration::from_secs(30);
/// A move that takes longer says that it waits.
const NOTICE_DELAY: Duration = Duration::from_secs(5);

/// Creates, lists, moves, suspends, rewinds, dumps and drops the databases of a cluster.
///
/// Each database has its own data, users and leader. Other commands choose one with --database.
/// Here only `dump` and `load` do.
#[derive(Debug, Args)]
pub struct DatabaseArgs {
    #[command(subcommand)]
    command: DatabaseCommand,
    #[command(flatten)]
    credentials: CredentialFlags,
}

#[derive(Debug, Subcommand)]
enum DatabaseCommand {
    /// Creates an empty database, and waits until it is ready.
    Create(CreateArgs),
    /// Shows the state, size, leader and nodes of the databases, and opens none.
    List {
        /// Show all that is known of the database with this name or id.
        #[arg(value_parser = name_or_id)]
        name: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Drops a database. Its files are kept for a while, so that the drop can be undone.
    Drop {
        #[command(flatten)]
        target: ChosenDatabase,
        /// How long to keep the files: a day by default, and 0 deletes them now. For a database that
        /// is dropped already, it can only shorten the time.
        #[arg(long, value_parser = keep_time, value_name = "TIME")]
        keep: Option<Duration>,
        /// Do not ask. Without a terminal, this flag is required.
        #[arg(long, short)]
        yes: bool,
    },
    /// Brings a dropped database back.
    Undrop {
        #[command(flatten)]
        target: ChosenDatabase,
        /// Give it this name, if another database has taken its own.
        #[arg(long = "as", value_parser = database_name, value_name = "NEW")]
        new_name: Option<String>,
    },
    /// Moves the copies of a database to other nodes while it serves.
    Move {
        #[command(flatten)]
        target: ChosenDatabase,
        /// All nodes that shall hold a copy. The cluster then no longer moves it for balance.
        #[arg(
            long,
            value_delimiter = ',',
            required_unless_present = "unpin",
            value_name = "A,B,C"
        )]
        to: Vec<String>,
        /// Let the cluster choose the nodes again.
        #[arg(long, conflicts_with = "to")]
        unpin: bool,
    },
    /// Changes the quotas of a database, its number of copies, or its routes for etcd's API. What is
    /// not given stays.
    Set {
        #[command(flatten)]
        target: ChosenDatabase,
        #[command(flatten)]
        settings: Settings,
        /// Remove all its routes, except those that this command gives.
        #[arg(long)]
        clear_etcd: bool,
        /// The number of copies. The cluster adds or removes them while the database serves.
        #[arg(long, value_parser = value_parser!(u32).range(1..), value_name = "N")]
        copies: Option<u32>,
    },
    /// Makes a database refuse its clients, and ends their connections. It is still replicated and
    /// backed up, and its leases still expire.
    Suspend(ChosenDatabase),
    /// Lets a suspended database serve its clients again.
    Resume(ChosenDatabase),
    /// Shows who is connected to a database, on every node.
    Connections(ChosenDatabase),
    Disconnect(connections::DisconnectArgs),
    Trust(trust::TrustArgs),
    Rewind(rewind::RewindArgs),
    Dump(dump::DumpArgs),
    Load(load::LoadArgs),
}

#[derive(Debug, Args)]
struct ChosenDatabase {
    /// The database's name or id.
    #[arg(value_parser = name_or_id)]
    name: String,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Args)]
struct CreateArgs {
    /// 1 to 63 lower-case letters, digits and hyphens.
    #[arg(value_parser = database_name)]
    name: String,
    /// The number of copies: three by default, or one on each voter while there are fewer.
    #[arg(long, value_parser = value_parser!(u32).range(1..), value_name = "N")]
    copies: Option<u32>,
    /// Put the copies on these nodes, and do not move them for balance.
    #[arg(
        long,
        value_delimiter = ',',
        conflicts_with = "copies",
        value_name = "A,B,C"
    )]
    nodes: Vec<String>,
    /// Its first user, who has every right. With access control, the default is the caller.
    #[arg(long, value_name = "USER")]
    admin: Option<String>,
    /// Take only clients with a certificate of the authorities in this PEM file, such as kubeadm's
    /// etcd/ca.crt. Their certificates are valid in no other database.
    #[arg(long, value_name = "FILE")]
    client_ca: Option<PathBuf>,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    client: ClientArgs,
}

fn name_or_id(text: &str) -> Result<String, String> {
    if is_database_id(text) {
        return Ok(text.to_owned());
    }
    database_name(text)
}

pub fn run(args: DatabaseArgs) -> Outcome {
    let has_own_database = matches!(
        args.command,
        DatabaseCommand::Dump(_) | DatabaseCommand::Load(_)
    );
    if !has_own_database {
        args.credentials.apply()?;
        let credentials = user_peers().credentials().clone();
        let called = match &args.command {
            DatabaseCommand::Trust(trust) => &trust.name,
            _ => DEFAULT_DATABASE,
        };
        act_as(credentials.for_database(called));
    }
    block_on(async {
        match args.command {
            DatabaseCommand::Create(args) => create(args).await,
            DatabaseCommand::List { name, client } => list(&client, name.as_deref()).await,
            DatabaseCommand::Drop { target, keep, yes } => drop_database(&target, keep, yes).await,
            DatabaseCommand::Undrop { target, new_name } => {
                undrop(&target, new_name.as_deref()).await
            }
            DatabaseCommand::Move { target, to, .. } => move_database(&target, &to).await,
            DatabaseCommand::Set {
                target,
                settings,
                clear_etcd,
                copies,
            } => set(&target, &settings, clear_etcd, copies).await,
            DatabaseCommand::Suspend(target) => set_suspended(&target, true).await,
            DatabaseCommand::Resume(target) => set_suspended(&target, false).await,
            DatabaseCommand::Connections(target) => connections::list(&target).await,
            DatabaseCommand::Disconnect(args) => connections::end(args).await,
            DatabaseCommand::Trust(args) => trust::run(&args).await,
            DatabaseCommand::Rewind(args) => rewind::run(&args).await,
            DatabaseCommand::Dump(args) => dump::run(&args).await,
            DatabaseCommand::Load(args) => load::run(&args).await,
        }
    })
}

async fn create(args: CreateArgs) -> Outcome {
    let job = Job::new(&args.client, "create", &args.name);
    let mut request = CreateDatabaseRequest::default();
    request.name = args.name;
    request.copies = args.copies.unwrap_or(0);
    request.nodes = args.nodes;
    request.admin = args.admin.unwrap_or_default();
    request.quota = Some(args.settings.quota());
    request.etcd = Some(args.settings.routes_over(EtcdRoutes::default()));
    if let Some(path) = &args.client_ca {
        request.client_authorities = trust::read_authorities(path)?;
    }
    let admin = request.admin.clone();
    let created = job.connect().await?.create_database(request).await;
    if let Ok(info) = &created {
        if args.client_ca.is_some() && info.client_authorities.is_empty() {
            let why = "a node of an older release has created it without the authority";
            return Err(Failure::new(
                job.what,
                why,
                "drop it, upgrade all nodes, and run this again",
            ));
        }
        trust::warn_of_shared(&info.client_authorities);
        let first_user = Some(admin.as_str()).filter(|name| !name.is_empty());
        if info.access_control == Some(true) && info.client_authorities.is_empty() {
            shared_names::note_first_user(&info.name, first_user);
        }
    }
    job.report(created, show::created)
}

async fn list(args: &ClientArgs, name: Option<&str>) -> Outcome {
    let what = "cannot list the databases".to_owned();
    let job = Job { args, what };
    let client = job.connect().await?;
    let listed = client.databases().await;
    let mut databases = listed.map_err(|error| job.read_failed(error))?;
    if let Some(name) = name {
        databases.retain(|info| info.name == name || info.id == name);
        if databases.is_empty() {
            // The node says why there is none.
            databases.push(job.look_up(&client, name).await?);
        }
    }

    warn_of_unguarded(&client, &databases).await;
    let text = if args.json {
        let all: Vec<_> = databases.iter().map(as_json).collect();
        format!("{}\n", json!({ "databases": all }))
    } else if name.is_some() {
        let all: Vec<_> = databases.iter().map(show::details).collect();
        all.join("\n")
    } else {
        as_table(&databases)
    };
    print(text, Exit::Done)
}

async fn drop_database(
    target: &ChosenDatabase,
    keep: Option<Duration>,
    is_confirmed: bool,
) -> Outcome {
    let job = Job::new(&target.client, "drop", &target.name);
    if !is_confirmed && !question::can_ask() {
        let unasked = Failure::new(job.what, "there is no terminal to ask on", "add --yes");
        return Err(unasked.with_exit(Exit::Usage));
    }
    let client = job.connect().await?;
    let info = job.look_up(&client, &target.name).await?;
    if !is_confirmed {
        let time = keep.unwrap_or(Duration::from_secs(DEFAULT_KEEP_SECONDS));
        let text = format!(
            "Drop database `{}` with its {}, and delete it after {}?",
            info.name,
            show::size(&info),
            humantime::format_duration(time)
        );
        if !question::confirms(&text) {
            return Err(Failure::new(job.what, "the answer was not `y`", ""));
        }
    }
    let dropped = client.drop_database(&info.id, keep).await;
    let Err(failure) = job.report(dropped, show::summary) else {
        return Ok(Exit::Done);
    };
    match way_past_silent_holders(&client, &info.id).await {
        Some(next) => Err(failure.with_next(next)),
        None => Err(failure),
    }
}

/// The advice for a drop that waits for whole nodes. Those may be cut off, and still commit.
async fn way_past_silent_holders(client: &Client, id: &str) -> Option<String> {
    let asked = tokio::time::timeout(NOTICE_DELAY, client.database_info(id)).await;
    let info = asked.ok()?.ok()?;
    let silent = info.copies.iter().filter(|copy| !copy.is_reachable);
    let silent: Vec<_> = silent.map(|copy| copy.node.as_str()).collect();
    if info.state() != DatabaseState::Dropping || silent.is_empty() {
        return None;
    }
    Some(format!(
        "the name stays taken without an answer from {}; start those nodes, or stop them for good \
         and run `calamus cluster remove NAME --force {}`",
        silent.join(", "),
        client.topology().cluster_id
    ))
}

async fn undrop(target: &ChosenDatabase, new_name: Option<&str>) -> Outcome {
    let job = Job::new(&target.client, "bring back", &target.name);
    let client = job.connect().await?;
    let returned = client.undrop_database(&target.name, new_name).await;
    if let Ok(info) = &returned {
        warn_of_unguarded(&client, std::slice::from_ref(info)).await;
    }
    job.report(returned, show::summary)
}

/// It is silent while `default` has no access control either.
async fn warn_of_unguarded(client: &Client, databases: &[DatabaseInfo]) {
    let warnings = unguarded::warnings(databases);
    if warnings.is_empty() || !user_peers().credentials().dialer().is_secure() {
        return;
    }
    let caller = client.cluster().who_am_i().await;
    if caller.is_ok_and(|caller| caller.enabled) {
        for warning in warnings {
            warn(&warning);
        }
    }
}

async fn move_database(target: &ChosenDatabase, nodes: &[String]) -> Outcome {
    let job = Job::new(&target.client, "move", &target.name);
    let client = job.connect().await?;
    let nodes: Vec<_> = nodes.iter().map(String::as_str).collect();
    let mut moving = pin!(client.move_database(&target.name, &nodes));
    if let Ok(moved) = tokio::time::timeout(NOTICE_DELAY, &mut moving).await {
        return job.report(moved, show::summary);
    }
    let next = "`calamus database list` shows it; once begun, it continues without this command";
    waits_for("the move is not complete yet", next);
    job.report(moving.await, show::summary)
}

async fn set_suspended(target: &ChosenDatabase, is_suspended: bool) -> Outcome {
    let verb = if is_suspended { "suspend" } else { "resume" };
    let job = Job::new(&target.client, verb, &target.name);
    let mut request = ConfigureDatabaseRequest::default();
    request.database.clone_from(&target.name);
    request.suspended = Some(is_suspended);
    let changed = job.connect().await?.configure_database(request).await;
    if let Ok(info) = &changed {
        if info.is_suspended != is_suspended {
            return Err(ignored_by_older_node(job));
        }
        let silent = info.copies.iter().filter(|copy| !copy.is_reachable);
        for copy in silent {
            let node = &copy.node;
            warn(&format!(
                "{node} has not answered, and learns of this only when it is back"
            ));
        }
    }
    job.report(changed, show::summary)
}

fn ignored_by_older_node(job: Job<'_>) -> Failure {
    let why = "a node of an older release has ignored the setting";
    Failure::new(job.what, why, "upgrade all nodes, and run it again")
}

async fn set(
    target: &ChosenDatabase,
    settings: &Settings,
    clears_routes: bool,
    copies: Option<u32>,
) -> Outcome {
    let job = Job::new(&target.client, "change", &target.name);
    let changes_routes = clears_routes || settings.has_routes();
    let changes_quota = settings.max_bytes().is_some() || settings.max_writes.is_some();
    if !changes_routes && !changes_quota && copies.is_none() {
        let next = "add one, such as --max-mib N";
        return Err(Failure::new(job.what, "no setting was given", next).with_exit(Exit::Usage));
    }
    let client = job.connect().await?;
    let info = job.look_up(&client, &target.name).await?;
    let mut request = ConfigureDatabaseRequest::default();
    request.database = info.id;
    request.max_bytes = settings.max_bytes();
    request.max_writes_per_second = settings.max_writes;
    request.copies = copies;
    if changes_routes {
        let kept = info.etcd.filter(|_| !clears_routes);
        request.etcd = Some(settings.routes_over(kept.unwrap_or_default()));
    }
    let changed = client.configure_database(request).await;
    if let Ok(info) = &changed
        && copies.is_some_and(|copies| copies != info.wanted_copies)
    {
        return Err(ignored_by_older_node(job));
    }
    job.report(changed, show::details)
}

/// Reports the result of one command.
struct Job<'a> {
    args: &'a ClientArgs,
    /// The first line of a failure.
    what: String,
}

impl<'a> Job<'a> {
    fn new(args: &'a ClientArgs, verb: &str, name: &str) -> Job<'a> {
        let what = format!("cannot {verb} the database `{name}`");
        Job { args, what }
    }

    async fn connect(&self) -> Result<Client, Failure> {
        let options = Options {
            deadline: DEADLINE,
            ..Options::default()
        };
        let connected = self.args.connect(options).await;
        connected.inspect_err(|failure| self.tell("not_committed", "unreachable", &failure.why))
    }

    async fn look_up(&self, client: &Client, name: &str) -> Result<DatabaseInfo, Failure> {
        let found = client.database_info(name).await;
        found.map_err(|error| self.read_failed(error))
    }

    fn report(
        &self,
        changed: Result<DatabaseInfo, TxnError>,
        as_text: fn(&DatabaseInfo) -> String,
    ) -> Outcome {
        let info = changed.map_err(|error| self.failed(&error))?;
        let text = if self.args.json {
            format!("{}\n", as_json(&info))
        } else {
            as_text(&info)
        };
        // If stdout fails, the exit code must not claim that nothing has changed.
        print(text, Exit::Done).map_err(|failure| failure.with_exit(Exit::Unknown))
    }

    fn read_failed(&self, error: ReadError) -> Failure {
        self.failed(&TxnError::NotCommitted(error.0))
    }

    /// The message of a refusal already says what to do next.
    fn failed(&self, error: &TxnError) -> Failure {
        let cause = error.failure();
        if matches!(error, TxnError::NotCommitted(_)) {
            self.tell("not_committed", &cause.reason, &cause.message);
            return Failure::new(&self.what, cause, "");
        }
        self.tell("unknown", &cause.reason, &cause.message);
        let what = format!("{}: the outcome is unknown", self.what);
        Failure::new(what, cause, "see `calamus database list`").with_exit(Exit::Unknown)
    }

    fn tell(&self, outcome: &str, reason: &str, message: &str) {
        let document = json!({ "outcome": outcome, "error": reason, "message": message });
        self.args.tell(&document);
    }
}
