//! The rules of the membership that a node follows only under etcd's own flags.

use std::sync::Arc;
use std::time::Duration;

use calamus_etcd::MemberCheck;
use calamus_host::database::Database;
use calamus_host::feature::Running;

use crate::force;

/// How long a removed member stays. A former leader still tells the others that the removal is
/// committed.
const FAREWELL: Duration = Duration::from_millis(500);

/// `calamus etcd serve` puts this into the extensions of its configuration.
#[derive(Clone, Copy, Debug)]
pub struct MemberRules {
    /// The value of `--strict-reconfig-check`.
    pub is_strict: bool,
    /// The value of `--force-new-cluster`.
    pub forces: bool,
}

impl MemberRules {
    pub fn check(self) -> MemberCheck {
        if self.is_strict {
            MemberCheck::Connected
        } else {
            MemberCheck::Off
        }
    }
}

/// Applies the rules to the database `default`, if its node has any.
pub fn start(database: &Arc<Database>, running: &mut Running) {
    let Some(rules) = database.config.extensions.get::<MemberRules>() else {
        return;
    };
    force::after_start(&database.node, &database.config.dir, rules.forces);
    running.run(exit_when_removed(database.clone()));
}

async fn exit_when_removed(database: Arc<Database>) -> ! {
    database.node.removed().await;
    // Start scripts search the log for these words of etcd.
    tracing::warn!(
        "the member has been permanently removed from the cluster; to bring it back, empty its \
         data directory and run `etcdctl member add`"
    );
    tokio::time::sleep(FAREWELL).await;
    calamus_host::serve::stop(&database.config);
    std::future::pending().await
}
