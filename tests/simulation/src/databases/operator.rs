//! What the operator does with databases, while their clients keep calling. It repeats each command
//! until it succeeds.

use std::time::Duration;

use calamus_client::{Client, Options};
use calamus_proto::v1::CreateDatabaseRequest;
use rand::seq::SliceRandom;
use tokio::time::sleep;

use super::tenant::Tenant;
use super::{PATIENCE, insist};
use crate::cluster::cluster;
use crate::cluster::named::label;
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
fn announce(command: &str, subject: &str) -> String {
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
    fn home(&self) -> &[&'static str] {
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
        tenant.call_during(both).await;
        tenant.race_with_closing().await;
        tenant
    }

    /// Drops a database, and returns another of the same name. The first one is deleted in the end.
    /// Usually it comes back before, as `other_name`, and so shows its last writes.
    pub async fn use_a_name_twice(&self, name: &str, other_name: &str) -> Tenant {
        let mut first = self.create(name, &[]).await;
        if rand::random() {
            first.race_with_closing().await;
        }
        first.call_during(self.drop_database(&first, None)).await;
        let second = first.call_during(self.create(name, self.home())).await;
        first.burst().await;

        let end_of_first = async {
            if rand::random_bool(0.7) {
                self.undrop(&first, Some(other_name)).await;
                first.rename(other_name).await;
                first.commit_within(PATIENCE).await;
            }
            self.delete(&first).await;
        };
        tokio::join!(end_of_first, second.race_with_closing());
        second
    }

    /// The shortest life of a database that has every step of a copy.
    pub async fn pass_all_steps(&self, name: &str) {
        let tenant = self.create(name, self.away()).await;
        tenant.call_during(self.move_home(&tenant)).await;
        tenant.commit_within(PATIENCE).await;
        self.delete(&tenant).await;
    }

    async fn create(&self, name: &str, nodes: &[&str]) -> Tenant {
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

    async fn drop_database(&self, tenant: &Tenant, keep: Option<Duration>) {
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

    async fn undrop(&self, tenant: &Tenant, new_name: Option<&str>) {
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
