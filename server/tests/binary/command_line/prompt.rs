//! `calamus shell` on a terminal.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::terminal::{CTRL_C, CTRL_D, Terminal, UP};
use super::{Bed, checked, feed};
use crate::common::{Node, free_address, run_ok, text};

const HISTORY: &str = ".local/state/calamus/history";

fn start(bed: &Bed, line: &str) -> Terminal {
    let line = format!("{line} --endpoints {}", bed.node.address);
    Terminal::start(bed.temp.path(), &line)
}

fn open_shell(bed: &Bed) -> Terminal {
    let mut shell = start(bed, "shell");
    shell.prompt();
    shell
}

#[test]
fn tab_completes_commands_flags_and_hostile_names() {
    let bed = Bed::new();
    let mut shell = open_shell(&bed);
    let put = |tree: &str, value: &str| {
        let output = bed.command("put --").args([tree, "k", value]).output();
        checked(0, &output.unwrap());
    };
    let names = [
        ("a", "a b --yes"),
        ("'b", "b'; drop t"),
        ("\"c", "c\"\\$(id)`id`"),
        ("\\#", "#d"),
        ("é", "é 木"),
        ("-- -", "--all"),
    ];
    for (number, (begun, tree)) in names.into_iter().enumerate() {
        let value = format!("value {number}");
        put(tree, &value);
        shell.enter(&format!("ge\t{begun}\tk"), &value);
    }
    shell.enter("sc\t--lim\t1 a\t", "value 0");
    shell.enter("lea\tli\t", "there are no leases");

    put("x\x1b]0;title\x07", "v");
    put("y\ndrop t --yes", "v");
    put("zebra", "v");
    shell.press("del \t\t");
    let offered = shell.expect("zebra");
    for hidden in ["title", "\ndrop", "--all"] {
        assert!(!offered.contains(hidden), "{offered:?}");
    }
    shell.press(CTRL_C);
    shell.prompt();
    shell.enter("trees", "x\\x1b]0;title\\x07");
}

#[test]
fn ctrl_c_ends_only_the_running_command() {
    let bed = Bed::new();
    let documents = (0..3000).map(|id| format!("{{\"id\": \"{id:0200}\"}}\n"));
    checked(
        0,
        &feed(
            bed.command("load --tree t --key id"),
            String::from_iter(documents),
        ),
    );
    let lease = bed.works("lease grant 1h");
    let keep = format!("lease keep {}", lease.trim());
    let mut shell = open_shell(&bed);
    for (line, running, report) in [
        (keep.as_str(), "renewed", "interrupted"),
        ("scan t", "0001", "interrupted"),
        ("watch t --from-oldest", "0001", ""),
        ("txn", "reading from the terminal", ""),
        ("drop t", "[y/N]", "was not dropped"),
    ] {
        shell.press(&format!("{line}\r"));
        shell.expect(running);
        shell.press(CTRL_C);
        assert!(shell.prompt().contains(report), "{line}");
        shell.enter("count t", "3000");
    }
    shell.press(CTRL_D);
    assert_eq!(shell.exit_code(), Some(0));
}

#[test]
fn the_history_is_private_and_outlasts_the_shell() {
    let bed = Bed::new();
    let mut shell = open_shell(&bed);
    shell.enter("incr t n 111", "111");
    shell.enter(" put t k secret", "committed");
    shell.enter("secret", "unrecognized");
    shell.press("exit\r");
    assert_eq!(shell.exit_code(), Some(0));
    let mut unrecorded = start(&bed, "shell --no-history");
    unrecorded.prompt();
    unrecorded.enter("put t k secret", "committed");

    open_shell(&bed).enter(UP, "222");
    let file = bed.temp.path().join(HISTORY);
    assert!(!fs::read_to_string(&file).unwrap().contains("secret"));
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o077, 0);
}

#[test]
fn pasted_lines_run_one_by_one_until_one_fails() {
    let bed = Bed::new();
    let mut shell = open_shell(&bed);
    let pasted = "\x1b[200~incr t n\rincr t n\rnonsense\rincr t n\x1b[201~";
    shell.enter(pasted, "were not run");
    assert_eq!(bed.works("get t n --as int"), "2\n");
    shell.enter("get t n", "--as int");
}

#[test]
fn drop_asks_with_the_number_of_keys() {
    let bed = Bed::new();
    bed.works("put t\x1b[2J k v");
    for (answer, code) in [("\r", 1), ("y\r", 0)] {
        let mut terminal = start(&bed, "drop t\x1b[2J");
        terminal.expect("Drop tree `t\\x1b[2J` with its 1 key?");
        terminal.press(answer);
        assert_eq!(terminal.exit_code(), Some(code));
    }
    assert_eq!(bed.works("trees"), "");
}

#[test]
fn the_password_is_asked_once_and_does_not_reach_the_command_of_a_lock() {
    let temp = tempfile::tempdir().unwrap();
    let certs = temp.path().join("certs");
    run_ok(&["pki", "init", text(&certs), "--node", "n1=127.0.0.1"]);
    let listen = format!("--listen={}", free_address());
    let own = format!("--certs={}/n1", text(&certs));
    let node = Node::start(
        &temp.path().join("n1"),
        &["--name=n1", "--bootstrap", &listen, &own],
    );
    let bed = Bed { node, temp };
    fs::write(bed.temp.path().join("password"), "open sesame").unwrap();
    bed.works("auth enable --certs certs/admin");
    bed.works("user add ann --role admin --new-password-file password --certs certs/admin");

    let sign_in = |shell: &mut Terminal| {
        shell.expect("Password of ann");
        shell.wait_until_echo_is_off();
        shell.press("open sesame\r");
        shell.prompt()
    };
    let mut shell = start(&bed, "shell --certs certs --user ann");
    sign_in(&mut shell);
    shell.enter("put t k v", "committed");
    shell.enter("auth whoami", "ann, by token");
    shell.press("lock l -- sh -c 'echo \"<$CALAMUS_PASSWORD>\"'\r");
    assert!(sign_in(&mut shell).contains("<>"));
}
