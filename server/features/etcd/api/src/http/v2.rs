//! The part of etcd's v2 API that Patroni's driver `etcd` needs, on the keys of v3.
//!
//! | v2 | here |
//! | --- | --- |
//! | index | revision |
//! | directory | the keys that begin with its name and a slash; it exists while there are any |
//! | `ttl` | a new lease for each write; the one before has no key then, and expires |
//! | `prevExist`, `prevValue`, `prevIndex` | compares |
//! | `wait` | a watch that ends with its first event |
//!
//! `dir`, `refresh` and POST are refused. A recursive listing is flat, and every read is
//! linearizable.

use std::collections::HashMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::auth_client::AuthClient;
use calamus_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use calamus_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use calamus_proto::etcd::etcdserverpb::request_op::Request as Operation;
use calamus_proto::etcd::etcdserverpb::response_op::Response as Done;
use calamus_proto::etcd::etcdserverpb::watch_client::WatchClient;
use calamus_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use calamus_proto::etcd::etcdserverpb::{
    AuthenticateRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseTimeToLiveRequest,
    MemberListRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    WatchRequest,
};
use calamus_proto::etcd::mvccpb::KeyValue;
use calamus_proto::etcd::mvccpb::event::EventType;
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::{Grpc, Http, Origin, json_page, page, whole};
use crate::error::Refusal;
use crate::front::Etcd;
use crate::span::Span;

/// An error of v2: HTTP status, error code and message.
type Kind = (StatusCode, u32, &'static str);
const NOT_FOUND: Kind = (StatusCode::NOT_FOUND, 100, "Key not found");
const COMPARE_FAILED: Kind = (StatusCode::PRECONDITION_FAILED, 101, "Compare failed");
const EXISTS: Kind = (StatusCode::PRECONDITION_FAILED, 105, "Key already exists");
const ROOT: Kind = (StatusCode::FORBIDDEN, 107, "Root is read only");
const UNAUTHORIZED: Kind = (
    StatusCode::UNAUTHORIZED,
    110,
    "The request requires user authentication",
);
const INVALID: Kind = (StatusCode::BAD_REQUEST, 209, "Invalid field");
/// The only one that clients try again.
const INTERNAL: Kind = (
    StatusCode::INTERNAL_SERVER_ERROR,
    300,
    "Raft Internal Error",
);
const CLEARED: Kind = (
    StatusCode::BAD_REQUEST,
    401,
    "The event in requested index is outdated and cleared",
);

/// With its cause.
struct Failure(Kind, String);

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        let kind = match status.code() {
            Code::PermissionDenied | Code::Unauthenticated => UNAUTHORIZED,
            _ if Refusal::USER_EMPTY.is(&status) || Refusal::AUTH_FAILED.is(&status) => {
                UNAUTHORIZED
            }
            Code::InvalidArgument | Code::OutOfRange => INVALID,
            _ => INTERNAL,
        };
        Failure(kind, status.message().to_owned())
    }
}

pub(super) fn error_page(status: Status) -> Response<Body> {
    failure_page(status.into(), 0)
}

/// The `NAME:PASSWORD` of a request, if it has any. It is empty if it is malformed.
pub(super) fn basic_credentials(headers: &HeaderMap) -> Option<String> {
    let header = headers.get("authorization")?;
    let encoded = header.as_bytes().strip_prefix(b"Basic ")?;
    let decoded = BASE64_STANDARD.decode(encoded).unwrap_or_default();
    Some(String::from_utf8(decoded).unwrap_or_default())
}

/// One request for a key.
struct Call {
    grpc: Grpc,
    origin: Origin,
    key: Bytes,
    fields: HashMap<String, String>,
    /// The revision that the answer belongs to.
    index: i64,
}

impl Http {
    pub(super) async fn v2(&self, request: Request<Body>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let origin = Origin {
            metadata: MetadataMap::new(),
            extensions: parts.extensions,
        };
        let mut call = Call {
            grpc: self.grpc.clone(),
            origin,
            key: Bytes::new(),
            fields: HashMap::new(),
            index: 0,
        };
        let answered = self
            .answer_v2(&mut call, &parts.method, &parts.uri, &parts.headers, body)
            .await;
        let mut response = match answered {
            Ok(response) => response,
            Err(failure) => failure_page(failure, call.index),
        };
        let ids = self.etcd.header(0).unwrap_or_default();
        let cluster_id = format!("{:x}", ids.cluster_id);
        let headers = response.headers_mut();
        headers.insert(
            "x-etcd-cluster-id",
            cluster_id.try_into().expect("hex digits are ASCII"),
        );
        headers.insert("x-raft-term", ids.raft_term.into());
        headers.insert("x-etcd-index", call.index.into());
        response
    }

    async fn answer_v2(
        &self,
        call: &mut Call,
        method: &Method,
        uri: &Uri,
        headers: &HeaderMap,
        body: Body,
    ) -> Result<Response<Body>, Failure> {
        let Some(key) = key_of(uri.path()) else {
            return call.machines(&self.etcd, uri.path()).await;
        };
        call.key = key;
        let form = self.body_of(body).await?;
        call.fields = fields_of(uri, &form);
        call.sign_in(headers).await?;

        if call.is("refresh") {
            return Err(unsupported("refresh"));
        }
        let (status, answer) = match *method {
            Method::GET if call.is("wait") => (StatusCode::OK, call.wait().await?),
            Method::GET => (StatusCode::OK, call.get().await?),
            Method::PUT if call.is("dir") => return Err(unsupported("dir")),
            Method::PUT => call.put().await?,
            Method::DELETE => (StatusCode::OK, call.delete().await?),
            _ => return Err(unsupported(method.as_str())),
        };
        Ok(json_page(status, &answer))
    }
}

/// The key that a path names, with one slash before each of its parts. The root is empty.
fn key_of(path: &str) -> Option<Bytes> {
    let escaped = path.strip_prefix("/v2/keys")?;
    if !escaped.is_empty() && !escaped.starts_with('/') {
        return None;
    }
    let decoded: Vec<u8> = percent_encoding::percent_decode_str(escaped).collect();
    let mut key = Vec::new();
    for name in decoded.split(|byte| *byte == b'/') {
        if !name.is_empty() {
            key.push(b'/');
            key.extend_from_slice(name);
        }
    }
    Some(Bytes::from(key))
}

/// The fields of the query and of the form. The form takes precedence.
fn fields_of(uri: &Uri, form: &[u8]) -> HashMap<String, String> {
    let query = uri.query().unwrap_or_default().as_bytes();
    url::form_urlencoded::parse(query)
        .chain(url::form_urlencoded::parse(form))
        .map(|(name, value)| (name.into(), value.into()))
        .collect()
}

fn failure_page(failure: Failure, index: i64) -> Response<Body> {
    let Failure((status, code, message), cause) = failure;
    let content = json!({"errorCode": code, "message": message, "cause": cause, "index": index});
    json_page(status, &content)
}

fn unsupported(what: &str) -> Failure {
    Failure(
        INVALID,
        format!("Calamus serves only a part of the v2 API, without {what}; use v3"),
    )
}

impl Call {
    fn is(&self, flag: &str) -> bool {
        self.fields
            .get(flag)
            .is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    /// An empty field and 0 count as missing.
    fn number(&self, name: &str) -> Result<Option<i64>, Failure> {
        let Some(text) = self.fields.get(name).filter(|text| !text.is_empty()) else {
            return Ok(None);
        };
        match text.parse::<i64>() {
            Ok(0) => Ok(None),
            Ok(number) if number > 0 => Ok(Some(number)),
            _ => Err(Failure(INVALID, format!("{name} is not a number"))),
        }
    }

    fn fails(&self, kind: Kind) -> Failure {
        Failure(kind, String::from_utf8_lossy(&self.key).into())
    }

    /// Needs no user, as in etcd. The port must still admit the caller.
    async fn machines(&self, etcd: &Etcd, path: &str) -> Result<Response<Body>, Failure> {
        if path != "/v2/machines" {
            return Err(unsupported("this path"));
        }
        let listed = ClusterClient::new(self.grpc.clone())
            .member_list(self.origin.request(MemberListRequest::default()))
            .await;
        let members = match listed {
            Err(status) if Refusal::USER_EMPTY.is(&status) => etcd.members()?,
            listed => listed?.into_inner().members,
        };
        let urls: Vec<_> = members
            .into_iter()
            .flat_map(|member| member.client_ur_ls)
            .collect();
        Ok(page(
            StatusCode::OK,
            "text/plain; charset=utf-8",
            whole(urls.join(", ")),
        ))
    }

    async fn sign_in(&mut self, headers: &HeaderMap) -> Result<(), Failure> {
        let Some(text) = basic_credentials(headers) else {
            return Ok(());
        };
        let (name, password) = text
            .split_once(':')
            .ok_or_else(|| self.fails(UNAUTHORIZED))?;
        let request = self.origin.request(AuthenticateRequest {
            name: name.to_owned(),
            password: password.to_owned(),
        });
        let signed = AuthClient::new(self.grpc.clone())
            .authenticate(request)
            .await;
        match signed {
            Ok(signed) => {
                let token = signed.into_inner().token;
                let token = token.parse().map_err(|_| self.fails(INTERNAL))?;
                self.origin.metadata.insert("token", token);
            }
            Err(status) if Refusal::AUTH_NOT_ENABLED.is(&status) => {}
            Err(status) => return Err(status.into()),
        }
        Ok(())
    }

    fn range(span: &Span) -> Operation {
        Operation::RequestRange(RangeRequest {
            key: span.start.clone(),
            range_end: span.range_end(),
            ..Default::default()
        })
    }

    /// Returns whether the compares held, and the pairs that the operations read or replaced. If
    /// they fail, the key is read.
    async fn txn(
        &mut self,
        compare: Vec<Compare>,
        then: Vec<Operation>,
    ) -> Result<(bool, Vec<KeyValue>), Failure> {
        let mut otherwise = Vec::new();
        if !compare.is_empty() {
            otherwise.push(Self::range(&Span::key(&self.key)));
        }
        let request = self.origin.request(TxnRequest {
            compare,
            success: branch(then),
            failure: branch(otherwise),
        });
        let mut kv = KvClient::new(self.grpc.clone())
            .max_decoding_message_size(calamus_proto::MAX_MESSAGE_BYTES);
        let done = kv.txn(request).await?.into_inner();
        self.index = done.header.unwrap_or_default().revision;
        let pairs = done
            .responses
            .into_iter()
            .flat_map(|one| match one.response {
                Some(Done::ResponseRange(range)) => range.kvs,
                Some(Done::ResponsePut(put)) => put.prev_kv.into_iter().collect(),
                Some(Done::ResponseDeleteRange(delete)) => delete.prev_kvs,
                Some(Done::ResponseTxn(_)) | None => Vec::new(),
            });
        Ok((done.succeeded, pairs.collect()))
    }

    /// The key itself, unless it is the root, and the keys below it.
    fn spans(&self, with_children: bool) -> impl Iterator<Item = Span> + use<> {
        let own = (!self.key.is_empty()).then(|| Span::key(&self.key));
        own.into_iter()
            .chain(with_children.then(|| Span::below(&self.key)))
    }

    async fn get(&mut self) -> Result<Value, Failure> {
        // A user may have the right to a key alone, or to its children alone.
        let mut pairs = Vec::new();
        for span in self.spans(true) {
            match self.txn(Vec::new(), vec![Self::range(&span)]).await {
                Err(Failure(UNAUTHORIZED, _)) if span.is_one_key() => {}
                found => pairs = found?.1,
            }
            if let [pair] = &pairs[..]
                && span.is_one_key()
            {
                return Ok(json!({"action": "get", "node": self.node_with_ttl(pair).await?}));
            }
        }
        if pairs.is_empty() && !self.key.is_empty() {
            return Err(self.fails(NOT_FOUND));
        }

        let mut nodes: Vec<Value> = Vec::new();
        let name_start = self.key.len() + 1;
        for pair in &pairs {
            let slash = pair.key[name_start..].iter().position(|byte| *byte == b'/');
            let node = match slash {
                Some(end) if !self.is("recursive") => {
                    let directory = String::from_utf8_lossy(&pair.key[..name_start + end]);
                    json!({"key": directory, "dir": true})
                }
                _ => self.node_with_ttl(pair).await?,
            };
            nodes.push(node);
        }
        nodes.dedup();
        let key = String::from_utf8_lossy(&self.key);
        Ok(json!({"action": "get", "node": {"key": key, "dir": true, "nodes": nodes}}))
    }

    async fn node_with_ttl(&self, pair: &KeyValue) -> Result<Value, Failure> {
        let mut node = node(pair);
        if pair.lease != 0 {
            let request = self.origin.request(LeaseTimeToLiveRequest {
                id: pair.lease,
                keys: false,
            });
            let lease = LeaseClient::new(self.grpc.clone())
                .lease_time_to_live(request)
                .await?
                .into_inner();
            // v2 rounds up.
            node["ttl"] = (lease.ttl + 1).min(lease.granted_ttl).into();
        }
        Ok(node)
    }

    fn compares(&self) -> Result<Vec<Compare>, Failure> {
        let compare = |result: CompareResult, target: CompareTarget, operand| {
            let result = result.into();
            let target = target.into();
            let key = self.key.clone();
            Compare {
                result,
                target,
                key,
                target_union: Some(operand),
                range_end: Bytes::new(),
            }
        };

        let mut compares = Vec::new();
        if self.fields.contains_key("prevExist") {
            let result = if self.is("prevExist") {
                CompareResult::Greater
            } else {
                CompareResult::Equal
            };
            let operand = TargetUnion::Version(0);
            compares.push(compare(result, CompareTarget::Version, operand));
        }
        if let Some(value) = self.fields.get("prevValue") {
            let operand = TargetUnion::Value(value.clone().into());
            compares.push(compare(CompareResult::Equal, CompareTarget::Value, operand));
        }
        if let Some(index) = self.number("prevIndex")? {
            let operand = TargetUnion::ModRevision(index);
            compares.push(compare(CompareResult::Equal, CompareTarget::Mod, operand));
        }
        Ok(compares)
    }

    /// Runs operations under the request's conditions. Returns the pairs that they replaced, and
    /// whether a value or an index was compared.
    async fn write(
        &mut self,
        operations: Vec<Operation>,
    ) -> Result<(Vec<KeyValue>, bool), Failure> {
        let compares = self.compares()?;
        let has_compared = compares.len() > usize::from(self.fields.contains_key("prevExist"));
        match self.txn(compares, operations).await? {
            (true, previous) => Ok((previous, has_compared)),
            (false, found) if found.is_empty() => Err(self.fails(NOT_FOUND)),
            (false, _) => Err(self.fails(if has_compared { COMPARE_FAILED } else { EXISTS })),
        }
    }

    async fn put(&mut self) -> Result<(StatusCode, Value), Failure> {
        let ttl = self.number("ttl")?;
        let value = Bytes::from(self.fields.get("value").cloned().unwrap_or_default());
        let mut put = PutRequest {
            key: self.key.clone(),
            value,
            prev_kv: true,
            ..PutRequest::default()
        };
        if let Some(ttl) = ttl {
            let grant = self.origin.request(LeaseGrantRequest { ttl, id: 0 });
            put.lease = LeaseClient::new(self.grpc.clone())
                .lease_grant(grant)
                .await?
                .into_inner()
                .id;
        }
        let (mut previous, has_compared) =
            self.write(vec![Operation::RequestPut(put.clone())]).await?;
        let action = match self.fields.get("prevExist") {
            _ if has_compared => "compareAndSwap",
            Some(_) if self.is("prevExist") => "update",
            Some(_) => "create",
            None => "set",
        };
        let previous = previous.pop();
        let create_revision = previous
            .as_ref()
            .map_or(self.index, |pair| pair.create_revision);
        let new = KeyValue {
            key: put.key,
            value: put.value,
            create_revision,
            mod_revision: self.index,
            ..KeyValue::default()
        };
        let mut answer = change(action, node(&new), previous.as_ref());
        if let Some(ttl) = ttl {
            answer["node"]["ttl"] = ttl.into();
        }
        let status = if previous.is_some() {
            StatusCode::OK
        } else {
            StatusCode::CREATED
        };
        Ok((status, answer))
    }

    async fn delete(&mut self) -> Result<Value, Failure> {
        if self.key.is_empty() {
            return Err(Failure(ROOT, "/".to_owned()));
        }
        let delete = |span: Span| DeleteRangeRequest {
            range_end: span.range_end(),
            key: span.start,
            prev_kv: true,
        };
        let operations = self
            .spans(self.is("recursive"))
            .map(delete)
            .map(Operation::RequestDeleteRange)
            .collect();
        let (previous, has_compared) = self.write(operations).await?;
        let first = previous.first().ok_or_else(|| self.fails(NOT_FOUND))?;
        let key = String::from_utf8_lossy(&self.key);
        let action = if has_compared {
            "compareAndDelete"
        } else {
            "delete"
        };
        let mut gone =
            json!({"key": key, "modifiedIndex": self.index, "createdIndex": first.create_revision});
        if first.key != self.key {
            gone["dir"] = true.into();
            return Ok(change(action, gone, None));
        }
        Ok(change(action, gone, Some(first)))
    }

    async fn wait(&mut self) -> Result<Value, Failure> {
        let start_revision = self.number("waitIndex")?.unwrap_or_default();
        let create = |span: Span| {
            let create = WatchCreateRequest {
                range_end: span.range_end(),
                key: span.start,
                start_revision,
                prev_kv: true,
                ..Default::default()
            };
            WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            }
        };
        let last = self
            .spans(self.is("recursive"))
            .last()
            .ok_or_else(|| unsupported("a wait for the root alone"))?;
        let request = self.origin.request(futures::stream::iter([create(last)]));
        let mut responses = WatchClient::new(self.grpc.clone())
            .watch(request)
            .await?
            .into_inner();
        while let Some(response) = responses.message().await? {
            self.index = self.index.max(response.header.unwrap_or_default().revision);
            if response.canceled {
                let kind = if response.compact_revision > 0 {
                    CLEARED
                } else {
                    UNAUTHORIZED
                };
                return Err(Failure(kind, response.cancel_reason));
            }
            if let Some(event) = response.events.first() {
                let action = if event.r#type() == EventType::Put {
                    "set"
                } else {
                    "delete"
                };
                let new = node(&event.kv.clone().unwrap_or_default());
                return Ok(change(action, new, event.prev_kv.as_ref()));
            }
        }
        Err(self.fails(INTERNAL))
    }
}

fn branch(operations: Vec<Operation>) -> Vec<RequestOp> {
    operations
        .into_iter()
        .map(|one| RequestOp { request: Some(one) })
        .collect()
}

fn node(pair: &KeyValue) -> Value {
    let key = String::from_utf8_lossy(&pair.key);
    let value = String::from_utf8_lossy(&pair.value);
    json!({
        "key": key,
        "value": value,
        "modifiedIndex": pair.mod_revision,
        "createdIndex": pair.create_revision,
    })
}

fn change(action: &str, new: Value, previous: Option<&KeyValue>) -> Value {
    let mut answer = json!({"action": action, "node": new});
    if let Some(previous) = previous {
        answer["prevNode"] = node(previous);
    }
    answer
}

#[cfg(test)]
mod tests {
    use calamus_fuzz::Fuzz;

    use super::*;

    #[test]
    fn fuzz_etcd_v2_path() {
        let fuzz = Fuzz::new(["/v2/keys/a//b%2F%ff/", "/v2/keys"]);
        fuzz.max_bytes(8192).run_on_text(|path| {
            let key = key_of(path)?;
            assert!(!key.ends_with(b"/") && !key.windows(2).any(|pair| pair == b"//"));
            let escaped =
                percent_encoding::percent_encode(&key, percent_encoding::NON_ALPHANUMERIC);
            assert_eq!(key_of(&format!("/v2/keys/{escaped}")), Some(key));
            Some(())
        });
    }
}
