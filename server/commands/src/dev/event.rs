//! The events that `dev` prints, as text or as JSON lines.

use calamus_host::process::output;
use comfy_table::Table;
use serde::Serialize;

use super::layout::{DEFAULT_FIRST_PORT, Layout, program, shell_path, short};
use super::monitor::{Monitor, NodeView};
use crate::credentials::DATABASE_VARIABLE;
use crate::table;

/// An event in the cluster. The names of variants and fields are the JSON format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// All nodes are up. `endpoints` is a value for `--endpoints`.
    Started {
        nodes: Vec<NodeView>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        replicas: Vec<NodeView>,
        endpoints: String,
    },
    /// A child exited. The command `again` restarts it.
    Exited {
        name: String,
        how: String,
        again: String,
    },
    /// A node that was started by hand exited. The command `again` restarts it.
    Gone { name: String, again: String },
    /// A node responds again, from a new process.
    Back { name: String, process_id: u64 },
    /// A node accepts connections but does not respond.
    Silent { name: String },
    /// A silent node responds again.
    Answers { name: String },
    /// The leader or the term changed.
    Leader { name: String, term: u64 },
    /// No node leads.
    NoLeader,
    /// The signal `name` was ignored. The command `end` stops the cluster.
    Signal { name: &'static str, end: String },
    /// The shutdown has begun.
    Ending,
    /// All live nodes have applied the log up to `index`.
    Equal { index: u64, nodes: usize },
    /// The nodes did not converge in time. `applied` describes the position of each.
    NotEqual { applied: Vec<String> },
    /// All nodes have stopped.
    Ended,
}

/// Prints events to stdout.
#[derive(Clone, Copy, Debug)]
pub struct Printer {
    /// Whether to print JSON lines.
    pub json: bool,
}

impl Printer {
    pub fn print(&self, event: &Event) {
        let text = if self.json {
            serde_json::to_string(event).expect("an event is always JSON")
        } else {
            describe(event)
        };
        output::say(&text);
    }

    /// Announces that the cluster is up, with a table of the nodes and commands to try.
    pub fn table(&self, layout: &Layout, monitor: &Monitor) {
        let (nodes, replicas) = monitor.nodes().split_at(layout.nodes.len());
        let started = Event::Started {
            nodes: nodes.to_vec(),
            replicas: replicas.to_vec(),
            endpoints: layout.endpoints(),
        };
        if self.json {
            return self.print(&started);
        }
        let mut rows: Table = table::new(&["node", "address", "role", "process", "directory"]);
        for node in monitor.nodes() {
            let dir = short(&layout.node_dir(&node.name));
            rows.add_row([
                &node.name,
                &node.address,
                &node.role,
                &node.process_id.to_string(),
                &dir,
            ]);
        }
        output::say(&format!("{rows}\n\n{}", hints(layout)));
    }
}

/// Commands to try next. They work as printed, from any directory.
fn hints(layout: &Layout) -> String {
    let defaults = (DEFAULT_FIRST_PORT..)
        .take(3)
        .map(|port| format!("127.0.0.1:{port}"));
    let addresses = layout.nodes.iter().map(|node| node.address.as_str());
    let on_default_ports = defaults.eq(addresses.take(3));
    let endpoints = if on_default_ports {
        String::new()
    } else {
        format!(" --endpoints {}", layout.endpoints())
    };
    let mut text = "The cluster is ready. Try this in another terminal:\n".to_owned();
    if std::env::var_os(DATABASE_VARIABLE).is_some() {
        text += &format!("  unset {DATABASE_VARIABLE}\n");
    }
    let admin = layout
        .certs()
        .map(|dir| format!(" --certs {}", shell_path(&dir.join("admin"))))
        .unwrap_or_default();
    for command in [
        "put greetings hello 'good morning'",
        "get greetings hello",
        "cluster status",
    ] {
        text += &format!("  {} {command}{admin}{endpoints}\n", program());
    }
    if !layout.replicas.is_empty() {
        text += &format!("  {} replica status{admin}{endpoints}\n", program());
    }
    if !on_default_ports {
        text += &format!(
            "To leave out --endpoints:\n  export CALAMUS_ENDPOINTS={}\n",
            layout.endpoints()
        );
    }
    if let Some(dir) = layout.certs() {
        let certs = shell_path(&dir);
        let password = shell_path(&dir.join(super::secure::PASSWORD_FILE));
        let ann = format!("--certs {certs} --user ann --password-file {password}{endpoints}");
        text += "The user ann has a password, and may use only that tree:\n";
        for command in ["auth whoami", "get greetings hello"] {
            text += &format!("  {} {command} {ann}\n", program());
        }
    }
    if layout.has_etcd {
        let tls = layout.certs().map(|dir| {
            let file = |name: &str| shell_path(&dir.join("admin").join(name));
            format!(
                " --cacert {} --cert {} --key {}",
                file("ca.crt"),
                file("tls.crt"),
                file("tls.key")
            )
        });
        let tls = tls.unwrap_or_default();
        let endpoints = layout.endpoints();
        text += &format!(
            "Or with any client of etcd:\n  etcdctl{tls} --endpoints {endpoints} put hello 'good \
             morning'\n"
        );
    }
    if let Some(first) = layout.nodes.first() {
        let scheme = if layout.certs().is_some() {
            "https"
        } else {
            "http"
        };
        text += &format!(
            "Or open the console in a browser: {scheme}://{}/\n",
            first.address
        );
    }
    if let [first, _, _, ..] = &layout.nodes[..] {
        let pid_file = shell_path(
            &layout
                .node_dir(&first.name)
                .join(calamus_host::startup::PID_FILE),
        );
        text +=
            &format!("Then kill a node and repeat the commands:\n  kill -9 $(cat {pid_file})\n");
    }
    let dir = short(&layout.dir);
    format!(
        "{text}\n\
         Logs are in {dir}/*.log. Ctrl-C stops the cluster and keeps its data for the next \
         start.\n"
    )
}

fn describe(event: &Event) -> String {
    match event {
        Event::Started { nodes, .. } => format!("{} nodes are up", nodes.len()),
        Event::Exited { name, how, again } => {
            format!("{name} exited ({how}); restart it with: {again}")
        }
        Event::Gone { name, again } => {
            format!("{name}, started by hand, has exited; restart it with: {again}")
        }
        Event::Back { name, process_id } => format!("{name} is back, as process {process_id}"),
        Event::Silent { name } => format!("{name} does not respond"),
        Event::Answers { name } => format!("{name} responds again"),
        Event::Leader { name, term } => format!("{name} leads (term {term})"),
        Event::NoLeader => "no leader: an election is running, or there is no quorum".to_owned(),
        Event::Signal { name, end } => {
            format!("{name} has no effect: the cluster continues, and `{end}` stops it")
        }
        Event::Ending => {
            "stopping writes and waiting for the nodes to catch up (Ctrl-C again kills them)"
                .to_owned()
        }
        Event::Equal { index, nodes: 1 } => {
            format!("the node has applied the log up to index {index}")
        }
        Event::Equal { index, nodes } => {
            format!("{nodes} nodes have applied the log up to index {index}")
        }
        Event::NotEqual { applied } => format!(
            "not all nodes caught up ({}); stopping anyway",
            applied.join(", ")
        ),
        Event::Ended => "all nodes have stopped".to_owned(),
    }
}
