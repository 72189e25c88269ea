//! Databases as the commands that change them show them.

use std::time::{Duration, UNIX_EPOCH};

use calamus_commands::bytes::escape;
use calamus_commands::databases::{health_word, nodes, non_zero, state};
use calamus_commands::table::{self, or_dash};
use calamus_commands::words::{moment, non_empty};
use calamus_proto::v1::{ClientAuthority, DatabaseInfo, DatabaseState};

/// The size of a database, which only its copies know.
pub fn size(info: &DatabaseInfo) -> String {
    if info.copies.iter().any(|copy| copy.is_reachable) {
        table::bytes(info.bytes)
    } else {
        "data of unknown size".to_owned()
    }
}

/// One line for the result of a change.
pub fn summary(info: &DatabaseInfo) -> String {
    let name = &info.name;
    match info.state() {
        DatabaseState::Ready if info.is_suspended => format!("database `{name}` is suspended\n"),
        DatabaseState::Ready => format!("database `{name}` is ready on {}\n", nodes(info)),
        DatabaseState::Dropped => format!(
            "database `{name}` is dropped, and its files are kept until {}\n",
            moment(info.delete_at_micros)
        ),
        DatabaseState::Deleting => format!("database `{name}` is being deleted\n"),
        _ => format!("database `{name}`: {}\n", state(info)),
    }
}

/// The result of a creation, with what its tenant needs.
pub fn created(info: &DatabaseInfo) -> String {
    let mut text = summary(info);
    if !info.etcd_endpoints.is_empty() {
        text += &format!("etcd endpoints: {}\n", info.etcd_endpoints.join(","));
    }
    text
}

pub fn authority(authority: &ClientAuthority) -> String {
    let fingerprint = authority.fingerprint.get(..16).unwrap_or_default();
    let expires = UNIX_EPOCH + Duration::from_secs(authority.expires_at);
    let until = calamus_tls::date(expires);
    format!(
        "{:?} (SHA-256 {fingerprint}, until {until})",
        authority.name
    )
}

/// All that is known of one database, with a line for each fact.
pub fn details(info: &DatabaseInfo) -> String {
    let quota = info.quota.unwrap_or_default();
    let max_bytes = non_zero(quota.max_bytes).map(table::bytes);
    let routes = info.etcd.clone().unwrap_or_default();
    let ports: Vec<_> = routes.ports.iter().map(u32::to_string).collect();
    let pinned = if info.is_pinned { ", pinned" } else { "" };
    let kept_until = non_zero(info.delete_at_micros).map(moment);
    let access_control = info
        .access_control
        .map(|is_on| if is_on { "on" } else { "off" });
    let tolerates = info.health.as_ref().and_then(|health| health.tolerates);
    let tolerates = tolerates.and_then(|count| match count {
        ..0 => None,
        0 => Some("no more failure".to_owned()),
        1 => Some("1 more failure".to_owned()),
        _ => Some(format!("{count} more failures")),
    });
    let mut facts = vec![
        ("database", info.name.clone()),
        ("id", info.id.clone()),
        ("cluster id", info.cluster_id.clone()),
        ("replaces", info.replaces.clone()),
        ("state", state(info).to_owned()),
        ("health", health_word(info).unwrap_or_default().to_owned()),
        ("tolerates", tolerates.unwrap_or_default()),
        ("failure", info.failure.clone()),
        ("created", moment(info.created_micros)),
        ("kept until", kept_until.unwrap_or_default()),
        ("copies", format!("{}{pinned}", info.wanted_copies)),
        ("nodes", nodes(info)),
        ("leader", or_dash(non_empty(&info.leader))),
        ("access control", or_dash(access_control)),
        ("size", table::bytes(info.bytes)),
        ("max size", or_dash(max_bytes)),
        ("max writes", or_dash(non_zero(quota.max_writes_per_second))),
        ("etcd ports", ports.join(", ")),
        ("etcd server names", routes.server_names.join(", ")),
        ("etcd certificates", routes.certificates.join(", ")),
        ("etcd endpoints", info.etcd_endpoints.join(",")),
    ];
    for trusted in &info.client_authorities {
        facts.push(("client authority", authority(trusted)));
    }
    for copy in &info.copies {
        if !copy.problem.is_empty() {
            facts.push(("problem", format!("{}: {}", copy.node, copy.problem)));
        }
    }
    let findings = info.health.iter().flat_map(|health| &health.findings);
    let is_shown = |text: &str| facts.iter().any(|(_, shown)| shown == text);
    let further: Vec<_> = findings.filter(|one| !is_shown(&one.text)).collect();
    facts.extend(further.iter().map(|one| ("finding", one.text.clone())));
    let mut text = String::new();
    for (name, value) in facts.iter().filter(|(_, value)| !value.is_empty()) {
        text += &format!("{name:19}{}\n", escape(value.as_bytes()));
    }
    text
}

#[cfg(test)]
mod tests {
    use calamus_proto::v1::DatabaseCopy;

    use super::*;

    #[test]
    fn a_database_whose_copies_do_not_answer_does_not_look_empty() {
        let mut info = DatabaseInfo::default();
        info.copies.push(DatabaseCopy::default());
        assert_eq!(size(&info), "data of unknown size");

        info.copies[0].is_reachable = true;
        assert_eq!(size(&info), table::bytes(0));
    }
}
