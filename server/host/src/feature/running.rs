//! Starts the features of a database, and collects what they serve and run.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tonic::service::Routes;

use super::{Feature, reflection};
use crate::access::calls::Call;
use crate::database::{Database, Dialect, IndexReader, OfFeatures, Report, TextReader};
use crate::failure::Failure;
use crate::port::health::Health;
use crate::port::post::{self, Posted};
use crate::port::router::{BoxServer, GrpcServer};
use crate::service::Reply;

/// What the features add to a database as they start.
#[derive(Default)]
pub struct Running {
    routes: Routes,
    shortcuts: Vec<BoxServer>,
    tasks: Vec<BoxFuture<'static, !>>,
    last_work: Vec<BoxFuture<'static, ()>>,
    of_features: OfFeatures,
}

impl Running {
    /// Serves a gRPC service, whose calls the feature has declared.
    pub fn serve(&mut self, server: impl GrpcServer) {
        let server = BoxServer::new(server);
        self.serve_routes(|routes| server.add_to(routes));
    }

    /// Serves the gRPC services that `add` adds.
    pub fn serve_routes(&mut self, add: impl FnOnce(Routes) -> Routes) {
        self.routes = add(std::mem::take(&mut self.routes));
    }

    /// Serves a call that comes as a plain HTTP POST. The handler returns the body of the answer.
    ///
    /// # Panics
    /// Unless the call is declared as [`Call::posted`].
    pub fn serve_posted<H, F>(&mut self, call: &Call, handler: H)
    where
        H: Fn(tonic::Request<Posted>) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Reply<Bytes>> + Send + 'static,
    {
        let post = call.post.expect("the call is declared as posted");
        let service = tower::service_fn(move |request| post::serve(post, request, handler.clone()));
        self.serve_routes(|routes| {
            let router = routes.into_axum_router();
            router.route_service(call.path, service).into()
        });
    }

    /// Lets the calls of a service, which is served already, bypass the router. Each shortcut costs
    /// all other calls a comparison, so it is only for the most frequent ones.
    pub fn add_shortcut(&mut self, server: impl GrpcServer) {
        self.shortcuts.push(BoxServer::new(server));
    }

    /// Adds metrics, or other figures for operators.
    pub fn report(&mut self, report: impl Report) {
        self.of_features.reports.push(Box::new(report));
    }

    /// Runs a task until the node stops. All tasks share one thread, so it must not block.
    pub fn run(&mut self, task: impl Future<Output = !> + Send + 'static) {
        self.tasks.push(task.boxed());
    }

    /// Runs `work` at the beginning of an orderly shutdown, which waits for it.
    pub fn before_stop(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        self.last_work.push(work.boxed());
    }

    /// Lets the snapshots of transactions that retry answer queries of indexes.
    pub fn read_indexes(&mut self, reader: IndexReader) {
        self.of_features.index_reader = Some(reader);
    }

    /// Lets those snapshots answer searches.
    pub fn read_texts(&mut self, reader: TextReader) {
        self.of_features.text_reader = Some(reader);
    }

    /// Turns the feature's foreign API on.
    ///
    /// # Panics
    /// If another feature has a dialect.
    pub fn speak(&mut self, dialect: impl Dialect) {
        let earlier = self.of_features.dialect.replace(Arc::new(dialect));
        assert!(earlier.is_none(), "a database has at most one dialect");
    }
}

/// The services and tasks of the host and of all features.
pub struct Assembled {
    pub routes: Routes,
    pub shortcuts: Vec<BoxServer>,
    /// It starts as NOT_SERVING.
    pub health: Health,
    pub tasks: Vec<BoxFuture<'static, !>>,
    pub last_work: Vec<BoxFuture<'static, ()>>,
}

impl Assembled {
    /// Starts the features, and adds the host's own services: Raft, relay, health and reflection.
    pub async fn start(
        database: &Arc<Database>,
        features: Vec<Box<dyn Feature>>,
    ) -> Result<Assembled, Failure> {
        let mut running = Running::default();
        for feature in features {
            feature.start(database, &mut running)?;
        }

        let (reporter, health_server) = tonic_health::server::health_reporter();
        let services = public_services(database);
        let health = Health::new(reporter, &services, database.not_ready.clone()).await;
        if !database.node.is_replica() {
            running.serve(database.node.raft_server());
        }
        if let Some(relay) = database.relay() {
            running.serve(relay.server());
        }
        running.serve(health_server);
        running.serve(reflection::v1());
        running.serve(reflection::v1alpha());

        database.complete(running.of_features);
        Ok(Assembled {
            routes: running.routes,
            shortcuts: running.shortcuts,
            health,
            tasks: running.tasks,
            last_work: running.last_work,
        })
    }
}

/// The full names of Calamus' services for clients and operators.
fn public_services(database: &Database) -> Vec<&'static str> {
    let mut names = Vec::new();
    for call in database.calls.table.iter() {
        let name = call.path.split('/').nth(1).unwrap_or_default();
        if name.starts_with("calamus.v1.") && !names.contains(&name) {
            names.push(name);
        }
    }
    names
}
