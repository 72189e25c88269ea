//! `calamus etcd`: moves keys, leases, users and roles from etcd into a cluster, and out again.
//!
//! Both ways go through etcd's snapshot file. An import reads the whole file before it sends
//! anything, so a damaged one changes nothing. An export gets its name only when it is complete,
//! synced and verified.

use std::error::Error;
use std::fs::File;
use std::io::{self, BufWriter, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use calamus_client::{Credentials, Options};
use calamus_etcd::key_fits;
use calamus_etcd::snapshot::{Contents, SnapshotError, SnapshotFile};
use calamus_proto::etcd::etcdserverpb::auth_client::AuthClient;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use calamus_proto::etcd::etcdserverpb::{
    AuthStatusRequest, AuthenticateRequest, RangeRequest, SnapshotRequest,
};
use calamus_proto::etcd::importpb::import_client::ImportClient;
use calamus_proto::etcd::importpb::import_step::Step;
use calamus_proto::etcd::importpb::{Begin, Finish, ImportStep, Leases, Versions};
use calamus_proto::etcd::mvccpb::KeyValue;
use calamus_tls::{Dialer, Files, Rejected, Role, Tls};
use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use prost::Message;
use serde_json::{Value, json};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::common::{print, waits_for};
use super::credentials::{CredentialFlags, given_password, prompt, warn};
use super::unnamed_file::UnnamedFile;
use super::{ClientArgs, Endpoint, Exit, Failure, block_on, table};
use crate::config::etcd::MAX_REQUEST_KIB;
use crate::peer;

/// The most leases or versions in one step.
const STEP_ITEMS: usize = 1000;
/// The most bytes of versions in one step, unless one version is larger.
const STEP_BYTES: usize = 1 << 20;
/// The largest request that a node can be set to take.
const MAX_VALUE_BYTES: usize = (MAX_REQUEST_KIB as usize) << 10;
/// For how long after its first failure a call to the cluster is tried again.
const CLUSTER_PATIENCE: Duration = Duration::from_secs(60);
/// The same for the etcd of `--from`.
const SOURCE_PATIENCE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(200);
const CONNECT: Duration = Duration::from_secs(5);
/// Calls have no time limit, because a snapshot can be of any size. Pings find a dead server. etcd
/// allows one in 5 s.
const PING: Duration = Duration::from_secs(10);

/// Moves keys, leases, users and roles from etcd into a cluster, and out again.
#[derive(Debug, Subcommand)]
pub enum EtcdCommand {
    /// Loads a snapshot of etcd 3.4 to 3.6 into a cluster that runs with --etcd and has no keys or
    /// leases of etcd yet.
    ///
    /// Stop etcd's clients first: what they write after the snapshot is not moved. Until the import
    /// has finished, the cluster refuses requests for etcd's keys. If it is interrupted, run it
    /// again.
    Import(Box<ImportArgs>),
    /// Saves the cluster's keys, leases, users and roles of etcd in a file for
    /// `etcdutl snapshot restore`.
    Export(Box<ExportArgs>),
    /// Runs one node by etcd's own flags, variables or configuration file.
    /// `calamus etcd serve --help` lists them.
    Serve,
}

#[derive(Debug, Args)]
pub struct ImportArgs {
    /// A file from `etcdctl snapshot save`, or member/snap/db in the data directory of a stopped
    /// member.
    #[arg(required_unless_present = "from", conflicts_with = "SourceFlags")]
    file: Option<PathBuf>,
    /// Continue at the snapshot's revision, with its history, so that watchers can resume.
    ///
    /// Use it only if etcd has taken no write since the snapshot. Without it, the revision jumps
    /// ahead and the history is compacted, which makes every client read again.
    #[arg(long)]
    keep_revision: bool,
    #[command(flatten)]
    cluster: ClusterFlags,
    #[command(flatten)]
    source: SourceFlags,
}

#[derive(Debug, Args)]
pub struct ExportArgs {
    /// The file to write. Only its owner may read it.
    file: PathBuf,
    /// Replace FILE if it exists.
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    cluster: ClusterFlags,
}

#[derive(Debug, Args)]
struct ClusterFlags {
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    credentials: CredentialFlags,
    /// Sign in to the cluster through etcd's API as this user, also without TLS. By default,
    /// --user.
    ///
    /// The password comes from --etcd-password-file, the variable CALAMUS_ETCD_PASSWORD, or a
    /// prompt.
    #[arg(long, help_heading = "Security", value_name = "NAME")]
    etcd_user: Option<String>,
    /// The file whose first line is the password of --etcd-user.
    #[arg(
        long,
        requires = "etcd_user",
        help_heading = "Security",
        value_name = "FILE"
    )]
    etcd_password_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct SourceFlags {
    /// Instead of FILE: take a snapshot from the etcd at http://HOST:PORT or https://HOST:PORT. It
    /// needs room in TMPDIR.
    #[arg(long, value_parser = source_url, help_heading = "A running etcd", value_name = "URL")]
    from: Option<SourceUrl>,
    /// Trust the authorities in this PEM file. An https URL needs it.
    #[arg(long, help_heading = "A running etcd", value_name = "FILE")]
    from_ca: Option<PathBuf>,
    /// The certificate to present to etcd.
    #[arg(long, requires_all = ["from_ca", "from_key"], help_heading = "A running etcd", value_name = "FILE")]
    from_cert: Option<PathBuf>,
    /// The key of --from-cert.
    #[arg(
        long,
        requires = "from_cert",
        help_heading = "A running etcd",
        value_name = "FILE"
    )]
    from_key: Option<PathBuf>,
    /// Sign in to etcd as this user, who needs the role root.
    ///
    /// The password comes from --from-password-file, the variable CALAMUS_FROM_PASSWORD, or a
    /// prompt.
    #[arg(long, help_heading = "A running etcd", value_name = "NAME")]
    from_user: Option<String>,
    /// The file whose first line is the password of --from-user.
    #[arg(
        long,
        requires = "from_user",
        help_heading = "A running etcd",
        value_name = "FILE"
    )]
    from_password_file: Option<PathBuf>,
}

#[derive(Clone, Debug)]
struct SourceUrl {
    address: Endpoint,
    /// `None` without a scheme.
    has_tls: Option<bool>,
}

fn source_url(text: &str) -> Result<SourceUrl, String> {
    match text.trim().split_once("://") {
        Some(("https", rest)) => Ok(SourceUrl {
            address: rest.parse()?,
            has_tls: Some(true),
        }),
        other => Ok(SourceUrl {
            address: text.parse()?,
            has_tls: other.map(|_| false),
        }),
    }
}

/// Runs the subcommand.
///
/// # Errors
/// Fails if a file is unusable, or a server cannot be reached or refuses.
pub fn run(command: EtcdCommand) -> Result<Exit, Failure> {
    let (done, client) = match &command {
        EtcdCommand::Import(args) => (block_on(import(args)), &args.cluster.client),
        EtcdCommand::Export(args) => (block_on(export(args)), &args.cluster.client),
        EtcdCommand::Serve => return super::etcd_serve::run(Vec::new()),
    };
    let (text, document) = done.inspect_err(|failure| {
        let error = if failure.exit == Exit::Unknown {
            "unknown"
        } else {
            "failed"
        };
        client.tell(
            &json!({ "error": error, "message": format!("{}: {}", failure.what, failure.why) }),
        );
    })?;
    print(
        if client.json {
            format!("{document}\n")
        } else {
            text
        },
        Exit::Done,
    )
}

/// A result as text and as JSON.
type Report = (String, Value);

async fn import(args: &ImportArgs) -> Result<Report, Failure> {
    let source = args.source.link()?;
    let mut cluster = args.cluster.link().await?;
    let snapshot = match (source, &args.file) {
        (Some(mut source), _) => {
            let file = tempfile::tempfile()
                .map_err(|error| cannot_write(&std::env::temp_dir(), &error))?;
            source.download(&file, &std::env::temp_dir()).await?;
            Checked::new(file, "etcd's snapshot")?
        }
        (None, Some(path)) => Checked::open(path)?,
        (None, None) => unreachable!("clap requires FILE or --from"),
    };
    snapshot.check_sizes()?;
    let id = rand::random();
    let begin = Begin {
        accounts: Some(snapshot.contents.accounts.clone()),
    };
    cluster
        .step(id, Step::Begin(begin))
        .await
        .map_err(|status| {
            let failure = cluster.failure("the import did not begin", &status);
            if is_transient(&status) {
                unfinished(failure)
            } else {
                failure
            }
        })?;
    let revision = send(&mut cluster, id, &snapshot, args.keep_revision)
        .await
        .map_err(unfinished)?;

    let (what, mut document) = snapshot.describe();
    let Contents {
        revision: old,
        accounts,
        ..
    } = &snapshot.contents;
    let history = if args.keep_revision && revision == (*old).max(1) {
        format!("The revision is {revision}, as in the snapshot: watchers can resume.")
    } else {
        format!(
            "The revision has jumped from {old} to {revision}, and older ones are compacted: \
             clients read again."
        )
    };
    let auth = if accounts.enabled {
        "Authentication is on, with the same passwords.\n"
    } else {
        ""
    };
    document["cluster_revision"] = revision.into();
    Ok((format!("Imported {what}.\n{history}\n{auth}"), document))
}

/// Sends the steps after `begin`, and returns the cluster's new revision.
async fn send(
    cluster: &mut Link,
    id: u64,
    snapshot: &Checked,
    keep_revision: bool,
) -> Result<i64, Failure> {
    let what = "the import was interrupted";
    let mut step = async |step| {
        cluster
            .step(id, step)
            .await
            .map_err(|status| cluster.failure(what, &status))
    };
    let Contents {
        revision,
        compacted,
        leases,
        accounts,
    } = &snapshot.contents;
    for leases in leases.chunks(STEP_ITEMS) {
        step(Step::Leases(Leases {
            leases: leases.to_vec(),
        }))
        .await?;
    }
    let bar = bar(
        "importing [{bar:32}] {human_pos}/{human_len} versions  {elapsed} elapsed",
        snapshot.versions,
    );
    let mut versions = Vec::new();
    let mut bytes = 0;
    for version in snapshot.file.versions() {
        let version = version.map_err(|error| Failure::new(what, error, ""))?;
        if versions.len() == STEP_ITEMS
            || (!versions.is_empty() && bytes + version.encoded_len() > STEP_BYTES)
        {
            bar.inc(versions.len() as u64);
            step(Step::Versions(Versions {
                versions: std::mem::take(&mut versions),
            }))
            .await?;
            bytes = 0;
        }
        bytes += version.encoded_len();
        versions.push(version);
    }
    if !versions.is_empty() {
        step(Step::Versions(Versions { versions })).await?;
    }
    step(Step::Accounts(accounts.clone())).await?;
    step(Step::Finish(Finish {
        revision: *revision,
        compacted: *compacted,
        keep_revision,
    }))
    .await
}

/// The failure of an import that may have begun.
fn unfinished(failure: Failure) -> Failure {
    let first = if failure.next.is_empty() {
        String::new()
    } else {
        format!("{}; then ", failure.next)
    };
    let next = format!(
        "{first}import again: until an import finishes, the cluster refuses requests for etcd's \
         keys"
    );
    failure.with_next(next).with_exit(Exit::Unknown)
}

async fn export(args: &ExportArgs) -> Result<Report, Failure> {
    let path = &args.file;
    let refused = |why, next| Failure::new(format!("cannot write {}", path.display()), why, next);
    let exists = || refused("it exists", "name another file, or add --overwrite");
    match path.symlink_metadata() {
        Ok(found) if !found.is_file() => {
            return Err(refused("it is not a regular file", "name a new file"));
        }
        Ok(_) if !args.overwrite => return Err(exists()),
        _ => {}
    }
    let folder = path
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let unwritable = |error: io::Error| cannot_write(folder, &error);
    let mut cluster = args.cluster.link().await?;
    let part = UnnamedFile::create(folder, "etcd-export-").map_err(unwritable)?;

    let status = cluster
        .call(async |channel, request| {
            AuthClient::new(channel)
                .auth_status(request.map(|()| AuthStatusRequest {}))
                .await
        })
        .await;
    let has_auth = status
        .map_err(|status| cluster.failure("cannot take a snapshot", &status))?
        .into_inner()
        .enabled;
    let bytes = cluster.download(part.file(), folder).await?;
    let mut written = part.file().try_clone().map_err(unwritable)?;
    written.rewind().map_err(unwritable)?;
    let snapshot = Checked::new(written, "the cluster's snapshot")?;
    part.publish(path, args.overwrite)
        .map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => exists(),
            _ => unwritable(error),
        })?;
    if let Err(error) = File::open(folder).and_then(|folder| folder.sync_all()) {
        warn(&format!(
            "cannot sync {}, so a power cut may lose the file: {error}",
            folder.display()
        ));
    }

    let accounts = &snapshot.contents.accounts;
    let users = accounts
        .users
        .iter()
        .filter(|user| user.password.is_empty());
    let without_password: Vec<_> = users
        .map(|user| String::from_utf8_lossy(&user.name))
        .collect();
    if !without_password.is_empty() {
        warn(&format!(
            "these users have no password in the file: {without_password:?}; only passwords that \
             were set through etcd's API or imported can be exported"
        ));
    }
    if has_auth && !accounts.enabled {
        warn(
            "authentication is on in the cluster but OFF in the file: an etcd restored from it \
             lets everybody in; set root's password with `etcdctl user passwd root` and export \
             again, or run `etcdctl auth enable` there",
        );
    }
    let (what, mut document) = snapshot.describe();
    document["file"] = path.display().to_string().into();
    document["bytes"] = bytes.into();
    document["cluster_auth_enabled"] = has_auth.into();
    document["users_without_password"] = json!(without_password);
    let size = table::bytes(bytes);
    let revision = snapshot.contents.revision;
    Ok((
        format!(
            "Exported {what} at revision {revision} to {} ({size}).\n",
            path.display()
        ),
        document,
    ))
}

fn cannot_write(folder: &Path, error: &io::Error) -> Failure {
    let next = "check that the directory exists, has room for the snapshot, and that this user may write \
         to it";
    Failure::new(
        format!("cannot write a file in {}", folder.display()),
        error,
        next,
    )
}

/// Hidden unless stderr is a terminal, and cleared on drop.
fn bar(template: &str, length: u64) -> ProgressBar {
    let style = ProgressStyle::with_template(template)
        .expect("the template is well formed")
        .progress_chars("=> ");
    ProgressBar::new(length)
        .with_style(style)
        .with_finish(ProgressFinish::AndClear)
}

/// A snapshot that has been read from end to end.
struct Checked {
    file: SnapshotFile,
    contents: Contents,
    versions: u64,
    /// The first version whose key or value is too long for a cluster.
    too_long: Option<KeyValue>,
}

impl Checked {
    fn open(path: &Path) -> Result<Checked, Failure> {
        let name = path.display().to_string();
        let unreadable = |error: io::Error| {
            Failure::new(
                format!("cannot use {name}"),
                error,
                "check the path, and that this user may read the file",
            )
        };
        let file = File::open(path).map_err(unreadable)?;
        let length = file.metadata().map_err(unreadable)?.len();
        let checked = Checked::new(file, &name)?;
        if !has_hash(length) {
            crate::startup::etcd_directory::check_is_complete(path)?.inspect(|doubt| warn(doubt));
            warn(&format!(
                "{name} has no SHA-256; a member's `db` file has all writes only if the member \
                 was up to date and stopped cleanly"
            ));
        }
        Ok(checked)
    }

    fn new(file: File, name: &str) -> Result<Checked, Failure> {
        let check = || -> Result<Checked, SnapshotError> {
            let file = SnapshotFile::open(file)?;
            let contents = file.contents()?;
            let mut versions = 0;
            let mut too_long = None;
            for version in file.versions() {
                too_long = too_long.or(version?
                    .kv
                    .filter(|kv| !key_fits(&kv.key) || kv.value.len() > MAX_VALUE_BYTES));
                versions += 1;
            }
            Ok(Checked {
                file,
                contents,
                versions,
                too_long,
            })
        };
        check().map_err(|error| Failure::new(format!("cannot use {name}"), error, ""))
    }

    fn check_sizes(&self) -> Result<(), Failure> {
        let Some(KeyValue {
            key,
            value,
            mod_revision,
            ..
        }) = &self.too_long
        else {
            return Ok(());
        };
        let (part, bytes, which) = if key_fits(key) {
            ("value", value.len(), "with values above 4,000 KiB")
        } else {
            (
                "key",
                key.len(),
                "above 2,032 bytes (a zero byte counts twice)",
            )
        };
        let start = key[..key.len().min(80)].escape_ascii();
        let why =
            format!("the {part} at \"{start}...\" of revision {mod_revision} has {bytes} bytes");
        let next = format!(
            "in etcd, delete all keys {which}, write any other key, run `etcdctl compact \
             --physical` at the new revision, and take a new snapshot"
        );
        Err(Failure::new(
            format!("the snapshot has a {part} that is too long"),
            why,
            next,
        ))
    }

    fn describe(&self) -> Report {
        let Contents {
            revision,
            compacted,
            leases,
            accounts,
        } = &self.contents;
        let versions = self.versions;
        let leases = leases.len() as u64;
        let users = accounts.users.len() as u64;
        let roles = accounts.roles.len() as u64;
        let count =
            |count: u64, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        let text = format!(
            "{} of keys, {}, {} and {}",
            count(versions, "version"),
            count(leases, "lease"),
            count(users, "user"),
            count(roles, "role")
        );
        let document = json!({
            "revision": revision,
            "compacted": compacted,
            "versions": versions,
            "leases": leases,
            "users": users,
            "roles": roles,
            "auth_enabled": accounts.enabled,
        });
        (text, document)
    }
}

/// Whether a file of this length ends with a SHA-256. `etcdctl` goes by the same rule.
fn has_hash(length: u64) -> bool {
    length % 512 == 32
}

/// The name and password for `Auth.Authenticate`. `flag` is `etcd` or `from`, as in `--etcd-user`.
fn account(
    flag: &str,
    user: Option<&str>,
    file: Option<&Path>,
) -> Result<Option<AuthenticateRequest>, Failure> {
    let Some(name) = user else { return Ok(None) };
    let variable = format!("CALAMUS_{}_PASSWORD", flag.to_uppercase());
    let next = format!("pass --{flag}-password-file FILE, or set {variable}");
    let password = match given_password(file, &variable)? {
        Some(password) => password,
        None => prompt(&format!("Password of {name} (--{flag}-user): "), &next)?,
    };
    Ok(Some(AuthenticateRequest {
        name: name.to_owned(),
        password,
    }))
}

impl ClusterFlags {
    async fn link(&self) -> Result<Link, Failure> {
        let mut credentials = Credentials::from(self.credentials.dialer()?);
        let mut account = account(
            "etcd",
            self.etcd_user.as_deref(),
            self.etcd_password_file.as_deref(),
        )?;
        if let Some((name, password)) = self.credentials.account()? {
            credentials = credentials.with_password(&name, &password);
            account = account.or(Some(AuthenticateRequest { name, password }));
        }
        peer::act_as(credentials.clone());
        let topology = self.client.connect(Options::default()).await?.topology();
        let given = self.client.endpoints.iter().map(ToString::to_string);
        let addresses = given
            .chain(topology.nodes.into_iter().map(|node| node.address))
            .collect();
        Ok(Link {
            server: Server::Cluster,
            addresses,
            credentials,
            account,
            channel: None,
            token: None,
        })
    }
}

impl SourceFlags {
    /// `None` without `--from`.
    fn link(&self) -> Result<Option<Link>, Failure> {
        let Some(url) = &self.from else {
            return Ok(None);
        };
        let unfit = |why, next| {
            Failure::new("the flags do not fit --from", why, next).with_exit(Exit::Usage)
        };
        let dialer = match (&self.from_ca, url.has_tls) {
            (None, Some(true)) => {
                return Err(unfit(
                    "there is no authority to trust",
                    "add --from-ca FILE",
                ));
            }
            (Some(_), Some(false)) => {
                return Err(unfit(
                    "--from-ca is for TLS",
                    "use https://, or leave it out",
                ));
            }
            (None, _) => Dialer::default(),
            (Some(authorities), _) => {
                let mut files = Files::trusting(authorities);
                if let (Some(certificate), Some(key)) = (&self.from_cert, &self.from_key) {
                    files = files.presenting(certificate, key);
                }
                Dialer::new(Tls::load(files, Role::Client)?)
            }
        };
        let account = account(
            "from",
            self.from_user.as_deref(),
            self.from_password_file.as_deref(),
        )?;
        let addresses = vec![url.address.to_string()];
        let credentials = dialer.into();
        Ok(Some(Link {
            server: Server::Source,
            addresses,
            credentials,
            account,
            channel: None,
            token: None,
        }))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Server {
    Cluster,
    Source,
}

/// Calls etcd's API. It connects, signs in, and tries again at the next address.
struct Link {
    server: Server,
    /// The first is in use.
    addresses: Vec<String>,
    credentials: Credentials,
    account: Option<AuthenticateRequest>,
    channel: Option<Channel>,
    token: Option<AsciiMetadataValue>,
}

impl Link {
    /// Returns the cluster's revision.
    async fn step(&mut self, id: u64, step: Step) -> Result<i64, Status> {
        let step = ImportStep {
            id,
            step: Some(step),
        };
        let answer = self.call(async |channel, request| {
            ImportClient::new(channel)
                .step(request.map(|()| step.clone()))
                .await
        });
        Ok(answer.await?.into_inner().revision)
    }

    /// Replaces the contents of `file`, which is in `folder`, with a snapshot. Returns its length.
    async fn download(&mut self, file: &File, folder: &Path) -> Result<u64, Failure> {
        let server = self.server;
        let save = async |channel: Channel, request: Request<()>| {
            catch_up(server, channel.clone(), request.metadata()).await?;
            save_snapshot(channel, request, file).await
        };
        let saved = self.call(save).await;
        let saved = saved.map_err(|status| self.failure("cannot take a snapshot", &status))?;
        saved.map_err(|error| cannot_write(folder, &error))
    }

    /// Makes a call that may be repeated. `send` gets an empty request with the credentials.
    async fn call<T>(
        &mut self,
        send: impl AsyncFn(Channel, Request<()>) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let patience = if self.server == Server::Cluster {
            CLUSTER_PATIENCE
        } else {
            SOURCE_PATIENCE
        };
        let mut first_failure = None;
        let mut has_told = false;
        let mut has_signed_in_again = false;
        loop {
            let answer = match self.prepare().await {
                Ok((channel, request)) => send(channel, request).await,
                Err(status) => Err(status),
            };
            let status = match answer {
                Ok(answer) => return Ok(answer),
                Err(status) => status,
            };
            self.channel = None;
            if self.account.is_some() && wants_token(&status) && !has_signed_in_again {
                has_signed_in_again = true;
                continue;
            }
            let waited = first_failure.get_or_insert_with(Instant::now).elapsed();
            if !is_transient(&status) || waited >= patience {
                return Err(status);
            }
            if waited >= Duration::from_secs(2) && !std::mem::replace(&mut has_told, true) {
                waits_for(
                    self.explain(&status),
                    &format!("this command keeps trying for {} s", patience.as_secs()),
                );
            }
            has_signed_in_again = false;
            self.addresses.rotate_left(1);
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// A new connection gets a new token.
    async fn prepare(&mut self) -> Result<(Channel, Request<()>), Status> {
        let channel = match &self.channel {
            Some(channel) => channel.clone(),
            None => {
                let channel = self.connect().await?;
                self.token = self.sign_in(&channel).await?;
                self.channel.insert(channel).clone()
            }
        };
        let mut request = self.credentials.request(&channel, ()).await?;
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok((channel, request))
    }

    async fn connect(&self) -> Result<Channel, Status> {
        let endpoint =
            tonic::transport::Endpoint::from_shared(format!("http://{}", self.addresses[0]));
        let endpoint =
            endpoint.map_err(|error| Status::invalid_argument(peer::innermost(&error)))?;
        let endpoint = endpoint
            .tcp_nodelay(true)
            .http2_keep_alive_interval(PING)
            .keep_alive_timeout(PING * 2);
        let connected =
            tokio::time::timeout(CONNECT, self.credentials.dialer().connect(endpoint)).await;
        connected
            .map_err(|_| Status::unavailable("no connection in time"))?
            .map_err(|error| {
                let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
                let is_rejected = causes.any(|cause| cause.is::<Rejected>());
                Status::new(
                    if is_rejected {
                        Code::Unauthenticated
                    } else {
                        Code::Unavailable
                    },
                    peer::innermost(&error),
                )
            })
    }

    /// `None` without an account, or if authentication is off.
    async fn sign_in(&self, channel: &Channel) -> Result<Option<AsciiMetadataValue>, Status> {
        let Some(account) = self.account.clone() else {
            return Ok(None);
        };
        let token = match AuthClient::new(channel.clone()).authenticate(account).await {
            Ok(answer) => answer.into_inner().token,
            Err(status) if status.message().ends_with("authentication is not enabled") => {
                return Ok(None);
            }
            Err(status) => return Err(status),
        };
        let token = token.parse::<AsciiMetadataValue>();
        let mut token = token.map_err(|_| Status::internal("the server sent a malformed token"))?;
        token.set_sensitive(true);
        Ok(Some(token))
    }

    fn explain(&self, status: &Status) -> String {
        let why = status
            .source()
            .map_or_else(|| status.message().to_owned(), peer::innermost);
        format!("{}: {why}", self.addresses[0])
    }

    fn failure(&self, what: &str, status: &Status) -> Failure {
        let is_refusal = peer::is_refusal(status)
            || wants_token(status)
            || ["authentication failed", "permission denied"]
                .iter()
                .any(|text| status.message().contains(text));
        let next = match self.server {
            Server::Cluster if status.code() == Code::Unimplemented => {
                "start every node with --etcd"
            }
            Server::Cluster if is_refusal => {
                "sign in as a user with the role root: see --etcd-user, --user and --certs"
            }
            Server::Cluster if is_transient(status) => "`calamus cluster status` shows the nodes",
            Server::Cluster => "",
            Server::Source if is_refusal => {
                "check --from-ca, and that --from-user or --from-cert has the role root"
            }
            Server::Source
                if status.message().starts_with("etcdserver: ") && is_transient(status) =>
            {
                "restore etcd's quorum; or import a file from `etcdctl snapshot save`, which may \
                 lack the last writes"
            }
            Server::Source => {
                "check that --from is a client URL of etcd, and whether it needs https and \
                 --from-cert"
            }
        };
        Failure::new(what, self.explain(status), next)
    }
}

/// Makes a linearizable read. A snapshot is a copy of one member, which has all acknowledged writes
/// only after that.
async fn catch_up(server: Server, channel: Channel, metadata: &MetadataMap) -> Result<(), Status> {
    let request = Request::from_parts(metadata.clone(), Default::default(), ());
    match server {
        // A user who may take snapshots need not have a right to any key.
        Server::Cluster => AuthClient::new(channel)
            .auth_status(request.map(|()| AuthStatusRequest {}))
            .await
            .map(drop),
        Server::Source => {
            let any = RangeRequest {
                key: vec![0].into(),
                count_only: true,
                ..RangeRequest::default()
            };
            KvClient::new(channel)
                .range(request.map(|()| any))
                .await
                .map(drop)
        }
    }
}

/// Writes a snapshot to `file` from its start, and returns its length. The inner error is the
/// file's.
async fn save_snapshot(
    channel: Channel,
    request: Request<()>,
    mut file: &File,
) -> Result<io::Result<u64>, Status> {
    let mut client =
        MaintenanceClient::new(channel).max_decoding_message_size(calamus_proto::MAX_MESSAGE_BYTES);
    let mut pieces = client
        .snapshot(request.map(|()| SnapshotRequest {}))
        .await?
        .into_inner();
    if let Err(error) = file.set_len(0).and_then(|()| file.rewind()) {
        return Ok(Err(error));
    }
    let bar = bar(
        "taking a snapshot [{bar:32}] {bytes}/{total_bytes}  {elapsed} elapsed",
        0,
    );
    let mut out = BufWriter::new(file);
    let mut length = 0u64;
    while let Some(piece) = pieces.message().await? {
        if let Err(error) = out.write_all(&piece.blob) {
            return Ok(Err(error));
        }
        length += piece.blob.len() as u64;
        bar.set_length(length.saturating_add(piece.remaining_bytes));
        bar.set_position(length);
    }
    if !has_hash(length) {
        return Err(Status::unavailable("the snapshot ended before its SHA-256"));
    }
    Ok(out.flush().map(|()| length))
}

/// A status has a source only if this process made it, because the connection broke.
fn is_transient(status: &Status) -> bool {
    peer::may_pass(status) || status.source().is_some()
}

/// Whether a token was missing or is out of date. The code of these errors differs between versions
/// of etcd.
fn wants_token(status: &Status) -> bool {
    ["user name is empty", "invalid auth token", " is old"]
        .iter()
        .any(|text| status.message().ends_with(text))
}
