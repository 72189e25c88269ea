//! Hands `Kv` calls, and those of etcd's `KV`, straight to their service. The router would allocate
//! about ten times for each.

use std::convert::Infallible;
use std::task::{Context, Poll};

use calamus_etcd::Etcd;
use calamus_proto::etcd::etcdserverpb::kv_server::KvServer as EtcdKvServer;
use calamus_proto::v1::kv_server::KvServer;
use calamus_replication::Node;
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tower::Service;

use super::kv::{self, KvService};

#[derive(Clone)]
pub struct Shortcut {
    kv: Option<KvServer<KvService>>,
    etcd: Option<EtcdKvServer<Etcd>>,
    others: Routes,
}

impl Shortcut {
    pub fn new(node: &Node, etcd: Option<&Etcd>, others: Routes) -> Self {
        Self {
            kv: kv::server(node),
            etcd: etcd.map(Etcd::kv_server),
            others: others.prepare(),
        }
    }
}

impl Service<Request<Body>> for Shortcut {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    /// Generated servers and the router are always ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match (&mut self.kv, &mut self.etcd) {
            (Some(kv), _) if request.uri().path().starts_with(kv::PATH_PREFIX) => kv.call(request),
            (_, Some(kv)) if request.uri().path().starts_with("/etcdserverpb.KV/") => {
                kv.call(request)
            }
            _ => Box::pin(self.others.call(request)),
        }
    }
}
