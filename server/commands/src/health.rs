//! The health of databases, as the commands show it. The nodes have judged it; nothing here does.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use calamus_host::health::severity;
use calamus_proto::v1::{
    DatabaseHealth, HealthFinding, HealthLevel, HealthResponse, NodeHealth, Restorable,
};
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::bytes::escape;
use crate::credentials::user_peers;
use crate::words::{non_empty, range_json};

/// A node may finish the survey of another caller before it begins its own.
const HEALTH_LIMIT: Duration = Duration::from_secs(2);
const TROUBLES_SHOWN: usize = 10;

/// The health of the databases, or why it is unknown.
pub type Assessed = Result<HealthResponse, String>;

/// Asks a member for the health of the databases. This opens none, and needs no quorum.
pub async fn fetch(address: &str) -> Assessed {
    let explain = |error: Status| match error.code() {
        Code::Unimplemented => format!("{address} runs an older release"),
        _ => error.message().to_owned(),
    };
    let answer = user_peers().health(address, HEALTH_LIMIT).await;
    answer.map_err(explain)
}

pub fn word(level: HealthLevel) -> &'static str {
    match level {
        HealthLevel::Healthy => "healthy",
        HealthLevel::Degraded => "degraded",
        HealthLevel::Failing => "failing",
        _ => "unknown",
    }
}

/// The name of a database. That of a dropped one may mean another by now, so it says so.
pub fn title(health: &DatabaseHealth) -> String {
    if health.is_dropped {
        return format!("{} (dropped)", health.name);
    }
    health.name.clone()
}

/// All findings in one line; `None` if the database is healthy.
pub fn trouble(health: &DatabaseHealth) -> Option<String> {
    let texts: Vec<&str> = health.findings.iter().map(|one| &*one.text).collect();
    (!texts.is_empty()).then(|| texts.join("; "))
}

/// A line for the cluster, and one for each of the worst databases that are not healthy.
pub fn to_lines(assessed: &Assessed) -> String {
    let found = match assessed {
        Ok(found) => found,
        Err(why) => return format!("health: unknown, because {}\n", escape(why.as_bytes())),
    };
    let mut unhealthy: Vec<_> = found.databases.iter().collect();
    unhealthy.retain(|one| one.level() != HealthLevel::Healthy);
    unhealthy.sort_by_key(|one| Reverse(severity(one.level())));

    let all = found.databases.len();
    let mut text = format!("health: {}", word(found.level()));
    if all > 1 {
        text += &format!("; {} of {all} databases are healthy", all - unhealthy.len());
    }
    text.push('\n');
    text += &zones_line(found);
    for one in unhealthy.iter().take(TROUBLES_SHOWN) {
        let why = trouble(one).unwrap_or_default();
        let line = format!("database {} is {}: {why}", title(one), word(one.level()));
        text += &format!("{}\n", escape(line.as_bytes()));
    }
    if unhealthy.len() > TROUBLES_SHOWN {
        let more = unhealthy.len() - TROUBLES_SHOWN;
        text += &format!("and {more} more, which `calamus database list` shows\n");
    }
    text
}

/// Empty if no node has a zone.
fn zones_line(found: &HealthResponse) -> String {
    let mut nodes_by_zone = BTreeMap::<&str, Vec<&str>>::new();
    for node in found.nodes.iter().filter(|node| !node.zone.is_empty()) {
        nodes_by_zone
            .entry(&node.zone)
            .or_default()
            .push(&node.name);
    }
    if nodes_by_zone.is_empty() {
        return String::new();
    }
    let zones: Vec<String> = nodes_by_zone
        .iter()
        .map(|(zone, nodes)| format!("{zone} ({})", nodes.join(", ")))
        .collect();
    let mut databases = found.databases.iter();
    let at_risk = databases.find(|one| one.survives_zone_loss == Some(false));
    let verdict = match (at_risk, found.survives_zone_loss) {
        (Some(one), _) => format!("the loss of a zone can stop the database {}", title(one)),
        (None, Some(_)) => "survives the loss of any zone".to_owned(),
        (None, None) => "it is unknown whether the loss of a zone is survived".to_owned(),
    };
    let line = format!("zones {}: {verdict}", zones.join(", "));
    format!("{}\n", escape(line.as_bytes()))
}

fn node_json(node: &NodeHealth) -> Value {
    json!({
        "name": node.name,
        "zone": non_empty(&node.zone),
        "certificate_warning": non_empty(&node.certificate_warning),
    })
}

pub fn to_json(assessed: &Assessed) -> Value {
    match assessed {
        Ok(found) => json!({
            "level": word(found.level()),
            "tolerates": found.tolerates,
            "survives_zone_loss": found.survives_zone_loss,
            "nodes": found.nodes.iter().map(node_json).collect::<Value>(),
            "databases": found.databases.iter().map(database_json).collect::<Value>(),
            "error": null,
        }),
        Err(why) => json!({
            "level": word(HealthLevel::Unknown),
            "tolerates": null,
            "survives_zone_loss": null,
            "nodes": [],
            "databases": [],
            "error": why,
        }),
    }
}

pub fn database_json(health: &DatabaseHealth) -> Value {
    let finding = |finding: &HealthFinding| {
        json!({
            "kind": finding.kind,
            "level": word(finding.level()),
            "node": non_empty(&finding.node),
            "target": non_empty(&finding.target),
            "text": finding.text,
        })
    };
    let restorable = |found: &Restorable| {
        json!({
            "target": found.target,
            "checked_seconds_ago": found.age_millis / 1000,
            "ranges": found.ranges.iter().map(range_json).collect::<Value>(),
        })
    };
    let load = health.load.unwrap_or_default();
    json!({
        "name": health.name,
        "id": non_empty(&health.id),
        "dropped": health.is_dropped,
        "level": word(health.level()),
        "findings": health.findings.iter().map(finding).collect::<Value>(),
        "tolerates": health.tolerates,
        "survives_zone_loss": health.survives_zone_loss,
        "counting": health.counting,
        "bytes": health.bytes,
        "max_bytes": Some(health.max_bytes).filter(|bytes| *bytes != 0),
        "backup_age_seconds": health.backup_age_seconds,
        "restorable": health.restorable.iter().map(restorable).collect::<Value>(),
        "load": {
            "reads_per_second": load.reads_per_second,
            "writes_per_second": load.writes_per_second,
            "written_bytes_per_second": load.written_bytes_per_second,
            "sent_bytes_per_second": load.sent_bytes_per_second,
            "refusals_per_second": load.refusals_per_second,
            "watchers": load.watchers,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn database(name: &str, level: HealthLevel, text: &str) -> DatabaseHealth {
        let mut health = DatabaseHealth::default();
        health.name = name.to_owned();
        health.set_level(level);
        let mut finding = HealthFinding::default();
        finding.text = text.to_owned();
        health.findings.extend(non_empty(text).map(|_| finding));
        health
    }

    #[test]
    fn the_worst_database_comes_first_and_its_text_stays_text() {
        let mut all = vec![database("blog", HealthLevel::Degraded, "n3 lags"); 11];
        all.push(database("wiki", HealthLevel::Healthy, ""));
        all.push(database("shop", HealthLevel::Failing, "\x1b[2J"));
        let text = to_lines(&Ok(calamus_host::health::summarise(all)));
        let head = "health: failing; 1 of 13 databases are healthy\ndatabase shop is failing: ";
        assert!(text.starts_with(head), "{text}");
        assert!(text.contains("\nand 2 more"), "{text}");
        assert!(!text.contains('\x1b'), "{text}");
    }
}
