//! Every flag of etcd 3.4 to 3.7, and what becomes of it.

use self::Kind::{Duration, Number, Obsolete, Switch, Text};

/// The values that a flag takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// True or false. On the command line, its value follows `=` or is left out.
    Switch,
    /// A whole number.
    Number,
    /// Such as `1m30s`.
    Duration,
    Text,
    /// As a switch, with any value.
    Obsolete,
}

/// What becomes of a flag.
#[derive(Clone, Copy, Debug)]
pub enum Fate {
    /// `translate.rs` carries it out.
    Translated,
    /// Nothing is lost without it. The log says this reason once.
    Meaningless(&'static str),
    /// Its loss would be unsafe, unless it has one of the `harmless` values.
    Refused {
        harmless: &'static [&'static str],
        why: &'static str,
        next: &'static str,
    },
}

/// Flags with the same fate.
pub struct FlagGroup {
    pub fate: Fate,
    pub flags: &'static [(&'static str, Kind)],
}

/// The name in the table and the kind of a flag, which may be an experimental form of that name.
pub fn find(name: &str) -> Option<(&'static str, Kind)> {
    let plain = name
        .strip_prefix("experimental-")
        .filter(|plain| ALSO_EXPERIMENTAL.contains(plain));
    let name = plain.unwrap_or(name);
    GROUPS
        .iter()
        .flat_map(|group| group.flags)
        .copied()
        .find(|(known, _)| *known == name)
}

/// The flags that some version knows with `experimental-` in front.
pub const ALSO_EXPERIMENTAL: &[&str] = &[
    "backend-bbolt-freelist-type",
    "bootstrap-defrag-threshold-megabytes",
    "compact-hash-check-time",
    "compaction-batch-limit",
    "compaction-sleep-interval",
    "corrupt-check-time",
    "distributed-tracing-address",
    "distributed-tracing-instance-id",
    "distributed-tracing-sampling-rate",
    "distributed-tracing-service-name",
    "downgrade-check-time",
    "enable-distributed-tracing",
    "max-learners",
    "memory-mlock",
    "peer-skip-client-san-verification",
    "snapshot-catchup-entries",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
];

/// The flags for TLS with clients. `calamus serve` has them under the same names.
pub const CLIENT_TLS: &[(&str, Kind)] = &[
    ("cert-file", Text),
    ("key-file", Text),
    ("trusted-ca-file", Text),
    ("client-cert-auth", Switch),
    ("client-crl-file", Text),
    ("client-cert-allowed-hostname", Text),
];

/// The same for peers.
pub const PEER_TLS: &[(&str, Kind)] = &[
    ("peer-cert-file", Text),
    ("peer-key-file", Text),
    ("peer-trusted-ca-file", Text),
    ("peer-client-cert-auth", Switch),
    ("peer-client-cert-file", Text),
    ("peer-client-key-file", Text),
    ("peer-crl-file", Text),
    ("peer-cert-allowed-cn", Text),
    ("peer-cert-allowed-hostname", Text),
    ("peer-skip-client-san-verification", Switch),
];

/// The same for both.
pub const ALL_TLS: &[(&str, Kind)] = &[
    ("tls-min-version", Text),
    ("tls-max-version", Text),
    ("cipher-suites", Text),
];

pub const GROUPS: &[FlagGroup] = &[
    FlagGroup {
        fate: Fate::Translated,
        flags: &[
            ("config-file", Text),
            ("version", Switch),
            ("name", Text),
            ("data-dir", Text),
            ("listen-peer-urls", Text),
            ("listen-client-urls", Text),
            ("listen-client-http-urls", Text),
            ("listen-metrics-urls", Text),
            ("initial-advertise-peer-urls", Text),
            ("advertise-client-urls", Text),
            ("initial-cluster", Text),
            ("initial-cluster-state", Text),
            ("initial-cluster-token", Text),
            ("election-timeout", Number),
            ("max-txn-ops", Number),
            ("max-request-bytes", Number),
            ("max-learners", Number),
            ("quota-backend-bytes", Number),
            ("strict-reconfig-check", Switch),
            ("force-new-cluster", Switch),
            ("auto-compaction-mode", Text),
            ("auto-compaction-retention", Text),
            ("watch-progress-notify-interval", Duration),
            ("warning-unary-request-duration", Duration),
            ("auth-token", Text),
            ("auth-token-ttl", Number),
            ("enable-v2", Switch),
            ("log-level", Text),
            ("log-format", Text),
            ("log-outputs", Text),
            ("log-output", Text),
            ("enable-log-rotation", Switch),
            ("log-rotation-config-json", Text),
            ("logger", Text),
            ("debug", Switch),
        ],
    },
    FlagGroup {
        fate: Fate::Translated,
        flags: CLIENT_TLS,
    },
    FlagGroup {
        fate: Fate::Translated,
        flags: PEER_TLS,
    },
    FlagGroup {
        fate: Fate::Translated,
        flags: ALL_TLS,
    },
    FlagGroup {
        fate: Fate::Translated,
        flags: &[
            ("auto-tls", Switch),
            ("peer-auto-tls", Switch),
            ("self-signed-cert-validity", Number),
            ("max-concurrent-streams", Number),
            ("cors", Text),
            ("host-whitelist", Text),
        ],
    },
    FlagGroup {
        fate: Fate::Meaningless(
            "Calamus manages its journal and its file in the data directory by itself",
        ),
        flags: &[
            ("wal-dir", Text),
            ("snapshot-count", Number),
            ("snapshot-catchup-entries", Number),
            ("max-snapshots", Number),
            ("max-wals", Number),
            ("backend-batch-interval", Duration),
            ("backend-batch-limit", Number),
            ("backend-bbolt-freelist-type", Text),
            ("bootstrap-defrag-threshold-megabytes", Number),
            ("compaction-batch-limit", Number),
            ("compaction-sleep-interval", Duration),
            ("memory-mlock", Switch),
            ("experimental-stop-grpc-service-on-defrag", Switch),
            ("experimental-txn-mode-write-with-shared-buffer", Switch),
        ],
    },
    FlagGroup {
        fate: Fate::Meaningless("every write is synced"),
        flags: &[("unsafe-no-fsync", Switch)],
    },
    FlagGroup {
        fate: Fate::Meaningless(
            "Calamus always checks its data, and compares it between the members",
        ),
        flags: &[
            ("corrupt-check-time", Duration),
            ("compact-hash-check-time", Duration),
            ("experimental-compact-hash-check-enabled", Switch),
            ("experimental-initial-corrupt-check", Switch),
        ],
    },
    FlagGroup {
        fate: Fate::Meaningless(
            "Calamus has none of these switches, and an idle lease ends even if leaders change",
        ),
        flags: &[
            ("feature-gates", Text),
            ("experimental-enable-lease-checkpoint", Switch),
            ("experimental-enable-lease-checkpoint-persist", Switch),
        ],
    },
    FlagGroup {
        fate: Fate::Meaningless(
            "the consensus takes its timing from the election timeout, and keeps its checks on",
        ),
        flags: &[
            ("heartbeat-interval", Number),
            ("initial-election-tick-advance", Switch),
            ("pre-vote", Switch),
            ("raft-read-timeout", Duration),
            ("raft-write-timeout", Duration),
            ("experimental-wait-cluster-ready-timeout", Duration),
        ],
    },
    FlagGroup {
        fate: Fate::Meaningless(
            "Calamus has its own settings for connections, and its own limits on one client",
        ),
        flags: &[
            ("grpc-keepalive-min-time", Duration),
            ("grpc-keepalive-interval", Duration),
            ("grpc-keepalive-timeout", Duration),
            ("socket-reuse-port", Switch),
            ("socket-reuse-address", Switch),
            ("experimental-set-member-localaddr", Switch),
        ],
    },
    FlagGroup {
        fate: Fate::Meaningless("the JSON gateway is always on, and checks callers as gRPC does"),
        flags: &[
            ("enable-grpc-gateway", Switch),
            ("client-cert-file", Text),
            ("client-key-file", Text),
        ],
    },
    FlagGroup {
        fate: Fate::Meaningless("Calamus chooses the cost of password hashes"),
        flags: &[("bcrypt-cost", Number)],
    },
    FlagGroup {
        fate: Fate::Meaningless("use --log-level and --warning-unary-request-duration"),
        flags: &[
            ("log-package-levels", Text),
            ("warning-apply-duration", Duration),
        ],
    },
    FlagGroup {
        fate: Fate::Meaningless(
            "Calamus has one set of metrics, and neither Go's profiles nor distributed tracing",
        ),
        flags: &[
            ("metrics", Text),
            ("enable-pprof", Switch),
            ("enable-distributed-tracing", Switch),
            ("distributed-tracing-address", Text),
            ("distributed-tracing-service-name", Text),
            ("distributed-tracing-instance-id", Text),
            ("distributed-tracing-sampling-rate", Number),
        ],
    },
    FlagGroup {
        fate: Fate::Meaningless("they concern the move between versions of etcd"),
        flags: &[
            ("downgrade-check-time", Duration),
            ("next-cluster-version-compatible", Switch),
            ("v2-deprecation", Text),
            ("experimental-enable-v2v3", Text),
        ],
    },
    FlagGroup {
        fate: Fate::Meaningless("they apply only to discovery and to the proxy"),
        flags: &[
            ("discovery-fallback", Text),
            ("discovery-proxy", Text),
            ("discovery-srv-name", Text),
            ("discovery-token", Text),
            ("discovery-dial-timeout", Duration),
            ("discovery-request-timeout", Duration),
            ("discovery-keepalive-time", Duration),
            ("discovery-keepalive-timeout", Duration),
            ("discovery-insecure-transport", Switch),
            ("discovery-insecure-skip-tls-verify", Switch),
            ("discovery-cert", Text),
            ("discovery-key", Text),
            ("discovery-cacert", Text),
            ("discovery-user", Text),
            ("discovery-password", Text),
            ("proxy-failure-wait", Number),
            ("proxy-refresh-interval", Number),
            ("proxy-dial-timeout", Number),
            ("proxy-write-timeout", Number),
            ("proxy-read-timeout", Number),
        ],
    },
    FlagGroup {
        fate: Fate::Meaningless("etcd ignores them too"),
        flags: &[
            ("cluster-active-size", Obsolete),
            ("cluster-remove-delay", Obsolete),
            ("cluster-sync-interval", Obsolete),
            ("config", Obsolete),
            ("force", Obsolete),
            ("max-result-buffer", Obsolete),
            ("max-retry-attempts", Obsolete),
            ("peer-heartbeat-interval", Obsolete),
            ("peer-election-timeout", Obsolete),
            ("retry-interval", Obsolete),
            ("snapshot", Obsolete),
            ("v", Obsolete),
            ("vv", Obsolete),
            ("test.coverprofile", Obsolete),
            ("test.outputdir", Obsolete),
        ],
    },
    FlagGroup {
        fate: Fate::Refused {
            harmless: &[],
            why: "without discovery, each member would found a cluster of its own",
            next: "list the members in --initial-cluster instead",
        },
        flags: &[
            ("discovery", Text),
            ("discovery-srv", Text),
            ("discovery-endpoints", Text),
        ],
    },
    FlagGroup {
        fate: Fate::Refused {
            harmless: &["off"],
            why: "the node would keep data of its own instead of passing requests on",
            next: "give the clients the members' URLs",
        },
        flags: &[("proxy", Text)],
    },
];
