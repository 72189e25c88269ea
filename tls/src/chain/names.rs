//! Name constraints: RFC 5280, section 4.2.1.10, as Go reads it.
//!
//! They apply to the alternative names of four kinds: DNS names, IP addresses, mail addresses and URIs.
//! A domain in a constraint covers itself and all below it, or with a leading dot only those below it.
//! For a mail address or a URI, it is compared with the host.

use std::mem::discriminant;
use std::net::IpAddr;

use x509_parser::asn1_rs::{Any, FromDer};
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
        GeneralName::DNSName(text) | GeneralName::RFC822Name(text) => !text.is_ascii(),
        GeneralName::URI(uri) => {
            let is_bad_host = |host: &str| !host.is_empty() && !is_domain(host);
            let has_bad_byte = uri.bytes().any(|b| !b.is_ascii() || b.is_ascii_control());
            has_bad_byte || host_of_uri(uri).is_some_and(is_bad_host)
        }
        GeneralName::Invalid(..) => true,
        _ => false,
    }
}

/// Whether all constraints are of the four kinds; `None` if one is malformed. `der` is their extension.
pub(super) fn are_all_known(constraints: &NameConstraints<'_>, der: &[u8]) -> Option<bool> {
    let permitted = bases(&constraints.permitted_subtrees);
    let all: Vec<_> = permitted
        .chain(bases(&constraints.excluded_subtrees))
        .collect();
    // The parser leaves out what it cannot read, and that may be an exclusion.
    let is_complete = count_subtrees(der)? == all.len();
    if all.is_empty() || !is_complete || !all.iter().all(|base| is_valid_base(base)) {
        return None;
    }
    Some(all.into_iter().all(is_of_known_kind))
}

/// The extension is a sequence of one or two lists.
fn count_subtrees(der: &[u8]) -> Option<usize> {
    let [lists] = elements(der)?[..] else {
        return None;
    };
    let lengths = elements(lists)?.into_iter();
    lengths.map(|list| Some(elements(list)?.len())).sum()
}

/// The contents of each value in a row of DER values.
fn elements(mut der: &[u8]) -> Option<Vec<&[u8]>> {
    let mut found = Vec::new();
    while !der.is_empty() {
        let (rest, element) = Any::from_der(der).ok()?;
        found.push(element.data);
        der = rest;
    }
    Some(found)
}

/// A constraint that can match nothing would exclude nothing.
fn is_valid_base(base: &GeneralName<'_>) -> bool {
    let is_subtree =
        |text: &str| text.is_empty() || is_domain(text.strip_prefix('.').unwrap_or(text));
    match base {
        // An address and its mask.
        GeneralName::IPAddress(bytes) => {
            [8, 32].contains(&bytes.len()) && is_mask(&bytes[bytes.len() / 2..])
        }
        GeneralName::RFC822Name(text) if text.contains('@') => {
            text.is_ascii() && host_of(base).is_some_and(is_domain)
        }
        GeneralName::DNSName(text) | GeneralName::RFC822Name(text) => is_subtree(text),
        GeneralName::URI(text) => is_subtree(text) && text.parse::<IpAddr>().is_err(),
        GeneralName::Invalid(..) => false,
        _ => true,
    }
}

/// Whether all ones come before all zeros.
fn is_mask(bytes: &[u8]) -> bool {
    let ones: u32 = bytes.iter().map(|byte| byte.count_ones()).sum();
    let full_bytes = bytes.iter().take_while(|byte| **byte == u8::MAX).count();
    let in_next_byte = bytes.get(full_bytes).map_or(0, |byte| byte.leading_ones());
    ones == 8 * full_bytes as u32 + in_next_byte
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
