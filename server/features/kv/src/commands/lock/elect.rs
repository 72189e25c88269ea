//! `calamus elect NAME --value VALUE -- COMMAND`: runs a command as the leader of an election.
//!
//! An election is a lock whose holder publishes a value, so the command has all the promises of
//! `calamus lock`.

use calamus_commands::bytes;
use calamus_commands::common::print;
use calamus_host::failure::{Exit, Failure};
use calamus_host::process::output;
use clap::Args;
use serde_json::json;

use super::{LockArgs, hold};

/// Options of `elect`.
#[derive(Clone, Debug, Args)]
#[command(
    mut_arg("name", |name| name.help("The name of the election, which is also that of its lock")),
    mut_arg("command", |command| command.required(false).required_unless_present("show"))
)]
pub struct ElectArgs {
    /// What others read while this contender leads, such as its address.
    #[arg(long, required_unless_present = "show")]
    value: Option<String>,
    /// Print the value of the current leader, and run nothing. The exit code is 4 if there is no
    /// leader.
    #[arg(long, conflicts_with_all = ["value", "command", "ttl", "wait", "kill_after"])]
    show: bool,
    #[command(flatten)]
    lock: LockArgs,
}

pub(crate) async fn run(args: ElectArgs) -> Result<Exit, Failure> {
    let Some(value) = args.value else {
        return show_leader(&args.lock).await;
    };
    hold(args.lock, Some(value.as_bytes())).await
}

async fn show_leader(args: &LockArgs) -> Result<Exit, Failure> {
    let client = args.data.connect().await?;
    let election = client.tree(&args.tree).election(&args.name);
    let leader = election
        .leader()
        .await
        .map_err(|error| args.data.read_failed("elect", &error))?;
    let mut document = json!({ "tree": args.tree, "name": args.name, "found": leader.is_some() });

    let Some(leader) = leader else {
        if args.data.json() {
            return print(format!("{document}\n"), Exit::No);
        }
        output::complain(&format!(
            "calamus: the election {:?} has no leader",
            args.name
        ));
        return Ok(Exit::No);
    };
    if args.data.json() {
        document["fence"] = leader.fence.into();
        let document = bytes::with_bytes(document, "value", &leader.value, false);
        return print(format!("{document}\n"), Exit::Done);
    }
    print(format!("{}\n", bytes::escape(&leader.value)), Exit::Done)
}
