//! Forwards a client's request to a node that holds its database.
//!
//! Calamus' own clients then learn the holders, and go there. etcd's clients and browsers cannot,
//! so any member must serve any database. Each client's connection gets one of its own to the
//! holder, which therefore applies its rights, limits and flow control as to a direct client.
//! It also looks the client's name or route up again, because this node's catalog may be old.
//!
//! A stopping node closes its copies before it sends its clients away. etcd's clients repeat no
//! refused write, so it still forwards their short calls. No local copy has seen such a call, so it
//! runs at most once, and the drain waits for its answer. A call that lasts would hold the drain up.

use std::sync::Arc;
use std::time::Duration;

use calamus_replication::error::{TxnError, reason};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Request, Response, StatusCode, Version};
use rand::seq::SliceRandom;
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tower::ServiceExt;

use super::Copies;
use crate::access::calls::Need;
use crate::catalog::{Entry, EntryRules};
use crate::peer::innermost;
use crate::port::connections::{Connection, InFlight};
use crate::port::entrance::{ForwardedIdentity, ForwardingConnection, Lookup, Origin};
use crate::port::{ResponseBody, is_called_by_own_name};

const CONNECT_LIMIT: Duration = Duration::from_secs(1);
/// The interval and the timeout of the pings that end the calls to a frozen holder.
const KEEP_ALIVE: Duration = Duration::from_secs(3);
/// The most idle connections that one client's connection keeps.
const KEPT_WAYS: usize = 8;

impl Copies {
    pub(super) fn may_forward(&self, path: &str) -> bool {
        if !self.is_stopping() {
            return true;
        }
        let call = self.default.calls.table.find(path);
        call.is_some_and(|call| call.need == Need::Foreign && !call.stays_open)
    }

    /// `local` says why this node cannot answer. It is a member's error if no holder can be reached.
    pub(super) async fn forward(
        &self,
        entry: &Entry,
        lookup: &Lookup,
        connection: &Arc<Connection>,
        mut request: Request<Body>,
        local: TxnError,
    ) -> Result<Response<ResponseBody>, TxnError> {
        // The holder sees HTTP/2 and its own host. So the checks of `port/front.rs` against the
        // pages of other sites must hold here.
        if request.version() != Version::HTTP_2 {
            let content_type = request.headers().get(CONTENT_TYPE);
            let is_call =
                content_type.is_some_and(|given| given.as_bytes().starts_with(b"application/grpc"));
            if is_call && !is_called_by_own_name(&self.default, &request) {
                let text = "without TLS, a browser must name this node by its IP address, its advertised host or localhost";
                return Err(TxnError::invalid(reason::PERMISSION_DENIED, text));
            }
        }
        *request.version_mut() = Version::HTTP_2;
        request.headers_mut().remove(HOST);
        request.extensions_mut().clear();

        let origin = connection.origin.get().expect("the handshake is over");
        let channel = self
            .way_to_holder(entry, lookup, origin)
            .await
            .ok_or_else(|| self.no_holder_answers(entry, local))?;
        let error = match channel.clone().oneshot(request).await {
            Ok(response) => {
                // The holder's own copy may not work, so the client's next try may go to another.
                if is_unavailable(&response) {
                    origin.entrance.ways.lock().await.remove(lookup);
                }
                // Without its channel, hyper takes the connection for idle and sends no pings.
                let held = (InFlight::begin(connection), channel);
                return Ok(response.map(|body| ResponseBody::from(body).holding(held)));
            }
            Err(error) => innermost(&error),
        };
        origin.entrance.ways.lock().await.remove(lookup);
        let text = format!(
            "this node has forwarded the call, and got no answer: {error}; read to see its effect"
        );
        Err(TxnError::unknown(reason::LEADER_LOST, text))
    }

    fn no_holder_answers(&self, entry: &Entry, local: TxnError) -> TxnError {
        if !self.is_standby() {
            return local;
        }
        let text = format!(
            "this node is a stand-by, and no member with the database {:?} answers; nothing was \
             changed; try again, or see `calamus standby promote` if the members are lost",
            entry.name
        );
        TxnError::not_committed(reason::RECOVERING, text)
    }

    async fn way_to_holder(
        &self,
        entry: &Entry,
        lookup: &Lookup,
        origin: &Origin,
    ) -> Option<Channel> {
        let mut ways = origin.entrance.ways.lock().await;
        if let Some(way) = ways.get(lookup)
            && way.database_id == entry.id
            && entry.runs_on(&way.holder)
            && self.neighbours.is_live(&way.holder)
        {
            return Some(way.channel.clone());
        }

        let mut holders: Vec<_> = entry.holders.iter().map(|holder| &holder.node).collect();
        holders.retain(|node| **node != self.this.name && entry.runs_on(node));
        holders.shuffle(&mut rand::rng());
        holders.sort_by_key(|node| !self.neighbours.is_live(node));
        for holder in holders {
            if let Some(channel) = self.connect(holder, entry, lookup, origin).await {
                if ways.len() >= KEPT_WAYS {
                    ways.pop_first();
                }
                let way = ForwardingConnection {
                    database_id: entry.id.clone(),
                    holder: holder.clone(),
                    channel: channel.clone(),
                };
                ways.insert(lookup.clone(), way);
                return Some(channel);
            }
        }
        None
    }

    async fn connect(
        &self,
        holder: &str,
        entry: &Entry,
        lookup: &Lookup,
        origin: &Origin,
    ) -> Option<Channel> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address_of(holder)?))
            .ok()?
            .connect_timeout(CONNECT_LIMIT)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .http2_max_local_error_reset_streams(usize::MAX);
        let identity = ForwardedIdentity::new(
            origin.address,
            origin.entrance.port,
            &origin.proof,
            lookup.clone(),
        );
        let dialer = self
            .default
            .node
            .dialer()
            .clone()
            .for_database(&identity.line_for(&entry.id));
        dialer.connect(endpoint).await.ok()
    }
}

fn is_unavailable(response: &Response<Body>) -> bool {
    let code = Status::from_header_map(response.headers()).map(|status| status.code());
    code == Some(Code::Unavailable) || response.status() == StatusCode::SERVICE_UNAVAILABLE
}
