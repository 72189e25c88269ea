//! Opens gRPC channels to nodes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::codegen::BoxFuture;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};
use tower::Service;

use crate::certificate::Certificate;
use crate::choice;
use crate::host_name::server_name;
use crate::material::Tls;
use crate::path_prefix;
use crate::rules::Duty;
use crate::transport::{BoxError, Rejected, Transport, buffered};

/// Ends the wait for an answer from a machine that has died. Linux gives up after nine probes.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(10));

/// A further check of a server's trusted certificate. It returns the reason for a refusal.
pub type ServerCheck = Arc<dyn Fn(&Certificate) -> Result<(), String> + Send + Sync>;

/// How to connect to nodes. The default is without TLS.
#[derive(Clone, Debug, Default)]
pub struct Dialer {
    source: Option<Source>,
    falls_back: bool,
    uses_unix_sockets: bool,
    database: Option<Arc<str>>,
}

#[derive(Clone, Debug)]
enum Source {
    Files(Tls),
    Fixed(Arc<ClientConfig>),
}

impl PartialEq for Dialer {
    fn eq(&self, other: &Dialer) -> bool {
        let same_source = match (&self.source, &other.source) {
            (None, None) => true,
            (Some(Source::Files(one)), Some(Source::Files(other))) => one.is_same(other),
            (Some(Source::Fixed(one)), Some(Source::Fixed(other))) => Arc::ptr_eq(one, other),
            _ => false,
        };
        same_source
            && self.falls_back == other.falls_back
            && self.uses_unix_sockets == other.uses_unix_sockets
            && self.database == other.database
    }
}

impl Eq for Dialer {}

impl Dialer {
    /// Connects with TLS. A client reads its files again for each connection; a node calls
    /// [`Tls::reload`] itself.
    #[must_use]
    pub fn new(tls: Tls) -> Dialer {
        Dialer {
            source: Some(Source::Files(tls)),
            ..Dialer::default()
        }
    }

    /// Connects with the caller's own configuration.
    #[must_use]
    pub fn with_config(config: Arc<ClientConfig>) -> Dialer {
        Dialer {
            source: Some(Source::Fixed(config)),
            ..Dialer::default()
        }
    }

    /// Connects without TLS to a node that does not speak it. An attacker on the network can force
    /// that, so this is only for the time in which a cluster moves to TLS.
    #[must_use]
    pub fn or_plain(self) -> Dialer {
        Dialer {
            falls_back: true,
            ..self
        }
    }

    /// Takes each HOST:PORT as the name of a Unix socket in the working directory.
    #[cfg(unix)]
    #[must_use]
    pub fn over_unix_sockets(self) -> Dialer {
        Dialer {
            uses_unix_sockets: true,
            ..self
        }
    }

    /// Whether its addresses name files, and so must not be resolved.
    #[must_use]
    pub fn uses_unix_sockets(&self) -> bool {
        self.uses_unix_sockets
    }

    async fn socket(&self, address: &str) -> io::Result<Box<dyn Transport>> {
        #[cfg(unix)]
        if self.uses_unix_sockets {
            return Ok(Box::new(tokio::net::UnixStream::connect(address).await?));
        }
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        // Without it, the connection still works.
        let _ = SockRef::from(&socket).set_tcp_keepalive(&KEEPALIVE);
        Ok(Box::new(socket))
    }

    /// Makes every call on this dialer's channels go to the database with this name. Connecting
    /// fails if a node is too old to serve several databases.
    #[must_use]
    pub fn for_database(self, name: &str) -> Dialer {
        Dialer {
            database: Some(name.into()),
            ..self
        }
    }

    /// Undoes [`Self::for_database`].
    #[must_use]
    pub fn for_default_database(self) -> Dialer {
        Dialer {
            database: None,
            ..self
        }
    }

    /// The name that [`Self::for_database`] has set.
    #[must_use]
    pub fn database(&self) -> Option<&str> {
        self.database.as_deref()
    }

    /// Whether every connection has TLS.
    #[must_use]
    pub fn is_secure(&self) -> bool {
        self.source.is_some() && !self.falls_back
    }

    /// Connects to an endpoint whose URI is `http://HOST:PORT`.
    ///
    /// # Errors
    /// If the connection or the handshake fails. Nothing was sent.
    pub async fn connect(&self, endpoint: Endpoint) -> Result<Channel, tonic::transport::Error> {
        self.connect_checked(endpoint, None).await
    }

    /// As [`Self::connect`]. With TLS, each connection of the channel must also pass `check`.
    ///
    /// # Errors
    /// As [`Self::connect`], or if the check fails.
    pub async fn connect_checked(
        &self,
        endpoint: Endpoint,
        check: Option<ServerCheck>,
    ) -> Result<Channel, tonic::transport::Error> {
        self.connect_boxed(endpoint, check).await
    }

    /// Connects to `address` (HOST:PORT) for another protocol than gRPC.
    ///
    /// # Errors
    /// If the address is malformed, or the connection or the handshake fails.
    pub async fn open_stream(&self, address: &str) -> io::Result<Box<dyn Transport>> {
        let uri = Uri::try_from(format!("http://{address}")).map_err(io::Error::other)?;
        let connected = self.clone().dial(uri, None).await;
        connected.map(TokioIo::into_inner).map_err(io::Error::other)
    }

    /// Without the box, each crate that connects would compile HTTP/2 and TLS again.
    fn connect_boxed(
        &self,
        endpoint: Endpoint,
        check: Option<ServerCheck>,
    ) -> BoxFuture<Channel, tonic::transport::Error> {
        if *self == Dialer::default() {
            return Box::pin(async move { endpoint.connect().await });
        }
        let endpoint = self.with_origin(endpoint);
        let connector = self.connector(check);
        Box::pin(async move { endpoint.connect_with_connector(connector).await })
    }

    /// As [`Self::connect`], but the channel connects on first use.
    #[must_use]
    pub fn connect_lazy(&self, endpoint: Endpoint) -> Channel {
        if *self == Dialer::default() {
            return endpoint.connect_lazy();
        }
        self.with_origin(endpoint)
            .connect_with_connector_lazy(self.connector(None))
    }

    /// Makes requests name the scheme `https`. With it in the endpoint's own URI, tonic might add
    /// TLS a second time.
    fn with_origin(&self, endpoint: Endpoint) -> Endpoint {
        let address = endpoint.uri().authority();
        let origin: Option<Uri> =
            address.and_then(|address| format!("https://{address}").parse().ok());
        match origin {
            Some(origin) if self.is_secure() => endpoint.origin(origin),
            _ => endpoint,
        }
    }

    fn connector(
        &self,
        check: Option<ServerCheck>,
    ) -> impl Service<
        Uri,
        Response = Connected,
        Error = BoxError,
        Future = BoxFuture<Connected, BoxError>,
    > + use<> {
        let dialer = self.clone();
        tower::service_fn(move |uri| {
            Box::pin(dialer.clone().dial(uri, check.clone())) as BoxFuture<_, _>
        })
    }

    async fn dial(self, uri: Uri, check: Option<ServerCheck>) -> Result<Connected, BoxError> {
        let mut connection = self.open(&uri, check.clone()).await?;
        let Some(name) = &self.database else {
            return Ok(TokioIo::new(connection));
        };
        if choice::choose(&mut connection, name).await? {
            return Ok(TokioIo::new(connection));
        }
        drop(connection);
        if !path_prefix::can_name(name) {
            return Err(path_prefix::only_default());
        }

        let scheme = if self.is_secure() { "https" } else { "http" };
        let origin = format!("{scheme}://{}", address_in(&uri)).parse()?;
        let proxy = self.open(&uri, check).await?;
        let relayed = Box::pin(path_prefix::relay(proxy, origin, name)).await?;
        Ok(TokioIo::new(relayed))
    }

    async fn open(
        &self,
        uri: &Uri,
        check: Option<ServerCheck>,
    ) -> Result<Box<dyn Transport>, BoxError> {
        match self.source.clone() {
            Some(source) => dial_tls(uri, source, self, check).await,
            None => Ok(self.socket(address_in(uri)).await?),
        }
    }
}

type Connected = TokioIo<Box<dyn Transport>>;

impl Source {
    async fn config(self) -> Arc<ClientConfig> {
        let tls = match self {
            Source::Fixed(config) => return config,
            Source::Files(tls) => tls,
        };
        if tls.current().duty == Duty::Client {
            let files = tls.clone();
            let reloaded = tokio::task::spawn_blocking(move || files.reload(|_| Ok(()))).await;
            if let Ok(Err(error)) = reloaded {
                tracing::warn!(%error, "connecting with the earlier certificates");
            }
        }
        tls.current().client_config.clone()
    }
}

fn certificate_of(connection: &rustls::ClientConnection) -> Result<Certificate, Rejected> {
    let chain = connection.peer_certificates().unwrap_or_default();
    let parsed = chain.first().and_then(|der| Certificate::parse_holder(der));
    parsed.ok_or_else(|| Rejected("its certificate is malformed".to_owned()))
}

fn address_in(uri: &Uri) -> &str {
    uri.authority().map_or("", |address| address.as_str())
}

async fn dial_tls(
    uri: &Uri,
    source: Source,
    dialer: &Dialer,
    check: Option<ServerCheck>,
) -> Result<Box<dyn Transport>, BoxError> {
    let address = address_in(uri);
    let name = uri.host().and_then(server_name);
    let name =
        name.ok_or_else(|| Rejected(format!("no certificate can name the host of {address}")))?;
    let socket = buffered(dialer.socket(address).await?);
    let connector = TlsConnector::from(source.config().await);
    let error = match connector.connect(name, socket).await {
        Ok(stream) => {
            if let Some(check) = check {
                let (_, connection) = stream.get_ref();
                check(&certificate_of(connection)?).map_err(Rejected)?;
            }
            return Ok(Box::new(stream));
        }
        Err(error) => error,
    };

    let tls_error: Option<&rustls::Error> = error.get_ref().and_then(|inner| inner.downcast_ref());
    let why = match tls_error {
        Some(rustls::Error::InvalidMessage(_)) | None if dialer.falls_back => {
            return Ok(dialer.socket(address).await?);
        }
        Some(rustls::Error::InvalidMessage(_)) => {
            "it does not speak TLS; start that node with --certs, or connect without TLS".to_owned()
        }
        Some(rustls::Error::General(why)) => why.clone(),
        Some(other) => format!("the TLS handshake failed: {other}"),
        None => {
            let why = format!(
                "the connection ended in the TLS handshake ({error}); does the node have --certs?"
            );
            return Err(why.into());
        }
    };
    Err(Rejected(why).into())
}
