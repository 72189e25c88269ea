//! The flags with which a command chooses its database, secures its connections and signs in, and
//! the ways to give a password.
//!
//! A password is never an argument, because other users of the machine can see those.

use std::io::{IsTerminal, Write, stderr};
use std::path::{Path, PathBuf};

use calamus_client::Credentials;
use calamus_host::config::security::CertificateFlags;
use calamus_host::failure::{Exit, Failure};
use calamus_host::peer::Peers;
use calamus_host::text::decode_text;
use calamus_proto::{DEFAULT_DATABASE, check_database_name};
use calamus_tls::{Dialer, RENEW, Role, Tls};
use clap::Args;
use parking_lot::Mutex;

/// The advice after a node has refused the credentials, or its certificate was refused.
pub const CHECK_CREDENTIALS: &str =
    "check --certs and --user; `calamus pki show DIR` describes certificates";

/// The variable of `--database`.
pub const DATABASE_VARIABLE: &str = "CALAMUS_DATABASE";

/// The user for whom this command runs. A node never uses it: it has credentials of its own.
static USER: Mutex<Option<Peers>> = Mutex::new(None);

/// Makes all later calls of this command use these credentials.
pub fn act_as(credentials: Credentials) {
    *USER.lock() = Some(Peers::new(credentials));
}

/// Calls nodes as the user of this command, who has no credentials by default.
pub fn user_peers() -> Peers {
    USER.lock().clone().unwrap_or_default()
}

/// Calls the database with this id, on a node that has an open copy. Such a call neither opens the
/// database nor keeps it open.
///
/// It shows the user's certificate, but no password. Each database has its own users, and a refused
/// password would count towards a lockout.
pub fn peers_for_open_database(id: &str) -> Peers {
    let dialer = user_peers().credentials().dialer().clone();
    Peers::new(dialer.for_database(id).into())
}

/// The database of this command's calls; `None` for `default`.
pub fn chosen_database() -> Option<String> {
    user_peers().credentials().database().map(str::to_owned)
}

/// Parses the name of a database.
pub fn database_name(text: &str) -> Result<String, String> {
    check_database_name(text)?;
    Ok(text.to_owned())
}

#[derive(Clone, Debug, Default, Args)]
pub struct CredentialFlags {
    /// Use this database of the cluster, instead of `default`.
    #[arg(
        long = "database",
        env = DATABASE_VARIABLE,
        global = true,
        value_parser = database_name,
        value_name = "NAME"
    )]
    chosen_database: Option<String>,
    #[command(flatten)]
    certificates: CertificateFlags,
    /// Sign in as this user. The password comes from --password-file, the variable
    /// CALAMUS_PASSWORD, or a prompt.
    #[arg(
        long,
        env = "CALAMUS_USER",
        global = true,
        help_heading = "Security",
        value_name = "NAME"
    )]
    user: Option<String>,
    /// The file whose first line is the password of --user.
    #[arg(
        long,
        env = "CALAMUS_PASSWORD_FILE",
        global = true,
        help_heading = "Security",
        value_name = "FILE"
    )]
    password_file: Option<PathBuf>,
}

impl CredentialFlags {
    /// Makes all calls of this process use these credentials.
    pub fn apply(&self) -> Result<(), Failure> {
        self.apply_and_get_password()?;
        Ok(())
    }

    /// As [`Self::apply`]. Returns the password of `--user`, so that a shell asks only once.
    pub(crate) fn apply_and_get_password(&self) -> Result<Option<String>, Failure> {
        let dialer = self.dialer()?;
        if dialer == Dialer::default() {
            return Ok(None);
        }
        let credentials = Credentials::from(dialer);
        let Some((user, password)) = self.account()? else {
            act_as(credentials);
            return Ok(None);
        };
        act_as(credentials.with_password(user, password.clone()));
        Ok(Some(password))
    }

    /// The same user's credentials for the database `name`. `password` is that of `--user`.
    pub(crate) fn for_database(
        &self,
        name: &str,
        password: Option<&str>,
    ) -> Result<Credentials, Failure> {
        let mut flags = self.clone();
        flags.chosen_database = Some(name.to_owned());
        let credentials = Credentials::from(flags.dialer()?);
        Ok(match (flags.user, password) {
            (Some(user), Some(password)) => credentials.with_password(user, password),
            _ => credentials,
        })
    }

    /// The database that the flag or its variable names; `None` for `default`.
    pub fn database(&self) -> Option<&str> {
        let name = self.chosen_database.as_deref();
        name.filter(|name| *name != DEFAULT_DATABASE)
    }

    /// Connects to the chosen database, with the certificates of the flags.
    pub fn dialer(&self) -> Result<Dialer, Failure> {
        let dialer = self.dialer_for_default()?;
        Ok(match self.database() {
            Some(name) => dialer.for_database(name),
            None => dialer,
        })
    }

    fn dialer_for_default(&self) -> Result<Dialer, Failure> {
        let Some(files) = self.certificates.files()? else {
            if self.user.is_none() {
                return Ok(Dialer::default());
            }
            let next = "add --certs DIR, or --tls-ca FILE, with the cluster's ca.crt";
            let plain = Failure::new("cannot sign in", "a password is sent only over TLS", next);
            return Err(plain.with_exit(Exit::Usage));
        };
        if let Some(warning) = files.key().and_then(calamus_tls::files::exposure) {
            warn(&warning);
        }

        let tls = Tls::load(files, Role::Client)?;
        if let Some(first) = tls.current().first_to_renew()
            && first.needs_renewal()
        {
            warn(&format!(
                "the certificate of {} {}; {RENEW}",
                first.holder,
                first.expiry()
            ));
        }
        Ok(Dialer::new(tls))
    }

    /// The name and the password, if `--user` is given.
    pub fn account(&self) -> Result<Option<(String, String)>, Failure> {
        let Some(user) = &self.user else {
            return Ok(None);
        };
        let password = match given_password(self.password_file.as_deref(), "CALAMUS_PASSWORD")? {
            Some(password) => password,
            None => prompt(
                &format!("Password of {user}: "),
                "pass --password-file FILE, or set CALAMUS_PASSWORD",
            )?,
        };
        Ok(Some((user.clone(), password)))
    }
}

/// How to give a user a password.
#[derive(Clone, Debug, Args)]
pub struct NewPasswordFlags {
    /// Set a password, from the variable CALAMUS_NEW_PASSWORD or a prompt. Without one, the user
    /// needs a certificate.
    #[arg(long)]
    set_password: bool,
    /// Set the password in the first line of this file.
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
}

impl NewPasswordFlags {
    pub fn read(&self) -> Result<Option<String>, Failure> {
        if !self.set_password && self.new_password_file.is_none() {
            return Ok(None);
        }
        if let Some(password) =
            given_password(self.new_password_file.as_deref(), "CALAMUS_NEW_PASSWORD")?
        {
            return Ok(Some(password));
        }
        let next = "pass --new-password-file FILE, or set CALAMUS_NEW_PASSWORD";
        let password = prompt("New password: ", next)?;
        if prompt("The same again: ", next)? != password {
            return Err(Failure::new(
                "the password was not set",
                "the two entries differ",
                "try again",
            ));
        }
        Ok(Some(password))
    }
}

pub fn warn(warning: &str) {
    let _ = writeln!(stderr(), "calamus: warning: {warning}");
}

pub fn given_password(file: Option<&Path>, variable: &str) -> Result<Option<String>, Failure> {
    let Some(file) = file else {
        return Ok(std::env::var(variable).ok().filter(|text| !text.is_empty()));
    };
    if let Some(warning) = calamus_tls::files::exposure(file) {
        warn(&warning);
    }
    let text = decode_text(&calamus_tls::files::read(file)?);
    let line = text.and_then(|text| {
        let first = text.split(['\r', '\n']).find(|line| !line.is_empty());
        first
            .map(str::to_owned)
            .ok_or_else(|| "it is empty".to_owned())
    });
    line.map(Some).map_err(|why| {
        Failure::new(
            format!("cannot use {}", file.display()),
            why,
            "put the password in its first line",
        )
    })
}

pub fn prompt(question: &str, next: &str) -> Result<String, Failure> {
    let missing = |why: &dyn std::fmt::Display| {
        Failure::new("no password was given", why, next).with_exit(Exit::Usage)
    };
    if !stderr().is_terminal() {
        return Err(missing(&"there is no terminal to ask on"));
    }
    rpassword::prompt_password(question).map_err(|error| missing(&error))
}
