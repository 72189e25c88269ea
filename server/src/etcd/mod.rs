//! Hosts etcd's API: starts `calamus_etcd` by the flags, and gives it this node's users and
//! membership.
//!
//! ```text
//! mod        the layer, the services, HTTP
//! listeners  the sockets of --etcd-listen, and their URLs
//! auth       the service `Auth`
//! accounts   etcd's users, roles and permissions as those of Calamus
//! members    changes of the membership
//! ```

mod accounts;
mod auth;
pub mod listeners;
mod members;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_etcd::http::{Grpc, Http};
use calamus_etcd::{Etcd, EtcdLayer, Host, MemberChange, Options, status_of};
use calamus_memory::Account;
use calamus_proto::etcd::etcdserverpb::auth_server::AuthServer;
use calamus_proto::etcd::importpb::Accounts;
use calamus_proto::v1::Member;
use calamus_replication::layer::Layers;
use hyper::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::ServiceExt;

use crate::access::caller::Proof;
use crate::access::{Caller, change, policy};
use crate::config::ServeConfig;
use crate::monitor::Monitor;
use crate::seeding::SeedPreference;
use crate::services::admission::{Admission, origin_of};
use crate::services::auth::AuthService;
use crate::services::bodies::{RequestBody, ResponseBody};
use crate::services::cluster::ClusterService;
use crate::services::limits::Limits;
use crate::services::resume::Resumable;
use crate::services::shortcut::Shortcut;
use crate::services::status::of_node_error;

pub const AUTH_PREFIX: &str = "/etcdserverpb.Auth/";

/// Every node has the layer, so that leases expire and other nodes' clients are served whichever
/// node leads.
pub fn layers(config: &ServeConfig) -> Layers {
    Layers::default().with(EtcdLayer::new(
        config.etcd.etcd_retention,
        (policy::TREE, policy::KEY),
    ))
}

/// Adds etcd's services if the flags ask for them, and tells the monitor.
pub fn add_services(
    routes: Routes,
    monitor: &Monitor,
    wishes: SeedPreference,
    config: &ServeConfig,
    sockets: &[listeners::Listener],
) -> Routes {
    let Monitor {
        node,
        access,
        targets,
        ..
    } = monitor;
    let flags = &config.etcd;
    if !flags.is_on() {
        return routes;
    }
    let options = options_of(monitor, config, sockets);
    log_sockets(sockets);

    let users = || AuthService {
        node: node.clone(),
        access: access.clone(),
    };
    let cluster = ClusterService {
        node: node.clone(),
        wishes,
        access: access.clone(),
        targets: targets.clone(),
    };
    let etcd = monitor.etcd.get_or_init(|| {
        let host = NodeHost {
            users: users(),
            cluster,
        };
        Etcd::new(node, Arc::new(host), options)
    });
    monitor.calls.has_etcd.store(true, Ordering::Relaxed);
    monitor
        .has_etcd_probes
        .store(flags.etcd_probes, Ordering::Relaxed);

    let auth = auth::EtcdAuth {
        etcd: etcd.clone(),
        users: users(),
    };
    etcd.add_to(routes).add_service(AuthServer::new(auth))
}

fn options_of(monitor: &Monitor, config: &ServeConfig, sockets: &[listeners::Listener]) -> Options {
    let flags = &config.etcd;
    let own_scheme = monitor.access.ports().own_scheme();
    let mut options = Options::default();
    options.max_request_bytes = (flags.etcd_request_kib as usize) << 10;
    options.max_txn_ops = flags.etcd_txn_ops as usize;
    options.max_learners = flags.etcd_max_learners as usize;
    options.progress_interval = Duration::from_millis(flags.etcd_progress_ms.into());
    options.election_timeout = config.election_timeout().start;
    options.scheme = own_scheme.as_str();
    options.scratch.clone_from(&config.dir);

    let own_address = monitor.node.engine().identity().advertise;
    let urls = listeners::advertised(config, sockets, &own_address, own_scheme);
    options.url = (!urls.is_empty()).then(|| urls.join(","));
    options
}

/// Logs where etcd's API is served, and warns if that is unprotected.
fn log_sockets(sockets: &[listeners::Listener]) {
    let bound: Vec<String> = sockets
        .iter()
        .map(|socket| socket.bound.to_string())
        .collect();
    tracing::info!(
        also_at = (!bound.is_empty()).then(|| tracing::field::display(bound.join(","))),
        "serving etcd's API"
    );

    let is_exposed = sockets
        .iter()
        .any(|socket| socket.port.allows_plain && !socket.is_loopback());
    if is_exposed {
        tracing::warn!(
            "etcd's port is beyond loopback and takes connections without TLS; see \
             docs/operations/etcd.md"
        );
    }
}

/// The background task of etcd's API, if the node serves it.
pub async fn run(monitor: &Monitor) -> Infallible {
    match monitor.etcd.get().cloned() {
        // A task of its own, so that a commit does not wake all other background work.
        Some(etcd) => {
            let mut task = tokio::task::JoinSet::new();
            task.spawn(async move { etcd.run().await });
            match task.join_next().await.expect("it was spawned") {
                Ok(never) => never,
                Err(error) => std::panic::resume_unwind(error.into_panic()),
            }
        }
        None => std::future::pending().await,
    }
}

/// etcd's API over HTTP, on one port.
pub struct Pages {
    http: Http,
    limits: Arc<Limits>,
    allows_plain: bool,
}

impl Pages {
    pub fn new(
        monitor: &Monitor,
        grpc: Resumable<Admission<Shortcut>>,
        limits: Arc<Limits>,
        config: &ServeConfig,
    ) -> Option<Arc<Pages>> {
        let grpc = Grpc::new(grpc.map_response(|response: Response<_>| response.map(Body::new)));
        let http = Http::new(monitor.etcd.get()?.clone(), grpc, config.etcd.etcd_v2);
        Some(Arc::new(Pages {
            http,
            limits,
            allows_plain: monitor.access.allows_plain(),
        }))
    }

    /// The body counts against the limits of its address while it is read.
    pub fn answer(
        &self,
        mut request: Request<Body>,
    ) -> impl Future<Output = Response<Body>> + use<> {
        let (connection, origin) = origin_of(&request);
        let caller = Caller::default();
        let http = self.http.clone();
        let is_probe = matches!(request.uri().path(), "/health" | "/version");
        let ticket = match origin.proof {
            Proof::Plain if !self.allows_plain && !is_probe => Err(Status::unauthenticated(
                "this node requires TLS: use https://",
            )),
            _ => self.limits.admit(origin, &caller, false).map_err(status_of),
        };
        let client = self.limits.memory_client(origin, None);
        let account = Account::translated(client, connection.clone());
        request.extensions_mut().insert(account.clone());
        async move {
            match ticket {
                Ok(ticket) => {
                    let request = request
                        .map(|body| Body::new(RequestBody::of_json(body, ticket, account.clone())));
                    http.answer(request)
                        .await
                        .map(|body| Body::new(ResponseBody::of_json(body, account)))
                }
                Err(status) => calamus_etcd::http::error_page(&status),
            }
        }
    }
}

struct NodeHost {
    users: AuthService,
    cluster: ClusterService,
}

#[tonic::async_trait]
impl Host for NodeHost {
    fn accounts(&self) -> Result<Accounts, Status> {
        let policy = self.users.access.policy().map_err(status_of)?;
        Ok(accounts::export(&policy))
    }

    fn check_accounts(&self, imported: &Accounts) -> Result<(), Status> {
        let policy = self.users.access.policy().map_err(status_of)?;
        let mut stored = policy.stored().clone();
        accounts::import(&mut stored, imported)?;
        change::checked(stored)
            .map(drop)
            .map_err(|error| of_node_error(&error))
    }

    async fn import_accounts(&self, imported: Accounts) -> Result<(), Status> {
        if imported == Accounts::default() {
            return Ok(());
        }
        auth::change(&self.users, |_, stored| accounts::import(stored, &imported)).await
    }

    fn note_caught_up(&self) {
        self.users.access.set_ready();
    }

    async fn change_member(&self, name: String, change: MemberChange) -> Result<(), Status> {
        match change {
            MemberChange::Remove => members::remove(&self.cluster, name).await,
            MemberChange::Promote => members::promote(&self.cluster, name).await,
        }
    }

    async fn add_member(&self, member: Member) -> Result<(), Status> {
        members::add(&self.cluster, member).await
    }

    async fn move_member(&self, member: Member) -> Result<(), Status> {
        members::change_address(&self.cluster, member).await
    }
}
