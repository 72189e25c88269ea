//! TLS and sign-in.
//!
//! A client with a password signs in on its first connection. From half of the token's lifetime on,
//! the next call starts a renewal in the background, so calls wait only if the token has run out or
//! a node has rejected it.

use std::fmt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use calamus_proto::v1::auth_client::AuthClient;
use calamus_proto::v1::{ErrorDetail, SignInRequest, StreamError};
use calamus_proto::{DEFAULT_DATABASE, TOKEN_METADATA};
use calamus_tls::{Dialer, FileError, Files, Role, Tls};
use tokio::time::{Instant, timeout};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::model::options::MAX_TIMEOUT;

/// The time limit of one sign-in. Other connections wait for it.
const SIGN_IN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a wrong password is not tried again, and how often a failing renewal is.
const PAUSE: Duration = Duration::from_secs(1);

/// How a client secures its connections and identifies itself to one cluster. The default is
/// neither.
///
/// ```no_run
/// # async fn connect(password: String) -> Result<(), Box<dyn std::error::Error>> {
/// use calamus_client::{Client, Credentials, Options, TlsFiles};
///
/// let by_certificate = Credentials::from_dir("certs/app")?;
/// let files = TlsFiles::trusting("certs/ca.crt");
/// let by_password = Credentials::from_files(files)?.with_password("ann", password);
/// let client = Client::connect_as(["db1.example:7001"], Options::default(), by_password).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    dialer: Dialer,
    account: Option<Arc<Account>>,
}

impl Credentials {
    /// Uses TLS with the files in a directory: `ca.crt` and, if they exist, `tls.crt` and
    /// `tls.key`.
    ///
    /// # Errors
    /// As [`Self::from_files`].
    pub fn from_dir(dir: impl AsRef<Path>) -> Result<Credentials, FileError> {
        Credentials::from_files(Files::in_dir(dir))
    }

    /// Uses TLS with these files. Each new connection reads them again, so renewed ones need no
    /// restart.
    ///
    /// # Errors
    /// If a file is unreadable or malformed, the certificate has expired, or the key belongs to
    /// another one.
    pub fn from_files(files: Files) -> Result<Credentials, FileError> {
        if let Some(warning) = files.key().and_then(calamus_tls::files::exposure) {
            tracing::warn!("{warning}");
        }
        Ok(Dialer::new(Tls::load(files, Role::Client)?).into())
    }

    /// Signs in with a password, and renews the token. Without TLS, connecting fails and the
    /// password is not sent.
    #[must_use]
    pub fn with_password(
        self,
        user: impl Into<String>,
        password: impl Into<String>,
    ) -> Credentials {
        let request = SignInRequest {
            user: user.into(),
            password: password.into(),
        };
        Credentials {
            account: Some(Account::signed_out(request)),
            ..self
        }
    }

    /// Chooses the database of all calls. Each database has its own users, so these credentials
    /// sign in there, and share no token with their earlier clones.
    ///
    /// Connecting fails at once if the name is malformed or unknown: see
    /// [`crate::ConnectError::is_no_such_database`].
    #[must_use]
    pub fn for_database(self, name: &str) -> Credentials {
        let dialer = if name == DEFAULT_DATABASE {
            self.dialer.for_default_database()
        } else {
            self.dialer.for_database(name)
        };
        let request = self.account.map(|account| account.request.clone());
        Credentials {
            dialer,
            account: request.map(Account::signed_out),
        }
    }

    /// The name of the chosen database; `None` for `default`.
    #[must_use]
    pub fn database(&self) -> Option<&str> {
        self.dialer.database()
    }

    /// Opens channels for calls with the generated gRPC clients.
    #[must_use]
    pub fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// Wraps a message for a generated gRPC client. Signs in through `channel` if that is due.
    ///
    /// # Errors
    /// If the sign-in fails.
    pub async fn request<T>(&self, channel: &Channel, message: T) -> Result<Request<T>, Status> {
        self.sign_in_if_due(channel).await?;
        let mut request = Request::new(message);
        self.attach_token(&mut request);
        Ok(request)
    }

    pub(crate) fn attach_token<T>(&self, request: &mut Request<T>) {
        let Some(account) = &self.account else {
            return;
        };
        let token = account.token().clone();
        if let Some(token) = token {
            request.metadata_mut().insert(TOKEN_METADATA, token.header);
        }
    }

    /// Whether a call can go ahead without [`Self::sign_in_if_due`].
    pub(crate) fn is_fresh(&self) -> bool {
        let Some(account) = &self.account else {
            return true;
        };
        let token = account.token();
        token.as_ref().is_some_and(|token| !token.is_due())
    }

    /// Drops a token that a node has rejected.
    pub(crate) fn forget_token(&self) {
        if let Some(account) = &self.account {
            *account.token() = None;
        }
    }

    #[calamus_proto::compiled_once]
    pub(crate) async fn sign_in_if_due(&self, channel: &Channel) -> Result<(), Status> {
        let Some(account) = &self.account else {
            return Ok(());
        };
        if !self.dialer.is_secure() {
            return Err(tls_required());
        }

        let (old, is_usable) = match &mut *account.token() {
            Some(token) if !token.is_due() => return Ok(()),
            Some(token) => {
                let now = Instant::now();
                token.renew_at = token.usable_until.min(now + PAUSE);
                (Some(token.header.clone()), now < token.usable_until)
            }
            None => (None, false),
        };

        // A task, so that a caller with a short time limit does not abandon the sign-in again and
        // again.
        let signing_in = tokio::spawn(account.clone().replace_token(old, channel.clone()));
        if is_usable {
            return Ok(());
        }
        signing_in
            .await
            .unwrap_or_else(|_| Err(Status::unavailable("the runtime has shut down")))
    }
}

fn tls_required() -> Status {
    let detail = ErrorDetail {
        reason: "tls_required".to_owned(),
        message: "a password needs TLS; add the cluster's ca.crt".into(),
        ..ErrorDetail::default()
    };
    let error = StreamError {
        code: Code::Unauthenticated.into(),
        detail: Some(detail),
    };
    error.into()
}

impl From<Dialer> for Credentials {
    fn from(dialer: Dialer) -> Credentials {
        Credentials {
            dialer,
            account: None,
        }
    }
}

struct Account {
    request: SignInRequest,
    token: Mutex<Option<Token>>,
    /// The last refusal of the password, and its time. Locked during a sign-in.
    refusal: tokio::sync::Mutex<Option<(Status, Instant)>>,
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.request.user.fmt(f)
    }
}

#[derive(Clone)]
struct Token {
    header: AsciiMetadataValue,
    renew_at: Instant,
    /// A little before it expires.
    usable_until: Instant,
}

impl Token {
    fn is_due(&self) -> bool {
        Instant::now() >= self.renew_at
    }
}

impl Account {
    fn signed_out(request: SignInRequest) -> Arc<Account> {
        Arc::new(Account {
            request,
            token: Mutex::default(),
            refusal: tokio::sync::Mutex::default(),
        })
    }

    fn token(&self) -> MutexGuard<'_, Option<Token>> {
        self.token.lock().expect("no panic while held")
    }

    /// Signs in, unless a concurrent call has replaced the token `old` meanwhile.
    async fn replace_token(
        self: Arc<Self>,
        old: Option<AsciiMetadataValue>,
        channel: Channel,
    ) -> Result<(), Status> {
        let mut refusal = self.refusal.lock().await;
        let is_replaced = self
            .token()
            .as_ref()
            .is_some_and(|token| Some(&token.header) != old.as_ref());
        if is_replaced {
            return Ok(());
        }
        if let Some((status, at)) = refusal.as_ref()
            && at.elapsed() < PAUSE
        {
            return Err(status.clone());
        }

        let began = Instant::now();
        let mut client = AuthClient::new(channel);
        let answer = timeout(SIGN_IN_TIMEOUT, client.sign_in(self.request.clone())).await;
        let answer =
            answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("the sign-in got no answer")));
        let answer = match answer {
            Ok(response) => response.into_inner(),
            Err(status) => {
                *refusal = if status.code() == Code::Unauthenticated {
                    Some((status.clone(), Instant::now()))
                } else {
                    None
                };
                return Err(status);
            }
        };

        let header = format!("Bearer {}", answer.token).parse::<AsciiMetadataValue>();
        let mut header = header.map_err(|_| Status::internal("the node sent a malformed token"))?;
        header.set_sensitive(true);
        let lifetime = Duration::from_millis(answer.lifetime_ms).min(MAX_TIMEOUT);
        *self.token() = Some(Token {
            header,
            renew_at: began + lifetime / 2,
            usable_until: began + lifetime / 10 * 9,
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_stays_with_its_database() {
        let default = Credentials::default().with_password("ann", "open sesame");
        let later = Instant::now() + MAX_TIMEOUT;
        *default.account.as_ref().unwrap().token() = Some(Token {
            header: AsciiMetadataValue::from_static("Bearer 1"),
            renew_at: later,
            usable_until: later,
        });
        let shop = default.clone().for_database("shop");
        assert!(default.is_fresh() && !shop.is_fresh());
    }

    #[tokio::test]
    async fn a_password_is_neither_printed_nor_sent_without_tls() {
        let credentials = Credentials::default().with_password("ann", "open sesame");
        assert!(!format!("{credentials:?}").contains("sesame"));
        let node = crate::scripted_test::cluster(1);
        let refused =
            crate::Client::connect_as([&node[0].address], Default::default(), credentials)
                .await
                .unwrap_err();
        assert!(
            refused.is_refusal() && refused.to_string().contains("a password needs TLS"),
            "{refused}"
        );
    }
}
