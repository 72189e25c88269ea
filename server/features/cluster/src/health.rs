//! The call `Cluster.Health`, and the metrics of the same result.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use calamus_host::database::{Database, Report};
use calamus_host::health::{self, severity};
use calamus_host::metrics::exposition::{Page, labels};
use calamus_proto::DEFAULT_DATABASE;
use calamus_proto::v1::{DatabaseHealth, HealthLevel, HealthResponse};
use calamus_replication::error::{TxnError, reason};

/// The calls to named databases share their facts for this time, so that no tenant can keep all
/// members busy with surveys.
const TENANT_MAX_AGE: Duration = Duration::from_secs(1);
/// A scrape that could not wait for its own survey shows that of the scrape before it.
const SCRAPE_MAX_AGE: Duration = Duration::from_secs(90);

/// The health of all databases, or only its own if `database` is a named one.
pub async fn assess(database: &Database) -> Result<HealthResponse, TxnError> {
    if database.node.is_replica() {
        return Err(database.node.refer_to_members());
    }
    let Some(named) = database.host.named() else {
        let text = "this node does not assess health; ask a member that runs `calamus serve`";
        return Err(TxnError::invalid(reason::REFUSED, text));
    };
    let Some(own) = &database.config.named else {
        return Ok(Arc::unwrap_or_clone(named.health(Duration::ZERO).await));
    };
    let all = named.health(TENANT_MAX_AGE).await;
    let only_own = all.databases.iter().filter(|one| one.id == own.id);
    Ok(health::summarise(only_own.cloned().collect()))
}

pub struct HealthReport;

impl Report for HealthReport {
    fn add_metrics(&self, database: &Database, page: &mut Page) {
        if !database.holds_catalog() || database.node.is_replica() {
            return;
        }
        let named = database.host.named();
        let found = named.and_then(|named| named.last_health(SCRAPE_MAX_AGE));
        let found = found.unwrap_or_else(unchecked);
        let number = |level: HealthLevel| u64::from(severity(level));

        let help = "The health of the worst database: 0 healthy, 1 unknown, 2 degraded, 3 failing.";
        page.one("calamus_health", help, number(found.level()));
        if let Some(survives) = found.survives_zone_loss {
            let help = "1 if every database would keep its quorum after the loss of any one zone.";
            page.one("calamus_survives_zone_loss", help, u64::from(survives));
        }
        let levels = found
            .databases
            .iter()
            .map(|one| (labels_of(one), number(one.level())));
        let help = "The health of a database, as for calamus_health. A dropped one has its id.";
        page.each("calamus_database_health", help, levels);

        let mut findings = BTreeMap::new();
        for one in &found.databases {
            for finding in &one.findings {
                let about = labels(&[("kind", &finding.kind), ("target", &finding.target)]);
                let series = format!("{},{about}", labels_of(one));
                // The worst comes first, if several nodes have the same kind of finding.
                findings.entry(series).or_insert(number(finding.level()));
            }
        }
        let help = "A reason why a database is not healthy, with its level as for calamus_health.";
        page.each("calamus_database_finding", help, findings);

        let spare_copies = found.databases.iter().filter_map(|one| {
            let is_default = one.id.is_empty();
            if is_default || one.is_dropped {
                return None;
            }
            let tolerates = one.tolerates?;
            Some((labels_of(one), f64::from(tolerates)))
        });
        let help = "The copies that count towards the quorum, less those that it needs.";
        page.each("calamus_database_spare_copies", help, spare_copies);
    }
}

/// The result without a recent survey.
fn unchecked() -> Arc<HealthResponse> {
    let mut default = DatabaseHealth::default();
    DEFAULT_DATABASE.clone_into(&mut default.name);
    Arc::new(health::summarise(vec![default]))
}

/// Only a database that has its name can be labelled with it. Any other may share that name.
fn labels_of(one: &DatabaseHealth) -> String {
    let has_name = !one.is_dropped && !health::has(one, health::kind::NOT_SERVING);
    let label = if has_name { &one.name } else { &one.id };
    labels(&[("database", label)])
}
