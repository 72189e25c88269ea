//! The pages that probes ask for, as etcd 3.7 answers them.
//!
//! | page | checks | parameters |
//! | --- | --- | --- |
//! | `/health` | alarms, a leader with a quorum, a read | `exclude=ALARM`, `serializable=true` |
//! | `/livez` | `serializable_read` | `exclude=CHECK`, `verbose` |
//! | `/readyz` | `data_corruption`, `serializable_read`, `linearizable_read`, `non_learner` | the same |
//! | `/livez/CHECK`, `/readyz/CHECK` | that one | `verbose` |
//! | `/version` | none | |
//!
//! A supervisor kills a node whose serializable read fails. So that check needs no quorum, and
//! passes during an import, under an alarm, and while the node catches up.

use std::time::Duration;

use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::AlarmType;
use calamus_proto::v1::Consistency;
use serde_json::json;
use tokio::time::timeout;
use tonic::Status;
use tonic::codegen::http::header::ALLOW;
use tonic::codegen::http::{HeaderValue, Method, Response, StatusCode, Uri};

use super::page;
use crate::error::{Refusal, status_of};
use crate::figures::Counted;
use crate::front::{Etcd, Snapshot};
use crate::{STORAGE_VERSION, VERSION};

/// How long a check waits for a quorum. A page needs at most two such waits, and a probe should
/// have its answer within five seconds.
const QUORUM_LIMIT: Duration = Duration::from_secs(2);

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

#[derive(Clone, Copy)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

const LIVE_CHECKS: &[Check] = &[Check::SerializableRead];
const READY_CHECKS: &[Check] = &[
    Check::DataCorruption,
    Check::SerializableRead,
    Check::LinearizableRead,
    Check::NonLearner,
];

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }
}

/// A request for one of the pages.
pub struct Probe {
    page: Page,
    parameters: Vec<(String, String)>,
}

enum Page {
    Version,
    Health,
    All(&'static [Check]),
    One(Check),
}

impl Probe {
    /// Returns `None` if `uri` is not one of the pages.
    #[must_use]
    pub fn of(uri: &Uri) -> Option<Probe> {
        let one = |checks: &[Check], name: &str| {
            checks.iter().copied().find(|check| check.name() == name)
        };
        let parts: Vec<_> = uri.path().split('/').collect();
        let page = match parts[..] {
            ["", "version"] => Page::Version,
            ["", "health"] => Page::Health,
            ["", "livez"] => Page::All(LIVE_CHECKS),
            ["", "readyz"] => Page::All(READY_CHECKS),
            ["", "livez", name] => Page::One(one(LIVE_CHECKS, name)?),
            ["", "readyz", name] => Page::One(one(READY_CHECKS, name)?),
            _ => return None,
        };
        let query = uri.query().unwrap_or_default();
        let parameters = url::form_urlencoded::parse(query.as_bytes())
            .into_owned()
            .collect();
        Some(Probe { page, parameters })
    }

    /// Whether it is `/livez` or `/readyz` without a parameter of etcd's. The host may have these
    /// two pages itself.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        let has_parameter = self.first("verbose").is_some() || self.first("exclude").is_some();
        matches!(self.page, Page::All(_)) && !has_parameter
    }

    /// Runs the checks, and returns the page. If the host gives a reason why it is `not_ready`, the
    /// check `linearizable_read` fails with that reason.
    pub async fn answer(
        &self,
        etcd: &Etcd,
        method: &Method,
        not_ready: Option<&str>,
    ) -> Response<Bytes> {
        if method != Method::GET {
            let mut refusal = page(
                StatusCode::METHOD_NOT_ALLOWED,
                JSON,
                r#"{"message":"this page takes GET"}"#.into(),
            );
            refusal
                .headers_mut()
                .insert(ALLOW, HeaderValue::from_static("GET"));
            return refusal;
        }
        let checks: Vec<Check> = match self.page {
            Page::Version => return version_page(),
            Page::Health => return self.health(etcd).await,
            Page::All(checks) => checks
                .iter()
                .copied()
                .filter(|check| !self.excludes(check.name()))
                .collect(),
            Page::One(check) => vec![check],
        };
        let mut report = String::new();
        let mut has_failed = false;
        for check in checks {
            match run(etcd, check, not_ready).await {
                Ok(()) => report += &format!("[+]{} ok\n", check.name()),
                Err(why) => {
                    report += &format!("[-]{} failed: {why}\n", check.name());
                    has_failed = true;
                }
            }
        }
        if has_failed {
            return page(
                StatusCode::SERVICE_UNAVAILABLE,
                TEXT,
                format!("{report}\n").into(),
            );
        }
        if self.first("verbose").is_none() {
            report.clear();
        }
        page(StatusCode::OK, TEXT, format!("{report}ok\n").into())
    }

    async fn health(&self, etcd: &Etcd) -> Response<Bytes> {
        let reason = self.find_illness(etcd).await.err().unwrap_or_default();
        let counted = if reason.is_empty() {
            Counted::HealthSuccesses
        } else {
            Counted::HealthFailures
        };
        etcd.proposals().add(counted, 1);
        health_page(&reason)
    }

    /// Fails with the reason that `/health` gives.
    async fn find_illness(&self, etcd: &Etcd) -> Result<(), String> {
        let range_error = |status: Status| format!("RANGE ERROR:{}", status.message());
        // The alarms are in the trees, so this is also the serializable read.
        for alarm in etcd.alarms().map_err(range_error)? {
            let name = alarm.alarm().as_str_name();
            if !self.excludes(name) {
                return Err(format!("ALARM {name}"));
            }
        }
        if self.first("serializable") == Some("true") {
            return Ok(());
        }
        let reaches_quorum = timeout(QUORUM_LIMIT, etcd.node().reaches_quorum()).await;
        if reaches_quorum != Ok(true) {
            return Err("RAFT NO LEADER".to_owned());
        }
        read_linearizably(etcd).await.map_err(range_error)
    }

    fn first(&self, wanted: &str) -> Option<&str> {
        self.parameters
            .iter()
            .find(|(name, _)| name == wanted)
            .map(|(_, value)| value.as_str())
    }

    fn excludes(&self, excluded: &str) -> bool {
        self.parameters
            .iter()
            .any(|(name, value)| name == "exclude" && value == excluded)
    }
}

impl Etcd {
    /// Whether no import is under way, and this node's URLs are published. Under the alarm CORRUPT
    /// they cannot be, and the node waits for an operator.
    #[must_use]
    pub fn has_started(&self) -> bool {
        let Ok(Snapshot { state, .. }) = self.applied() else {
            return false;
        };
        let own_id = self.node().engine().identity().raft_id.0;
        let is_published = state.urls.get(&own_id) == self.options().url.as_ref();
        state.importing.is_none() && (is_published || state.has_alarm(AlarmType::Corrupt))
    }

    /// Whether the alarm CORRUPT is raised, under which the keys can be neither read nor written.
    #[must_use]
    pub fn is_marked_corrupt(&self) -> bool {
        self.applied()
            .is_ok_and(|snapshot| snapshot.state.has_alarm(AlarmType::Corrupt))
    }

    /// The names of the stored alarms, as far as this node has applied them.
    pub fn raised_alarms(&self) -> Vec<String> {
        let Ok(snapshot) = self.applied() else {
            return Vec::new();
        };
        let kinds = [AlarmType::Nospace, AlarmType::Corrupt].into_iter();
        let raised = kinds.filter(|kind| snapshot.state.has_alarm(*kind));
        raised.map(|kind| kind.as_str_name().to_owned()).collect()
    }
}

pub(super) fn version_page() -> Response<Bytes> {
    let versions = json!({
        "etcdserver": VERSION,
        "etcdcluster": STORAGE_VERSION,
        "storage": STORAGE_VERSION,
    });
    page(StatusCode::OK, JSON, versions.to_string().into())
}

/// `reason` is empty for a healthy node.
pub(super) fn health_page(reason: &str) -> Response<Bytes> {
    let is_healthy = reason.is_empty();
    let status = if is_healthy {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let content = json!({"health": is_healthy.to_string(), "reason": reason});
    page(status, JSON, content.to_string().into())
}

/// Fails with the reason.
async fn run(etcd: &Etcd, check: Check, not_ready: Option<&str>) -> Result<(), String> {
    let reason = |status: Status| status.message().to_owned();
    match check {
        Check::DataCorruption if etcd.is_marked_corrupt() => {
            Err("alarm activated: CORRUPT".to_owned())
        }
        Check::NonLearner if !is_voter(etcd) => Err("not supported for learner".to_owned()),
        Check::DataCorruption | Check::NonLearner => Ok(()),
        Check::SerializableRead => etcd.applied().map(drop).map_err(reason),
        Check::LinearizableRead => match not_ready {
            Some(why) => Err(why.to_owned()),
            None => read_linearizably(etcd).await.map_err(reason),
        },
    }
}

fn is_voter(etcd: &Etcd) -> bool {
    let own_id = etcd.node().engine().identity().raft_id.0;
    etcd.node()
        .members()
        .iter()
        .any(|member| member.raft_id == own_id && member.voter)
}

async fn read_linearizably(etcd: &Etcd) -> Result<(), Status> {
    let read = timeout(QUORUM_LIMIT, etcd.node().read(Consistency::Linearizable)).await;
    read.map_err(|_| Refusal::TIMEOUT)?
        .map(drop)
        .map_err(status_of)
}
