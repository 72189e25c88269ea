//! An S3-compatible HTTP server on loopback that stores objects in a temporary directory. A proxy
//! injects faults.
//!
//! An [`S3Fault`] occurs either before or after the request is executed. Faults are drawn from a
//! seed, so failures are reproducible.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use object_store::aws::AmazonS3Builder;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use s3s::auth::SimpleAuth;
use s3s::service::{S3Service, S3ServiceBuilder};
use tokio::net::{TcpListener, TcpStream};

/// The only bucket.
pub const BUCKET: &str = "cold";
/// The access key id.
pub const KEY: &str = "AKTEST";
/// The secret of [`KEY`].
pub const SECRET: &str = "a-secret-of-tests";

/// A fault injected into a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum S3Fault {
    /// Responds with 500 without executing the request.
    Refused,
    /// Executes the request, then responds with 500.
    AnsweredWithError,
    /// Drops the connection without executing the request.
    CutBefore,
    /// Executes the request, then drops the connection without responding.
    CutAfter,
    /// Executes the request, then drops the connection in the middle of the response.
    CutWithin,
}

const FAULTS: [S3Fault; 5] = [
    S3Fault::Refused,
    S3Fault::AnsweredWithError,
    S3Fault::CutBefore,
    S3Fault::CutAfter,
    S3Fault::CutWithin,
];

/// Injects faults into a percentage of requests, and records them.
struct Proxy {
    service: S3Service,
    percent: AtomicU64,
    chance: parking_lot::Mutex<StdRng>,
    /// The address of each request.
    requests: parking_lot::Mutex<Vec<String>>,
    wrong: parking_lot::Mutex<Vec<S3Fault>>,
}

/// A running server. It stops when dropped.
pub struct S3Server {
    runtime: Option<tokio::runtime::Runtime>,
    address: SocketAddr,
    proxy: Arc<Proxy>,
    _objects: tempfile::TempDir,
}

impl S3Server {
    /// Starts a server on a free port, with fault injection off.
    pub fn start(seed: u64) -> S3Server {
        let objects = tempfile::tempdir().expect("a temporary folder");
        std::fs::create_dir(objects.path().join(BUCKET)).expect("a bucket is a folder");
        let service = {
            let mut builder = S3ServiceBuilder::new(
                s3s_fs::FileSystem::new(objects.path()).expect("the folder is there"),
            );
            builder.set_auth(SimpleAuth::from_single(KEY, SECRET));
            builder.build()
        };
        let chance = parking_lot::Mutex::new(StdRng::seed_from_u64(seed));
        let percent = AtomicU64::new(0);
        let requests = parking_lot::Mutex::default();
        let wrong = parking_lot::Mutex::default();
        let proxy = Arc::new(Proxy {
            service,
            percent,
            chance,
            requests,
            wrong,
        });
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        let runtime = runtime.expect("a thread can be started");
        let listener = runtime
            .block_on(TcpListener::bind("127.0.0.1:0"))
            .expect("there are free ports");
        let address = listener.local_addr().expect("it is bound");
        runtime.spawn(accept(listener, proxy.clone()));
        S3Server {
            runtime: Some(runtime),
            address,
            proxy,
            _objects: objects,
        }
    }

    /// Sets the percentage of requests that fail.
    pub fn go_wrong(&self, percent: u64) {
        self.proxy.percent.store(percent, Ordering::Relaxed);
    }

    /// Returns the number of requests and the faults injected so far.
    pub fn counts(&self) -> (u64, Vec<S3Fault>) {
        (
            self.proxy.requests.lock().len() as u64,
            self.proxy.wrong.lock().clone(),
        )
    }

    /// The number of requests so far whose path or query has this word.
    pub fn requests_about(&self, word: &str) -> u64 {
        let requests = self.proxy.requests.lock();
        requests.iter().filter(|uri| uri.contains(word)).count() as u64
    }

    /// The server's URL.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Environment variables that point a child process at this server.
    pub fn environment(&self) -> Vec<(&'static str, String)> {
        vec![
            ("AWS_ENDPOINT_URL", self.endpoint()),
            ("AWS_ALLOW_HTTP", "true".to_owned()),
            ("AWS_REGION", "us-east-1".to_owned()),
            ("AWS_ACCESS_KEY_ID", KEY.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", SECRET.to_owned()),
        ]
    }

    /// A client configuration for this server.
    pub fn builder(&self) -> AmazonS3Builder {
        AmazonS3Builder::new()
            .with_endpoint(self.endpoint())
            .with_allow_http(true)
            .with_region("us-east-1")
            .with_access_key_id(KEY)
            .with_secret_access_key(SECRET)
    }

    /// The directory that stores the objects.
    pub fn objects(&self) -> &Path {
        self._objects.path()
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

async fn accept(listener: TcpListener, proxy: Arc<Proxy>) {
    while let Ok((socket, _)) = listener.accept().await {
        tokio::spawn(serve(socket, proxy.clone()));
    }
}

async fn serve(socket: TcpStream, proxy: Arc<Proxy>) {
    let service = service_fn(move |request| {
        let proxy = proxy.clone();
        async move { proxy.pass(request).await }
    });
    // An error only means that the proxy or the client dropped the connection.
    let _ = hyper::server::conn::http1::Builder::new()
        .serve_connection(TokioIo::new(socket), service)
        .await;
}

impl Proxy {
    /// Forwards a request or injects a fault. Returning an error drops the connection.
    async fn pass(&self, request: Request<Incoming>) -> Result<Response<Answer>, std::io::Error> {
        self.requests.lock().push(request.uri().to_string());
        // Simulate a service that does not support DeleteObjects.
        if request
            .uri()
            .query()
            .is_some_and(|query| query.starts_with("delete"))
        {
            let answer = Response::builder()
                .status(StatusCode::NOT_IMPLEMENTED)
                .body(whole(Bytes::new()));
            return Ok(answer.expect("a valid response"));
        }
        let wrong = self.draw();
        match wrong {
            Some(S3Fault::Refused) => return Ok(broken()),
            Some(S3Fault::CutBefore) => return Err(cut()),
            _ => {}
        }
        let answer = self
            .service
            .call(request.map(s3s::Body::from))
            .await
            .map_err(std::io::Error::other)?;
        let (parts, body) = answer.into_parts();
        let bytes = body
            .collect()
            .await
            .map_err(std::io::Error::other)?
            .to_bytes();
        match wrong {
            Some(S3Fault::AnsweredWithError) => Ok(broken()),
            Some(S3Fault::CutAfter) => Err(cut()),
            Some(S3Fault::CutWithin) if bytes.len() > 1 => {
                Ok(Response::from_parts(parts, half_of(bytes)))
            }
            Some(S3Fault::CutWithin) => Err(cut()),
            _ => Ok(Response::from_parts(parts, whole(bytes))),
        }
    }

    fn draw(&self) -> Option<S3Fault> {
        let mut chance = self.chance.lock();
        if chance.random_range(0..100) >= self.percent.load(Ordering::Relaxed) {
            return None;
        }
        let wrong = FAULTS[chance.random_range(0..FAULTS.len())];
        self.wrong.lock().push(wrong);
        Some(wrong)
    }
}

/// A response body that can fail midway.
type Answer = BoxBody<Bytes, std::io::Error>;

fn whole(bytes: Bytes) -> Answer {
    Full::new(bytes).map_err(|never| match never {}).boxed()
}

/// Sends half of a body, then drops the connection. The response header still declares the full
/// length.
fn half_of(bytes: Bytes) -> Answer {
    let half = Ok(Frame::data(bytes.slice(..bytes.len() / 2)));
    BodyExt::boxed(StreamBody::new(futures::stream::iter([half, Err(cut())])))
}

fn broken() -> Response<Answer> {
    let answer = Response::builder()
        .status(StatusCode::INTERNAL_SERVER_ERROR)
        .body(whole(Bytes::new()));
    answer.expect("a valid response")
}

fn cut() -> std::io::Error {
    std::io::Error::other("cut by the test")
}
