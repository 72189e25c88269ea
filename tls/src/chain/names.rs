//! Name constraints: RFC 5280, section 4.2.1.10, as Go reads it.
//!
//! They apply to the alternative names of four kinds: DNS names, IP addresses, mail addresses and URIs.
//! A domain in a constraint covers itself and all below it, or with a leading dot only those below it.
//! For a mail address or a URI, it is compared with the host.

use std::mem::discriminant;
use std::net::IpAddr;

use x509_parser::extensions::{GeneralName, GeneralSubtree, NameConstraints};

use super::Distrust;
use super::link::Link;

pub(super) fn is_of_known_kind(name: &GeneralName<'_>) -> bool {
    use GeneralName::{DNSName, IPAddress, RFC822Name, URI};
    matches!(name, DNSName(_) | IPAddress(_) | RFC822Name(_) | URI(_))
}

pub(super) fn is_malformed(name: &GeneralName<'_>) -> bool {
    match name {
        GeneralName::IPAddress(bytes) => ![4, 16].contains(&bytes.len()),
        GeneralName::Invalid(..) => true,
        _ => false,
    }
}

/// Whether all constraints are of the four kinds; `None` if one is malformed.
pub(super) fn are_all_known(constraints: &NameConstraints<'_>) -> Option<bool> {
    let permitted = bases(&constraints.permitted_subtrees);
    let all: Vec<_> = permitted
        .chain(bases(&constraints.excluded_subtrees))
        .collect();
    let is_malformed = |base: &&GeneralName<'_>| match base {
        // An address and its mask.
        GeneralName::IPAddress(bytes) => ![8, 32].contains(&bytes.len()),
        GeneralName::Invalid(..) => true,
        _ => false,
    };
    if all.is_empty() || all.iter().any(is_malformed) {
        return None;
    }
    Some(all.into_iter().all(is_of_known_kind))
}

fn bases<'a>(
    subtrees: &'a Option<Vec<GeneralSubtree<'a>>>,
) -> impl Iterator<Item = &'a GeneralName<'a>> {
    subtrees.iter().flatten().map(|subtree| &subtree.base)
}

/// Checks the constraints of each issuer against all certificates below it. The holder comes first.
pub(super) fn check(path: &[&Link<'_>], comparisons_left: &mut usize) -> Result<(), Distrust> {
    for (depth, issuer) in path.iter().enumerate() {
        let Some(constraints) = &issuer.name_constraints else {
            continue;
        };
        let permitted: Vec<_> = bases(&constraints.permitted_subtrees).collect();
        let excluded: Vec<_> = bases(&constraints.excluded_subtrees).collect();
        let mut all = permitted.iter().chain(&excluded);
        if !all.any(|base| is_of_known_kind(base)) {
            continue;
        }
        let names = path[..depth].iter().flat_map(|link| &link.names);
        for name in names.filter(|name| is_of_known_kind(name)) {
            let left = comparisons_left.checked_sub(permitted.len() + excluded.len());
            *comparisons_left = left.ok_or(Distrust::TooComplex)?;
            if !is_allowed(name, &permitted, &excluded) {
                return Err(Distrust::Name(describe(name)));
            }
        }
    }
    Ok(())
}

fn is_allowed(
    name: &GeneralName<'_>,
    permitted: &[&GeneralName<'_>],
    excluded: &[&GeneralName<'_>],
) -> bool {
    let is_address = matches!(name, GeneralName::IPAddress(_));
    if !is_address && !host_of(name).is_some_and(is_domain) {
        return false;
    }
    let is_same_kind = |base: &&&GeneralName<'_>| discriminant(**base) == discriminant(name);
    let mut permitted = permitted.iter().filter(is_same_kind).peekable();
    let is_unconstrained = permitted.peek().is_none();
    if !is_unconstrained && !permitted.any(|base| covers(base, name)) {
        return false;
    }
    let mut excluded = excluded.iter().filter(is_same_kind);
    !excluded.any(|base| covers(base, name) || wildcard_reaches(name, base))
}

/// `None` for an IP address, and for a name that has no host.
fn host_of<'a>(name: &GeneralName<'a>) -> Option<&'a str> {
    match name {
        GeneralName::DNSName(host) => Some(host),
        GeneralName::RFC822Name(address) => {
            let (mailbox, host) = address.rsplit_once('@')?;
            (!mailbox.is_empty()).then_some(host)
        }
        GeneralName::URI(uri) => host_of_uri(uri),
        _ => None,
    }
}

fn host_of_uri(uri: &str) -> Option<&str> {
    let (_scheme, rest) = uri.split_once(':')?;
    let authority = rest.strip_prefix("//")?.split(['/', '?', '#']).next()?;
    let host_and_port = authority.rsplit('@').next()?;
    let host = host_and_port.split(':').next()?;
    let is_address = host.starts_with('[') || host.parse::<IpAddr>().is_ok();
    // An escape could hide an excluded name.
    (!is_address && !host.contains('%')).then_some(host)
}

fn is_domain(host: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|b| b.is_ascii_graphic());
    host.split('.').all(is_label)
}

/// The text of a constraint that is not an IP network.
fn text_of<'a>(base: &GeneralName<'a>) -> Option<&'a str> {
    use GeneralName::{DNSName, RFC822Name, URI};
    match base {
        DNSName(text) | RFC822Name(text) | URI(text) => Some(text),
        _ => None,
    }
}

/// Both are of one kind.
fn covers(base: &GeneralName<'_>, name: &GeneralName<'_>) -> bool {
    match (base, name) {
        (GeneralName::IPAddress(network), GeneralName::IPAddress(address)) => {
            is_in_network(address, network)
        }
        (GeneralName::RFC822Name(one), GeneralName::RFC822Name(other)) if one.contains('@') => {
            is_same_mailbox(one, other)
        }
        _ => match (text_of(base), host_of(name)) {
            (Some(domain), Some(host)) => is_in_domain(host, domain),
            _ => false,
        },
    }
}

fn is_in_network(address: &[u8], network: &[u8]) -> bool {
    let (prefix, mask) = network.split_at(network.len() / 2);
    let agrees = |index: usize| address[index] & mask[index] == prefix[index] & mask[index];
    address.len() == prefix.len() && (0..address.len()).all(agrees)
}

fn is_same_mailbox(one: &str, other: &str) -> bool {
    let parts = |address: &str| {
        let (mailbox, host) = address.rsplit_once('@')?;
        Some((mailbox.replace(['"', '\\'], ""), host.to_ascii_lowercase()))
    };
    parts(one) == parts(other)
}

fn is_in_domain(host: &str, domain: &str) -> bool {
    let host = host.to_ascii_lowercase();
    let Some(below) = host.strip_suffix(&domain.to_ascii_lowercase()) else {
        return false;
    };
    domain.is_empty() || domain.starts_with('.') || below.is_empty() || below.ends_with('.')
}

/// Whether a name such as `*.example.com` stands for an excluded one, such as `a.example.com`.
fn wildcard_reaches(name: &GeneralName<'_>, excluded: &GeneralName<'_>) -> bool {
    let parent = |host: &str| Some(host.split_once('.')?.1.to_ascii_lowercase());
    let wildcard = host_of(name).filter(|host| host.starts_with('*'));
    let Some(of_wildcard) = wildcard.and_then(parent) else {
        return false;
    };
    text_of(excluded).and_then(parent) == Some(of_wildcard)
}

fn describe(name: &GeneralName<'_>) -> String {
    let text = text_of(name).map(str::to_owned);
    text.or_else(|| crate::certificate::host(name))
        .unwrap_or_default()
}
