//! `calamus counter merge`. The command carries the cells, so the clusters need not reach or trust
//! each other. The other cluster never gets the credentials of this one.

use std::path::PathBuf;
use std::time::Duration;

use calamus_client::{Client, Counter, Counters, Credentials, Options, ReadFrom};
use calamus_commands::common::{print, waits_for};
use calamus_commands::credentials::{database_name, given_password, prompt};
use calamus_commands::data::DataArgs;
use calamus_host::config::{Endpoint, EndpointList};
use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use clap::Args;
use serde_json::json;

use super::file::Checked;
use super::{Pages, counted, no_counters};

const CHECK_SOURCE: &str = "check --from, --from-database, --from-certs and --from-user";

#[derive(Args)]
pub struct MergeArgs {
    /// The collection.
    collection: String,
    /// The output of `counter export`, or - for stdin.
    #[arg(required_unless_present = "from", conflicts_with = "OtherCluster")]
    file: Option<PathBuf>,
    /// Only counters whose names begin with this.
    #[arg(long, allow_hyphen_values = true)]
    prefix: Option<String>,
    #[command(flatten)]
    other: OtherCluster,
    #[command(flatten)]
    data: DataArgs,
}

#[derive(Args)]
struct OtherCluster {
    /// Read the collection from the cluster that has these nodes. It is not changed.
    #[arg(long, value_parser = Endpoint::list, value_name = "A,B,C")]
    from: Option<EndpointList>,
    /// As --database, for that cluster. Without it, `default` is read.
    #[arg(long, value_parser = database_name, value_name = "NAME")]
    from_database: Option<String>,
    /// As --certs, for that cluster.
    #[arg(long, value_name = "DIR")]
    from_certs: Option<PathBuf>,
    /// Sign in there as this user. The password comes from --from-password-file, the variable
    /// CALAMUS_FROM_PASSWORD, or a prompt.
    #[arg(long, requires = "from_certs", value_name = "NAME")]
    from_user: Option<String>,
    /// The file whose first line is the password of --from-user.
    #[arg(long, requires = "from_user", value_name = "FILE")]
    from_password_file: Option<PathBuf>,
}

impl OtherCluster {
    fn credentials(&self) -> Result<Credentials, Failure> {
        let Some(certs) = &self.from_certs else {
            return Ok(Credentials::default());
        };
        let credentials = Credentials::from_dir(certs)?;
        let Some(user) = &self.from_user else {
            return Ok(credentials);
        };
        let file = self.from_password_file.as_deref();
        let password = match given_password(file, "CALAMUS_FROM_PASSWORD")? {
            Some(password) => password,
            None => prompt(
                &format!("Password of {user} on the other cluster: "),
                "pass --from-password-file FILE, or set CALAMUS_FROM_PASSWORD",
            )?,
        };
        Ok(credentials.with_password(user, password))
    }

    async fn connect(&self, deadline: Duration) -> Result<Client, Failure> {
        const NOT_CONNECTED: &str = "cannot connect to the other cluster";
        let endpoints = self.from.iter().flatten().map(Endpoint::as_str);
        let options = Options {
            deadline,
            read_from: ReadFrom::Endpoints,
            ..Options::default()
        };
        let mut credentials = self.credentials()?;
        if let Some(name) = &self.from_database {
            credentials = credentials.for_database(name);
        }
        let connecting = Client::connect_as_and_report(endpoints, options, credentials, |why| {
            waits_for(format_args!("the other cluster: {why}"), "");
        });
        let connected = connecting.await;
        let client = connected.map_err(|error| Failure::new(NOT_CONNECTED, error, CHECK_SOURCE))?;
        if let Some(others) = client.other_clusters() {
            let next = "give --from the nodes of one cluster, and merge each cluster by itself";
            return Err(Failure::new(NOT_CONNECTED, others, next));
        }
        Ok(client)
    }
}

enum Source {
    File(Checked),
    Cluster(Pages),
}

impl Source {
    async fn open(args: &MergeArgs) -> Result<Source, Failure> {
        if let Some(path) = &args.file {
            let prefix = args.prefix.as_deref().unwrap_or_default();
            return Checked::read(path, prefix).map(Source::File);
        }
        let client = args.other.connect(args.data.timeout()).await?;
        let counters = client.counters(&args.collection);
        Ok(Source::Cluster(Pages::new(counters, args.prefix.clone())))
    }

    async fn next_page(&mut self, data: &DataArgs) -> Result<Vec<Counter>, Failure> {
        match self {
            Source::File(export) => export.next_page(),
            Source::Cluster(pages) => pages.next().await.map_err(|error| {
                let failure = data.read_failed("reading the other cluster", &error);
                failure.with_next(CHECK_SOURCE)
            }),
        }
    }
}

#[derive(Default)]
struct Tally {
    merged: u64,
    changed: u64,
}

pub async fn run(args: MergeArgs) -> Outcome {
    let source = Source::open(&args).await?;
    let target = args.data.connect().await?.counters(&args.collection);
    let Tally { merged, changed } = merge_all(source, &target, &args.data).await?;

    let document = json!({ "merged": merged, "changed": changed });
    if merged == 0 {
        args.data.tell(&document);
        return Err(no_counters("nothing was merged", &args.collection));
    }
    if args.data.json() {
        return print(format!("{document}\n"), Exit::Done);
    }
    print(
        format!("merged {}, {changed} changed\n", counted(merged)),
        Exit::Done,
    )
}

async fn merge_all(
    mut source: Source,
    target: &Counters,
    data: &DataArgs,
) -> Result<Tally, Failure> {
    let mut tally = Tally::default();
    loop {
        let page = source.next_page(data).await?;
        if page.is_empty() {
            return Ok(tally);
        }
        match target.merge(&page).await {
            Ok(changed) => tally.changed += changed,
            Err(error) => {
                let mut failure = data.txn_failed("counter merge", &error);
                failure.what = format!("the merge has stopped after {}", counted(tally.merged));
                return Err(failure.with_next("remove the cause, and repeat the whole merge"));
            }
        }
        tally.merged += page.len() as u64;
    }
}
