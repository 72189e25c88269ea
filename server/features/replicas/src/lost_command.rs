//! `calamus standby lost`.

use calamus_commands::common::{stdout_failed, write};
use calamus_commands::credentials::{CredentialFlags, act_as, user_peers};
use calamus_commands::replicas::describe_site;
use calamus_host::config::Endpoint;
use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use calamus_host::process::output::complain;
use calamus_proto::DEFAULT_DATABASE;
use calamus_proto::v1::replicas_client::ReplicasClient;
use calamus_proto::v1::sites_client::SitesClient;
use calamus_proto::v1::{ExportLostOfRequest, ExportLostRequest, ExportLostResponse, SiteDatabase};
use clap::Args;
use serde_json::{Value, json};
use tonic::{Code, Status, Streaming};

use crate::replica_command::failed;
use crate::site_databases::{CONNECT_LIMIT, read_site};

const CANNOT_EXPORT: &str = "cannot export the lost transactions";

#[derive(Args)]
pub struct LostArgs {
    /// The address of a former member, or of a replica.
    #[arg(value_name = "HOST:PORT")]
    address: Endpoint,
    /// Also print the changes to system trees, such as the users.
    #[arg(long)]
    internal: bool,
    /// Print those of every database, each line with its `database`. With TLS this needs a node's
    /// certificate. Exit code 3: the node has yet to save some.
    #[arg(long)]
    all_databases: bool,
    #[command(flatten)]
    credentials: CredentialFlags,
}

struct Printer<'a> {
    args: &'a LostArgs,
    has_printed: bool,
    /// The number of changes to system trees that were left out.
    hidden: u64,
    is_incomplete: bool,
}

pub async fn run(args: &LostArgs) -> Outcome {
    args.credentials.apply()?;
    let mut printer = Printer {
        args,
        has_printed: false,
        hidden: 0,
        is_incomplete: false,
    };
    if args.all_databases {
        printer.print_all().await?;
    } else if let Some(name) = args.credentials.database() {
        printer.print_chosen(name).await?;
    } else {
        printer.print_root().await?;
        name_those_left_out(args.address.as_str()).await;
    }

    if printer.hidden > 0 {
        complain(&format!(
            "calamus: changes to system trees, such as the users, are not shown: {}; add --internal",
            printer.hidden
        ));
    }
    if printer.is_incomplete {
        return Ok(Exit::Unknown);
    }
    if !printer.has_printed {
        complain(&format!(
            "calamus: {} has saved no lost changes of clients",
            args.address
        ));
        return Ok(Exit::No);
    }
    Ok(Exit::Done)
}

fn label(database: &SiteDatabase) -> &str {
    if database.name.is_empty() {
        return &database.id;
    }
    &database.name
}

async fn name_those_left_out(address: &str) {
    let mut databases = match describe_site(address).await {
        Ok(databases) => databases,
        Err(status) if status.code() == Code::Unimplemented => return,
        Err(status) => {
            let why = status.message();
            complain(&format!(
                "calamus: other databases, if any, are not checked: {why}"
            ));
            return;
        }
    };
    databases.retain(|one| one.has_lost_txns || one.is_unsaved || !one.kept_folders.is_empty());
    if databases.is_empty() {
        return;
    }
    let names: Vec<&str> = databases.iter().map(label).collect();
    complain(&format!(
        "calamus: this is only `default`; {} may have lost changes too; add --all-databases",
        names.join(", ")
    ));
}

/// The calls about a site belong to `default`.
fn turn_to_default() {
    let credentials = user_peers().credentials().clone();
    act_as(credentials.for_database(DEFAULT_DATABASE));
}

fn named_failed(status: &Status) -> Failure {
    if matches!(
        status.code(),
        Code::PermissionDenied | Code::Unauthenticated
    ) {
        let next =
            "the lost changes of a named database need a node's certificate; pass one to --certs";
        return Failure::new(CANNOT_EXPORT, status.message(), next);
    }
    failed(CANNOT_EXPORT, status)
}

impl Printer<'_> {
    async fn print_all(&mut self) -> Result<(), Failure> {
        turn_to_default();
        let databases = read_site(self.args.address.as_str(), CONNECT_LIMIT).await;
        let databases = databases.map_err(|status| named_failed(&status))?;

        // An unreadable file of one database must not hide the losses of the others.
        let mut failures = Vec::new();
        if let Err(failure) = self.print_root().await {
            failures.push((DEFAULT_DATABASE, failure));
        }
        for database in &databases {
            if let Err(failure) = self.print_named(database).await {
                failures.push((label(database), failure));
            }
        }
        let Some((_, first)) = failures.first() else {
            return Ok(());
        };
        let names: Vec<&str> = failures.iter().map(|(name, _)| *name).collect();
        Err(Failure {
            what: format!("{CANNOT_EXPORT} of {}", names.join(", ")),
            ..first.clone()
        })
    }

    async fn print_chosen(&mut self, name: &str) -> Result<(), Failure> {
        let chosen = user_peers().credentials().clone();
        turn_to_default();
        let mut databases = match read_site(self.args.address.as_str(), CONNECT_LIMIT).await {
            Ok(databases) => databases,
            Err(status) => {
                // A replica of that database has no other.
                act_as(chosen);
                return self.print_root().await.map_err(|_| named_failed(&status));
            }
        };
        databases.retain(|database| label(database) == name);
        if databases.is_empty() {
            let why = format!("{} knows no database {name:?}", self.args.address);
            return Err(Failure::new(
                CANNOT_EXPORT,
                why,
                "check the name, or use --all-databases",
            ));
        }
        for database in &databases {
            self.print_named(database).await?;
        }
        Ok(())
    }

    /// Prints the lines of the database in the node's directory itself.
    async fn print_root(&mut self) -> Result<(), Failure> {
        let address = self.args.address.as_str();
        let send =
            |channel, request| async { ReplicasClient::new(channel).export_lost(request).await };
        let answer = user_peers()
            .call_on(address, CONNECT_LIMIT, ExportLostRequest::default(), send)
            .await;
        let chunks = answer.map_err(|status| failed(CANNOT_EXPORT, &status))?;
        self.print_lines(chunks, DEFAULT_DATABASE).await
    }

    async fn print_named(&mut self, database: &SiteDatabase) -> Result<(), Failure> {
        let name = label(database);
        if database.has_lost_txns {
            let address = self.args.address.as_str();
            let mut request = ExportLostOfRequest::default();
            request.id.clone_from(&database.id);
            let send = |channel, request| async {
                SitesClient::new(channel).export_lost_of(request).await
            };
            let answer = user_peers()
                .call_on(address, CONNECT_LIMIT, request, send)
                .await;
            let chunks = answer.map_err(|status| named_failed(&status))?;
            self.print_lines(chunks, name).await?;
        }
        for path in &database.kept_folders {
            let line = json!({ "database": name, "op": "kept_folder", "path": path });
            write(format!("{line}\n").as_bytes()).map_err(|error| stdout_failed(&error))?;
            self.has_printed = true;
            complain(&format!(
                "calamus: a whole copy of {name:?} is kept; see \"Kept folders\" in docs/operations/standby.md"
            ));
        }
        if database.is_unsaved || database.is_pending {
            self.is_incomplete = true;
            complain(&format!(
                "calamus: {name:?} has not saved its lost changes yet; the node must first compare \
                 its copy with that database's members, so ask again in a few seconds"
            ));
        }
        Ok(())
    }

    async fn print_lines(
        &mut self,
        mut chunks: Streaming<ExportLostResponse>,
        database: &str,
    ) -> Result<(), Failure> {
        let failure = |status| failed(CANNOT_EXPORT, &status);
        let mut line = Vec::new();
        while let Some(chunk) = chunks.message().await.map_err(failure)? {
            let mut shown = Vec::new();
            for piece in chunk.text.split_inclusive(|byte| *byte == b'\n') {
                line.extend_from_slice(piece);
                if line.ends_with(b"\n") {
                    self.show(&line, database, &mut shown);
                    line.clear();
                }
            }
            write(&shown).map_err(|error| stdout_failed(&error))?;
        }
        Ok(())
    }

    fn show(&mut self, mut line: &[u8], database: &str, shown: &mut Vec<u8>) {
        if !self.args.internal && is_internal(line) {
            self.hidden += 1;
            return;
        }
        self.has_printed = true;
        if self.args.all_databases
            && let Some(fields) = line.strip_prefix(b"{")
        {
            shown.extend_from_slice(format!("{{\"database\":{},", json!(database)).as_bytes());
            line = fields;
        }
        shown.extend_from_slice(line);
    }
}

fn is_internal(line: &[u8]) -> bool {
    serde_json::from_slice::<Value>(line).is_ok_and(|change| change["internal"] == true)
}
