//! A PostgreSQL primary with two standbys. A commit waits until the primary and one standby have
//! synced it. Further standbys can cascade from these three, and no commit waits for them.
//!
//! Each client has its own connection and prepared statements. Gets go to the primary, which asks
//! no quorum, so they promise less than a linearizable read. Transactions that share a key wait for
//! each other's commit.

mod wire;

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use calamus_harness::{Node, Wait};
use rustix::process::Signal;
use tokio::sync::{Mutex, MutexGuard};

use crate::process::output;
use crate::workload::Target;
pub use wire::{Backend, is_serialization_failure};

/// The buffers equal Calamus's memory for page versions. The larger log spares PostgreSQL
/// checkpoints.
const SETTINGS: [&str; 5] = [
    "synchronous_standby_names=ANY 1 (a, b)",
    "shared_buffers=256MB",
    "max_wal_size=4GB",
    "unix_socket_directories=",
    // A new standby syncs its copy with one call, instead of one for each file.
    "recovery_init_sync_method=syncfs",
];
/// The values are incompressible, and `EXTERNAL` spares PostgreSQL the attempt.
const SCHEMA: &str = "CREATE TABLE bench (key bytea PRIMARY KEY, value bytea NOT NULL);
    ALTER TABLE bench ALTER value SET STORAGE EXTERNAL";
const GET: &str = "PREPARE get AS SELECT value FROM bench WHERE key = $1";
const PUT: &str = "PREPARE put AS INSERT INTO bench VALUES ($1, $2)
    ON CONFLICT (key) DO UPDATE SET value = excluded.value";
const BOTH_STANDBYS_COUNT: &str =
    "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'quorum' HAVING count(*) = 2";

/// How much memory and disk a cascading standby takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Footprint {
    Usual,
    /// Small buffers and log segments, so that a hundred fit on one machine.
    Small,
}

/// The running servers. Dropping it stops them.
pub struct Postgres {
    /// The primary comes first.
    pub nodes: Vec<Node>,
    backends: Vec<Mutex<Backend>>,
    installation: Installation,
}

/// Runs PostgreSQL's programs in a private directory.
struct Installation {
    programs: PathBuf,
    home: PathBuf,
    /// The user and group to run as, because PostgreSQL refuses to run as root.
    owner: Option<(u32, u32)>,
    password: String,
    footprint: Footprint,
}

impl Installation {
    async fn new(home: PathBuf, footprint: Footprint) -> Result<Installation> {
        let missing = "PostgreSQL must be installed (Debian: apt install postgresql)";
        let programs = output(Command::new("pg_config"), &["--bindir"])
            .await
            .context(missing)?
            .trim()
            .into();
        let id = async |flag| {
            anyhow::Ok(
                output(Command::new("id"), &[flag, "postgres"])
                    .await?
                    .trim()
                    .parse()?,
            )
        };
        let owner = if rustix::process::geteuid().is_root() {
            Some((id("-u").await?, id("-g").await?))
        } else {
            None
        };
        let password = format!("{:x}", rand::random::<u128>());
        let (user, group) = owner.unzip();
        fs::create_dir(&home)?;
        fs::set_permissions(&home, Permissions::from_mode(0o700))?;
        fs::write(home.join("password"), &password)?;
        chown(&home, user, group)?;
        Ok(Installation {
            programs,
            home,
            owner,
            password,
            footprint,
        })
    }

    fn command(&self, program: &str, node: &Node) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command
            .env_clear()
            .env("PGPASSWORD", &self.password)
            .current_dir(&self.home)
            .arg("-D")
            .arg(node.directory());
        if let Some((user, group)) = self.owner {
            command.uid(user).gid(group);
        }
        command
    }

    /// Creates a node's database: a copy of `primary` if one is given, and an empty one otherwise.
    async fn create(&self, node: &Node, primary: Option<&Node>) -> Result<String> {
        let Some(primary) = primary else {
            let flags = [
                "--username=postgres",
                "--auth=password",
                "--pwfile=password",
                match self.footprint {
                    Footprint::Usual => "--wal-segsize=16",
                    Footprint::Small => "--wal-segsize=1",
                },
            ];
            let hint =
                "cannot create a database; as root, pass a --dir that the user postgres can reach";
            return output(self.command("initdb", node), &flags)
                .await
                .context(hint);
        };
        let source = format!(
            "--dbname=postgresql://postgres@{}?application_name={}",
            primary.address(),
            node.name()
        );
        // The slot keeps the log for a standby that lags.
        let flags = [
            &source,
            "--write-recovery-conf",
            "--checkpoint=fast",
            "--no-sync",
            "--create-slot",
            "--slot",
            node.name(),
        ];
        output(self.command("pg_basebackup", node), &flags).await
    }

    /// Starts a server for this many `clients`, and waits until it accepts connections.
    async fn serve(&self, node: &mut Node, clients: usize) -> Result<()> {
        let (host, port) = node
            .address()
            .split_once(':')
            .context("the address has no port")?;
        let mut command = self.command("postgres", node);
        command.args(["-h", host, "-p", port, "-N", &(clients + 10).to_string()]);
        command.args(SETTINGS.map(|setting| format!("--{setting}")));
        node.start(command)?;
        let wait = Wait::until("PostgreSQL accepts connections").every_ms(50);
        while let Err(error) = Backend::connect(node.address(), &self.password).await {
            node.check_running()?;
            wait.pause().await.context(error)?;
        }
        Ok(())
    }
}

impl Postgres {
    /// Starts the servers under `dir`, waits for both standbys, and connects `clients` clients.
    pub async fn start(dir: &Path, clients: usize) -> Result<Postgres> {
        Postgres::start_with(dir, clients, Footprint::Usual).await
    }

    /// As [`Postgres::start`], with the footprint of the standbys that are added later.
    pub async fn start_with(dir: &Path, clients: usize, footprint: Footprint) -> Result<Postgres> {
        let home = dir.canonicalize()?.join("postgres");
        let mut postgres = Postgres {
            nodes: Vec::new(),
            backends: Vec::new(),
            installation: Installation::new(home, footprint).await?,
        };
        let installation = &postgres.installation;
        for name in ["primary", "a", "b"] {
            let mut node = Node::new(&installation.home, name)?;
            installation.create(&node, postgres.nodes.first()).await?;
            installation.serve(&mut node, clients).await?;
            postgres.nodes.push(node);
        }
        let connect = || Backend::connect(postgres.nodes[0].address(), &installation.password);
        let mut admin = connect().await?;
        let wait = Wait::until("both standbys are synchronous");
        while admin.query(BOTH_STANDBYS_COUNT).await?.is_none() {
            wait.pause().await?;
        }
        admin.query(SCHEMA).await?;
        for _ in 0..clients {
            let mut backend = connect().await?;
            backend.query(GET).await?;
            backend.query(PUT).await?;
            postgres.backends.push(Mutex::new(backend));
        }
        Ok(postgres)
    }

    /// A client's connection to the primary.
    pub async fn backend(&self, client: usize) -> MutexGuard<'_, Backend> {
        self.backends[client].lock().await
    }

    /// Runs SQL on the connection of each client.
    pub async fn query_on_each(&self, sql: &str) -> Result<()> {
        for backend in &self.backends {
            backend.lock().await.query(sql).await?;
        }
        Ok(())
    }

    /// Starts an asynchronous standby of `nodes[parent]`. Returns a connection to it, on which `get`
    /// is prepared.
    pub async fn add_standby(&mut self, parent: usize) -> Result<Backend> {
        let installation = &self.installation;
        let mut node = Node::new(&installation.home, &format!("s{}", self.nodes.len()))?;
        if installation.footprint == Footprint::Small {
            node.flags.push("--shared_buffers=16MB".to_owned());
        }
        let address = node.address().to_owned();
        installation
            .create(&node, Some(&self.nodes[parent]))
            .await?;
        installation.serve(&mut node, self.backends.len()).await?;
        self.nodes.push(node);
        let mut backend = Backend::connect(&address, &installation.password).await?;
        let wait = Wait::until("the standby has the table");
        while let Err(error) = backend.query(GET).await {
            wait.pause().await.context(error)?;
        }
        Ok(backend)
    }
}

impl Drop for Postgres {
    /// After SIGKILL, a server would leave its children and its shared memory behind.
    fn drop(&mut self) {
        for node in &mut self.nodes {
            while node.check_running().is_ok() && node.signal(Signal::QUIT).is_ok() {
                std::thread::sleep(Duration::from_millis(20));
            }
        }
    }
}

impl Target for Postgres {
    async fn put(&self, client: usize, key: Bytes, value: Bytes) -> Result<()> {
        self.put_many(client, vec![(key, value)]).await
    }

    async fn put_many(&self, client: usize, mut puts: Vec<(Bytes, Bytes)>) -> Result<()> {
        // Locking rows in key order avoids deadlocks.
        puts.sort_unstable();
        let mut backend = self.backends[client].lock().await;
        puts.iter()
            .for_each(|(key, value)| backend.execute("put", &[key, value]));
        backend.commit().await.map(drop)
    }

    async fn get(&self, client: usize, key: Bytes) -> Result<Option<usize>> {
        let mut backend = self.backends[client].lock().await;
        backend.execute("get", &[&key]);
        backend.commit().await
    }
}

/// Classifies a file as write-ahead log or data.
pub fn file_kind(path: &Path) -> String {
    if path.starts_with("pg_wal") {
        "wal"
    } else {
        "data"
    }
    .to_owned()
}
