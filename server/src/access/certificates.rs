//! This node's certificate files: the checks at the start, taking up changes, and warnings before they expire.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_engine::replica::Engine;
use calamus_tls::{Dialer, FileError, Material, Role, Tls};
use rustix::process::{Resource, Rlimit, setrlimit};
use tracing::{info, warn};

use super::policy::Policy;
use crate::config::{Endpoint, ServeConfig};
use crate::failure::{Exit, Failure};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const WARN_INTERVAL: Duration = Duration::from_secs(86_400);

/// Reads the files, before the node's directory is touched.
pub fn load(config: &ServeConfig) -> Result<Option<Tls>, Failure> {
    let Some(files) = config.security.certificates.files()? else {
        let wrong = Failure::new("--allow-plain needs certificates", "it permits both", "add --certs DIR, or omit it");
        return if config.security.allow_plain { Err(wrong.with_exit(Exit::Usage)) } else { Ok(None) };
    };
    // A core file would hold the key, tokens and passwords.
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
    let tls = Tls::load(files, Role::Node)?;
    // A wildcard has a better error of its own.
    let address = config.advertise.as_ref().or(config.listen.as_ref()).map(Endpoint::host);
    tls.current().check_fits(config.name.as_deref(), address.filter(|host| !["0.0.0.0", "[::]"].contains(host)))?;
    Ok(Some(tls))
}

/// How this node connects to its peers.
pub fn dialer(tls: Option<&Tls>, config: &ServeConfig) -> Dialer {
    let dialer = tls.cloned().map(Dialer::new).unwrap_or_default();
    if config.security.allow_plain { dialer.or_plain() } else { dialer }
}

fn check_fits(material: &Material, engine: &Engine) -> Result<(), FileError> {
    let identity = engine.identity();
    material.check_fits(Some(&identity.name), identity.advertise.rsplit_once(':').map(|(host, _)| host))
}

/// Checks the flags against the open database. Its peers' service would let any plain connection past access control.
pub fn check(tls: Option<&Tls>, engine: &Engine, config: &ServeConfig) -> Result<(), Failure> {
    if let Some(tls) = tls {
        check_fits(&tls.current(), engine)?;
    }
    // If the policy is damaged, the node must start to be repaired.
    let policy = || Policy::read_unless(&engine.read(), 0).ok().flatten();
    if (tls.is_none() || config.security.allow_plain) && policy().is_some_and(|policy| policy.is_enabled()) {
        return Err(must_require_tls());
    }
    Ok(())
}

pub(super) fn must_require_tls() -> Failure {
    Failure::new(
        "this node must require TLS",
        "access control is on in its database",
        "start it with --certs DIR and without --allow-plain; `calamus pki init` creates certificates, and a node's own \
         can manage users",
    )
}

/// The background task that takes up changed files, and calls `changed` after each time.
pub async fn keep_current(tls: Option<&Tls>, engine: &Engine, changed: impl Fn(Arc<Material>)) -> Infallible {
    let Some(tls) = tls else { return std::future::pending().await };
    let (mut warned_at, mut last_error, mut repeats) = (None::<Instant>, None, 0);
    loop {
        if warned_at.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            warn_about(&tls.current());
            warned_at = Some(Instant::now());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let (files, engine) = (tls.clone(), engine.clone());
        let reload = tokio::task::spawn_blocking(move || files.reload(|new| check_fits(new, &engine)));
        let reloaded = reload.await.unwrap_or(Ok(false));
        if reloaded == Ok(true) {
            let material = tls.current();
            let expiry = material.certificate().map(calamus_tls::Certificate::expiry).unwrap_or_default();
            info!("took up the changed TLS files; the certificate {expiry}");
            changed(material);
            warned_at = None;
        }
        // Files are copied one by one, so only an error that stays is worth a line.
        let error = reloaded.err();
        repeats = if error == last_error { repeats + 1_u64 } else { 0 };
        if let Some(error) = error.as_ref().filter(|_| repeats == 2) {
            warn!("keeping the earlier TLS files: {error}");
        }
        last_error = error;
    }
}

fn warn_about(material: &Material) {
    if let Some(warning) = material.files().key().and_then(calamus_tls::files::exposure) {
        warn!("{warning}");
    }
    if let Some(first) = material.first_to_expire().filter(|first| first.expires_soon()) {
        warn!("the certificate of {} {}; see `calamus pki renew`", first.holder, first.expiry());
    }
}
