//! The commands of `docs/operations/security.md` and those that `calamus dev --tls` prints, as
//! typed.

use std::path::Path;
use std::process::{Command, Stdio};

use calamus_harness::process::clean_command;
use rustix::process::Signal;

use crate::common::{
    BINARY, Node, Process, free_address, run, stderr, stdout, text, voters, wait_for,
};

/// Runs a line in bash, in `dir`, with `calamus` on the path.
fn shell(dir: &Path, line: &str) -> Command {
    let mut bash = clean_command("bash");
    let path = format!(
        "{}:{}",
        text(Path::new(BINARY).parent().unwrap()),
        std::env::var("PATH").unwrap_or_default()
    );
    bash.args(["-c", line])
        .current_dir(dir)
        .env("PATH", path)
        .env("CALAMUS_RESERVE_MIB", "8")
        .stdin(Stdio::null());
    bash
}

#[track_caller]
fn works(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    stdout(&output)
}

/// The commands in the first code block below a heading.
fn block(heading: &str) -> Vec<String> {
    let page = include_str!("../../../../docs/operations/security.md");
    let code = page
        .split_once(&format!("\n## {heading}\n"))
        .expect(heading)
        .1
        .split("```")
        .nth(1)
        .unwrap()
        .replace("\\\n", "");
    code.lines()
        .filter(|line| line.starts_with("calamus "))
        .map(str::to_owned)
        .collect()
}

/// The three machines of the page are three ports here.
#[test]
#[ignore = "long"]
fn the_five_commands_make_a_secure_cluster_and_the_examples_work_on_it() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let addresses = [free_address(), free_address(), free_address()];
    let local = |line: &String| {
        let replace = |line: String, (address, number): (&String, u8)| {
            let host = format!("db{number}.example");
            line.replace(&format!("{host}:7001"), address)
                .replace(&host, "127.0.0.1")
        };
        addresses.iter().zip(1..).fold(line.clone(), replace)
    };
    let five: Vec<String> = block("A secure cluster in five commands")
        .iter()
        .map(local)
        .collect();
    assert_eq!(five.len(), 5);
    works(&mut shell(dir, &five[0]));
    let serve = |line: &String| {
        Node::listening(Process::spawn(
            shell(dir, &format!("exec {line}")),
            &dir.join("nodes.log"),
        ))
        .when_ready()
    };
    let mut nodes: Vec<Node> = five[1..4].iter().map(serve).collect();
    assert!(works(&mut shell(dir, &five[4])).contains("admin"));

    let admin = |line: &str| {
        let mut command = shell(dir, line);
        command
            .env("CALAMUS_CERTS", "certs/admin")
            .env("CALAMUS_ENDPOINTS", addresses.join(","));
        command
            .env("CALAMUS_NEW_PASSWORD", "open sesame")
            .env("CALAMUS_PASSWORD", "open sesame");
        command
    };
    assert!(works(&mut admin("calamus cluster status")).contains("TLS and access control are on"));
    for line in ["Users and roles", "Renewal"].into_iter().flat_map(block) {
        works(&mut admin(&local(&line)));
    }
    let refused = admin("calamus user remove admin").output().unwrap();
    assert!(
        stderr(&refused).contains("no user would be left"),
        "{refused:?}"
    );
    wait_for("the audit line", || {
        nodes[0]
            .process
            .read_log()
            .contains("add the user \\\"ann")
            .then_some(())
    });
    assert!(!nodes[0].process.read_log().contains("sesame"));
    nodes
        .iter_mut()
        .for_each(|node| node.process.stop(Signal::USR1));
}

#[test]
#[ignore = "long"]
fn dev_with_tls_prints_commands_that_work_and_keeps_its_users() {
    let temp = tempfile::tempdir().unwrap();
    for flags in ["--tls", ""] {
        let command = shell(
            temp.path(),
            &format!("exec calamus dev --first-port 0 {flags}"),
        );
        let mut dev = Process::spawn(command, &temp.path().join("dev.log"));
        let mut said = String::new();
        dev.line("the hints", |line| {
            line.starts_with("The cluster is ready").then_some(())
        });
        loop {
            let line = dev.line("a hint", |line| Some(line.to_owned()));
            if line.starts_with("Then kill") {
                break;
            }
            if line.starts_with("  calamus ") {
                said += &works(&mut shell(temp.path(), &line));
            }
        }
        assert!(
            said.contains("TLS and access control are on")
                && said.contains("ann, by token\ngreeter: read and write"),
            "{said}"
        );
        assert_eq!(said.matches("good morning").count(), 2, "{said}");
        dev.stop(Signal::INT);
    }
}

#[test]
fn access_control_waits_until_every_member_requires_tls() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    works(&mut shell(
        dir,
        "calamus pki init certs --node calamus-node=127.0.0.1",
    ));
    let shared = dir.join("certs/calamus-node");
    let admin = dir.join("certs/admin");
    let n1 = Node::start(
        &dir.join("n1"),
        &[
            "--name",
            "n1",
            "--listen",
            &free_address(),
            "--bootstrap",
            "--certs",
            text(&shared),
            "--allow-plain",
        ],
    );
    let _n2 = Node::join(&dir.join("n2"), "n2", &n1.address);
    n1.put("k", "v");
    let nodes = voters(&n1.address, 2);
    assert_eq!(
        [0, 1].map(|node| nodes[node]["security"]["tls"].as_str().unwrap().to_owned()),
        ["optional", "off"]
    );
    let refused = run(&[
        "auth",
        "enable",
        "--endpoints",
        &n1.address,
        "--certs",
        text(&admin),
    ]);
    assert!(
        stderr(&refused).contains("takes connections without TLS"),
        "{refused:?}"
    );
    for flags in [&[][..], &["--certs", text(&dir.join("certs"))]] {
        let planted = run(&[
            &[
                "user",
                "add",
                "mallory",
                "--role",
                "admin",
                "--endpoints",
                &n1.address,
            ],
            flags,
        ]
        .concat());
        assert!(
            stderr(&planted).contains("--certs") && !planted.status.success(),
            "{planted:?}"
        );
    }
}

/// All the procedures of the page, under a load whose history is checked.
#[test]
#[ignore = "long"]
fn a_loaded_cluster_goes_secure_and_loses_nothing() {
    let output = run(&[
        "drill",
        "--scenario",
        "go-secure",
        "--rate",
        "200",
        "--json",
    ]);
    assert!(
        output.status.success() && stdout(&output).contains("the watch ended"),
        "{}{}",
        stdout(&output),
        stderr(&output)
    );
}
