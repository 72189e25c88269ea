//! A connection to etcd's API, of the cluster or of a running etcd.

use std::error::Error;
use std::time::{Duration, Instant};

use calamus_client::Credentials;
use calamus_commands::common::waits_for;
use calamus_host::failure::Failure;
use calamus_host::peer;
use calamus_proto::etcd::etcdserverpb::AuthenticateRequest;
use calamus_proto::etcd::etcdserverpb::auth_client::AuthClient;
use calamus_tls::Rejected;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::status::{is_auth_off, is_from_etcd, is_refusal, is_transient, wants_token};

/// For how long after its first failure a call to the cluster is tried again.
const CLUSTER_PATIENCE: Duration = Duration::from_secs(60);
/// The same for the etcd of `--from`.
const SOURCE_PATIENCE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(200);
const CONNECT: Duration = Duration::from_secs(5);
/// Calls have no time limit, because a snapshot can be of any size. Pings find a dead server. etcd
/// allows one in 5 s.
const PING: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Server {
    Cluster,
    Source,
}

/// Calls etcd's API. It connects, signs in, and tries again at the next address.
pub(super) struct Link {
    pub(super) server: Server,
    /// The first is in use.
    addresses: Vec<String>,
    credentials: Credentials,
    account: Option<AuthenticateRequest>,
    channel: Option<Channel>,
    token: Option<AsciiMetadataValue>,
}

impl Link {
    pub(super) fn new(
        server: Server,
        addresses: Vec<String>,
        credentials: Credentials,
        account: Option<AuthenticateRequest>,
    ) -> Link {
        Link {
            server,
            addresses,
            credentials,
            account,
            channel: None,
            token: None,
        }
    }

    /// Makes a call that may be repeated. `send` gets an empty request with the credentials.
    pub(super) async fn call<T>(
        &mut self,
        send: impl AsyncFn(Channel, Request<()>) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let patience = if self.server == Server::Cluster {
            CLUSTER_PATIENCE
        } else {
            SOURCE_PATIENCE
        };
        let mut first_failure = None;
        let mut has_told = false;
        let mut has_signed_in_again = false;
        loop {
            let answer = match self.prepare().await {
                Ok((channel, request)) => send(channel, request).await,
                Err(status) => Err(status),
            };
            let status = match answer {
                Ok(answer) => return Ok(answer),
                Err(status) => status,
            };

            self.channel = None;
            if self.account.is_some() && wants_token(&status) && !has_signed_in_again {
                has_signed_in_again = true;
                continue;
            }

            let waited = first_failure.get_or_insert_with(Instant::now).elapsed();
            if !is_transient(&status) || waited >= patience {
                return Err(status);
            }
            if waited >= Duration::from_secs(2) && !has_told {
                has_told = true;
                waits_for(
                    self.explain(&status),
                    &format!("this command keeps trying for {} s", patience.as_secs()),
                );
            }
            has_signed_in_again = false;
            self.addresses.rotate_left(1);
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// A new connection gets a new token.
    async fn prepare(&mut self) -> Result<(Channel, Request<()>), Status> {
        let channel = match &self.channel {
            Some(channel) => channel.clone(),
            None => {
                let channel = self.connect().await?;
                self.token = self.sign_in(&channel).await?;
                self.channel.insert(channel).clone()
            }
        };
        let mut request = self.credentials.request(&channel, ()).await?;
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok((channel, request))
    }

    async fn connect(&self) -> Result<Channel, Status> {
        let endpoint =
            tonic::transport::Endpoint::from_shared(format!("http://{}", self.addresses[0]));
        let endpoint =
            endpoint.map_err(|error| Status::invalid_argument(peer::innermost(&error)))?;
        let endpoint = endpoint
            .tcp_nodelay(true)
            .http2_keep_alive_interval(PING)
            .keep_alive_timeout(PING * 2);
        let connected =
            tokio::time::timeout(CONNECT, self.credentials.dialer().connect(endpoint)).await;
        let connected = connected.map_err(|_| Status::unavailable("no connection in time"))?;
        connected.map_err(|error| {
            let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
            let is_rejected = causes.any(|cause| cause.is::<Rejected>());
            let code = if is_rejected {
                Code::Unauthenticated
            } else {
                Code::Unavailable
            };
            Status::new(code, peer::innermost(&error))
        })
    }

    /// `None` without an account, or if authentication is off.
    async fn sign_in(&self, channel: &Channel) -> Result<Option<AsciiMetadataValue>, Status> {
        let Some(account) = self.account.clone() else {
            return Ok(None);
        };
        let token = match AuthClient::new(channel.clone()).authenticate(account).await {
            Ok(answer) => answer.into_inner().token,
            Err(status) if is_auth_off(&status) => return Ok(None),
            Err(status) => return Err(status),
        };
        let token = token.parse::<AsciiMetadataValue>();
        let mut token = token.map_err(|_| Status::internal("the server sent a malformed token"))?;
        token.set_sensitive(true);
        Ok(Some(token))
    }

    fn explain(&self, status: &Status) -> String {
        let why = status
            .source()
            .map_or_else(|| status.message().to_owned(), peer::innermost);
        format!("{}: {why}", self.addresses[0])
    }

    pub(super) fn failure(&self, what: &str, status: &Status) -> Failure {
        let next = match self.server {
            Server::Cluster if status.code() == Code::Unimplemented => {
                "start every node with --etcd"
            }
            Server::Cluster if is_refusal(status) => {
                "sign in as a user with the role root: see --etcd-user, --user and --certs"
            }
            Server::Cluster if is_transient(status) => "`calamus cluster status` shows the nodes",
            Server::Cluster => "",
            Server::Source if is_refusal(status) => {
                "check --from-ca, and that --from-user or --from-cert has the role root"
            }
            Server::Source if is_from_etcd(status) && is_transient(status) => {
                "restore etcd's quorum; or import a file from `etcdctl snapshot save`, which may \
                 lack the last writes"
            }
            Server::Source => {
                "check that --from is a client URL of etcd, and whether it needs https and \
                 --from-cert"
            }
        };
        Failure::new(what, self.explain(status), next)
    }
}
