//! Carries the packets of turmoil's TCP stack between the machines.
//!
//! The stack counts its retransmissions in calls and not in time, so they are turned off. Instead,
//! no packet is dropped here: one that meets a cut, or is lost by chance, arrives when TCP would
//! have sent it again. The later packets of its connection wait for it. So a connection attempt
//! across a cut times out, and only a machine that runs can refuse it.
//!
//! The exception is a power cut, which drops the machine's own packets, and so its acknowledgements.
//! Its peers then retransmit. Otherwise one with a full window would never send again, and would
//! never get the reset of the restarted machine.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use turmoil_net::{EnterGuard, HostId, KernelConfig, Net, Packet, TcpFlags, TcpSegment, Transport};

use super::scheduler::Event;
use super::{Kernel, now};
use crate::trace;

/// Linux's shortest retransmission timeout. It doubles with each attempt.
const FIRST_RETRY: Duration = Duration::from_millis(200);
const LONGEST_RETRY: Duration = Duration::from_millis(1600);
/// To collect its packets, the stack looks at every socket. So while threads can run, packets wait
/// for up to this long.
const LONGEST_WAIT_TO_SEND: Duration = Duration::from_micros(200);
/// For the same reason, what a packet causes waits for other packets: its acknowledgement, a reset,
/// or the data that it has made room for. Only handshakes continue at once.
const LONGEST_WAIT_TO_ACKNOWLEDGE: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MachineId(pub usize);

impl MachineId {
    /// The address that processes see. It is a loopback address, so that even a call which escaped
    /// the simulation would stay on this computer.
    pub fn address(self) -> Ipv4Addr {
        Ipv4Addr::new(127, 0, 1, self.last_byte())
    }

    /// The address inside the stack, which keeps loopback traffic within one host.
    pub(super) fn address_in_stack(self) -> IpAddr {
        Ipv4Addr::new(192, 0, 2, self.last_byte()).into()
    }

    fn last_byte(self) -> u8 {
        u8::try_from(self.0 + 100).expect("there are few machines")
    }

    /// The machine with this address, of either kind.
    pub(super) fn of(address: IpAddr) -> Option<MachineId> {
        let IpAddr::V4(address) = address else {
            return None;
        };
        let number = address.octets()[3].checked_sub(100)?;
        Some(MachineId(number.into()))
    }
}

/// The way from one machine to another. The way back is a link of its own.
#[derive(Clone, Copy, Debug, Default)]
pub struct Link {
    /// How many faults cut it at present.
    pub cuts: u32,
    pub latency: Duration,
    /// The most that a packet takes beyond the latency.
    pub jitter: Duration,
    /// The share of packets that need a retransmission, from 0 to 1.
    pub loss: f64,
    /// A packet with more bytes of data is lost, as often as it is sent.
    pub largest_packet: Option<usize>,
}

impl Link {
    fn fits(&self, packet: &Packet) -> bool {
        match (&packet.payload, self.largest_packet) {
            (Transport::Tcp(segment), Some(largest)) => segment.payload.len() <= largest,
            _ => true,
        }
    }
}

/// One direction of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    from: MachineId,
    to: MachineId,
    ports: (u16, u16),
}

/// The packets of a flow that are on their way, each with its earliest arrival. One event is
/// scheduled for each queue.
struct Queue {
    packets: VecDeque<(Duration, Packet)>,
    next_retry: Duration,
}

pub struct Network {
    stack: EnterGuard,
    hosts: Vec<HostId>,
    has_power: Vec<bool>,
    links: BTreeMap<(MachineId, MachineId), Link>,
    queues: BTreeMap<Flow, Queue>,
    /// Whether the stack may have something to send.
    may_send: bool,
    /// Whether an [`Event::Acknowledge`] is scheduled.
    will_acknowledge: bool,
    /// When its packets were last collected.
    collected_at: Duration,
}

impl Network {
    pub fn new(machines: usize) -> Network {
        let config = KernelConfig::default()
            .mtu(9000)
            .retx_threshold(u32::MAX)
            .send_buf_cap(1 << 20)
            // The stack would not reopen a full window after small reads.
            .recv_buf_cap(1 << 30);
        let mut net = Net::with_config(config);
        let hosts = (0..machines)
            .map(|number| net.add_host(MachineId(number).address_in_stack()))
            .collect();
        Network {
            stack: net.enter(),
            hosts,
            has_power: vec![true; machines],
            links: BTreeMap::new(),
            queues: BTreeMap::new(),
            may_send: false,
            will_acknowledge: false,
            collected_at: Duration::ZERO,
        }
    }

    /// Directs the next calls of the stack to `machine`.
    pub fn enter(&mut self, machine: MachineId) {
        self.stack.set_current(self.hosts[machine.0]);
    }

    /// Records that the stack may have packets to send.
    pub fn expect_packets(&mut self) {
        self.may_send = true;
    }

    pub fn acknowledge(&mut self) {
        self.will_acknowledge = false;
        self.may_send = true;
    }

    pub fn may_send(&self) -> bool {
        self.may_send
    }

    /// Whether packets have waited long enough.
    pub fn is_overdue(&self) -> bool {
        now() >= self.collected_at + LONGEST_WAIT_TO_SEND
    }

    pub fn exists(&self, machine: MachineId) -> bool {
        machine.0 < self.hosts.len()
    }

    /// A machine without power neither receives packets nor sends them again.
    pub fn set_power(&mut self, machine: MachineId, has_power: bool) {
        self.has_power[machine.0] = has_power;
        if has_power {
            return;
        }
        for (flow, queue) in &mut self.queues {
            if flow.from == machine {
                queue.packets.clear();
            }
        }
    }

    /// Ends a connection at its end `local`, as if `peer` had reset it.
    fn reset(&mut self, local: SocketAddr, peer: SocketAddr) {
        let flags = TcpFlags {
            rst: true,
            ..TcpFlags::default()
        };
        self.stack.deliver(empty_packet(peer, local, flags));
        self.may_send = true;
    }
}

fn empty_packet(from: SocketAddr, to: SocketAddr, flags: TcpFlags) -> Packet {
    let segment = TcpSegment {
        src_port: from.port(),
        dst_port: to.port(),
        seq: 0,
        ack: 0,
        flags,
        window: 0,
        payload: Bytes::new(),
    };
    Packet {
        src: from.ip(),
        dst: to.ip(),
        ttl: 1,
        payload: Transport::Tcp(segment),
    }
}

/// The two ends of each connection of `machine`, its own first.
fn connections_of(machine: MachineId) -> Vec<(SocketAddr, SocketAddr)> {
    let sockets = turmoil_net::netstat(machine.address_in_stack()).entries;
    let ends = sockets
        .iter()
        .filter_map(|socket| Some((socket.local, socket.peer?)));
    ends.collect()
}

impl Kernel {
    pub fn link(&mut self, from: MachineId, to: MachineId) -> &mut Link {
        self.network.links.entry((from, to)).or_default()
    }

    /// Resets both ends of all connections between two machines, as a firewall may.
    pub fn reset_connections(&mut self, one: MachineId, other: MachineId) {
        for (local, peer) in connections_of(one) {
            if peer.ip() == other.address_in_stack() {
                self.network.reset(local, peer);
                self.network.reset(peer, local);
            }
        }
        self.report_readiness();
    }

    /// Makes a machine forget its connections. Its peers notice when they next reach it.
    pub(super) fn reset_connections_of(&mut self, machine: MachineId) {
        for (local, peer) in connections_of(machine) {
            self.network.reset(local, peer);
        }
    }

    /// Sends a packet on each connection with data that `machine` has not acknowledged. The machine
    /// has forgotten these connections, so an empty packet gets the same reset as the data would.
    pub(super) fn retransmit_to(&mut self, machine: MachineId) {
        for sender in (0..self.network.hosts.len()).map(MachineId) {
            for socket in turmoil_net::netstat(sender.address_in_stack()).entries {
                if let Some(peer) = socket.peer
                    && peer.ip() == machine.address_in_stack()
                    && socket.send_q > 0
                {
                    self.send_packet(empty_packet(socket.local, peer, TcpFlags::default()));
                }
            }
        }
    }

    /// Puts what the stack has to send on its way.
    pub(super) fn send_packets(&mut self) {
        if !std::mem::take(&mut self.network.may_send) {
            return;
        }
        self.network.collected_at = now();
        let mut packets = Vec::new();
        self.network.stack.egress_all(&mut packets);
        for packet in packets {
            self.send_packet(packet);
        }
        // The stack itself delivers the packets within one machine.
        self.report_readiness();
    }

    fn send_packet(&mut self, packet: Packet) {
        let Transport::Tcp(segment) = &packet.payload else {
            unreachable!("only TCP sockets can be opened");
        };
        let flow = Flow {
            from: MachineId::of(packet.src).expect("a machine has sent it"),
            to: MachineId::of(packet.dst).expect("`connect` has checked the address"),
            ports: (segment.src_port, segment.dst_port),
        };
        if !self.network.has_power[flow.from.0] {
            return;
        }
        trace::mix_bytes(&segment.payload);

        let link = *self.link(flow.from, flow.to);
        let mut arrival = now() + link.latency + link.jitter.mul_f32(self.random.random());
        if !segment.payload.is_empty() && self.random.random_bool(link.loss) {
            arrival += FIRST_RETRY;
        }
        if !self.network.queues.contains_key(&flow) {
            self.schedule(arrival, Event::Packet(flow));
        }
        let queue = self.network.queues.entry(flow).or_insert_with(|| Queue {
            packets: VecDeque::new(),
            next_retry: FIRST_RETRY,
        });
        queue.packets.push_back((arrival, packet));
    }

    /// Delivers the packets of `flow` that are due, unless their way is cut.
    pub(super) fn deliver_packets(&mut self, flow: Flow) {
        let link = *self.link(flow.from, flow.to);
        let network = &mut self.network;
        let queue = network.queues.get_mut(&flow).expect("it has an event");
        let next_fits = queue
            .packets
            .front()
            .is_none_or(|(_, next)| link.fits(next));
        let is_open = link.cuts == 0 && network.has_power[flow.to.0] && next_fits;

        let mut not_before = now();
        if is_open {
            queue.next_retry = FIRST_RETRY;
            let arrives =
                |(due, packet): &mut (Duration, Packet)| *due <= now() && link.fits(packet);
            while let Some((_, packet)) = queue.packets.pop_front_if(arrives) {
                network.may_send |= matches!(&packet.payload, Transport::Tcp(tcp) if tcp.flags.syn);
                network.stack.deliver(packet);
            }
        } else {
            not_before += queue.next_retry;
            queue.next_retry = LONGEST_RETRY.min(queue.next_retry * 2);
        }

        match queue.packets.front() {
            Some((arrival, _)) => {
                let at = not_before.max(*arrival);
                self.schedule(at, Event::Packet(flow));
            }
            None => drop(network.queues.remove(&flow)),
        }
        if is_open && !self.network.will_acknowledge {
            self.network.will_acknowledge = true;
            self.schedule(now() + LONGEST_WAIT_TO_ACKNOWLEDGE, Event::Acknowledge);
        }
        self.report_readiness();
    }
}
