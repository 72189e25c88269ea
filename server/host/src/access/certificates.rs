//! This node's certificate files: the checks at the start, taking up changes, and warnings before
//! they expire.

use std::time::{Duration, Instant};

use calamus_engine::replica::Engine;
use calamus_tls::{FileError, Material, RENEW, Tls};
use rustix::process::{Resource, Rlimit, setrlimit};
use tracing::{info, warn};

use super::policy::Policy;
use super::ports::{PortRules, Ports};
use crate::config::{Endpoint, ServeConfig};
use crate::failure::Failure;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const WARN_INTERVAL: Duration = Duration::from_secs(86_400);

/// Reads the files, before the node's directory is touched.
pub fn load(config: &ServeConfig) -> Result<Ports, Failure> {
    let ports = Ports::load(config)?;
    if ports.has_tls() {
        // A core file would hold the key, tokens and passwords.
        let no_core = Rlimit {
            current: Some(0),
            maximum: Some(0),
        };
        let _ = setrlimit(Resource::Core, no_core);
    }
    if let PortRules::Marked(tls) = &*ports.own {
        // A wildcard has a better error of its own.
        let address = config
            .advertise
            .as_ref()
            .or(config.listen.as_ref())
            .map(Endpoint::host);
        let host = address.filter(|host| !["0.0.0.0", "[::]"].contains(host));
        tls.current().check_fits(config.name.as_deref(), host)?;
    }
    Ok(ports)
}

fn check_fits(material: &Material, engine: &Engine) -> Result<(), FileError> {
    let identity = engine.identity();
    let host = identity.advertise.rsplit_once(':').map(|(host, _)| host);
    material.check_fits(Some(&identity.name), host)
}

/// Checks the flags against the open database. Its peers' service would let any plain connection
/// past access control.
pub fn check(ports: &Ports, engine: &Engine, config: &ServeConfig) -> Result<(), Failure> {
    if let PortRules::Marked(tls) = &*ports.own {
        check_fits(&tls.current(), engine)?;
    }
    // If the policy is damaged, the node must start to be repaired.
    let policy = || Policy::read_unless(&engine.read(), 0).ok().flatten();
    let trusts_all = ports.identifying_tls().is_none() || config.security.allow_plain;
    if trusts_all && policy().is_some_and(|policy| policy.is_enabled()) {
        return Err(must_require_tls());
    }
    Ok(())
}

pub(super) fn must_require_tls() -> Failure {
    Failure::new(
        "this node must require TLS",
        "access control is on in its database",
        "start it with --certs DIR and without --allow-plain; `calamus pki init` creates \
         certificates, and a node's own can manage users",
    )
}

/// The background task that takes up changed files, and calls `changed` after each time.
pub async fn keep_current(ports: &Ports, engine: &Engine, changed: impl Fn()) -> ! {
    // Without --certs, the node takes any certificate as its own. The other side's handshake says
    // if it is wrong.
    let must_fit = match *ports.own {
        PortRules::Marked(_) => Some(engine),
        _ => None,
    };
    tokio::select! {
        never = follow(ports.own.tls(), must_fit, &changed) => never,
        never = follow(ports.client_tls.as_ref(), None, &changed) => never,
    }
}

/// Follows one set of files. With `must_fit`, it takes up only a certificate that names that node
/// and its host.
async fn follow(tls: Option<&Tls>, must_fit: Option<&Engine>, changed: &impl Fn()) -> ! {
    let Some(tls) = tls else {
        std::future::pending::<!>().await;
    };
    let mut warned_at = None::<Instant>;
    let mut last_error = None;
    let mut repeats = 0;
    loop {
        if warned_at.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            warn_about(&tls.current());
            warned_at = Some(Instant::now());
        }
        tokio::time::sleep(POLL_INTERVAL).await;

        let files = tls.clone();
        let engine = must_fit.cloned();
        let check = move |new: &Material| match engine {
            Some(engine) => check_fits(new, &engine),
            None => Ok(()),
        };
        let reload = tokio::task::spawn_blocking(move || files.reload(check));
        let reloaded = reload.await.unwrap_or(Ok(false));
        if reloaded == Ok(true) {
            let material = tls.current();
            let expiry = material
                .certificate()
                .map(calamus_tls::Certificate::expiry)
                .unwrap_or_default();
            info!("took up the changed TLS files; the certificate {expiry}");
            changed();
            warned_at = None;
        }

        // Files are copied one by one, so only an error that stays is worth a line.
        let error = reloaded.err();
        repeats = if error == last_error {
            repeats + 1_u64
        } else {
            0
        };
        if repeats == 2
            && let Some(error) = &error
        {
            warn!("keeping the earlier TLS files: {error}");
        }
        last_error = error;
    }
}

fn warn_about(material: &Material) {
    for warning in material
        .files()
        .keys()
        .filter_map(calamus_tls::files::exposure)
    {
        warn!("{warning}");
    }
    if let Some(first) = material.first_to_renew()
        && first.needs_renewal()
    {
        let is_self_signed =
            material.certificate() == Some(first) && first.issuer == first.holder.name();
        let next = if is_self_signed {
            "replace it; if the node has made it, remove it and restart"
        } else {
            RENEW
        };
        warn!(
            "the certificate of {} {}; {next}",
            first.holder,
            first.expiry()
        );
    }
}
