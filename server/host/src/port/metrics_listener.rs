//! The addresses of `--metrics-listen`: probes and metrics over HTTP/1.1, and nothing else.
//!
//! It answers before the directory is open, so a supervisor can tell a long recovery from a dead
//! process.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use calamus_tls::{Tls, Transport};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, body};
use hyper_util::rt::TokioIo;
use tokio::task::JoinSet;

use super::failed_handshakes::Ends;
use super::handshake::accept_tls;
use super::pages::{self, Stage};
use crate::access::calls::ForeignApi;
use crate::config::urls::Address;
use crate::database::Database;
use crate::failure::Failure;
use crate::sockets::{self, Acceptor, Listener, Stream};

/// These come out of the descriptors that the node reserves for itself. Further connections wait in
/// the backlog.
const CONNECTIONS: usize = 32;
/// A connection serves one request, within this time.
const LIFETIME: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(100);

/// The node that the probes ask about.
pub struct Probed {
    api: Option<&'static ForeignApi>,
    pub database: OnceLock<Arc<Database>>,
}

impl Probed {
    /// The database of `/databases/NAME/metrics`, if it is open on this node.
    fn scraped(&self, path: &str) -> Option<Arc<Database>> {
        let name = path
            .strip_prefix(calamus_proto::DATABASE_PATH_PREFIX)?
            .strip_suffix("/metrics")?;
        let mut open = self
            .database
            .get()?
            .host
            .named()?
            .open_databases()
            .into_iter();
        open.find(|database| {
            database
                .config
                .named
                .as_ref()
                .is_some_and(|named| named.name == name)
        })
    }

    fn stage(&self) -> Stage<'_> {
        match self.database.get() {
            Some(database) => Stage::Running(database),
            None => Stage::Opening(self.api),
        }
    }
}

/// Starts to serve at `addresses`. The caller sets the database as soon as the node runs.
pub async fn start(
    addresses: &[(Address, Option<Tls>)],
    api: Option<&'static ForeignApi>,
) -> Result<Arc<Probed>, Failure> {
    let probed = Arc::new(Probed {
        api,
        database: OnceLock::new(),
    });
    let all: Vec<&Address> = addresses.iter().map(|(address, _)| address).collect();
    for (address, tls) in addresses {
        let unusable = |error| sockets::unusable(address, "metrics", "--metrics-listen", &error);
        let listener = Listener::bind(address, &all).map_err(unusable)?;
        tracing::info!(address = %listener.bound, "serving metrics and probes");
        let listener = listener.into_acceptor().map_err(unusable)?;
        tokio::spawn(accept(listener, tls.clone(), probed.clone()));
    }
    Ok(probed)
}

async fn accept(listener: Acceptor, tls: Option<Tls>, probed: Arc<Probed>) {
    let mut connections = JoinSet::new();
    loop {
        if connections.len() >= CONNECTIONS {
            connections.join_next().await;
        }
        match listener.accept().await {
            Ok(socket) => {
                let served = serve(socket, tls.clone(), probed.clone());
                connections.spawn(tokio::time::timeout(LIFETIME, served));
            }
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

async fn secure(socket: Stream, tls: Option<Tls>) -> std::io::Result<Box<dyn Transport>> {
    let Some(tls) = tls else {
        return Ok(socket.into_transport());
    };
    let (from, at) = socket.ends()?;
    let ends = Ends {
        from,
        at,
        kind: "metrics",
    };
    let deadline = tokio::time::Instant::now() + LIFETIME / 2;
    let config = tls.current().server_config();
    let mut config = config.expect("a port with TLS has a certificate");
    Arc::make_mut(&mut config).alpn_protocols = vec![b"http/1.1".to_vec()];
    let stream = accept_tls(config, socket.into_transport(), ends, deadline).await?;
    Ok(Box::new(stream))
}

async fn serve(socket: Stream, tls: Option<Tls>, probed: Arc<Probed>) {
    let Ok(socket) = secure(socket, tls).await else {
        return;
    };
    let probed = &probed;
    let answer = |request: Request<body::Incoming>| async move {
        let request = request.map(drop);
        let page = match probed.scraped(request.uri().path()) {
            Some(database) => pages::metrics(&database, &request).await,
            None => pages::for_machines(probed.stage(), &request).await,
        };
        Ok::<_, !>(page.map(Full::new))
    };
    // An error concerns only this client.
    let _ = http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(socket), service_fn(answer))
        .await;
}
