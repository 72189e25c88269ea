//! The few calls that the job makes to Kubernetes' API, with the token of its pod.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use calamus_tls::rustls::crypto::ring;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Certificate, Client, Method, StatusCode};
use serde_json::{Value, json};

use crate::variable;

const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const CALL_LIMIT: Duration = Duration::from_secs(30);

pub struct Kubernetes {
    client: Client,
    /// The scheme and the address.
    server: String,
    namespace: String,
}

impl Kubernetes {
    pub fn connect(namespace: &str) -> Result<Kubernetes> {
        #[allow(
            deprecated,
            reason = "rustls warns that `ring` has no post-quantum key exchange"
        )]
        #[expect(deprecated, reason = "`ring` has no post-quantum key exchange")]
        let _ = ring::default_provider().install_default();
        let authorities = fs::read(format!("{ACCOUNT}/ca.crt"));
        let authorities = authorities.context("the pod has no service account")?;
        let client = Client::builder()
            .tls_certs_only(Certificate::from_pem_bundle(&authorities)?)
            .timeout(CALL_LIMIT)
            .no_proxy()
            .build()?;
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port: u16 = variable("KUBERNETES_SERVICE_PORT")?.parse()?;
        let server = match host.parse::<IpAddr>() {
            Ok(address) => format!("https://{}", SocketAddr::new(address, port)),
            Err(_) => format!("https://{host}:{port}"),
        };
        Ok(Kubernetes {
            client,
            server,
            namespace: namespace.to_owned(),
        })
    }

    /// `path` is like `secrets/NAME`. Returns `None` if the object does not exist.
    pub async fn get(&self, path: &str) -> Result<Option<Value>> {
        self.call(Method::GET, path, None).await
    }

    /// Creates an object in `collection`, or replaces the version that is `read`. It fails if another
    /// writer has come between.
    pub async fn put(&self, collection: &str, read: Option<&Value>, new: Value) -> Result<()> {
        let Some(read) = read else {
            return self.change(Method::POST, collection, new).await;
        };
        let mut changed = read.clone();
        changed["data"] = new["data"].clone();
        let name = new["metadata"]["name"].as_str().unwrap_or_default();
        let path = format!("{collection}/{name}");
        self.change(Method::PUT, &path, changed).await
    }

    pub async fn scale(&self, set: &str, replicas: usize) -> Result<()> {
        let path = format!("statefulsets/{set}/scale");
        let patch = json!({"spec": {"replicas": replicas}});
        self.change(Method::PATCH, &path, patch).await
    }

    /// Deletes this pod, and never a later one of the same name.
    pub async fn delete_pod(&self, name: &str, uid: &str) -> Result<()> {
        let path = format!("pods/{name}");
        let options = json!({"preconditions": {"uid": uid}});
        self.change(Method::DELETE, &path, options).await
    }

    async fn change(&self, method: Method, path: &str, body: Value) -> Result<()> {
        let answer = self.call(method, path, Some(body)).await?;
        answer.with_context(|| format!("{path} does not exist"))?;
        Ok(())
    }

    async fn call(&self, method: Method, path: &str, body: Option<Value>) -> Result<Option<Value>> {
        let group = if path.starts_with("statefulsets") {
            "apis/apps/v1"
        } else {
            "api/v1"
        };
        let kind = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let url = format!(
            "{}/{group}/namespaces/{}/{path}",
            self.server, self.namespace
        );
        // The kubelet replaces the token from time to time.
        let token = fs::read_to_string(format!("{ACCOUNT}/token"))?;
        let mut request = self.client.request(method, url).bearer_auth(token.trim());
        if let Some(body) = body {
            request = request.header(CONTENT_TYPE, kind).body(body.to_string());
        }

        let response = request.send().await?;
        let status = response.status();
        let answer = response.bytes().await?;
        if status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        if !status.is_success() {
            let found: Value = serde_json::from_slice(&answer).unwrap_or_default();
            bail!(
                "Kubernetes answers {status} for {path}: {}",
                found["message"]
            );
        }
        Ok(Some(serde_json::from_slice(&answer)?))
    }
}
