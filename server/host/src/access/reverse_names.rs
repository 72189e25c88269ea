//! All names of an IP address. A pod behind two services has two, and the C library returns only one.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use simple_dns::rdata::{OPT, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, TYPE};

const DNS_PORT: u16 = 53;
/// The time for one name server. All of them must fit into a handshake.
const QUERY_LIMIT: Duration = Duration::from_secs(2);
const ANSWER_BYTES: u16 = 4096;

/// Whether a name of `address` is `wanted`. It blocks, and asks the name servers only if it must.
pub(super) fn has_name(address: IpAddr, is_wanted: impl Fn(&str) -> bool) -> bool {
    let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
    let listed = names_in_hosts(&hosts, address);
    // As in every resolver, the file hides the name servers.
    if !listed.is_empty() {
        return listed.into_iter().any(is_wanted);
    }
    match dns_lookup::lookup_addr(&address) {
        Ok(first) if is_wanted(&first) => return true,
        Ok(_) => {}
        Err(_) => return false,
    }
    let found = name_servers()
        .into_iter()
        .find_map(|server| ask(server, address));
    found.iter().flatten().any(|name| is_wanted(name))
}

fn names_in_hosts(hosts: &str, address: IpAddr) -> Vec<&str> {
    let mut names = Vec::new();
    for line in hosts.lines() {
        let without_comment = line.split('#').next().unwrap_or_default();
        let mut words = without_comment.split_whitespace();
        if words.next().and_then(|word| word.parse().ok()) == Some(address) {
            names.extend(words);
        }
    }
    names
}

fn name_servers() -> Vec<SocketAddr> {
    let text = std::fs::read("/etc/resolv.conf").unwrap_or_default();
    let (config, _) = resolv_conf::Config::parse_with_errors(&text);
    let servers = config.nameservers.into_iter();
    servers
        .map(|server| SocketAddr::new(server.into(), DNS_PORT))
        .collect()
}

/// The names in the PTR records of `address`; `None` if the server gives no usable answer.
fn ask(server: SocketAddr, address: IpAddr) -> Option<Vec<String>> {
    let id = rand::random();
    let name = pointer_name(address);
    let mut query = Packet::new_query(id);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new(&name).ok()?;
    let question = Question::new(name, TYPE::PTR.into(), CLASS::IN.into(), false);
    query.questions.push(question);
    *query.opt_mut() = Some(OPT {
        opt_codes: Vec::new(),
        udp_packet_size: ANSWER_BYTES,
        version: 0,
        flags: 0,
    });

    let any_address: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any_address, 0)).ok()?;
    socket.connect(server).ok()?;
    socket.set_read_timeout(Some(QUERY_LIMIT)).ok()?;
    socket.send(&query.build_bytes_vec().ok()?).ok()?;
    let mut buffer = [0; ANSWER_BYTES as usize];
    let length = socket.recv(&mut buffer).ok()?;
    names_in_answer(&buffer[..length], id)
}

/// `None` unless the datagram answers the query `id` with some names.
fn names_in_answer(datagram: &[u8], id: u16) -> Option<Vec<String>> {
    let answer = Packet::parse(datagram).ok()?;
    if answer.id() != id {
        return None;
    }
    let mut names = Vec::new();
    for record in answer.answers {
        if let RData::PTR(name) = record.rdata {
            names.push(name.0.to_string());
        }
    }
    (!names.is_empty()).then_some(names)
}

/// The name under which DNS keeps the names of an address.
fn pointer_name(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa")
        }
        IpAddr::V6(address) => {
            let digits = hex::encode(address.octets());
            let labels: String = digits.chars().rev().flat_map(|one| [one, '.']).collect();
            labels + "ip6.arpa"
        }
    }
}

#[cfg(test)]
mod tests {
    use calamus_fuzz::Fuzz;
    use simple_dns::ResourceRecord;

    use super::*;

    #[test]
    fn the_file_of_hosts_gives_every_name() {
        let hosts = "10.0.0.1 a b # c\n10.0.0.10 d\n# 10.0.0.1 e\n10.0.0.1\tf\n";
        let address = "10.0.0.1".parse().unwrap();
        assert_eq!(names_in_hosts(hosts, address), ["a", "b", "f"]);
    }

    #[test]
    fn a_name_server_gives_every_name() {
        const NAMES: [&str; 2] = ["10-0-0-1.clients.svc", "a.peers.svc"];
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        let serving = std::thread::spawn(move || {
            let mut buffer = [0; 512];
            let (length, caller) = server.recv_from(&mut buffer).unwrap();
            let query = Packet::parse(&buffer[..length]).unwrap();
            let asked = &query.questions[0].qname;
            assert_eq!(asked.to_string(), "1.0.0.10.in-addr.arpa");
            let mut reply = Packet::new_reply(query.id());
            for name in NAMES {
                let data = RData::PTR(Name::new(name).unwrap().into());
                let record = ResourceRecord::new(asked.clone(), CLASS::IN, 30, data);
                reply.answers.push(record);
            }
            let bytes = reply.build_bytes_vec_compressed().unwrap();
            server.send_to(&bytes, caller).unwrap();
        });
        let found = ask(address, "10.0.0.1".parse().unwrap());
        serving.join().unwrap();
        assert_eq!(found.unwrap(), NAMES);

        let v6 = pointer_name("2001:db8::1".parse().unwrap());
        assert!(v6.starts_with("1.0.0.0.") && v6.ends_with(".8.b.d.0.1.0.0.2.ip6.arpa"));
    }

    #[test]
    fn fuzz_dns_answer() {
        const ID: u16 = 7;
        let asked = Name::new("1.0.0.10.in-addr.arpa").unwrap();
        let mut reply = Packet::new_reply(ID);
        for name in ["a.peers.svc", "b.peers.svc"] {
            let data = RData::PTR(Name::new(name).unwrap().into());
            let record = ResourceRecord::new(asked.clone(), CLASS::IN, 30, data);
            reply.answers.push(record);
        }
        let fuzz = Fuzz::new([reply.build_bytes_vec_compressed().unwrap()]);
        fuzz.max_bytes(ANSWER_BYTES.into()).run(|datagram| {
            names_in_answer(datagram, ID)?;
            assert!(datagram.starts_with(&ID.to_be_bytes()));
            Some(())
        });
    }
}
