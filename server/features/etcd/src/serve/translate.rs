//! Turns etcd's settings into the arguments of `calamus serve`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use calamus_host::config::as_etcd::{AsEtcd, Listed};
use calamus_host::failure::{Exit, Failure};
use calamus_host::names::node_name;
use calamus_host::startup::cluster_file::ClusterFile;

use super::given::{Given, invalid};
use super::table::{ALL_TLS, CLIENT_TLS, Fate, GROUPS, Kind, PEER_TLS};
use super::values::{self, Url};
use crate::flags::MAX_REQUEST_KIB;

// etcd's defaults.
const NAME: &str = "default";
const PEER_URL: &str = "http://localhost:2380";
const CLIENT_URL: &str = "http://localhost:2379";
const TOKEN: &str = "etcd-cluster";
/// Those that differ from the defaults of `calamus serve`, by its flag and its variable.
const OTHER_DEFAULTS: [(&str, &str, u64); 3] = [
    ("election-timeout-ms", "CALAMUS_ELECTION_TIMEOUT_MS", 1000),
    ("etcd-progress-ms", "CALAMUS_ETCD_PROGRESS_MS", 600_000),
    ("token-s", "CALAMUS_TOKEN_S", 300),
];

/// The result of [`translate`].
#[derive(Debug)]
pub struct Translation {
    pub arguments: Vec<String>,
    pub start: AsEtcd,
    /// What the log says once.
    pub notes: Vec<String>,
}

/// The name of the member.
fn name(given: &Given) -> &str {
    given.text("name").unwrap_or(NAME)
}

/// The node's directory.
pub fn directory(given: &Given) -> String {
    given
        .text("data-dir")
        .map_or_else(|| format!("{}.etcd", name(given)), str::to_owned)
}

/// `stored` is what the directory says about its node, if it has one.
pub fn translate(
    given: &Given,
    variables: &BTreeMap<String, String>,
    stored: Option<&ClusterFile>,
) -> Result<Translation, Failure> {
    let mut out = Translator {
        given,
        flags: BTreeMap::new(),
        notes: given.notes.clone(),
    };
    out.apply_fates()?;
    let name = node_name(name(given)).map_err(|why| invalid("--name", why))?;
    out.set("name", &name);
    out.set("dir", directory(given));
    let members = match given.text("initial-cluster") {
        Some(text) => Some(members(text).map_err(|why| invalid("--initial-cluster", why))?),
        None => None,
    };
    let listed = members.iter().flatten().find(|member| member.name == name);
    let (address, peers_have_tls) = out.peer_urls(listed, stored)?;
    let clients_have_tls = out.client_urls()?;
    out.tls(clients_have_tls, peers_have_tls)?;
    out.limits()?;
    out.retention()?;
    out.tokens()?;
    out.log()?;
    for (flag, variable, value) in OTHER_DEFAULTS {
        if variables.get(variable).is_none_or(String::is_empty) {
            out.flags.entry(flag).or_insert_with(|| value.to_string());
        }
    }

    let is_new = match given.text("initial-cluster-state") {
        None | Some("new") => true,
        Some("existing") => false,
        Some(_) => {
            return Err(invalid(
                "--initial-cluster-state",
                "it takes `new` or `existing`",
            ));
        }
    };
    let client_flags = client_flags(given, &address, peers_have_tls);
    let own = Listed { name, address };
    let start = AsEtcd {
        members: members.unwrap_or_else(|| vec![own.clone()]),
        own,
        token: given
            .text("initial-cluster-token")
            .unwrap_or(TOKEN)
            .to_owned(),
        is_new,
        wal_dir: given.text("wal-dir").map(PathBuf::from),
        client_flags,
    };
    let mut arguments: Vec<String> = out
        .flags
        .iter()
        .map(|(flag, value)| format!("--{flag}={value}"))
        .collect();
    arguments.push("--etcd-probes".to_owned());
    if given.is_on("enable-v2") {
        arguments.push("--etcd-v2".to_owned());
    }
    Ok(Translation {
        arguments,
        start,
        notes: out.notes,
    })
}

/// Reads `NAME=URL,...`. Of several URLs for one name, the first in alphabetical order counts.
fn members(text: &str) -> Result<Vec<Listed>, String> {
    let mut members = Vec::new();
    for item in text
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
    {
        let (name, url) = item
            .split_once('=')
            .ok_or("each member is written as NAME=URL")?;
        members.push(Listed {
            name: name.to_owned(),
            address: Url::parse(url)?.address.to_string(),
        });
    }
    members.sort();
    members.dedup_by(|later, first| later.name == first.name && !first.name.is_empty());
    for (index, member) in members.iter().enumerate() {
        if members[..index]
            .iter()
            .any(|earlier| earlier.address == member.address)
        {
            return Err(format!("two members have the address {}", member.address));
        }
    }
    Ok(members)
}

/// The flags with which a command such as `calamus etcd import` reaches this node's own port.
fn client_flags(given: &Given, address: &str, has_tls: bool) -> String {
    let mut flags = format!("--endpoints {address}");
    if !has_tls {
        return flags;
    }
    let authority = given.text("peer-trusted-ca-file");
    let certificate = given
        .text("peer-client-cert-file")
        .or(given.text("peer-cert-file"));
    let key = given
        .text("peer-client-key-file")
        .or(given.text("peer-key-file"));
    for (flag, file) in [
        ("--tls-ca", authority),
        ("--tls-cert", certificate),
        ("--tls-key", key),
    ] {
        flags += &format!(" {flag} {}", file.unwrap_or("FILE"));
    }
    flags
}

fn joined(urls: impl Iterator<Item = Url>) -> String {
    urls.map(|url| url.to_string())
        .collect::<Vec<_>>()
        .join(",")
}

struct Translator<'a> {
    given: &'a Given,
    /// The flags of `calamus serve`, without dashes.
    flags: BTreeMap<&'static str, String>,
    notes: Vec<String>,
}

impl Translator<'_> {
    fn set(&mut self, flag: &'static str, value: impl Display) {
        self.flags.insert(flag, value.to_string());
    }

    /// Sets `flag` to the nearest value that it takes, and notes if that is not the one of etcd's
    /// flag `from`.
    fn set_within(
        &mut self,
        flag: &'static str,
        from: &str,
        wanted: u64,
        range: RangeInclusive<u64>,
    ) {
        let value = wanted.clamp(*range.start(), *range.end());
        if value != wanted {
            self.notes.push(format!(
                "--{from} is beyond the range of Calamus; this node runs with --{flag} {value}"
            ));
        }
        self.set(flag, value);
    }

    fn urls(&self, name: &str) -> Result<Option<Vec<Url>>, Failure> {
        let Some(text) = self.given.text(name) else {
            return Ok(None);
        };
        let urls = Url::list(text).map_err(|why| invalid(&format!("--{name}"), why))?;
        Ok(Some(urls))
    }

    fn named(&self, flags: &[(&'static str, Kind)]) -> Vec<String> {
        let given = flags
            .iter()
            .filter(|(name, _)| self.given.text(name).is_some());
        given.map(|(name, _)| format!("--{name}")).collect()
    }

    /// Refuses what must be refused, and notes what has no meaning.
    fn apply_fates(&mut self) -> Result<(), Failure> {
        for group in GROUPS {
            match group.fate {
                Fate::Translated => {}
                Fate::Meaningless(why) => {
                    let named = self.named(group.flags);
                    if !named.is_empty() {
                        self.notes
                            .push(format!("without meaning here: {}; {why}", named.join(", ")));
                    }
                }
                Fate::Refused {
                    harmless,
                    why,
                    next,
                } => {
                    let is_unsafe = |name: &str| {
                        self.given
                            .text(name)
                            .is_some_and(|value| !harmless.contains(&value))
                    };
                    if let Some((name, _)) = group.flags.iter().find(|(name, _)| is_unsafe(name)) {
                        let what = format!("Calamus lacks --{name}, and it is not safe to ignore");
                        return Err(Failure::new(what, why, next).with_exit(Exit::Usage));
                    }
                }
            }
        }
        Ok(())
    }

    /// Chooses the node's own port. Returns the address that it advertises, and whether it has TLS.
    fn peer_urls(
        &mut self,
        listed: Option<&Listed>,
        stored: Option<&ClusterFile>,
    ) -> Result<(String, bool), Failure> {
        let default = || vec![Url::parse(PEER_URL).expect("the default is valid")];
        let listening = self.urls("listen-peer-urls")?.unwrap_or_else(default);
        let advertised = self
            .urls("initial-advertise-peer-urls")?
            .unwrap_or_default();
        let first = advertised.iter().min_by_key(|url| url.address.as_str());

        let fit = |url: &&Url| {
            let has_port = first.is_some_and(|first| first.address.port() == url.address.port());
            let is_loopback =
                url.bound().address.host().starts_with("127.") || url.address.host() == "[::1]";
            (
                first == Some(*url),
                has_port,
                url.is_wildcard(),
                !is_loopback,
            )
        };
        let listen = listening
            .iter()
            .rev()
            .max_by_key(fit)
            .expect("a list has a URL");
        if first.is_some_and(|first| first.has_tls != listen.has_tls) {
            return Err(invalid(
                "--initial-advertise-peer-urls",
                format!("its scheme is not that of {listen}"),
            ));
        }

        // As in etcd, a member keeps its address if the flag is omitted later, or was left behind
        // by `member update`.
        let bound = listen.bound().address.to_string();
        let address = match (first, stored, listed) {
            (_, Some(stored), _) if stored.advertise == listen.address.as_str() => {
                stored.advertise.clone()
            }
            (Some(first), ..) => first.address.to_string(),
            (None, Some(stored), _) if stored.listen == bound || listen.is_wildcard() => {
                stored.advertise.clone()
            }
            (None, None, Some(listed)) => listed.address.clone(),
            _ if listen.is_wildcard() => listen.at_host("localhost").address.to_string(),
            _ => listen.address.to_string(),
        };
        if listening.len() > 1 || advertised.len() > 1 {
            self.notes.push(format!(
                "a node has one peer URL: this one listens on {listen}, and advertises {address}"
            ));
        }
        self.set("listen", bound);
        self.set("advertise", &address);
        Ok((address, listen.has_tls))
    }

    /// Returns whether any of the ports for clients and metrics has TLS.
    fn client_urls(&mut self) -> Result<bool, Failure> {
        let default = || vec![Url::parse(CLIENT_URL).expect("the default is valid")];
        let given = self.urls("listen-client-urls")?;
        let mut advertised = self.urls("advertise-client-urls")?;
        if advertised.is_none() && given.is_none() {
            advertised = Some(default());
        }
        let for_http = self.urls("listen-client-http-urls")?.unwrap_or_default();
        let mut clients = Vec::new();
        let listening = given.unwrap_or_else(default);
        for url in listening.iter().chain(&for_http).map(Url::bound) {
            if !clients.contains(&url) {
                clients.push(url);
            }
        }
        let metrics = self.urls("listen-metrics-urls")?.unwrap_or_default();
        let has_tls = clients.iter().chain(&metrics).any(|url| url.has_tls);

        self.set("etcd-listen", joined(clients.into_iter()));
        if let Some(advertised) = advertised {
            self.set("etcd-advertise", joined(advertised.into_iter()));
        }
        if !metrics.is_empty() {
            self.set("metrics-listen", joined(metrics.iter().map(Url::bound)));
        }
        Ok(has_tls)
    }

    /// As in etcd, the scheme of a URL decides about TLS, and not the presence of a certificate.
    fn tls(&mut self, clients_have_tls: bool, peers_have_tls: bool) -> Result<(), Failure> {
        let sides = [
            (clients_have_tls, CLIENT_TLS, "client", "cert-file"),
            (peers_have_tls, PEER_TLS, "peer", "peer-cert-file"),
        ];
        for (has_tls, flags, side, certificate) in sides {
            let has_certificate = self.given.text(certificate).is_some();
            if has_tls && !has_certificate {
                let next = format!(
                    "pass --{certificate} and its key; `calamus pki` creates them in place of \
                     auto-tls"
                );
                let failure = Failure::new(
                    format!("a {side} URL is https"),
                    "it has no certificate",
                    next,
                );
                return Err(failure.with_exit(Exit::Usage));
            }
            let is_set = |name: &str| self.given.text(name).is_some_and(|value| value != "false");
            let any_is_set = flags.iter().any(|(name, _)| is_set(name));
            if has_tls {
                self.pass(flags);
            } else if any_is_set {
                let named = self.named(flags).join(", ");
                self.notes.push(format!(
                    "no {side} URL is https, so as in etcd, these protect nothing: {named}"
                ));
            }
        }
        if clients_have_tls || peers_have_tls {
            self.pass(ALL_TLS);
        }
        Ok(())
    }

    fn pass(&mut self, flags: &[(&'static str, Kind)]) {
        for (name, _) in flags {
            if let Some(value) = self.given.text(name) {
                self.set(name, value);
            }
        }
    }

    fn limits(&mut self) -> Result<(), Failure> {
        let most = u64::from(u32::MAX);
        let numbers = [
            ("election-timeout", "election-timeout-ms", 1, 50..=60_000),
            ("max-txn-ops", "etcd-txn-ops", 1, 1..=10_000),
            (
                "max-request-bytes",
                "etcd-request-kib",
                1024,
                1..=u64::from(MAX_REQUEST_KIB),
            ),
            ("max-learners", "etcd-max-learners", 1, 0..=64),
        ];
        for (from, flag, unit, range) in numbers {
            if let Some(number) = self.given.number(from)? {
                self.set_within(flag, from, number.div_ceil(unit), range);
            }
        }
        let times = [
            (
                "watch-progress-notify-interval",
                "etcd-progress-ms",
                100..=most,
            ),
            ("warning-unary-request-duration", "slow-ms", 1..=most),
        ];
        for (from, flag, range) in times {
            if let Some(time) = self.given.duration(from) {
                self.set_within(flag, from, time.as_millis() as u64, range);
            }
        }
        Ok(())
    }

    /// A bare number counts hours or revisions, depending on the mode.
    fn retention(&mut self) -> Result<(), Failure> {
        let counts_revisions = match self.given.text("auto-compaction-mode") {
            None | Some("periodic") => false,
            Some("revision") => true,
            Some(_) => {
                return Err(invalid(
                    "--auto-compaction-mode",
                    "it takes `periodic` or `revision`",
                ));
            }
        };
        let Some(text) = self.given.text("auto-compaction-retention") else {
            return Ok(());
        };
        let time = match text.parse::<u32>() {
            Ok(0) => return Ok(()),
            Ok(count) if counts_revisions => {
                self.set("etcd-retention", format!("{count}revisions"));
                return Ok(());
            }
            Ok(hours) => Duration::from_secs(u64::from(hours) * 3600),
            Err(_) => values::duration(text).ok_or_else(|| {
                invalid(
                    "--auto-compaction-retention",
                    "it takes a number, or a time such as 30m",
                )
            })?,
        };
        if counts_revisions {
            self.notes.push(
                "as in etcd, a time in the compaction mode `revision` compacts nothing".to_owned(),
            );
        } else if !time.is_zero() {
            self.set(
                "etcd-retention",
                format!("{}ms", time.as_millis().max(1000)),
            );
        }
        Ok(())
    }

    /// Calamus signs tokens in its own way. Only their lifetime carries over.
    fn tokens(&mut self) -> Result<(), Failure> {
        let mut options = self.given.text("auth-token").unwrap_or("simple").split(',');
        let (from, seconds) = match options.next() {
            Some("simple") => ("auth-token-ttl", self.given.number("auth-token-ttl")?),
            Some("jwt") => {
                self.notes.push(
                    "of --auth-token, only `ttl` counts: Calamus accepts only its own tokens"
                        .to_owned(),
                );
                let ttl = options
                    .find_map(|option| option.strip_prefix("ttl="))
                    .and_then(values::duration);
                ("auth-token", ttl.map(|ttl| ttl.as_secs().max(1)))
            }
            _ => return Err(invalid("--auth-token", "it begins with `simple` or `jwt`")),
        };
        if let Some(seconds) = seconds.filter(|seconds| *seconds > 0) {
            self.set_within("token-s", from, seconds, 1..=86_400);
        }
        Ok(())
    }

    fn log(&mut self) -> Result<(), Failure> {
        let level = if self.given.is_on("debug") {
            Some("debug")
        } else {
            self.given.text("log-level")
        };
        match level {
            None => {}
            // The libraries would log every frame.
            Some("debug") => self.set("log", "info,calamus=debug"),
            Some(level @ ("info" | "warn" | "error")) => self.set("log", level),
            Some("dpanic" | "panic" | "fatal") => self.set("log", "error"),
            Some(_) => {
                return Err(invalid(
                    "--log-level",
                    "it takes debug, info, warn, error, panic or fatal",
                ));
            }
        }
        match (self.given.text("log-format"), self.given.text("logger")) {
            (Some("json"), _) | (None, Some("zap")) => self.set("log-format", "json"),
            (Some("console"), _) => self.set("log-format", "plain"),
            (Some(_), _) => return Err(invalid("--log-format", "it takes `json` or `console`")),
            (None, _) => {}
        }
        Ok(())
    }
}
