//! How a replica treats users, whose current rights it may not know.

use std::time::Duration;

use calamus_proto::v1::Privilege;
use calamus_replication::error::{TxnError, reason};

use super::Access;
use super::calls::{Call, Need};
use super::who::Who;

#[derive(Clone, Copy)]
pub enum OldRights {
    /// It shows no data while its age may be higher. Zero is no limit.
    UpTo(Duration),
    /// They are old on purpose, so it serves only users who could restore a backup anyway.
    Delayed,
}

impl OldRights {
    pub(super) fn check(self, access: &Access, call: &Call, who: &Who) -> Result<(), TxnError> {
        let is_about_data = matches!(call.need, Need::Data | Need::Foreign) && !call.is_audited;
        let shows_data = is_about_data || call.is_read;
        let is_exempt = call.is_passed_on || call.is_for_disasters || matches!(who, Who::Node(_));
        if !shows_data || is_exempt {
            return Ok(());
        }
        let policy = access.policy()?;
        let is_checked =
            access.is_on(&policy) || (call.need == Need::Foreign && policy.guards_foreign_api());
        if !is_checked {
            return Ok(());
        }

        match self {
            OldRights::UpTo(limit) => {
                let age = Duration::from_micros(access.node.local_point().age_micros);
                if limit.is_zero() || age <= limit {
                    return Ok(());
                }
                let text = "this replica's copy of the users' rights may be older than \
                            --rights-max-age-s; use another node";
                Err(TxnError::not_committed(reason::BEHIND, text))
            }
            OldRights::Delayed => {
                let (name, _) = who.describe();
                if let Some((_, rights)) = policy.user(name)
                    && rights.has(Privilege::Backup).is_ok()
                {
                    return Ok(());
                }
                let text = "a delayed replica serves only users with the privilege `backup`";
                Err(TxnError::invalid(reason::PERMISSION_DENIED, text))
            }
        }
    }
}
