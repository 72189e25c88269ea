//! The operator of the certificates. It renews them only after health has warned, so the warning must
//! come in time, and nodes and clients must take up the new files without a restart.

use std::path::PathBuf;
use std::time::Duration;

use calamus_client::Credentials;
use calamus_proto::v1::auth_client::AuthClient;
use calamus_proto::v1::{HealthResponse, WhoAmIRequest};
use calamus_tls::NODE_MARK;
use calamus_tls::pki::{Authority, in_days};
use tokio::time::{Instant, sleep};

use super::{DAY, any_channel};
use crate::cluster::machine_names;
use crate::databases::{PATIENCE, insist};
use crate::kernel::{self, MachineId};
use crate::trace::{self, require};

const ADMIN: &str = "admin";
/// A user whose certificate nobody renews.
pub const VISITOR: &str = "visitor";
const VISITOR_DAYS: u32 = 40;
const CERTIFICATE_DAYS: u32 = 90;
/// The first authority would expire within the year.
const AUTHORITY_DAYS: u32 = 300;
/// The replacement of the authority begins on this day, and takes one step a day.
const ROTATION_DAY: u32 = 200;
/// Nodes use changed files within a second.
const RELOAD_TIME: Duration = Duration::from_secs(2);

fn folder() -> PathBuf {
    PathBuf::from(kernel::REAL_FOLDER).join("certs")
}

/// All nodes share one certificate.
pub fn node_flags() -> String {
    format!("--certs={}", folder().join(NODE_MARK).display())
}

pub fn admin() -> Credentials {
    Credentials::from_dir(folder().join(ADMIN)).expect("it was issued")
}

/// Trusts the nodes, and has no certificate of its own.
pub fn anonymous() -> Credentials {
    Credentials::from_dir(folder()).expect("it has the authority")
}

fn authority() -> Authority {
    Authority::open(&folder()).expect("it was created")
}

pub struct Certificates {
    renewed_at: Instant,
    /// `None` once the visitor has been refused.
    visitor_expires_at: Option<Instant>,
}

impl Certificates {
    pub fn issue() -> Certificates {
        let authority = Authority::create(&folder(), in_days(AUTHORITY_DAYS));
        let authority = authority.expect("the folder is empty");
        let machines = (0..machine_names().len()).map(MachineId);
        let hosts: Vec<_> = machines.map(|one| one.address().to_string()).collect();
        let issued = [
            authority.issue_node(NODE_MARK, &hosts, in_days(CERTIFICATE_DAYS)),
            authority.issue_user(ADMIN, in_days(CERTIFICATE_DAYS)),
            authority.issue_user(VISITOR, in_days(VISITOR_DAYS)),
        ];
        for result in issued {
            result.expect("the folder is writable");
        }
        Certificates {
            renewed_at: Instant::now(),
            visitor_expires_at: Some(Instant::now() + VISITOR_DAYS * DAY),
        }
    }

    pub async fn check_and_renew(&mut self, health: &HealthResponse, day: u32) {
        self.check_visitor().await;
        let has_warned = self.check_warnings(health);
        if day == ROTATION_DAY {
            trace::note("OPERATOR adds a second authority");
            let rotated = authority().rotate(in_days(10 * AUTHORITY_DAYS));
            rotated.expect("the folder is writable");
        } else if day == ROTATION_DAY + 1 || has_warned {
            self.renew().await;
        } else if day == ROTATION_DAY + 2 {
            trace::note("OPERATOR retires the first authority");
            authority().retire_others().expect("all was renewed");
        }
    }

    /// Returns whether a node has warned. That is due in the last twelfth of the lifetime.
    fn check_warnings(&self, health: &HealthResponse) -> bool {
        let lifetime = CERTIFICATE_DAYS * DAY;
        let time_left = lifetime.saturating_sub(self.renewed_at.elapsed());
        let mut has_warned = false;
        for node in &health.nodes {
            let warns = !node.certificate_warning.is_empty();
            let is_due = time_left < lifetime / 12;
            // A certificate is backdated by an hour, which counts as a part of its lifetime.
            let is_close_call = time_left.abs_diff(lifetime / 12) < Duration::from_hours(1);
            require!(
                warns == is_due || is_close_call,
                "{} has the warning {:?}, with {} left",
                node.name,
                node.certificate_warning,
                super::in_days(time_left)
            );
            has_warned |= warns;
        }
        has_warned
    }

    async fn renew(&mut self) {
        trace::note("OPERATOR renews the certificates");
        trace::count("renewals of the certificates", 1);
        for holder in [NODE_MARK, ADMIN] {
            let renewed = authority().renew(holder, in_days(CERTIFICATE_DAYS));
            renewed.expect("the folder is writable");
        }
        self.renewed_at = Instant::now();
        sleep(RELOAD_TIME).await;
    }

    /// A new connection must work until the certificate expires, and not afterwards.
    async fn check_visitor(&mut self) {
        let Some(expires_at) = self.visitor_expires_at else {
            return;
        };
        let own_folder = folder().join(VISITOR);
        let call = async || {
            let credentials = Credentials::from_dir(&own_folder).map_err(|one| one.to_string())?;
            let mut client = AuthClient::new(any_channel(&credentials));
            let answer = client.who_am_i(WhoAmIRequest {}).await;
            answer.map_err(|status| status.to_string())
        };
        if Instant::now() + PATIENCE < expires_at {
            insist("call with a valid certificate", PATIENCE, call).await;
        } else if Instant::now() > expires_at + PATIENCE {
            let answer = call().await;
            require!(answer.is_err(), "an expired certificate gets {answer:?}");
            trace::count("certificates that expired", 1);
            std::fs::remove_dir_all(&own_folder).expect("the folder is writable");
            self.visitor_expires_at = None;
        }
    }
}
