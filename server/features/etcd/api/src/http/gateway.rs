//! The JSON gateway: each gRPC call as a POST, with protobuf's JSON form of its messages.

use std::sync::LazyLock;

use bytes::Bytes;
use calamus_proto::MAX_MESSAGE_BYTES;
use futures::StreamExt;
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions,
};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::{HeaderMap, HeaderName, Method, Request, Response, StatusCode};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status, Streaming};

use super::{Http, Origin, json_page, page, whole};

static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(calamus_proto::etcd::FILE_DESCRIPTOR_SET)
        .expect("the build has made them")
});

/// The most messages in the body of a call that takes a stream.
const MAX_MESSAGES: usize = 10_000;

/// For each service: the paths after `/v3/`, with their methods.
#[rustfmt::skip]
const PATHS: &[(&str, &[(&str, &str)])] = &[
    ("etcdserverpb.KV", &[
        ("kv/range", "Range"), ("kv/put", "Put"), ("kv/deleterange", "DeleteRange"),
        ("kv/txn", "Txn"), ("kv/compaction", "Compact"),
    ]),
    ("etcdserverpb.Watch", &[("watch", "Watch")]),
    ("etcdserverpb.Lease", &[
        ("lease/grant", "LeaseGrant"), ("lease/keepalive", "LeaseKeepAlive"),
        ("lease/revoke", "LeaseRevoke"), ("kv/lease/revoke", "LeaseRevoke"),
        ("lease/timetolive", "LeaseTimeToLive"), ("kv/lease/timetolive", "LeaseTimeToLive"),
        ("lease/leases", "LeaseLeases"), ("kv/lease/leases", "LeaseLeases"),
    ]),
    ("etcdserverpb.Cluster", &[
        ("cluster/member/add", "MemberAdd"), ("cluster/member/remove", "MemberRemove"),
        ("cluster/member/update", "MemberUpdate"), ("cluster/member/list", "MemberList"),
        ("cluster/member/promote", "MemberPromote"),
    ]),
    ("etcdserverpb.Maintenance", &[
        ("maintenance/alarm", "Alarm"), ("maintenance/status", "Status"),
        ("maintenance/defragment", "Defragment"), ("maintenance/hash", "Hash"),
        ("maintenance/hashkv", "HashKV"), ("maintenance/snapshot", "Snapshot"),
        ("maintenance/transfer-leadership", "MoveLeader"), ("maintenance/downgrade", "Downgrade"),
    ]),
    ("etcdserverpb.Auth", &[
        ("auth/enable", "AuthEnable"), ("auth/disable", "AuthDisable"),
        ("auth/status", "AuthStatus"), ("auth/authenticate", "Authenticate"),
        ("auth/user/add", "UserAdd"), ("auth/user/get", "UserGet"), ("auth/user/list", "UserList"),
        ("auth/user/delete", "UserDelete"), ("auth/user/changepw", "UserChangePassword"),
        ("auth/user/grant", "UserGrantRole"), ("auth/user/revoke", "UserRevokeRole"),
        ("auth/role/add", "RoleAdd"), ("auth/role/get", "RoleGet"), ("auth/role/list", "RoleList"),
        ("auth/role/delete", "RoleDelete"), ("auth/role/grant", "RoleGrantPermission"),
        ("auth/role/revoke", "RoleRevokePermission"),
    ]),
    ("v3lockpb.Lock", &[("lock/lock", "Lock"), ("lock/unlock", "Unlock")]),
    ("v3electionpb.Election", &[
        ("election/campaign", "Campaign"), ("election/proclaim", "Proclaim"),
        ("election/leader", "Leader"), ("election/observe", "Observe"),
        ("election/resign", "Resign"),
    ]),
];

fn method_at(path: &str) -> Option<prost_reflect::MethodDescriptor> {
    let path = path
        .strip_prefix("/v3/")
        .or_else(|| path.strip_prefix("/v3beta/"))?;
    PATHS.iter().find_map(|(service, methods)| {
        let (_, name) = methods.iter().find(|(known, _)| *known == path)?;
        DESCRIPTORS
            .get_service_by_name(service)?
            .methods()
            .find(|method| method.name() == *name)
    })
}

impl Http {
    pub(super) async fn gateway(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (parts, body) = request.into_parts();
        let method = method_at(parts.uri.path()).ok_or_else(|| Status::not_found("Not Found"))?;
        if parts.method != Method::POST {
            return Err(Status::unimplemented("Method Not Allowed"));
        }
        let count = if method.is_client_streaming() {
            MAX_MESSAGES
        } else {
            1
        };
        let mut messages = parse(&self.body_of(body).await?, &method.input(), count)?;
        if messages.is_empty() && !method.is_client_streaming() {
            messages.push(DynamicMessage::new(method.input()));
        }
        let origin = Origin {
            metadata: metadata_of(&parts.headers),
            extensions: parts.extensions,
        };
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        let mut client = tonic::client::Grpc::new(self.grpc.clone())
            .max_decoding_message_size(8 * MAX_MESSAGE_BYTES);
        let Ok(()) = client.ready().await;
        let request = origin.request(futures::stream::iter(messages));
        let path = path.try_into().expect("names are plain");
        let responses = client
            .streaming(request, path, DynamicCodec(method.output()))
            .await;
        let responses = responses.map(tonic::Response::into_inner);
        if !method.is_server_streaming() {
            return single_page(responses?).await;
        }
        let may_stay_silent = matches!(method.name(), "Observe" | "Watch");
        Ok(stream_page(responses, may_stay_silent).await)
    }
}

async fn single_page(mut responses: Streaming<DynamicMessage>) -> Result<Response<Body>, Status> {
    let Some(response) = responses.message().await? else {
        return Err(Status::internal("the call has no response"));
    };
    // The call counts as complete only with its trailers.
    responses.trailers().await?;
    let body = whole(render(&response)?);
    Ok(page(StatusCode::OK, "application/json", body))
}

/// A page with one line for each response.
async fn stream_page(
    responses: Result<Streaming<DynamicMessage>, Status>,
    may_stay_silent: bool,
) -> Response<Body> {
    let mut responses = match responses {
        Ok(responses) => responses.boxed(),
        Err(status) => futures::stream::iter([Err(status)]).boxed(),
    };
    // As in etcd, an error before the first message also sets the HTTP status.
    let first = if may_stay_silent {
        None
    } else {
        responses.next().await
    };
    let status = match &first {
        Some(Err(status)) => http_status(status.code()),
        _ => StatusCode::OK,
    };

    let responses = futures::stream::iter(first).chain(responses);
    let lines = responses.map(|response| {
        let line = match response.and_then(|response| render(&response)) {
            Ok(json) => [br#"{"result":"#, &json[..], b"}\n"].concat(),
            Err(status) => format!("{}\n", stream_error(&status)).into_bytes(),
        };
        Ok::<_, Status>(Frame::data(Bytes::from(line)))
    });
    let body = Body::new(StreamBody::new(lines));
    page(status, "application/json", body)
}

/// Reads up to `count` messages. Unknown fields are ignored.
fn parse(
    body: &[u8],
    descriptor: &MessageDescriptor,
    count: usize,
) -> Result<Vec<DynamicMessage>, Status> {
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    let values = serde_json::Deserializer::from_slice(body)
        .into_iter::<Value>()
        .take(count + 1);
    let messages = values.map(|value| {
        DynamicMessage::deserialize_with_options(descriptor.clone(), value?, &options)
    });
    let wrong = |why: &dyn std::fmt::Display| {
        Status::invalid_argument(format!("the body is no {}: {why}", descriptor.name()))
    };
    let messages: Vec<_> = messages
        .collect::<Result<_, _>>()
        .map_err(|error| wrong(&error))?;
    if messages.len() > count {
        Err(wrong(&format_args!("it has more messages than {count}")))
    } else {
        Ok(messages)
    }
}

fn render(message: &DynamicMessage) -> Result<Vec<u8>, Status> {
    let mut serializer = serde_json::Serializer::new(Vec::new());
    let options = SerializeOptions::new().use_proto_field_name(true);
    message
        .serialize_with_options(&mut serializer, &options)
        .map_err(|error| Status::internal(error.to_string()))?;
    Ok(serializer.into_inner())
}

/// The token, and the two headers `Grpc-Metadata-*` that mean something here.
pub(super) fn metadata_of(headers: &HeaderMap) -> MetadataMap {
    let passed = [
        ("authorization", "authorization"),
        ("grpc-metadata-token", "token"),
        ("grpc-metadata-hasleader", "hasleader"),
    ];
    let passed = passed
        .into_iter()
        .filter_map(|(from, to)| Some((HeaderName::from_static(to), headers.get(from)?.clone())));
    MetadataMap::from_headers(passed.collect())
}

/// An error as the gateway reports it. The field `error` is for the clients of etcd before 3.6.
#[must_use]
pub fn error_page(status: &Status) -> Response<Body> {
    let code = status.code() as i32;
    let message = status.message();
    json_page(
        http_status(status.code()),
        &json!({"error": message, "code": code, "message": message}),
    )
}

fn stream_error(status: &Status) -> Value {
    let code = status.code() as i32;
    let http = http_status(status.code());
    let message = status.message();
    let http_status = http.canonical_reason();
    json!({
        "error": {
            "code": code,
            "grpc_code": code,
            "http_code": http.as_u16(),
            "message": message,
            "http_status": http_status,
        },
    })
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}

/// Sends any message, and receives those of one type.
#[derive(Clone)]
struct DynamicCodec(MessageDescriptor);

impl Codec for DynamicCodec {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for DynamicCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(
        &mut self,
        message: DynamicMessage,
        buffer: &mut EncodeBuf<'_>,
    ) -> Result<(), Status> {
        message
            .encode(buffer)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for DynamicCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        DynamicMessage::decode(self.0.clone(), buffer)
            .map(Some)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use calamus_fuzz::Fuzz;

    use super::*;

    #[test]
    fn every_call_of_etcd_has_a_path() {
        let paths = PATHS.iter().flat_map(|(_, methods)| methods.iter());
        let served: Vec<_> = paths
            .map(|(path, _)| method_at(&format!("/v3/{path}")).expect(path))
            .collect();
        let all = DESCRIPTORS
            .services()
            .flat_map(|service| service.methods().collect::<Vec<_>>());
        let missing: Vec<_> = all
            .filter(|method| !served.contains(method))
            .map(|method| method.name().to_owned())
            .collect();
        assert_eq!(missing, ["RangeStream", "Step"]);
    }

    #[test]
    fn numbers_come_in_either_form_and_go_out_as_strings_without_zeros() {
        let put = method_at("/v3beta/kv/put").unwrap().input();
        let parsed = parse(
            br#"{"key": "YQ==", "lease": 7, "prevKv": false, "retry": 1} {"lease": "8"}"#,
            &put,
            2,
        )
        .unwrap();
        let rendered: Vec<_> = parsed
            .iter()
            .map(|message| String::from_utf8(render(message).unwrap()).unwrap())
            .collect();
        assert_eq!(
            rendered,
            [r#"{"key":"YQ==","lease":"7"}"#, r#"{"lease":"8"}"#]
        );
        for wrong in [&b"{} {}"[..], b"{\"key\": \"%\"}", b"[", &[b'['; 1000]] {
            assert_eq!(
                parse(wrong, &put, 1).unwrap_err().code(),
                Code::InvalidArgument
            );
        }
    }

    /// The parts are a path and a body. A parsed message is rendered as JSON that means the same.
    #[test]
    fn fuzz_etcd_gateway() {
        let samples = [
            r#"/v3/kv/txn<|>{"compare":[{"key":"YQ==","target":"MOD","mod_revision":"7"}],
            "success":[{"requestTxn":{"failure":[{"request_put":{"key":"YQ","lease":1}}]}}]}"#,
            r#"/v3/watch<|>{"create_request":{"key":"YQ==","filters":["NOPUT",1]}} {"cancel_request":{}}"#,
            r#"/v3beta/auth/user/add<|>{"name":"ann","options":{"no_password":true}}"#,
        ];
        let paths = PATHS.iter().flat_map(|(_, methods)| methods.iter());
        let fuzz = Fuzz::new(samples).words(paths.map(|(path, _)| path));
        fuzz.words(["null", "1e2"]).run_on_text(|input| {
            let [path, body] = calamus_fuzz::split_text(input).try_into().ok()?;
            let descriptor = method_at(path)?.input();
            for message in parse(body.as_bytes(), &descriptor, MAX_MESSAGES).ok()? {
                let again = parse(&render(&message).unwrap(), &descriptor, 1).unwrap();
                assert_eq!(again[0].encode_to_vec(), message.encode_to_vec());
            }
            Some(())
        });
    }
}
