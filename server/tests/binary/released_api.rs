//! The server stays compatible with the release c825240: its Rust API, its command line and the
//! files it wrote.
//!
//! `../fixtures/create.sh` describes the fixtures and creates them with the released binary.

#![allow(deprecated)]

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use calamus_engine::env::RealDisk;
use calamus_engine::{Engine, EngineOptions};
use calamus_harness::ports;
use calamus_harness::process::{Process, clean_command};
use clap::CommandFactory;
use serde_json::Value;

use crate::common::wait_for;

/// A program written against the release. If it stops compiling, fix the server, not this module.
mod program {
    use std::time::Duration;

    use calamus_server::backup::runs::Runs;
    use calamus_server::backup::targets::Targets;
    use calamus_server::cli::{self, ClientArgs, Exit, Failure};
    use calamus_server::config::{DEFAULT_LOG, JoinAs, NodeConfig};
    use calamus_server::disk::{self, Door};
    use calamus_server::endpoint::Endpoint;
    use calamus_server::seeding::{SeedWish, Wishes};
    use calamus_server::settings::{BackupSettings, Settings};
    use calamus_server::startup::first_start::{FirstStart, How};
    use calamus_server::startup::join::{self, Joined};
    use calamus_server::startup::listen::Listening;
    use calamus_server::startup::place::{self, Place};
    use calamus_server::startup::{self, Opened, home};
    use calamus_server::{
        dev, moved, parent, peer, planted, serve, services, small_file, status, watch,
    };
    use clap::Parser;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    const LIMIT: Duration = Duration::from_secs(60);

    #[test]
    fn flags_parse_into_the_released_fields() {
        #[derive(Parser)]
        struct Flags {
            #[command(flatten)]
            node: NodeConfig,
            #[command(flatten)]
            client: ClientArgs,
        }
        let endpoint = |text: &str| -> Result<Endpoint, String> { text.parse() };
        let Flags {
            node,
            client: ClientArgs { endpoints, json },
        } = Flags::parse_from(
            "program --dir d --join a:1 --reach n2=b:2 --endpoints a:1,b:2".split(' '),
        );
        let a = endpoint("a:1").unwrap();
        let b = endpoint("b:2").unwrap();
        assert_eq!((a.as_str(), a.host(), a.port()), ("a:1", "a", 1));
        assert_eq!(
            (node.join, node.reach),
            (Some(a.clone()), vec![("n2".to_owned(), b.clone())])
        );
        assert_eq!((endpoints, json), (vec![a, b], false));
        assert!(endpoint("7001").unwrap_err().contains("HOST:PORT"));
    }

    #[test]
    fn the_released_paths_resolve() {
        let _: fn(&NodeConfig, Door) -> Result<(), Failure> = serve::run;
        let _ = (
            cli::main,
            cli::table::bytes,
            cli::data::run,
            dev::run,
            dev::DEFAULT_FIRST_PORT,
            serve::PID_FILE,
        );
        let _ = (
            moved::keep_known,
            parent::tie,
            parent::VARIABLE,
            watch::Watches::new,
            place::clear_unfinished,
        );
        let _ = (
            planted::kv_is_shut,
            planted::raft_id_is_kept,
            planted::split_percent,
        );
        let _ = (
            status::of_txn_error,
            status::of_node_error,
            status::of_run_error,
            status::with_detail,
        );
        let _ = (
            peer::add,
            peer::freeze,
            peer::seed_from,
            peer::status,
            peer::channel,
            peer::innermost,
        );
    }

    #[tokio::test]
    async fn a_node_is_assembled_from_its_parts() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let config = NodeConfig {
            dir: dir.to_owned(),
            name: Some("n1".to_owned()),
            listen: Some("127.0.0.1:0".parse().unwrap()),
            advertise: None,
            bootstrap: true,
            join: None,
            join_as: None::<JoinAs>,
            seed_from: None::<SeedWish>,
            seed_mib_s: 0,
            seed_hold_mib: 64,
            directory_was_moved: false,
            join_wait_s: 1,
            reach: Vec::new(),
            workers: 1,
            checkpoint_mib: 16,
            retention_mib: 16,
            versions_mib: 16,
            scrub_mib_s: 0,
            scrub_pass_s: 60,
            reserve_mib: 0,
            space_low_mib: 0,
            space_high_mib: 0,
            election_timeout_ms: 500,
            config: None,
            log: DEFAULT_LOG.to_owned(),
        };
        let disk = disk::from_environment(Door::Shut).unwrap();
        match place::look(&*disk, dir).unwrap() {
            Place::New => {}
            Place::Database | Place::Unfinished(_) => panic!("the directory is empty"),
        }
        let Opened {
            disk,
            engine,
            listening,
            first_start,
        } = startup::open(&config, disk).await.unwrap();
        let Listening {
            socket,
            listen,
            advertise,
        } = listening;
        let address = listen.clone();
        let expected = Some(FirstStart {
            name: "n1".to_owned(),
            listen,
            advertise,
            how: How::Bootstrap,
            join_as: None,
        });
        assert_eq!(
            (&first_start, &FirstStart::read(&*disk, dir).unwrap()),
            (&expected, &expected)
        );
        assert!(small_file::read(&*disk, dir, home::FILE).unwrap().is_some());

        let node = calamus_replication::Node::start(engine.clone(), Default::default())
            .await
            .unwrap();
        let Settings {
            backup: BackupSettings { targets },
        } = Settings::read(None).unwrap();
        let targets = Targets::new(&BackupSettings { targets });
        let wishes = Wishes::new(disk, dir, targets.clone());
        let (routes, health) = services::routes(&node, targets, Runs::default(), wishes)
            .await
            .unwrap();
        socket.set_nonblocking(true).unwrap();
        let incoming = TcpIncoming::from(tokio::net::TcpListener::from_std(socket).unwrap());
        tokio::spawn(
            Server::builder()
                .add_routes(routes)
                .serve_with_incoming(incoming),
        );
        node.bootstrap().await.unwrap();
        node.wait_ready(LIMIT).await.unwrap();
        health.set(true).await;

        let Joined {
            cluster_id,
            database_id,
            members,
        } = join::ask(&address, LIMIT).await.unwrap();
        assert_eq!(cluster_id, engine.identity().cluster_id.0);
        let taken = join::check_name(
            &Joined {
                cluster_id,
                database_id,
                members,
            },
            "n1",
            None,
        );
        assert_eq!(taken.unwrap_err().exit, Exit::Failed);
        node.shutdown(false).await.unwrap();
    }
}

#[test]
fn every_released_command_flag_and_variable_exists() {
    let mut root = calamus_server::cli::Cli::command();
    root.build();
    for line in include_str!("../fixtures/c825240-flags.txt").lines() {
        let (path, words) = line.split_once(':').unwrap();
        let command = path.split_whitespace().fold(&root, |command, name| {
            command.find_subcommand(name).expect(path)
        });
        let mut flag: Option<&clap::Arg> = None;
        for word in words.split_whitespace() {
            if let Some(long) = word.strip_prefix("--") {
                flag = command
                    .get_arguments()
                    .find(|arg| arg.get_long() == Some(long));
            } else if let Some(short) = word.strip_prefix('-') {
                flag = command
                    .get_arguments()
                    .find(|arg| arg.get_short() == short.chars().next());
            } else {
                // A variable belongs to the flag before it.
                flag = flag.filter(|arg| arg.get_env() == Some(word.as_ref()));
            }
            assert!(flag.is_some(), "`calamus {path}` has lost {word}");
        }
    }
}

#[test]
#[ignore = "long"]
fn a_released_directory_session_file_and_topology_file_work() {
    let temp = unpack();
    let dir = temp.path();
    let address = ports::free_address().unwrap();
    run(dir, "check node");
    // A start contacts the stored address, and another process may own that port now. Replace it
    // first.
    let (engine, _) = Engine::open(
        Arc::new(RealDisk::new()),
        &dir.join("node"),
        EngineOptions::default(),
    )
    .unwrap();
    let topology = fs::read_to_string(dir.join("topology.json"))
        .unwrap()
        .replace(&engine.identity().listen, &address);
    engine.set_addresses(&address, &address).unwrap();
    engine.close();
    drop(engine);
    let _node = serve(
        dir,
        "node --directory-was-moved",
        "announced the new address",
    );

    // Only the topology file leads to the node.
    fs::write(dir.join("topology.json"), topology).unwrap();
    let unused = ports::free_address().unwrap();
    assert_eq!(
        run(
            dir,
            &format!("get t k0001 --topology topology.json --endpoints {unused}")
        )
        .trim_end(),
        "second"
    );

    // The repeated command prints its original result, and does not overwrite the later value.
    let session: Value =
        serde_json::from_slice(&fs::read(dir.join("session.json")).unwrap()).unwrap();
    let printed = run(
        dir,
        &format!("put t k0001 first --session session.json --endpoints {address}"),
    );
    assert_eq!(printed, session["answer"]["text"]);
    check_values(dir, &address);
    run(
        dir,
        &format!("put t new value --session session.json --endpoints {address}"),
    );
}

#[test]
#[ignore = "long"]
fn a_released_full_and_incremental_backup_restore() {
    let temp = unpack();
    let dir = temp.path();
    let address = ports::free_address().unwrap();
    run(dir, "backup verify --at backups");
    run(
        dir,
        &format!("restore --from backups --to restored --listen {address}"),
    );
    let _node = serve(dir, "restored", " is ready");
    check_values(dir, &address);
}

/// Compares the whole tree with the values that `create.sh` wrote.
fn check_values(dir: &Path, address: &str) {
    let documents: String = (2..1000)
        .map(|n| format!("k{n:04}\t{{\"id\":\"k{n:04}\"}}\n"))
        .collect();
    let expected = format!(
        "k0001\tsecond\n{documents}large\t{}\n",
        "0123456789".repeat(5000)
    );
    assert_eq!(run(dir, &format!("scan t --endpoints {address}")), expected);
}

fn unpack() -> tempfile::TempDir {
    let temp = tempfile::tempdir().unwrap();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/c825240.tar.gz");
    assert!(
        Command::new("tar")
            .args(["-xzf", archive])
            .current_dir(&temp)
            .status()
            .unwrap()
            .success()
    );
    temp
}

fn calamus(dir: &Path, arguments: &str) -> Command {
    let mut command = clean_command(env!("CARGO_BIN_EXE_calamus"));
    command.args(arguments.split(' ')).current_dir(dir);
    command
}

/// Runs a command that must succeed, and returns its stdout.
fn run(dir: &Path, arguments: &str) -> String {
    let output = calamus(dir, arguments).output().unwrap();
    assert!(output.status.success(), "{arguments}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Starts a node and waits until its output contains `awaited`.
fn serve(dir: &Path, arguments: &str, awaited: &str) -> Process {
    let command = calamus(dir, &format!("serve --dir {arguments}"));
    let log = dir.join("serve.log");
    let node = Process::spawn(command, &log).unwrap();
    wait_for(awaited, || fs::read_to_string(&log).unwrap().find(awaited));
    node
}
