//! Owns the processes and the folder, and runs each command.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use calamus_harness::ports::free_address;
use calamus_harness::process::clean_command;
use calamus_harness::{Cluster, Context, Error, LIMIT, Node, Result};
use rustix::process::Signal;
use serde::Serialize;
use serde_json::Value;
use tempfile::TempDir;
use tokio::sync::Mutex;

use crate::cluster;
use crate::compare::compare;
use crate::network::{Network, start_relay};
use crate::proxies::Proxies;
use crate::request::{Request, Shape, Start, Stop};

/// Dropping it kills all processes and removes their files.
pub struct Testbed {
    cluster: Option<Cluster>,
    /// The processes whose command lines the caller writes, by name.
    others: BTreeMap<String, Node>,
    network: Arc<Mutex<Network>>,
    proxies: Proxies,
    /// Declared last, so that the processes are gone before their files.
    home: TempDir,
}

impl Testbed {
    pub fn new(parent: &Path) -> Result<Testbed> {
        let home = TempDir::with_prefix_in("calamus-testbed-", parent)
            .context("cannot create a folder")?;
        Ok(Testbed {
            cluster: None,
            others: BTreeMap::new(),
            network: Arc::default(),
            proxies: Proxies::default(),
            home,
        })
    }

    pub async fn execute(&mut self, request: Request) -> Result<Value> {
        match request {
            Request::Folder {} => answer(Ok(self.home.path())),
            Request::Keep {} => {
                self.home.disable_cleanup(true);
                Ok(Value::Null)
            }
            Request::Address {} => answer(free_address().context("cannot reserve a port")),

            Request::Form(shape) => self.form(&shape).await,
            Request::Standby { name } => {
                self.check_new_name(&name)?;
                cluster::add_standby(self.cluster()?, &name).await
            }
            Request::Restart(restart) => answer(cluster::restart(self.cluster()?, restart)),
            Request::Leader {} => cluster::leader(self.cluster()?).await,
            Request::Recover { name } => answer(cluster::recover(self.cluster()?, &name).await),
            Request::Finish {} => answer(cluster::finish(self.cluster()?).await),

            Request::Start(start) => answer(self.start(start).await),
            Request::Check { name } => answer(self.node(&name)?.check_running()),
            Request::Kill { name } => answer(self.kill(&name)),
            Request::Freeze { name } => answer(self.node(&name)?.freeze().await),
            Request::Thaw { name } => answer(self.node(&name)?.thaw()),
            Request::Stop { names, signal } => answer(self.stop(&names, signal).await),
            Request::Compare { directories } => answer(compare(&directories)),

            Request::Relay(relay) => answer(start_relay(self.network.clone(), relay).await),
            Request::Cut(links) => answer(self.network.lock().await.cut(&links).await),
            Request::Heal(links) => answer(self.network.lock().await.heal(&links).await),

            Request::Proxy { target } => answer(self.proxies.start(&target).await),
            Request::Connections { proxy, action } => {
                answer(self.proxies.apply(&proxy, action).await)
            }
        }
    }

    async fn form(&mut self, shape: &Shape) -> Result<Value> {
        if self.cluster.is_some() || !self.others.is_empty() {
            return Err(Error::new("`form` must start the first processes"));
        }
        let planned = cluster::plan(shape, self.home.path())?;
        cluster::form(self.cluster.insert(planned), shape).await
    }

    fn cluster(&mut self) -> Result<&mut Cluster> {
        let cluster = self.cluster.as_mut();
        cluster.ok_or_else(|| Error::new("there is no cluster: send `form` first"))
    }

    fn node(&mut self, name: &str) -> Result<&mut Node> {
        if let Some(cluster) = &mut self.cluster
            && let Some(number) = cluster::find(cluster, name)
        {
            return Ok(cluster.node_mut(number));
        }
        let other = self.others.get_mut(name);
        other.ok_or_else(|| Error::new(format!("there is no process {name}")))
    }

    fn check_new_name(&mut self, name: &str) -> Result<()> {
        if name.is_empty() || name.contains('/') {
            return Err(Error::new(format!("{name:?} cannot name a log file")));
        }
        if self.node(name).is_ok() {
            return Err(Error::new(format!("the name {name} is taken")));
        }
        Ok(())
    }

    async fn start(&mut self, start: Start) -> Result<()> {
        let name = start.name;
        if !self.others.contains_key(&name) {
            self.check_new_name(&name)?;
            let node = Node::new(self.home.path(), &name)?;
            self.others.insert(name.clone(), node);
        }
        let node = self.others.get_mut(&name).expect("inserted above");
        if node.process().is_some() {
            return Err(Error::new(format!("{name} runs already")));
        }
        let mut command = clean_command(start.program);
        command.args(start.arguments);
        command.envs(start.environment);
        command.current_dir(self.home.path());

        // With this lock, no relay looks up a connection of the process before it knows its id.
        let mut network = self.network.lock().await;
        node.start(command)?;
        network.process_ids.insert(name, node.running()?.id());
        Ok(())
    }

    /// Fails if the process had exited by itself. It counts as killed all the same.
    fn kill(&mut self, name: &str) -> Result<()> {
        let node = self.node(name)?;
        let was_running = node.check_running();
        node.kill();
        was_running
    }

    /// Signals all processes before it waits for any, so that none misses the others for long.
    /// Returns the exit codes for the caller to judge, because etcd ends by raising the signal again.
    async fn stop(&mut self, names: &[String], how: Stop) -> Result<Vec<Option<i32>>> {
        let signal = match how {
            Stop::Term => Signal::TERM,
            Stop::Usr1 => Signal::USR1,
        };
        for name in names {
            let node = self.node(name)?;
            node.check_running()?;
            node.running()?.signal(signal)?;
        }
        let mut codes = Vec::new();
        for name in names {
            if let Some(mut process) = self.node(name)?.take_process() {
                let status = process.end(LIMIT).await.context(name)?;
                codes.push(status.code());
            }
        }
        Ok(codes)
    }
}

fn answer(result: Result<impl Serialize>) -> Result<Value> {
    serde_json::to_value(result?).context("cannot encode the answer")
}
