//! The secrets with the certificates.
//!
//! | secret | holds |
//! | --- | --- |
//! | `NAME-ca` | the authority |
//! | `NAME-certs` | the certificate that the nodes share |
//! | `NAME-admin` | that of the user `admin` |
//! | `NAME-db-DATABASE` | that of the first user of a database, which is valid only there |
//!
//! The job makes those that are missing. A template could not, because `helm template` would draw new
//! keys each time. An operator who brings `NAME-certs` without `NAME-ca` issues all of them.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use calamus_tls::files::{self, AUTHORITIES, CERTIFICATE, KEY};
use calamus_tls::pki::{self, AUTHORITY_KEY, Authority};
use calamus_tls::{Certificate, FileError, NODE_MARK};
use serde_json::{Map, Value, json};

use super::kubernetes::Kubernetes;
use super::plan::Plan;
use crate::refusal::Refusal;
use crate::say;

pub const ADMIN: &str = "admin";
/// Nothing renews these certificates unattended, so they last as long as their authority.
const AUTHORITY_DAYS: u32 = 3650;
const AUTHORITY_FILES: &[&str] = &[AUTHORITIES, AUTHORITY_KEY];
const HOLDER_FILES: &[&str] = &[AUTHORITIES, CERTIFICATE, KEY];

enum Holder<'a> {
    Nodes,
    Admin,
    UserOf { database: &'a str, user: &'a str },
}

pub struct Secrets<'a> {
    pub kubernetes: &'a Kubernetes,
    pub plan: &'a Plan,
}

impl Secrets<'_> {
    /// Makes the secrets that are missing or outdated, and writes the nodes' files into `node_dir`.
    pub async fn provide(&self, node_dir: &Path) -> Result<()> {
        if self.plan.issues_certificates {
            let folder = tempfile::tempdir()?;
            if let Some(authority) = self.authority(folder.path()).await? {
                self.issue_all(&authority, folder.path()).await?;
            }
        }
        let name = self.name_of("certs");
        let secret = self.read(&name).await?;
        let secret = secret.context(format!("the secret {name} does not exist yet"))?;
        save(&secret, HOLDER_FILES, node_dir)
    }

    /// Returns `None` if the operator issues the certificates.
    async fn authority(&self, folder: &Path) -> Result<Option<Authority>> {
        let name = self.name_of("ca");
        if let Some(secret) = self.read(&name).await? {
            save(&secret, AUTHORITY_FILES, folder)?;
            return Ok(Some(Authority::open(folder).map_err(refusal)?));
        }
        if self.read(&self.name_of("certs")).await?.is_some() {
            return Ok(None);
        }
        let authority = Authority::create(folder, pki::in_days(AUTHORITY_DAYS))?;
        self.write(&name, None, AUTHORITY_FILES, folder).await?;
        Ok(Some(authority))
    }

    async fn issue_all(&self, authority: &Authority, folder: &Path) -> Result<()> {
        let mut wanted = vec![
            (self.name_of("certs"), Holder::Nodes),
            (self.name_of(ADMIN), Holder::Admin),
        ];
        for (database, settings) in &self.plan.databases {
            if settings.client_ca.is_none() {
                let user = settings.admin_of(database);
                let name = self.name_of(&format!("db-{database}"));
                wanted.push((name, Holder::UserOf { database, user }));
            }
        }

        let expires = authority.certificate().expires;
        for (name, holder) in wanted {
            let stored = self.read(&name).await?;
            let mut hosts = self.plan.hosts.clone();
            if let Some(stored) = &stored {
                let certificate = certificate_in(stored, folder)?;
                if self.is_current(&certificate, &holder, expires) {
                    continue;
                }
                // Clients may still use the names that an operator has put there.
                hosts.retain(|host| !certificate.hosts.contains(host));
                hosts.extend(certificate.hosts);
            }
            let dir = issue(authority, &holder, &hosts, expires).map_err(refusal)?;
            let stored = stored.as_ref();
            self.write(&name, stored, HOLDER_FILES, &dir).await?;
            fs::remove_dir_all(dir)?;
        }
        Ok(())
    }

    /// `latest` is when a new certificate would expire.
    fn is_current(
        &self,
        certificate: &Certificate,
        holder: &Holder<'_>,
        latest: SystemTime,
    ) -> bool {
        let mut hosts = self.plan.hosts.iter();
        let fits = match holder {
            Holder::Nodes => hosts.all(|host| certificate.hosts.contains(host)),
            Holder::Admin | Holder::UserOf { .. } => true,
        };
        let is_due = certificate.needs_renewal() && certificate.expires < latest;
        fits && !is_due
    }

    fn name_of(&self, suffix: &str) -> String {
        format!("{}-{suffix}", self.plan.name)
    }

    async fn read(&self, name: &str) -> Result<Option<Value>> {
        self.kubernetes.get(&format!("secrets/{name}")).await
    }

    async fn write(
        &self,
        name: &str,
        stored: Option<&Value>,
        files: &[&str],
        dir: &Path,
    ) -> Result<()> {
        let mut data = Map::new();
        for file in files {
            let encoded = BASE64_STANDARD.encode(fs::read(dir.join(file))?);
            data.insert((*file).to_owned(), encoded.into());
        }
        let labels = json!({"app.kubernetes.io/part-of": self.plan.name});
        let secret = json!({"metadata": {"name": name, "labels": labels}, "data": data});
        self.kubernetes.put("secrets", stored, secret).await?;
        say(&format!("wrote the secret {name}"));
        Ok(())
    }
}

fn issue(
    authority: &Authority,
    holder: &Holder<'_>,
    hosts: &[String],
    expires: SystemTime,
) -> Result<PathBuf, FileError> {
    match holder {
        Holder::Nodes => authority.issue_node(NODE_MARK, hosts, expires),
        Holder::Admin => authority.issue_user(ADMIN, expires),
        Holder::UserOf { database, user } => authority.issue_user_of(user, database, expires),
    }
}

fn certificate_in(secret: &Value, folder: &Path) -> Result<Certificate> {
    let text = file_of(secret, CERTIFICATE)?;
    let mut found = files::certificates(&folder.join(CERTIFICATE), &text).map_err(refusal)?;
    Ok(found.swap_remove(0).1)
}

fn refusal(error: FileError) -> anyhow::Error {
    Refusal::error(format!("a secret with certificates is unusable: {error}"))
}

fn file_of(secret: &Value, file: &str) -> Result<Vec<u8>> {
    let Some(encoded) = secret["data"][file].as_str() else {
        let name = &secret["metadata"]["name"];
        let text = format!("the secret {name} lacks the file {file}; add it there");
        return Err(Refusal::error(text));
    };
    Ok(BASE64_STANDARD.decode(encoded)?)
}

fn save(secret: &Value, files: &[&str], dir: &Path) -> Result<()> {
    for file in files {
        pki::write(&dir.join(file), &file_of(secret, file)?, 0o600)?;
    }
    Ok(())
}
