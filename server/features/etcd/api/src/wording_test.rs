//! What etcd's Go client does with each error that a node returns.
//!
//! [`GoClient`] restates the rules of `retry_interceptor.go`, `retry.go`, `watch.go`, `lease.go`
//! and `client.go` in `go.etcd.io/etcd/client/v3`. [`TABLE`] says what they lead to. A new error
//! needs a row there.

use calamus_replication::error::{TxnError, reason};

use self::Reaction::{GivesUp, Retries, SignsIn};
use super::*;
use crate::error::status_of;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reaction {
    /// The client makes the call again, on its next endpoint.
    Retries,
    /// It signs in, and then makes the call again.
    SignsIn,
    /// The application gets the error. A watch or a keep-alive has ended for good.
    GivesUp,
}

/// In this order: a read, a write, a watch, `KeepAlive`, `KeepAliveOnce`, and the sign-in before a
/// watch.
type Reactions = [Reaction; 6];

const WRITE: usize = 1;
const WATCH: usize = 2;
const SIGN_IN: usize = 5;

const FINAL: Reactions = [GivesUp, GivesUp, GivesUp, Retries, GivesUp, GivesUp];
const PASSING: Reactions = [Retries, GivesUp, Retries, Retries, Retries, Retries];
/// As with etcd, the application decides when to repeat a single call that has met a limit.
const AT_A_LIMIT: Reactions = [GivesUp, GivesUp, Retries, Retries, Retries, Retries];

/// Errors with etcd's prefix whose text the Go client does not know.
const OWN_TEXTS: &[Refusal] = &[
    Refusal::READS_TOO_MUCH,
    Refusal::RESPONSE_TOO_LARGE,
    Refusal::LEASE_CHANGED,
    Refusal::IN_USE,
    Refusal::OTHER_IMPORT,
    Refusal::IMPORTING,
    Refusal::DELETING,
];

#[rustfmt::skip]
const TABLE: &[(Reactions, &[Refusal])] = &[
    // The node stops, and the call has changed nothing.
    ([Retries; 6], &[Refusal::STOPPED]),
    // A write may have been committed.
    (PASSING, &[Refusal::TIMEOUT, Refusal::LEADER_FAILED]),
    (PASSING, &[Refusal::IMPORTING, Refusal::DELETING]),
    // A change of the members would cost the quorum at this moment.
    (PASSING, &[Refusal::UNHEALTHY]),
    // Only for a caller that requires a leader, and only when an election would be over. See
    // `quorum.rs`.
    ([Retries, GivesUp, GivesUp, GivesUp, GivesUp, GivesUp], &[Refusal::NO_LEADER]),
    (AT_A_LIMIT, &[
        Refusal::TOO_MANY_REQUESTS, Refusal::NO_SPACE, Refusal::READS_TOO_MUCH, Refusal::RESPONSE_TOO_LARGE,
    ]),
    // A stream has a new token. A node that may lack its user ends the stream instead: see
    // `Etcd::refusal_of_watcher`.
    ([SignsIn, SignsIn, GivesUp, Retries, GivesUp, GivesUp], &[
        Refusal::INVALID_TOKEN, Refusal::USER_EMPTY, Refusal::OLD_POLICY,
    ]),
    // The sign-in counts as done, without a token.
    ([GivesUp, GivesUp, GivesUp, Retries, GivesUp, Retries], &[Refusal::AUTH_NOT_ENABLED]),
    // The request is wrong.
    (FINAL, &[
        Refusal::EMPTY_KEY, Refusal::KEY_NOT_FOUND, Refusal::VALUE_PROVIDED, Refusal::LEASE_PROVIDED,
        Refusal::TOO_MANY_OPS, Refusal::DUPLICATE_KEY, Refusal::INVALID_SORT, Refusal::TOO_LARGE, Refusal::COMPACTED,
        Refusal::FUTURE, Refusal::TTL_TOO_LARGE, Refusal::LEASE_NOT_FOUND, Refusal::LEASE_EXISTS,
        Refusal::LEASE_CHANGED,
    ]),
    // Users and roles.
    (FINAL, &[
        Refusal::AUTH_FAILED, Refusal::DENIED, Refusal::ROLE_EMPTY, Refusal::PERMISSION_NOT_GIVEN,
        Refusal::INVALID_AUTH_MANAGEMENT, Refusal::NO_ROOT_USER, Refusal::NO_ROOT_ROLE, Refusal::USER_EXISTS,
        Refusal::USER_NOT_FOUND, Refusal::ROLE_EXISTS, Refusal::ROLE_NOT_FOUND, Refusal::ROLE_NOT_GRANTED,
        Refusal::PERMISSION_NOT_GRANTED,
    ]),
    // An operator must act.
    (FINAL, &[
        Refusal::MEMBER_NOT_FOUND, Refusal::NOT_A_LEARNER, Refusal::LEARNER_BEHIND, Refusal::NOT_LEADER,
        Refusal::BAD_TRANSFEREE, Refusal::IN_USE, Refusal::OTHER_IMPORT, Refusal::CORRUPT, Refusal::BAD_MEMBER_URLS,
        Refusal::PEER_URL_EXISTS, Refusal::NOT_ENOUGH_STARTED, Refusal::TOO_MANY_LEARNERS,
    ]),
];

/// Errors in Calamus' own words. Only their code counts.
#[rustfmt::skip]
const OWN_WORDS: &[(Reactions, &[Code])] = &[
    // The node has not caught up, is cut off, or delays sign-ins after wrong passwords.
    (PASSING, &[Code::Unavailable]),
    // A limit on one client, or on the node's open files.
    (AT_A_LIMIT, &[Code::ResourceExhausted]),
    // A storage failure.
    ([GivesUp, GivesUp, Retries, Retries, Retries, Retries], &[Code::Internal]),
    // The client repeats even a write. So only a call that may run twice may fail like this, as a
    // change of members does.
    ([Retries, Retries, GivesUp, Retries, GivesUp, Retries], &[Code::DeadlineExceeded, Code::Cancelled]),
    (FINAL, &[
        Code::Unknown, Code::InvalidArgument, Code::NotFound, Code::AlreadyExists, Code::PermissionDenied,
        Code::FailedPrecondition, Code::Aborted, Code::OutOfRange, Code::Unimplemented, Code::DataLoss,
        Code::Unauthenticated,
    ]),
];

/// The client, after it has received this status.
struct GoClient(Status);

impl GoClient {
    fn after(path: &str, status: &Status) -> GoClient {
        let mut headers = HeaderMap::new();
        headers.insert(GO_CLIENT_METADATA, "3.6".parse().unwrap());
        GoClient(Wording::of(path, &headers).apply(status.clone()))
    }

    /// The client converts an error with one of etcd's texts into a type that has no gRPC code.
    fn knows_the_text(&self) -> bool {
        Refusal::ALL
            .iter()
            .any(|refusal| refusal.is(&self.0) && !OWN_TEXTS.contains(refusal))
    }

    fn reopens_a_stream(&self) -> bool {
        matches!(self.0.code(), Code::Unavailable | Code::Internal)
    }

    fn single_call(&self, is_repeatable: bool) -> Reaction {
        let token_errors = [
            Refusal::INVALID_TOKEN,
            Refusal::USER_EMPTY,
            Refusal::OLD_POLICY,
        ];
        if token_errors.iter().any(|refusal| refusal.is(&self.0)) {
            return SignsIn;
        }
        match self.0.code() {
            Code::DeadlineExceeded | Code::Cancelled => Retries,
            Code::Unavailable
                if is_repeatable || self.0.message() == "there is no connection available" =>
            {
                Retries
            }
            _ => GivesUp,
        }
    }

    fn watch(&self) -> Reaction {
        retries_if(self.reopens_a_stream() && !Refusal::NO_LEADER.is(&self.0))
    }

    fn keep_alive(&self) -> Reaction {
        retries_if(!Refusal::NO_LEADER.is(&self.0))
    }

    fn keep_alive_once(&self) -> Reaction {
        retries_if(self.reopens_a_stream() && !self.knows_the_text())
    }

    fn sign_in(&self) -> Reaction {
        let reopens = self.reopens_a_stream() && !self.knows_the_text();
        retries_if(
            reopens || self.single_call(false) == Retries || Refusal::AUTH_NOT_ENABLED.is(&self.0),
        )
    }
}

fn retries_if(condition: bool) -> Reaction {
    if condition { Retries } else { GivesUp }
}

fn reactions_to(status: &Status) -> Reactions {
    [
        GoClient::after("/etcdserverpb.KV/Range", status).single_call(true),
        GoClient::after("/etcdserverpb.KV/Txn", status).single_call(false),
        GoClient::after("/etcdserverpb.Watch/Watch", status).watch(),
        GoClient::after("/etcdserverpb.Lease/LeaseKeepAlive", status).keep_alive(),
        GoClient::after("/etcdserverpb.Lease/LeaseKeepAlive", status).keep_alive_once(),
        GoClient::after("/etcdserverpb.Auth/Authenticate", status).sign_in(),
    ]
}

#[test]
fn every_error_of_etcd_has_one_row_and_the_client_does_what_it_says() {
    for refusal in Refusal::ALL {
        let rows: Vec<_> = TABLE
            .iter()
            .filter(|(_, errors)| errors.contains(refusal))
            .collect();
        assert_eq!(rows.len(), 1, "{refusal:?} needs one row in the table");
        assert_eq!(
            reactions_to(&Status::from(*refusal)),
            rows[0].0,
            "{refusal:?}"
        );
    }
}

#[test]
fn every_code_has_one_row_and_the_client_does_what_it_says() {
    for code in (1..=16).map(Code::from_i32) {
        let rows: Vec<_> = OWN_WORDS
            .iter()
            .filter(|(_, codes)| codes.contains(&code))
            .collect();
        assert_eq!(rows.len(), 1, "{code:?} needs one row in the table");
        assert_eq!(
            reactions_to(&Status::new(code, "own words")),
            rows[0].0,
            "{code:?}"
        );
    }
}

#[test]
fn no_write_with_an_unknown_outcome_is_repeated() {
    for reason in reason::ALL {
        let status = status_of(TxnError::unknown(reason, "own words"));
        assert_eq!(reactions_to(&status)[WRITE], GivesUp, "{reason}");
    }
}

#[test]
fn no_passing_condition_ends_a_watch() {
    let never_pass = [
        reason::LAYER_REFUSED,
        reason::TXN_TOO_LARGE,
        reason::VALUE_TOO_LARGE,
        reason::BAD_CREDENTIALS,
        reason::UPGRADE_NEEDED,
    ];
    for reason in reason::ALL
        .iter()
        .filter(|reason| !never_pass.contains(reason))
    {
        let reactions = reactions_to(&status_of(TxnError::not_committed(reason, "own words")));
        assert_eq!(
            [reactions[WATCH], reactions[SIGN_IN]],
            [Retries; 2],
            "{reason}"
        );
    }
}

#[test]
fn single_calls_of_other_clients_keep_the_words_of_etcd() {
    let wording = Wording::of("/etcdserverpb.KV/Put", &HeaderMap::new());
    for refusal in Refusal::ALL {
        assert!(
            refusal.is(&wording.apply(Status::from(*refusal))),
            "{refusal:?}"
        );
    }
}
