//! `calamus standby`.

use std::time::Duration;

use calamus_client::site::{PromotionPlan, Site, SiteError};
use calamus_commands::args::seconds;
use calamus_commands::common::{print, stdout_failed, write};
use calamus_commands::credentials::{CredentialFlags, user_peers};
use calamus_commands::words::moment;
use calamus_host::config::{Endpoint, EndpointList};
use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use calamus_host::process::output::complain;
use calamus_proto::v1::databases_client::DatabasesClient;
use calamus_proto::v1::register_request::Change;
use calamus_proto::v1::replicas_client::ReplicasClient;
use calamus_proto::v1::{
    DatabaseCopy, DatabaseInfo, DatabaseState, ExportLostRequest, ListDatabasesRequest, Member,
};
use clap::{Args, Subcommand};
use serde_json::Value;
use tonic::Code;

use crate::replica_command::{Named, failed, register};

/// A cluster with fewer voters survives no failure.
const SAFE_VOTERS: usize = 3;
const CONNECT_LIMIT: Duration = Duration::from_secs(10);

#[derive(Subcommand)]
pub enum StandbyCommand {
    /// Makes the stand-by nodes the members, and the members stand-by nodes. Nothing is lost.
    ///
    /// Both sites must be running. The same command with the other site's addresses switches back.
    /// If it is interrupted, run it again.
    Switch(SiteArgs),
    /// Makes the stand-by nodes the members after the old ones are lost. It may lose transactions.
    ///
    /// Without --yes it only says what would be lost, and exits with code 4. If it is interrupted,
    /// run it again.
    Promote {
        #[command(flatten)]
        site: SiteArgs,
        /// Promote, and accept the loss.
        #[arg(long)]
        yes: bool,
        /// Promote although the old members have a leader. `switch` would lose nothing.
        #[arg(long, requires = "yes")]
        even_if_alive: bool,
    },
    /// Prints the transactions that a node had and a promotion has lost, as JSON lines. Exit code 4:
    /// it has saved none.
    Lost {
        /// The address of a former member, or of a replica.
        #[arg(value_name = "HOST:PORT")]
        address: Endpoint,
        /// Also print the changes to system trees, such as the users.
        #[arg(long)]
        internal: bool,
        #[command(flatten)]
        credentials: CredentialFlags,
    },
    /// Removes a stand-by or a former member that will never run again from the cluster's list.
    Forget(Named),
}

#[derive(Args)]
pub struct SiteArgs {
    /// The addresses of the nodes that are to be the members, separated by commas.
    #[arg(long, required = true, value_parser = Endpoint::list, value_name = "A,B,C")]
    to: Vec<EndpointList>,
    /// Go ahead although --to names fewer than three nodes, and more are at hand.
    #[arg(long)]
    fewer_voters: bool,
    /// Time limit of each step.
    #[arg(long, default_value_t = 60.0, value_parser = seconds, value_name = "SECONDS")]
    timeout: f64,
    #[command(flatten)]
    credentials: CredentialFlags,
}

impl SiteArgs {
    /// Other flags need only one address of a cluster, so it is easy to name too few here.
    fn check_size(&self, site: &Site, at_hand: usize) -> Result<(), Failure> {
        if self.fewer_voters || site.size() >= at_hand.min(SAFE_VOTERS) {
            return Ok(());
        }
        Err(Failure::new(
            "nothing was changed",
            format!(
                "the voters would be only the nodes of --to: {} instead of {at_hand}",
                site.size()
            ),
            "name all nodes of the site, separated by commas, or add --fewer-voters",
        ))
    }

    fn site(&self) -> Result<Site, Failure> {
        self.credentials.apply()?;
        if user_peers().credentials().dialer().database().is_some() {
            let why = "a stand-by covers only the default database";
            let next = "omit --database, and check CALAMUS_DATABASE";
            return Err(Failure::new("nothing was changed", why, next).with_exit(Exit::Usage));
        }
        let addresses = self.to.iter().flatten().map(ToString::to_string).collect();
        Ok(Site::new(
            addresses,
            user_peers().credentials().clone(),
            Duration::from_secs_f64(self.timeout),
        ))
    }
}

pub async fn run(command: StandbyCommand) -> Outcome {
    match command {
        StandbyCommand::Switch(args) => switch(&args).await,
        StandbyCommand::Promote {
            site,
            yes,
            even_if_alive,
        } => promote(&site, yes, even_if_alive).await,
        StandbyCommand::Lost {
            address,
            internal,
            credentials,
        } => {
            credentials.apply()?;
            print_lost(&address, internal).await
        }
        StandbyCommand::Forget(named) => register(&named, Change::ForgetStandby, "forgotten").await,
    }
}

/// A closed output must not stop a switch halfway.
fn tell(step: &str) {
    let _ = write(format!("{step}\n").as_bytes());
}

fn explain(what: &str, error: SiteError) -> Failure {
    match error {
        SiteError::Refused(why) => Failure::new(
            format!("{what} was refused, and nothing was changed"),
            why,
            "check --to, your credentials and `calamus replica status`",
        ),
        SiteError::Unfinished(why) => {
            let next = "mend that, and run the same command again; `calamus cluster status` shows how far it is";
            Failure::new(format!("{what} is not complete"), why, next).with_exit(Exit::Unknown)
        }
    }
}

async fn switch(args: &SiteArgs) -> Outcome {
    let failure = |error| explain("the switch", error);
    let site = args.site()?;
    let members = site.plan_switch().await.map_err(failure)?;
    let voters = members.iter().filter(|member| member.voter).count();
    args.check_size(&site, voters)?;
    check_no_database_stays(args, &members).await?;
    tell("The switch begins. If it is interrupted, run it again.");
    site.switch(&tell).await.map_err(failure)?;
    print(
        "The switch is complete. The nodes of --to are the only members.\n",
        Exit::Done,
    )
}

/// The members that a switch turns into stand-by nodes would stop serving their named databases.
async fn check_no_database_stays(args: &SiteArgs, members: &[Member]) -> Result<(), Failure> {
    let is_in_site = |member: &Member| {
        args.to
            .iter()
            .flatten()
            .any(|to| to.as_str() == member.address)
    };
    let stays_behind = |copy: &DatabaseCopy| {
        members
            .iter()
            .any(|member| member.name == copy.node && !is_in_site(member))
    };
    for database in list_databases(members).await? {
        // A dropped database counts, because its drop may be undone.
        let is_given_up = matches!(
            database.state(),
            DatabaseState::Deleting | DatabaseState::Failed
        );
        if !is_given_up && database.copies.iter().any(stays_behind) {
            return Err(Failure::new(
                "the switch was refused, and nothing was changed",
                format!(
                    "a stand-by covers only the default database, so {:?} would stay behind",
                    database.name
                ),
                "join the new nodes as members, and then remove the old ones",
            ));
        }
    }
    Ok(())
}

/// The catalog, from the first member that answers.
async fn list_databases(members: &[Member]) -> Result<Vec<DatabaseInfo>, Failure> {
    let mut listed = Ok(Vec::new());
    for member in members {
        let send = |channel, request| async {
            let mut client = DatabasesClient::new(channel)
                .max_decoding_message_size(calamus_proto::MAX_MESSAGE_BYTES);
            client.list(request).await
        };
        let request = ListDatabasesRequest::default();
        match user_peers()
            .call_on(&member.address, CONNECT_LIMIT, request, send)
            .await
        {
            Ok(answer) => return Ok(answer.databases),
            // No database can be created while a member runs an older release.
            Err(status) if status.code() == Code::Unimplemented => return Ok(Vec::new()),
            Err(status) => listed = Err(failed("cannot list the databases", &status)),
        }
    }
    listed
}

async fn promote(args: &SiteArgs, is_confirmed: bool, even_if_alive: bool) -> Outcome {
    let failure = |error| explain("the promotion", error);
    let site = args.site()?;
    let plan = site.plan_promotion().await.map_err(failure)?;
    print(describe(&plan), Exit::Done)?;
    let mut answers = plan
        .old_members
        .iter()
        .filter_map(|(_, view)| view.as_ref());
    let is_alive = answers.any(|view| !view.leader_address.is_empty());
    if is_alive && !plan.is_promoted && !even_if_alive {
        let next =
            "use `calamus standby switch`, which loses nothing, or add --yes --even-if-alive";
        return Err(Failure::new(
            "nothing was changed",
            "the old members have a leader",
            next,
        ));
    }
    if !is_confirmed {
        return print("Nothing was changed. To go ahead, add --yes.\n", Exit::No);
    }
    if !plan.is_promoted {
        args.check_size(&site, site.size() + plan.left_out.len())?;
    }
    site.promote(&plan, &tell).await.map_err(failure)?;
    if plan.is_promoted {
        return print("All nodes of --to are voters.\n", Exit::Done);
    }
    let done = "The promotion is complete. Give the backups a new place, and take a full one.\n\
                Repeat recent changes of users, rights and revoked replicas, which may be lost.\n\
                Each old member becomes a stand-by when it is reached.\n";
    print(done, Exit::Done)
}

fn describe(plan: &PromotionPlan) -> String {
    let status = &plan.furthest.status;
    let name = &status.name;
    if plan.is_promoted {
        return format!("{name} leads already. Adding the site's other nodes loses nothing.\n");
    }
    let mut text = format!(
        "{name} has the most: everything up to txn {}, committed {}.\n",
        status.applied_txn,
        moment(status.applied_at_micros)
    );
    text += &match status.age_micros {
        Some(micros) => format!("It had every commit {:.1} s ago.\n", micros as f64 / 1e6),
        None => "It cannot tell when it last had every commit.\n".to_owned(),
    };
    text += &match plan.newest_txn.saturating_sub(status.applied_txn) {
        0 => "A promotion loses every later transaction. None is known, but some may exist.\n"
            .to_owned(),
        // The load of a database skips txn ids.
        1_000_000_000.. => format!(
            "A promotion loses every later transaction, up to txn {} at least.\n",
            plan.newest_txn
        ),
        count => format!(
            "A promotion loses every later transaction: at least {count}, up to txn {}.\n",
            plan.newest_txn
        ),
    };
    for (member, view) in &plan.old_members {
        let state = match view {
            Some(view) => format!("has txn {}: {}", view.status.applied_txn, view.status.state),
            None => "does not answer".to_owned(),
        };
        text += &format!("  {} at {} {state}\n", member.name, member.address);
    }
    for other in &plan.left_out {
        text += &format!(
            "  {} at {} has txn {}, and is not in --to\n",
            other.status.name, other.asked_at, other.status.applied_txn
        );
    }
    text + "Old members that still run take writes until the new ones reach them. Stop them if you can.\n"
}

async fn print_lost(address: &Endpoint, with_internal: bool) -> Outcome {
    let failure = |status| failed("cannot export the lost transactions", &status);
    let send = |channel, request| async { ReplicasClient::new(channel).export_lost(request).await };
    let mut chunks = user_peers()
        .call_on(
            address.as_str(),
            CONNECT_LIMIT,
            ExportLostRequest::default(),
            send,
        )
        .await
        .map_err(failure)?;
    let mut line = Vec::new();
    let mut exit = Exit::No;
    let mut hidden = 0_u64;
    while let Some(chunk) = chunks.message().await.map_err(failure)? {
        let mut shown = Vec::new();
        for piece in chunk.text.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(piece);
            if !line.ends_with(b"\n") {
                break;
            }
            if with_internal || !is_internal(&line) {
                shown.extend_from_slice(&line);
                exit = Exit::Done;
            } else {
                hidden += 1;
            }
            line.clear();
        }
        write(&shown).map_err(|error| stdout_failed(&error))?;
    }
    if hidden > 0 {
        complain(&format!(
            "calamus: changes to system trees, such as the users, are not shown: {hidden}; add --internal"
        ));
    }
    if exit == Exit::No {
        complain(&format!(
            "calamus: {address} has saved no lost changes of clients"
        ));
    }
    Ok(exit)
}

fn is_internal(line: &[u8]) -> bool {
    serde_json::from_slice::<Value>(line).is_ok_and(|change| change["internal"] == true)
}
