//! The pages of a node with TLS and access control.

use calamus_client::Credentials;
use calamus_proto::v1::Privilege;
use tonic::body::Body;
use tonic::codegen::{Service, http};

use super::{PASSWORD, Secure, role};
use crate::common::free_address;
use crate::operate::get;

#[tokio::test]
async fn metrics_need_the_right_to_the_status_and_probes_need_nothing() {
    let probes = free_address();
    let mut secure = Secure::start(1, &["--metrics-listen", &probes]).await;
    let address = &secure.cluster.addresses()[0];
    assert_eq!(
        ["/livez", "/readyz", "/metrics", "/"].map(|path| get(address, path).0),
        [200, 200, 403, 403]
    );
    assert_eq!(get(&probes, "/metrics").0, 200);

    let watcher = secure.add(role("ops", None, &[Privilege::Status])).await;
    let writer = secure.add(role("app", Some("t"), &[])).await;
    let status = async |credentials: &Credentials, path: &str| {
        let mut channel = secure.channel(0, credentials);
        let headers = credentials
            .request(&channel, ())
            .await
            .unwrap()
            .into_parts()
            .0
            .into_headers();
        let mut request = http::Request::get(path).body(Body::empty()).unwrap();
        *request.headers_mut() = headers;
        // This header lets any user look for the leader, and must open nothing else.
        request
            .headers_mut()
            .insert(calamus_proto::ROUTING_METADATA, "1".parse().unwrap());
        std::future::poll_fn(|cx| channel.poll_ready(cx))
            .await
            .unwrap();
        channel.call(request).await.unwrap().status().as_u16()
    };
    let by_token = |user| secure.anonymous().with_password(user, PASSWORD);
    for (credentials, expected) in [
        (watcher, 200),
        (by_token("ops"), 200),
        (writer, 403),
        (by_token("app"), 403),
        (secure.anonymous(), 403),
    ] {
        assert_eq!(
            [
                status(&credentials, "/metrics").await,
                status(&credentials, "/").await
            ],
            [expected, 200],
            "{credentials:?}"
        );
    }
    secure.end().await;
}
