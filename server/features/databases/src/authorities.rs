//! The authorities that a database trusts for its clients, and the service `DatabaseTrust`.
//!
//! A caller who sets them can issue a certificate for any user of that database. A right in `default`
//! must not allow reading another database. So an operator sets them only for a new and empty
//! database. Later changes need the right to manage that database's users.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use calamus_host::access::{Access, Caller};
use calamus_host::catalog::{Catalog, Entry, no_such_database};
use calamus_host::database::Database;
use calamus_host::service::{Reply, reply};
use calamus_proto::v1::database_trust_server::DatabaseTrust;
use calamus_proto::v1::{
    ClientAuthority, SetClientAuthoritiesRequest, SetClientAuthoritiesResponse,
};
use calamus_replication::error::{TxnError, reason};
use calamus_tls::ClientAuthorities;
use tonic::Request;

use crate::service::DatabasesService;

/// What an older release would ignore.
pub const SUBJECT: &str = "the authorities of a database";
/// A rotation needs two.
const MAX_AUTHORITIES: usize = 4;
/// Every member holds the whole catalog in memory.
const MAX_BYTES: usize = 8 << 10;

/// Checks the certificates of a request. `default` is the access control of that database.
pub fn check(certificates: &[Bytes], default: &Access) -> Result<(), TxnError> {
    if certificates.is_empty() {
        return Ok(());
    }
    let refuse = |why: &str| {
        let text = format!("client authorities: {why}; nothing was changed");
        Err(TxnError::invalid(reason::INVALID, text))
    };
    let bytes: usize = certificates.iter().map(Bytes::len).sum();
    if certificates.len() > MAX_AUTHORITIES || bytes > MAX_BYTES {
        return refuse(&format!(
            "a database has at most {MAX_AUTHORITIES}, with {MAX_BYTES} bytes together; give fewer"
        ));
    }
    let parsed = ClientAuthorities::from_der(certificates);
    if parsed.with_fingerprints().count() < certificates.len() {
        return refuse("one is no certificate in DER; convert it");
    }
    if default.allows_plain() {
        return refuse(
            "they need TLS on every connection, so start the nodes with --certs and without \
             --allow-plain",
        );
    }
    let mut of_node = default.ports().all_tls();
    if of_node.any(|tls| tls.current().trusts_any_of(&parsed)) {
        return refuse(
            "the nodes trust one of them already, so its certificates are valid in every database; \
             give another, or use `calamus pki user --database`",
        );
    }
    Ok(())
}

pub fn describe(entry: &Entry) -> Vec<ClientAuthority> {
    let parsed = ClientAuthorities::from_der(&entry.client_authorities);
    let mut described = Vec::new();
    for (certificate, fingerprint) in parsed.with_fingerprints() {
        let since_epoch = certificate.expires.duration_since(UNIX_EPOCH);
        let mut authority = ClientAuthority::default();
        authority.name = certificate.holder.name().to_owned();
        authority.fingerprint = fingerprint;
        authority.expires_at = since_epoch.unwrap_or_default().as_secs();
        described.push(authority);
    }
    described
}

/// The names of the databases that trust each certificate.
pub struct TrustedBy<'a>(BTreeMap<&'a Bytes, BTreeSet<&'a str>>);

impl<'a> TrustedBy<'a> {
    pub fn of(catalog: &'a Catalog) -> Self {
        let mut trusted_by = TrustedBy(BTreeMap::new());
        for entry in catalog.entries() {
            for certificate in &entry.client_authorities {
                let names = trusted_by.0.entry(certificate).or_default();
                names.insert(&entry.name);
            }
        }
        trusted_by
    }

    /// Adds to the result of [`describe`] how many other databases trust each authority.
    pub fn count_others(&self, described: &mut [ClientAuthority], entry: &Entry) {
        for (authority, certificate) in described.iter_mut().zip(&entry.client_authorities) {
            let Some(names) = self.0.get(certificate) else {
                continue;
            };
            // The earlier states of a rewound database have its name, so they do not count.
            let own = usize::from(names.contains(entry.name.as_str()));
            authority.other_databases = (names.len() - own) as u32;
        }
    }
}

/// The service of one database.
pub struct TrustService(pub Arc<Database>);

#[calamus_proto::service]
impl DatabaseTrust for TrustService {
    async fn set_client_authorities(
        &self,
        request: Request<SetClientAuthoritiesRequest>,
    ) -> Reply<SetClientAuthoritiesResponse> {
        reply(self.try_set(request).await)
    }
}

impl TrustService {
    async fn try_set(
        &self,
        request: Request<SetClientAuthoritiesRequest>,
    ) -> Result<SetClientAuthoritiesResponse, TxnError> {
        let caller = Caller::of(&request);
        let certificates = request.into_inner().certificates;
        caller.about(|| {
            let parsed = ClientAuthorities::from_der(&certificates);
            let fingerprints: Vec<_> = parsed.with_fingerprints().map(|(_, hash)| hash).collect();
            format!("trust [{}]", fingerprints.join(", "))
        });
        caller.require_current(|_| Ok(())).await?;
        let (Some(own), Some(named)) = (&self.0.config.named, self.0.host.named()) else {
            let text = "only a named database has authorities of its own, and only a member changes \
                        them; nothing was changed; `default` trusts those in the nodes' files";
            return Err(TxnError::invalid(reason::REFUSED, text));
        };
        let service = DatabasesService::of(named.default_database());
        check(&certificates, &service.database.access)?;
        service.ask_members().await?.require_tenancy(SUBJECT)?;

        let rule = |catalog: &Catalog| {
            let known = catalog.get(&own.id);
            let mut entry = Entry::clone(known.ok_or_else(|| no_such_database(&own.name))?);
            entry.client_authorities.clone_from(&certificates);
            Ok(entry)
        };
        let mut response = SetClientAuthoritiesResponse::default();
        response.authorities = service.change(rule, |_| true).await?.client_authorities;
        Ok(response)
    }
}
