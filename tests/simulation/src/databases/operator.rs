//! What the operator does with databases, while their clients keep calling. It repeats each command
//! until it succeeds.

use std::error::Error;
use std::time::Duration;

use calamus_client::{Client, Options, TxnError};
use calamus_host::catalog::Claim;
use calamus_proto::v1::{ConfigureDatabaseRequest, CreateDatabaseRequest};
use rand::seq::SliceRandom;
use tokio::time::{sleep, timeout};

use super::callers::{Caller, Callers};
use super::misled::MisledClients;
use super::tenant::Tenant;
use super::{PATIENCE, insist, lag};
use crate::cluster::cluster;
use crate::cluster::named::{ETCD_PORT, label};
use crate::plan::{one_of, time_between};
use crate::trace;

/// A node waits up to 2 s for the effect of a command.
const DEADLINE: Duration = Duration::from_secs(3);

pub struct Operator {
    /// A client of `default`.
    pub client: Client,
    /// The names of all nodes, in a random order.
    nodes: Vec<&'static str>,
}

/// Returns the words for the trace.
pub fn announce(command: &str, subject: &str) -> String {
    trace::note(format_args!("OPERATOR {command}: {subject}"));
    trace::count(&format!("operator database {command}"), 1);
    format!("{command} {subject}")
}

impl Operator {
    pub async fn connect() -> Operator {
        let options = Options {
            deadline: DEADLINE,
            ..Options::default()
        };
        let connect = async || Client::connect(cluster().addresses(), options.clone()).await;
        let client = insist("connect", PATIENCE, connect).await;
        let members = cluster().members().into_iter();
        let mut nodes: Vec<_> = members.map(|member| member.name.as_str()).collect();
        nodes.shuffle(&mut rand::rng());
        Operator { client, nodes }
    }

    /// The nodes on which all databases end, so that one could hold up another.
    pub fn home(&self) -> &[&'static str] {
        &self.nodes[..3]
    }

    /// One to three nodes, of which a move home removes at least one.
    fn away(&self) -> &[&'static str] {
        let copies: usize = one_of(&[1, 2, 3, 3, 3]);
        &self.nodes[self.nodes.len() - copies..]
    }

    /// Moves a new database home. Before, during or after the move, it is dropped and brought back.
    pub async fn move_and_undrop(&self, name: &str) -> Tenant {
        let tenant = self.create(name, self.away()).await;
        let moving = async {
            sleep(time_between(10.0, 1000.0)).await;
            self.move_home(&tenant).await;
        };
        let dropping = async {
            sleep(time_between(10.0, 2000.0)).await;
            self.drop_database(&tenant, None).await;
            self.undrop(&tenant, None).await;
        };
        let both = async {
            tokio::join!(moving, dropping);
        };
        let with_restart = lag::restart_during(&tenant.id, self.home(), both);
        tenant.call_during(with_restart).await;
        tenant.come_to_rest().await;
        tenant
    }

    /// Drops a database, and returns another of the same name. The first one is deleted in the end.
    /// Usually it comes back before, as `other_name`, and so shows its last writes.
    pub async fn use_a_name_twice(&self, name: &str, other_name: &str) -> Tenant {
        let mut first = self.create(name, &[]).await;
        first.come_to_rest().await;
        let first_id = first.id.clone();
        let callers = Callers::of(Claim::Name(name.to_owned()));
        let replace = async {
            first.call_during(self.drop_database(&first, None)).await;
            let second = first.call_during(self.create(name, self.home())).await;
            let misled = MisledClients::connect(&second, &first).await;
            tokio::join!(first.burst(), misled.check_calls_fail());
            if rand::random_bool(0.7) {
                self.undrop(&first, Some(other_name)).await;
                first.rename(other_name).await;
                first.commit_within(PATIENCE).await;
                misled.check_calls_fail().await;
                callers.check_former_owner(other_name).await;
            }
            (second, misled)
        };
        let (second, misled) = callers.call_during(lag::during(&first_id, replace)).await;
        misled.check_calls_fail().await;
        drop(misled);
        tokio::join!(self.delete(&first), second.come_to_rest());
        second
    }

    /// Moves a port back and forth between two running databases.
    /// Returns the first database, and deletes the other.
    pub async fn move_a_port(&self, name: &str, other_name: &str) -> Tenant {
        let (first, other) = tokio::join!(
            self.create(name, self.home()),
            self.create(other_name, self.away())
        );
        let callers = Callers::of(Claim::Port(ETCD_PORT));
        let moves = async {
            self.move_port(&other, &first).await;
            for (from, to) in [(&first, &other), (&other, &first)] {
                let move_and_watch = async {
                    self.move_port(from, to).await;
                    tokio::join!(from.burst(), sleep(time_between(1000.0, 2000.0)));
                };
                lag::during(&from.id, move_and_watch).await;
                callers.check_former_owner(&from.name).await;
            }
        };
        callers.call_during(Box::pin(moves)).await;

        let give_to_first = async || -> Result<_, Box<dyn Error>> {
            self.move_port(&other, &first).await;
            let caller = Caller::new(one_of(&cluster().members()), &Claim::Port(ETCD_PORT));
            Ok(timeout(DEADLINE, caller.read()).await??)
        };
        insist("read by the port", PATIENCE, give_to_first).await;
        self.delete(&other).await;
        first
    }

    /// Each attempt has both commands, because one that has timed out may take effect late.
    async fn move_port(&self, from: &Tenant, to: &Tenant) {
        let what = announce("set", &format!("the port from {from} to {to}"));
        let commands = async || {
            self.set_ports(from, &[]).await?;
            self.set_ports(to, &[ETCD_PORT]).await
        };
        insist(&what, PATIENCE, commands).await;
    }

    async fn set_ports(&self, tenant: &Tenant, ports: &[u32]) -> Result<(), TxnError> {
        let mut request = ConfigureDatabaseRequest::default();
        request.database.clone_from(&tenant.id);
        request.etcd.get_or_insert_default().ports = ports.to_vec();
        self.client.configure_database(request).await.map(drop)
    }

    /// The shortest life of a database that has every step of a copy.
    pub async fn pass_all_steps(&self, name: &str) {
        let tenant = self.create(name, self.away()).await;
        tenant.call_during(self.move_home(&tenant)).await;
        tenant.commit_within(PATIENCE).await;
        self.delete(&tenant).await;
    }

    pub async fn create(&self, name: &str, nodes: &[&str]) -> Tenant {
        let mut request = CreateDatabaseRequest::default();
        request.name = name.to_owned();
        request.id = format!("{:032x}", rand::random::<u128>());
        request.nodes = nodes.iter().map(ToString::to_string).collect();
        let what = announce(
            "create",
            &format!("{} on {nodes:?}", label(name, &request.id)),
        );
        let create = async || self.client.create_database(request.clone()).await;
        let tenant = Tenant::of(insist(&what, PATIENCE, create).await).await;
        tenant.commit_within(PATIENCE).await;
        tenant
    }

    async fn move_home(&self, tenant: &Tenant) {
        let what = announce("move", &format!("{tenant} to {:?}", self.home()));
        let command = async || self.client.move_database(&tenant.id, self.home()).await;
        insist(&what, PATIENCE, command).await;
    }

    pub async fn drop_database(&self, tenant: &Tenant, keep: Option<Duration>) {
        let what = announce("drop", &format!("{tenant}, keep {keep:?}"));
        let command = async || match self.client.drop_database(&tenant.id, keep).await {
            // An earlier attempt has deleted it.
            Err(error) if keep.is_some() && error.failure().reason == "no_such_database" => Ok(()),
            answer => answer.map(drop),
        };
        insist(&what, PATIENCE, command).await;
        trace::note(format_args!("OPERATOR the drop of {tenant} is confirmed"));
        tenant.is_dropped.set(true);
        tenant.burst().await;
    }

    pub async fn undrop(&self, tenant: &Tenant, new_name: Option<&str>) {
        let what = announce("undrop", &format!("{tenant} as {new_name:?}"));
        tenant.is_dropped.set(false);
        let command = async || self.client.undrop_database(&tenant.id, new_name).await;
        insist(&what, PATIENCE, command).await;
    }

    async fn delete(&self, tenant: &Tenant) {
        let dropping = self.drop_database(tenant, Some(Duration::ZERO));
        tenant.call_during(dropping).await;
        tenant.check_history();
    }
}
