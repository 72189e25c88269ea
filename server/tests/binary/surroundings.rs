//! A node among peers that fail while it joins, and behind a proxy.

use std::io::{Read, Write, copy};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;

use calamus_harness::serve::first_start;
use rustix::process::Signal;

use crate::common::{Node, Process, free_address, run_ok};

/// An empty SETTINGS frame, with which a server of HTTP/2 begins.
const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];

#[test]
fn a_new_node_waits_for_a_peer_that_dies_during_the_call() {
    let temp = tempfile::tempdir().unwrap();
    let host = free_address();
    let dying = TcpListener::bind(&host).unwrap();
    let address = free_address();
    let mut flags = first_start("b", &address, Some(&host)).to_vec();
    flags.push("--join-wait-s=120");
    let joining = Process::serve(&temp.path().join("b"), &flags, &temp.path().join("b.log"));

    let (mut socket, _) = dying.accept().unwrap();
    socket.write_all(&SETTINGS).unwrap();
    // The greeting and the settings are shorter, so the request has begun to arrive.
    socket.read_exact(&mut [0; 120]).unwrap();
    drop((socket, dying));

    let _host = Node::start(&temp.path().join("a"), &first_start("a", &host, None));
    Node::listening(joining).ready();
}

#[test]
#[ignore = "long"]
fn a_new_node_joins_through_another_peer_if_the_first_is_gone() {
    let temp = tempfile::tempdir().unwrap();
    let [mut a, mut b, mut c] = Node::cluster(temp.path(), ["a", "b", "c"]);
    b.process.end(Signal::KILL);
    c.process.end(Signal::KILL);
    let hosts = format!("{},{}", a.address, b.address);
    let address = free_address();
    let flags = first_start("d", &address, Some(&hosts));
    let joining = Node::spawn(&temp.path().join("d"), &flags);
    joining.process.wait_for_log("not a member yet");

    a.process.end(Signal::KILL);
    let _others = ["b", "c"].map(|name| Node::spawn(&temp.path().join(name), &[]));
    joining.process.wait_for_log("this node is a member");
}

/// Like a proxy of HTTP/2, it passes on only connections that begin as that protocol does.
fn start_proxy(target: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let pass_on = |mut from: TcpStream, mut to: TcpStream| {
        let _ = copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
    };
    thread::spawn(move || {
        for mut caller in listener.incoming().flatten() {
            let mut first = [0];
            if caller.peek(&mut first).is_err() || first != *b"P" {
                let _ = caller.read(&mut [0; 256]);
                let _ = caller.write_all(&SETTINGS);
                continue;
            }
            let node = TcpStream::connect(&target).unwrap();
            let back = (node.try_clone().unwrap(), caller.try_clone().unwrap());
            thread::spawn(move || pass_on(caller, node));
            thread::spawn(move || pass_on(back.0, back.1));
        }
    });
    address
}

#[test]
fn the_command_reaches_a_named_database_behind_a_proxy() {
    let temp = tempfile::tempdir().unwrap();
    let listen = free_address();
    let proxy = start_proxy(listen.clone());
    let mut flags = first_start("a", &listen, None).to_vec();
    flags.extend(["--advertise", &proxy]);
    let _node = Node::start(&temp.path().join("a"), &flags);
    let run = |line: &str| {
        let line = format!("{line} --endpoints {proxy}");
        run_ok(&line.split(' ').collect::<Vec<_>>())
    };

    run("database create shop");
    run("put t k of-default");
    run("put t k of-shop --database shop");
    assert_eq!(run("get t k --database shop").trim(), "of-shop");
    assert_eq!(run("get t k").trim(), "of-default");
}
