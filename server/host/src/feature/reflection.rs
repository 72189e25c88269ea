//! gRPC's reflection, by which tools such as grpcurl learn the services.
//!
//! Decoding the descriptions costs a start time and memory, and most nodes are never asked for them.
//! So the first call does that.

use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::server::NamedService;
use tonic_reflection::server::Builder;
use tower::Service;

use crate::port::router::GrpcServer;

const ARE_SOUND: &str = "the build has made the descriptions";

pub(super) fn v1() -> impl GrpcServer {
    Lazy::new(|| described().build_v1().expect(ARE_SOUND))
}

/// Many tools still use only this version of the protocol.
pub(super) fn v1alpha() -> impl GrpcServer {
    Lazy::new(|| described().build_v1alpha().expect(ARE_SOUND))
}

fn described() -> Builder<'static> {
    Builder::configure()
        .register_encoded_file_descriptor_set(calamus_proto::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

/// A server that its first call builds.
#[derive(Clone)]
struct Lazy<S>(Arc<LazyLock<S>>);

impl<S> Lazy<S> {
    fn new(build: fn() -> S) -> Self {
        Lazy(Arc::new(LazyLock::new(build)))
    }
}

impl<S: GrpcServer> NamedService for Lazy<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: GrpcServer> Service<Request<Body>> for Lazy<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    /// Generated servers are always ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> S::Future {
        S::clone(&self.0).call(request)
    }
}
