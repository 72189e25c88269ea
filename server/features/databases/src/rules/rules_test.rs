use calamus_proto::v1::{CreateDatabaseRequest, DatabaseSource, EtcdRoutes, RewindDatabaseRequest};

use super::create::{MAX_CREATING, MAX_DATABASES};
use super::*;
use crate::test_cluster::{TestCluster, names};

type Stored = Result<String, TxnError>;

impl TestCluster {
    fn drop_for(&mut self, database: &str, keep_seconds: Option<u64>) -> Stored {
        let mut request = DropDatabaseRequest::default();
        request.database = database.to_owned();
        request.keep_seconds = keep_seconds;
        let stamp = Some(Duration::from_micros(self.now));
        self.put(drop_database(&self.catalog(), &request, self.now, stamp)?)
    }

    fn undrop_as(&mut self, database: &str, new_name: &str) -> Stored {
        let mut request = UndropDatabaseRequest::default();
        request.database = database.to_owned();
        request.new_name = new_name.to_owned();
        self.put(undrop(&self.catalog(), &self.nodes(), &request)?)
    }

    fn move_to(&mut self, database: &str, nodes: &str) -> Stored {
        let mut request = MoveDatabaseRequest::default();
        request.database = database.to_owned();
        request.nodes = names(nodes);
        self.put(move_database(&self.catalog(), &self.nodes(), &request, 0)?)
    }
}

#[track_caller]
fn assert_refused(result: Stored, words: &str) {
    let error = result.expect_err(words);
    assert!(error.message.contains(words), "{words}: {error}");
}

fn routes(request: &mut CreateDatabaseRequest) -> &mut EtcdRoutes {
    request.etcd.get_or_insert_default()
}

fn source(request: &mut CreateDatabaseRequest) -> &mut DatabaseSource {
    let source = request.source.get_or_insert_default();
    source.database = "db0".into();
    source
}

#[test]
fn a_bad_request_is_refused_with_its_field() {
    type Spoil = fn(&mut CreateDatabaseRequest);
    let cases: &[(&str, Spoil)] = &[
        ("cannot name", |new| new.name = "../x".into()),
        ("always exists", |new| new.name = "default".into()),
        ("the name \"db0\"", |new| new.name = "db0".into()),
        ("id: it must", |new| new.id = "../x".into()),
        ("id: the database", |new| new.id = "0".repeat(32)),
        ("copies: a database", |new| new.copies = 8),
        ("at least 4 voters", |new| new.copies = 7),
        ("copies: it differs", |new| {
            new.copies = 1;
            new.nodes = names("ab");
        }),
        ("name fewer nodes", |new| new.nodes = names("abcdefgh")),
        ("named twice", |new| new.nodes = names("aa")),
        ("no member", |new| new.nodes = names("az")),
        ("being removed", |new| new.nodes = names("d")),
        ("does not answer", |new| new.nodes = names("c")),
        ("etcd.ports", |new| routes(new).ports = vec![65_536]),
        ("give fewer", |new| routes(new).ports = vec![1; 17]),
        ("no host name", |new| routes(new).server_names = names("*")),
        ("belongs to", |new| routes(new).server_names = names("X")),
        ("control", |new| routes(new).certificates = names("\n")),
        ("source.database", |new| {
            new.source.get_or_insert_default().database = "../x".into();
        }),
        ("both name the moment", |new| {
            let source = source(new);
            source.to_txn = Some(1);
            source.to_time_micros = Some(1);
        }),
        ("source.backup", |new| source(new).backup = "x".repeat(257)),
    ];
    let mut cluster = TestCluster::of("abcd");
    cluster.down = "c";
    cluster.draining = "d";
    let first = cluster.create(|new| routes(new).server_names = names("x"));
    assert_eq!(cluster.wanted(&first.unwrap()), "ab");
    for (words, spoil) in cases {
        assert_refused(cluster.create(spoil), words);
    }
    cluster.down = "bc";
    assert!(cluster.create(|_| ()).unwrap_err().retryable);
}

#[test]
fn copies_and_first_holders_are_even() {
    for (members, copies, first) in [("a", 60, 60), ("abc", 60, 20), ("abcde", 36, 12)] {
        let mut cluster = TestCluster::of(members);
        for _ in 0..60 {
            cluster.add("");
        }
        for candidate in cluster.nodes().0.values() {
            assert_eq!(candidate.copies, copies);
            assert!(candidate.first_copies.abs_diff(first) <= 1, "{candidate:?}");
        }
    }
}

#[test]
fn the_limits_stop_new_creations_but_not_a_repeated_one() {
    let mut cluster = TestCluster::of("abc");
    for _ in 0..MAX_CREATING {
        cluster.create(|_| ()).unwrap();
    }
    assert_refused(cluster.create(|_| ()), "are being created");
    let before = cluster.entries.clone();
    cluster.now += 1;
    let repeat = |new: &mut CreateDatabaseRequest| {
        new.id = "0".repeat(32);
        new.name = "db0".into();
    };
    cluster.create(repeat).unwrap();
    assert_eq!(cluster.entries, before);

    for number in MAX_CREATING..MAX_DATABASES {
        cluster.entries.entry(number.to_string()).or_default().id = number.to_string();
    }
    assert_refused(cluster.create(|_| ()), "at most 10000");
}

#[test]
fn a_source_becomes_the_folder_of_the_database_that_has_its_name() {
    let mut cluster = TestCluster::of("a");
    let id = cluster.add("");
    let folder = format!("db0.{id}");
    for (given, stored) in [("db0", &*folder), (&id, &folder), ("default", "default")] {
        let new = cluster.create(|new| new.source.get_or_insert_default().database = given.into());
        let source = cluster.entry(&new.unwrap()).source.clone();
        assert_eq!(source.unwrap().database, stored);
    }
}

#[test]
fn a_repeated_drop_spares_the_next_owner_of_the_name_and_a_drop_can_be_undone() {
    let mut cluster = TestCluster::of("abc");
    let old = cluster.add("");
    assert_refused(cluster.drop_for("default", None), "cannot be dropped");
    assert_refused(cluster.drop_for("db0", Some(u64::MAX)), "366 days");
    assert_refused(cluster.undrop_as(&old, ""), "only a dropped one");
    cluster.drop_for("db0", Some(5)).unwrap();
    assert_refused(cluster.create(|new| new.name = "db0".into()), "confirmed");
    cluster.entry(&old).set_state(State::Dropped);
    let new = cluster.create(|new| new.name = "db0".into()).unwrap();

    let before = cluster.entries.clone();
    cluster.now = 5_000_000;
    cluster.drop_for(&old, Some(5)).unwrap();
    assert_eq!(cluster.entries, before);
    cluster.drop_for(&old, Some(0)).unwrap();
    assert_refused(cluster.undrop_as("db0", "old"), "its time is over");
    cluster.entries = before;
    cluster.members = "d";
    assert_refused(cluster.undrop_as("db0", "old"), "have left");
    cluster.members = "abc";
    assert_refused(cluster.undrop_as("db0", ""), "belongs to");
    assert_eq!(cluster.undrop_as("db0", "old").unwrap(), old);
    cluster.undrop_as(&old, "old").unwrap();

    cluster.drop_for("db0", None).unwrap();
    assert_eq!(cluster.entry(&new).state(), State::Deleting);
    assert_refused(cluster.undrop_as(&new, ""), "`deleting`");
}

#[test]
fn a_move_pins_a_database_and_never_takes_a_stage_back() {
    let mut cluster = TestCluster::of("abcd");
    let id = cluster.create(|_| ()).unwrap();
    assert_refused(cluster.move_to(&id, "bcd"), "`creating`");
    cluster.settle();
    cluster.move_to(&id, "cba").unwrap();
    assert!(cluster.entry(&id).is_pinned && cluster.entry(&id).is_settled);

    cluster.move_to(&id, "bcd").unwrap();
    assert_eq!(cluster.wanted(&id), "bcd");
    assert!(!cluster.entry(&id).is_settled);
    assert_refused(cluster.move_to(&id, "abc"), "a still has a copy");
    cluster.settle();
    cluster.move_to(&id, "a").unwrap();
    cluster.move_to(&id, "").unwrap();
    let entry = cluster.entry(&id);
    assert_eq!((entry.is_pinned, entry.wanted_copies), (false, 1));
}

#[test]
fn fewer_copies_give_up_those_on_silent_nodes_first() {
    let mut cluster = TestCluster::of("abcde");
    let id = cluster.create(|_| {}).unwrap();
    cluster.settle();
    let set = |cluster: &mut TestCluster, copies| {
        let nodes = cluster.nodes();
        set_copies(cluster.entry(&id), copies, &nodes, 0)?;
        Ok(cluster.wanted(&id))
    };
    assert_eq!(set(&mut cluster, 5).unwrap().len(), 5);
    cluster.settle();
    assert_refused(set(&mut cluster, 6), "1 to 5");
    assert_refused(set(&mut cluster, 0), "1 to 5");

    cluster.down = "ac";
    assert_eq!(set(&mut cluster, 3).unwrap(), "bde");
    assert!(!cluster.entry(&id).is_settled);
}

#[test]
fn a_name_that_several_dropped_databases_have_had_chooses_none() {
    let mut cluster = TestCluster::of("abc");
    let ids = [(); 2].map(|()| {
        let id = cluster.create(|new| new.name = "shop".into()).unwrap();
        cluster.settle();
        cluster.drop_for(&id, None).unwrap();
        cluster.entry(&id).set_state(State::Dropped);
        id
    });
    let words = "2 dropped databases are called \"shop\"";
    assert_refused(cluster.undrop_as("shop", ""), words);
    assert_refused(cluster.drop_for("shop", Some(0)), words);
    assert_eq!(cluster.undrop_as(&ids[0], "").unwrap(), ids[0]);
}

#[test]
fn a_database_out_of_service_neither_moves_nor_changes_its_copies_nor_is_rewound() {
    let spoilers: [fn(&mut Entry); 2] = [
        |entry| entry.set_state(State::Dropped),
        |entry| _ = entry.takeover.get_or_insert_default(),
    ];
    for spoil in spoilers {
        let mut cluster = TestCluster::of("abcd");
        let id = cluster.add("");
        spoil(cluster.entry(&id));
        let before = cluster.entries.clone();
        assert_refused(cluster.move_to(&id, "bcd"), " move");

        let nodes = cluster.nodes();
        let refusal = set_copies(cluster.entry(&id), 1, &nodes, 0).unwrap_err();
        assert!(refusal.message.contains("only one in service"), "{refusal}");

        let mut request = RewindDatabaseRequest::default();
        request.database.clone_from(&id);
        request.to_txn = Some(1);
        let refusal = rewind::source_of(&cluster.catalog(), &request, 0).unwrap_err();
        assert!(refusal.message.contains("can be rewound"), "{refusal}");
        assert_eq!(cluster.entries, before);
    }
}

#[test]
fn a_dropped_database_is_configured_but_none_that_cannot_return() {
    let mut cluster = TestCluster::of("a");
    let id = cluster.add("");
    let mut request = ConfigureDatabaseRequest::default();
    request.database.clone_from(&id);
    request.suspended = Some(true);
    let mut configure_in = |state| {
        cluster.entry(&id).set_state(state);
        configure(&cluster.catalog(), &request)
    };
    assert!(configure_in(State::Dropped).unwrap().is_suspended);
    for state in [State::Deleting, State::Failed] {
        let refusal = configure_in(state).unwrap_err();
        assert!(refusal.message.contains("create it again"), "{refusal}");
    }
}
