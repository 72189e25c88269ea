//! The answers to probes, which are the same on every port.
//!
//! A node that serves etcd's API has all of etcd's pages. Two of them, `/livez` and `/readyz`, are
//! also Calamus' own, with other words, and a node that does not vote is ready by them. Load
//! balancers rely on that. So these two keep Calamus' answer, unless the request has a parameter of
//! etcd's or the node runs with `--etcd-probes`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use calamus_etcd::Etcd;
use calamus_etcd::http::Probe;
use hyper::{Request, StatusCode};

use super::pages::{Page, text};
use crate::monitor::Monitor;

/// etcd's answer to the request, or `None` if that does not apply. There is no monitor until the
/// directory is open.
pub async fn as_etcd(monitor: Option<&Arc<Monitor>>, request: &Request<()>) -> Option<Page> {
    let probe = Probe::of(request.uri())?;
    let Some(monitor) = monitor else {
        // A supervisor must not end a long recovery, so `/livez` passes whatever its parameters
        // are.
        if request.uri().path() == "/livez" {
            return None;
        }
        return Some(opening());
    };
    let etcd = monitor.etcd.get()?;
    if probe.is_plain() && !monitor.has_etcd_probes.load(Ordering::Relaxed) {
        return None;
    }
    let not_ready = monitor.not_ready.lock().clone();
    let answer = probe.answer(etcd, request.method(), not_ready.as_deref());
    Some(answer.await)
}

/// Calamus' own `/readyz`.
pub fn readiness(monitor: &Monitor) -> Page {
    let why_not = monitor.not_ready.lock().clone();
    if let Some(why) = why_not {
        return not_ready(&why);
    }
    if monitor.etcd.get().is_some_and(Etcd::is_marked_corrupt) {
        return not_ready(
            "etcd's alarm CORRUPT is raised, so its keys are not served; `etcdctl alarm disarm` \
             ends it",
        );
    }
    text(StatusCode::OK, "ready")
}

/// The answer of a node that does not run yet.
pub fn opening() -> Page {
    not_ready("this node is opening its directory")
}

fn not_ready(why: &str) -> Page {
    text(
        StatusCode::SERVICE_UNAVAILABLE,
        &format!("not ready: {why}"),
    )
}
