//! Finds the password in a request, and leaves the request whole for its database.

use std::io::Read;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use calamus_proto::v1::SignInRequest;
use calamus_replication::error::{TxnError, reason};
use flate2::read::GzDecoder;
use http_body_util::{BodyExt, Full, Limited};
use hyper::Request;
use hyper::header::CONTENT_TYPE;
use prost::Message;
use tonic::body::Body;

use crate::access::calls::ForeignApi;

/// The ends of the paths whose body has a password. The two calls have the same fields.
const SIGN_INS: [&str; 3] = [".Auth/SignIn", ".Auth/Authenticate", "/auth/authenticate"];
/// Enough for the longest name and password, even if JSON escapes each byte.
const BODY_BYTES: usize = 16 << 10;
const BODY_LIMIT: Duration = Duration::from_secs(10);
/// gRPC puts a flag for compression and a length before each message.
const HEADER_BYTES: usize = 5;

/// `api` is that of the request, if it is foreign. Fails if a sign-in is unreadable.
pub(super) async fn password_in(
    request: &mut Request<Body>,
    api: Option<&ForeignApi>,
) -> Result<Option<SignInRequest>, TxnError> {
    let is_sign_in = SIGN_INS
        .iter()
        .any(|end| request.uri().path().ends_with(end));
    let mut body = Bytes::new();
    if is_sign_in {
        let limited = Limited::new(std::mem::take(request.body_mut()), BODY_BYTES);
        let Ok(Ok(whole)) = tokio::time::timeout(BODY_LIMIT, limited.collect()).await else {
            return Err(unreadable());
        };
        body = whole.to_bytes();
        *request.body_mut() = Body::new(Full::new(body.clone()));
    }

    let path = request.uri().path();
    let headers = request.headers();
    let content_type = headers.get(CONTENT_TYPE);
    let is_text = content_type
        .is_some_and(|given| given.as_bytes().starts_with(b"application/grpc-web-text"));
    let password = match api.map(|api| &api.while_closed) {
        Some(rules) if (rules.has_page)(path) => (rules.password_in_page)(path, headers, &body),
        _ if is_text => in_text(&body),
        _ => in_call(&body),
    };
    if is_sign_in && password.is_none() {
        return Err(unreadable());
    }
    Ok(password)
}

fn in_call(body: &[u8]) -> Option<SignInRequest> {
    let (header, message) = body.split_at_checked(HEADER_BYTES)?;
    let is_compressed = header[0] != 0;
    if !is_compressed {
        return SignInRequest::decode(message).ok();
    }
    let mut plain = Vec::new();
    let mut decoder = GzDecoder::new(message).take(BODY_BYTES as u64);
    decoder.read_to_end(&mut plain).ok()?;
    SignInRequest::decode(&plain[..]).ok()
}

/// The text of gRPC-Web may be padded after any group of four characters.
fn in_text(body: &[u8]) -> Option<SignInRequest> {
    let mut binary = Vec::new();
    for group in body.chunks(4) {
        BASE64_STANDARD.decode_vec(group, &mut binary).ok()?;
    }
    in_call(&binary)
}

fn unreadable() -> TxnError {
    let text = "the sign-in is malformed, too long or incomplete; send one name and one password";
    TxnError::invalid(reason::BAD_CREDENTIALS, text)
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::read::GzEncoder;

    use super::*;

    #[tokio::test]
    async fn a_sign_in_is_read_in_each_encoding_and_stays_whole() {
        let plain = b"\0\0\0\0\x06\x0a\x01u\x12\x01p".to_vec();
        let (header, message) = plain.split_at(HEADER_BYTES);
        let text = [header, message]
            .map(|part| BASE64_STANDARD.encode(part))
            .concat();
        let mut compressed = vec![1, 0, 0, 0, 0];
        let mut encoder = GzEncoder::new(message, Compression::fast());
        compressed[4] = encoder.read_to_end(&mut compressed).unwrap() as u8;
        let too_long = [header, &message.repeat(BODY_BYTES)].concat();
        for (kind, body, is_readable) in [
            ("grpc", plain.clone(), true),
            ("grpc", compressed, true),
            ("grpc-web-text", text.into_bytes(), true),
            ("grpc", plain[..7].to_vec(), false),
            ("grpc", too_long, false),
        ] {
            let body = Bytes::from(body);
            let mut request = Request::post("/calamus.v1.Auth/SignIn")
                .header(CONTENT_TYPE, format!("application/{kind}"))
                .body(Body::new(Full::new(body.clone())))
                .unwrap();
            let found = password_in(&mut request, None).await;
            assert_eq!(found.is_ok(), is_readable, "{body:?}");
            if let Ok(found) = found {
                assert_eq!(found.unwrap().password, "p");
                assert_eq!(request.collect().await.unwrap().to_bytes(), body);
            }
        }
    }
}
