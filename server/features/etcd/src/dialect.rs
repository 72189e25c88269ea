//! etcd's rules at the host's port: who calls, how calls end, and the pages over HTTP.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use calamus_etcd::http::{Http, Probe, error_page};
use calamus_etcd::{Etcd, Permit, Refusal, Wording};
use calamus_host::access::calls::Call;
use calamus_host::access::{Access, Caller};
use calamus_host::database::{CallEnding, Dialect, Grpc};
use calamus_host::port::admission::origin_of;
use calamus_host::port::connections::Connection;
use hyper::{HeaderMap, Request, Response, StatusCode};
use tonic::Status;
use tonic::body::Body;

use crate::tokens::Tokens;
use crate::visit::Visit;
use crate::web::{OTHER_HOST, WebRules};

const AUTH_PREFIX: &str = "/etcdserverpb.Auth/";

pub struct EtcdDialect {
    pub etcd: Etcd,
    pub access: Arc<Access>,
    pub tokens: Arc<Tokens>,
    pub web: WebRules,
    pub has_v2: bool,
    /// Whether a plain `/livez` or `/readyz` gets etcd's answer.
    pub answers_plain_probes: bool,
}

#[calamus_proto::service]
impl Dialect for EtcdDialect {
    fn identify(&self, call: &Call, caller: &Caller, from: IpAddr, request: &mut Request<Body>) {
        let visit = Visit::new(&self.access, &self.tokens, caller, from, request.headers());
        if call.path.starts_with(AUTH_PREFIX) {
            request.extensions_mut().insert(visit);
        } else {
            request.extensions_mut().insert(Permit::new(visit));
        }
    }

    /// Errors get the [`Wording`] after which etcd's Go client continues. A node without a leader
    /// [dismisses](Etcd::dismissal) the streams of that client. A removed node refuses every call,
    /// because its data only grows older.
    fn call_ending(&self, call: &Call, headers: &HeaderMap) -> CallEnding {
        let wording = Wording::of(call.path, headers);
        let mut ending = CallEnding::default();
        if wording.has_effect() {
            ending.rewording = Some(Box::new(move |status| wording.apply(status)));
        }
        if self.access.node().was_removed() {
            ending.dismissal = Some(Box::pin(async { Refusal::STOPPED.into() }));
        } else if wording.can_be_dismissed() {
            let etcd = self.etcd.clone();
            ending.dismissal = Some(Box::pin(async move { etcd.dismissal().await }));
        }
        ending
    }

    fn has_page(&self, path: &str) -> bool {
        Http::serves(path)
    }

    fn is_open_page(&self, path: &str) -> bool {
        matches!(path, "/health" | "/version")
    }

    async fn page(&self, request: Request<Body>, grpc: Grpc) -> Response<Body> {
        let http = Http::new(self.etcd.clone(), grpc, self.has_v2);
        let connection = origin_of(&request).0.clone();
        let origin = connection.origin.get().expect("the handshake is over");
        let serve = |request| http.answer(request);
        self.web.answer(request, &origin.proof, serve).await
    }

    fn error_page(&self, status: &Status) -> Response<Body> {
        error_page(status)
    }

    /// `/livez` and `/readyz` are also Calamus' own, with other words, and a node that does not vote
    /// is ready by them. Load balancers rely on that. So these two keep Calamus' answer, unless the
    /// request has a parameter of etcd's or the node runs with `--etcd-probes`.
    async fn probe(
        &self,
        request: &Request<()>,
        not_ready: Option<&str>,
    ) -> Option<Response<Bytes>> {
        // Scrapes pass here too. As in etcd, the list of hosts does not apply to a port for metrics,
        // whose requests have no `Connection`.
        let is_at_api_port = request.extensions().get::<Arc<Connection>>().is_some();
        if is_at_api_port && !self.web.allows_host(request, &origin_of(request).1.proof) {
            let mut refusal = Response::new(Bytes::from(OTHER_HOST));
            *refusal.status_mut() = StatusCode::MISDIRECTED_REQUEST;
            return Some(refusal);
        }
        let probe = Probe::of(request.uri())?;
        if probe.is_plain() && !self.answers_plain_probes {
            return None;
        }
        Some(probe.answer(&self.etcd, request.method(), not_ready).await)
    }

    fn why_not_ready(&self) -> Option<&'static str> {
        let why = "etcd's alarm CORRUPT is raised, so its keys are not served; `etcdctl alarm \
                   disarm` ends it";
        self.etcd.is_marked_corrupt().then_some(why)
    }
}
