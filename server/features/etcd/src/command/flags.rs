//! The flags that say how to reach the cluster or a running etcd, and how to sign in there.

use std::path::{Path, PathBuf};

use calamus_client::{Credentials, Options};
use calamus_commands::common::ClientArgs;
use calamus_commands::credentials::{CredentialFlags, act_as, given_password, prompt};
use calamus_host::config::Endpoint;
use calamus_host::failure::{Exit, Failure};
use calamus_proto::etcd::etcdserverpb::AuthenticateRequest;
use calamus_tls::{Dialer, Files, Role, Tls};
use clap::Args;

use super::link::{Link, Server};

#[derive(Debug, Args)]
pub(super) struct ClusterFlags {
    #[command(flatten)]
    pub(super) client: ClientArgs,
    #[command(flatten)]
    credentials: CredentialFlags,
    /// Sign in to the cluster through etcd's API as this user, also without TLS. By default,
    /// --user.
    ///
    /// The password comes from --etcd-password-file, the variable CALAMUS_ETCD_PASSWORD, or a
    /// prompt.
    #[arg(long, help_heading = "Security", value_name = "NAME")]
    etcd_user: Option<String>,
    /// The file whose first line is the password of --etcd-user.
    #[arg(
        long,
        requires = "etcd_user",
        help_heading = "Security",
        value_name = "FILE"
    )]
    etcd_password_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(super) struct SourceFlags {
    /// Instead of FILE: take a snapshot from the etcd at http://HOST:PORT or https://HOST:PORT. It
    /// needs space in TMPDIR.
    #[arg(long, value_parser = source_url, help_heading = "A running etcd", value_name = "URL")]
    from: Option<SourceUrl>,
    /// Trust the authorities in this PEM file. An https URL needs it.
    #[arg(long, help_heading = "A running etcd", value_name = "FILE")]
    from_ca: Option<PathBuf>,
    /// The certificate to present to etcd.
    #[arg(
        long,
        requires_all = ["from_ca", "from_key"],
        help_heading = "A running etcd",
        value_name = "FILE"
    )]
    from_cert: Option<PathBuf>,
    /// The key of --from-cert.
    #[arg(
        long,
        requires = "from_cert",
        help_heading = "A running etcd",
        value_name = "FILE"
    )]
    from_key: Option<PathBuf>,
    /// Sign in to etcd as this user, who needs the role root.
    ///
    /// The password comes from --from-password-file, the variable CALAMUS_FROM_PASSWORD, or a
    /// prompt.
    #[arg(long, help_heading = "A running etcd", value_name = "NAME")]
    from_user: Option<String>,
    /// The file whose first line is the password of --from-user.
    #[arg(
        long,
        requires = "from_user",
        help_heading = "A running etcd",
        value_name = "FILE"
    )]
    from_password_file: Option<PathBuf>,
}

#[derive(Clone, Debug)]
struct SourceUrl {
    address: Endpoint,
    /// `None` without a scheme.
    has_tls: Option<bool>,
}

fn source_url(text: &str) -> Result<SourceUrl, String> {
    match text.trim().split_once("://") {
        Some(("https", rest)) => Ok(SourceUrl {
            address: rest.parse()?,
            has_tls: Some(true),
        }),
        other => Ok(SourceUrl {
            address: text.parse()?,
            has_tls: other.map(|_| false),
        }),
    }
}

/// The name and password for `Auth.Authenticate`. `flag` is `etcd` or `from`, as in `--etcd-user`.
fn account(
    flag: &str,
    user: Option<&str>,
    file: Option<&Path>,
) -> Result<Option<AuthenticateRequest>, Failure> {
    let Some(name) = user else { return Ok(None) };
    let variable = format!("CALAMUS_{}_PASSWORD", flag.to_uppercase());
    let next = format!("pass --{flag}-password-file FILE, or set {variable}");
    let password = match given_password(file, &variable)? {
        Some(password) => password,
        None => prompt(&format!("Password of {name} (--{flag}-user): "), &next)?,
    };
    Ok(Some(AuthenticateRequest {
        name: name.to_owned(),
        password,
    }))
}

impl ClusterFlags {
    pub(super) async fn link(&self) -> Result<Link, Failure> {
        let mut credentials = Credentials::from(self.credentials.dialer()?);
        let mut account = account(
            "etcd",
            self.etcd_user.as_deref(),
            self.etcd_password_file.as_deref(),
        )?;
        if let Some((name, password)) = self.credentials.account()? {
            credentials = credentials.with_password(&name, &password);
            account = account.or(Some(AuthenticateRequest { name, password }));
        }
        act_as(credentials.clone());

        let topology = self.client.connect(Options::default()).await?.topology();
        let given = self.client.endpoints.iter().map(ToString::to_string);
        let addresses = given
            .chain(topology.nodes.into_iter().map(|node| node.address))
            .collect();
        Ok(Link::new(Server::Cluster, addresses, credentials, account))
    }
}

impl SourceFlags {
    /// `None` without `--from`.
    pub(super) fn link(&self) -> Result<Option<Link>, Failure> {
        let Some(url) = &self.from else {
            return Ok(None);
        };
        let unfit = |why, next| {
            Failure::new("the flags do not fit --from", why, next).with_exit(Exit::Usage)
        };
        let dialer = match (&self.from_ca, url.has_tls) {
            (None, Some(true)) => {
                return Err(unfit(
                    "there is no authority to trust",
                    "add --from-ca FILE",
                ));
            }
            (Some(_), Some(false)) => {
                return Err(unfit(
                    "--from-ca is for TLS",
                    "use https://, or leave it out",
                ));
            }
            (None, _) => Dialer::default(),
            (Some(authorities), _) => {
                let mut files = Files::trusting(authorities);
                if let (Some(certificate), Some(key)) = (&self.from_cert, &self.from_key) {
                    files = files.presenting(certificate, key);
                }
                Dialer::new(Tls::load(files, Role::Client)?)
            }
        };
        let account = account(
            "from",
            self.from_user.as_deref(),
            self.from_password_file.as_deref(),
        )?;
        let addresses = vec![url.address.to_string()];
        let credentials = dialer.into();
        Ok(Some(Link::new(
            Server::Source,
            addresses,
            credentials,
            account,
        )))
    }
}
