//! `calamus auth`, `calamus user` and `calamus role`: access control.

mod enable;
mod role;
mod user;

use calamus_client::{Client, Cluster, Options, Outcome, ReadError};
use calamus_commands::credentials::{act_as, user_peers};
use calamus_proto::v1::auth_client::AuthClient;
use calamus_proto::v1::change_access_request::Change;
use calamus_proto::v1::{
    DisableAccess, ListAccessResponse, NewPassword, SignInRequest, UserChange,
};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

pub use self::role::{RoleArgs, run as run_role};
pub use self::user::{UserArgs, run as run_user};
use calamus_commands::common::{ClientArgs, block_on, print};
use calamus_commands::credentials::{CHECK_CREDENTIALS, CredentialFlags, NewPasswordFlags, warn};
use calamus_host::access::change::{describe, describe_rights};
use calamus_host::failure::{Exit, Failure};
use calamus_host::peer;

/// Turns access control on and off, shows who you are, and gets tokens.
#[derive(Debug, Args)]
pub struct AuthArgs {
    #[command(subcommand)]
    command: AuthCommand,
    #[command(flatten)]
    credentials: CredentialFlags,
}

#[derive(Debug, Subcommand)]
enum AuthCommand {
    /// Turns access control on, and makes its first admin. From then on, only users have rights.
    ///
    /// Each database has its own users. The command names the databases that stay open.
    Enable {
        /// The first admin. By default, the name in your certificate.
        #[arg(default_value = "", hide_default_value = true)]
        name: String,
        /// Also turn it on, with the same admin, in each named database that does not have it.
        #[arg(long)]
        all_databases: bool,
        #[command(flatten)]
        password: NewPasswordFlags,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Turns access control off. Users and roles stay, and every certificate and password has every
    /// right.
    Disable(ClientArgs),
    /// Shows the name and the rights that the cluster knows you by.
    Whoami(ClientArgs),
    /// Signs in as --user, and prints a token for other gRPC clients.
    Token(ClientArgs),
}

pub fn run(args: AuthArgs) -> Result<Exit, Failure> {
    if let AuthCommand::Token(client) = &args.command {
        return block_on(token(client, &args.credentials));
    }
    args.credentials.apply()?;
    match args.command {
        AuthCommand::Enable {
            name,
            all_databases,
            password,
            client,
        } => {
            let first = UserChange {
                name,
                password: new_password(&password)?,
                ..UserChange::default()
            };
            block_on(enable::run(&client, first, all_databases))
        }
        AuthCommand::Disable(client) => {
            block_on(commit(&client, Change::Disable(DisableAccess {})))
        }
        AuthCommand::Whoami(client) | AuthCommand::Token(client) => block_on(who_am_i(&client)),
    }
}

fn new_password(flags: &NewPasswordFlags) -> Result<Option<NewPassword>, Failure> {
    Ok(flags.read()?.map(|text| NewPassword { text }))
}

async fn connect(client: &ClientArgs) -> Result<Client, Failure> {
    client
        .connect(Options::default())
        .await
        .inspect_err(|error| client.tell(&json!({ "error": "unreachable", "message": error.why })))
}

fn read_failed(client: &ClientArgs, what: &str, ReadError(error): &ReadError) -> Failure {
    client.tell(&json!({ "error": error.reason, "message": error.message }));
    Failure::new(what, error, "")
}

async fn list(client: &ClientArgs) -> Result<ListAccessResponse, Failure> {
    let listed = connect(client).await?.cluster().access().await;
    listed.map_err(|error| read_failed(client, "cannot list users and roles", &error))
}

/// The note below a list while access control is off.
fn note_if_off(listed: &ListAccessResponse) -> &'static str {
    if listed.enabled {
        ""
    } else {
        "Access control is off: `calamus auth enable` turns it on.\n"
    }
}

async fn commit(client: &ClientArgs, change: Change) -> Result<Exit, Failure> {
    let cluster = connect(client).await?.cluster();
    let what = describe(&change);
    let document = send(client, &cluster, change, &what).await?;
    if client.json {
        return print_done(format!("{document}\n"));
    }
    print_done(format!("done: {what}\n"))
}

/// If stdout fails, the exit code must not claim that nothing has changed.
fn print_done(text: String) -> Result<Exit, Failure> {
    print(text, Exit::Done).map_err(|failure| failure.with_exit(Exit::Unknown))
}

/// Commits a change, and returns its result for `--json`.
async fn send(
    client: &ClientArgs,
    cluster: &Cluster,
    change: Change,
    what: &str,
) -> Result<Value, Failure> {
    let done = cluster.change_access(change).await.map_err(|error| {
        let failure = error.failure();
        let unknown = error.outcome() == Outcome::Unknown;
        let word = if unknown { "unknown" } else { "not_committed" };
        client
            .tell(&json!({ "outcome": word, "error": failure.reason, "message": failure.message }));
        if !unknown {
            return Failure::new(format!("cannot {what}"), failure, "");
        }
        let next = "`calamus user list` and `calamus role list` show whether it was committed";
        Failure::new(format!("{what}: the outcome is unknown"), failure, next)
            .with_exit(Exit::Unknown)
    })?;
    if !done.unconfirmed.is_empty() {
        warn(&format!(
            "not confirmed by {}; a node applies the change when it catches up",
            done.unconfirmed.join(", ")
        ));
    }

    Ok(json!({
        "outcome": "committed",
        "txn_id": done.txn_id,
        "unconfirmed": done.unconfirmed,
    }))
}

async fn who_am_i(client: &ClientArgs) -> Result<Exit, Failure> {
    let found = connect(client).await?.cluster().who_am_i().await;
    let found = found.map_err(|error| read_failed(client, "cannot tell who you are", &error))?;
    if client.json {
        let roles: Vec<_> = found.roles.iter().map(role::to_json).collect();
        let all =
            json!({ "name": found.name, "by": found.by, "enabled": found.enabled, "roles": roles });
        return print(format!("{all}\n"), Exit::Done);
    }
    let rights = match (found.by.as_str(), found.enabled, found.roles.is_empty()) {
        ("node", ..) => "a node's certificate has every right\n".to_owned(),
        (_, false, _) => "every right, because access control is off\n".to_owned(),
        (_, _, true) => "no roles\n".to_owned(),
        _ => found
            .roles
            .iter()
            .map(|role| {
                format!(
                    "{}: {}\n",
                    printable(&role.name),
                    describe_rights(role).join("; ")
                )
            })
            .collect(),
    };
    print(
        format!("{}, by {}\n{rights}", found.name.escape_debug(), found.by),
        Exit::Done,
    )
}

async fn token(client: &ClientArgs, flags: &CredentialFlags) -> Result<Exit, Failure> {
    act_as(flags.dialer()?.into());
    let nameless = || {
        Failure::new("cannot sign in", "no user is named", "pass --user NAME")
            .with_exit(Exit::Usage)
    };
    let (user, password) = flags.account()?.ok_or_else(nameless)?;
    let request = SignInRequest { user, password };
    let limit = Options::default().attempt_timeout;
    let mut why = Vec::new();
    for endpoint in &client.endpoints {
        let sign_in = async {
            let channel = user_peers().channel(endpoint.as_str(), limit).await?;
            AuthClient::new(channel).sign_in(request.clone()).await
        };
        let answer = tokio::time::timeout(limit, sign_in).await;
        let answer = answer.unwrap_or_else(|_| {
            let why = format!("{endpoint} does not answer");
            Err(tonic::Status::deadline_exceeded(why))
        });
        match answer {
            Ok(answer) => {
                let token = &answer.get_ref().token;
                let lifetime_ms = answer.get_ref().lifetime_ms;
                let text = if client.json {
                    json!({ "token": token, "lifetime_ms": lifetime_ms }).to_string()
                } else {
                    token.clone()
                };
                return print(text + "\n", Exit::Done);
            }
            Err(error) if peer::may_pass(&error) => why.push(error.message().to_owned()),
            Err(error) => {
                let next =
                    calamus_commands::unreachable::advice(error.message(), CHECK_CREDENTIALS);
                return Err(Failure::new("cannot sign in", error.message(), next));
            }
        }
    }
    Err(Failure::new(
        "cannot sign in",
        why.join("; "),
        "name a running node with --endpoints HOST:PORT",
    ))
}

/// A name that has come through etcd's API may have control characters.
fn printable(name: &str) -> String {
    if name.contains(char::is_control) {
        return format!("{name:?}");
    }
    name.to_owned()
}
