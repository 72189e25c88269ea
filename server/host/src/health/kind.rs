//! The words in `HealthFinding::kind`. They are released like flags.

/// Too few copies count to commit.
pub const NO_QUORUM: &str = "no_quorum";
/// It is in use and has enough copies, but none leads.
pub const NO_LEADER: &str = "no_leader";
/// The node of a copy does not answer, or has left the cluster.
pub const NODE: &str = "node";
/// A copy does not count, or cannot begin to, although its node answers.
pub const COPY: &str = "copy";
/// It has fewer voters than it should have, although the cluster has enough nodes.
pub const TOO_FEW_COPIES: &str = "too_few_copies";
/// So many of its voters share a zone that its loss would take the quorum.
pub const ZONE: &str = "zone";
pub const DAMAGE: &str = "damage";
pub const DISK_SPACE: &str = "disk_space";
pub const FROZEN: &str = "frozen";
pub const QUOTA: &str = "quota";
/// It is close to its session limit, or has reached it.
pub const SESSIONS: &str = "sessions";
/// An alarm of etcd's API is raised.
pub const ALARM: &str = "alarm";
/// The last scheduled backup has failed.
pub const BACKUP_FAILED: &str = "backup_failed";
pub const BACKUP_OVERDUE: &str = "backup_overdue";
/// The location lacks what the schedule has written there, or no copy's node has the target.
pub const BACKUP_MISSING: &str = "backup_missing";
/// The newest backups need a key that no longer encrypts.
pub const BACKUP_KEY: &str = "backup_key";
/// Some moments can no longer be restored.
pub const BACKUP_GAP: &str = "backup_gap";
/// A node cannot use a location, or does not see the cluster's.
pub const BACKUP_LOCATION: &str = "backup_location";
/// Another cluster, such as a clone, tries to write to a location.
pub const BACKUP_SHARED: &str = "backup_shared";
pub const RESTORE_TEST_FAILED: &str = "restore_test_failed";
/// Old backups could not be removed.
pub const EXPIRY_FAILED: &str = "expiry_failed";
/// A node runs an older release, which reports no facts.
pub const OLDER_RELEASE: &str = "older_release";
/// A fact could not be checked.
pub const UNCHECKED: &str = "unchecked";
/// It is being created or given up, its creation has failed, or it was dropped before a promotion.
pub const NOT_SERVING: &str = "not_serving";
