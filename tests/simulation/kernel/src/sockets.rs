//! The descriptors that tokio needs: non-blocking TCP sockets, `eventfd`, and edge-triggered
//! `epoll`.
//!
//! turmoil's stack has no `SO_REUSEADDR`, so the closing connections of a killed process would
//! block the port of its successor. Each listener therefore gets a fresh port in the stack, and
//! `connect` looks it up.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use parking_lot::Mutex;
use slab::Slab;
use tokio::io::{AsyncWrite, ReadBuf};
use turmoil_net::shim::tokio::net::{TcpListener, TcpStream};

use super::scheduler::Signal;
use super::{Kernel, MachineId, ProcessId};

/// Simulated descriptors begin here. Lower ones are real, and a test may have hundreds of those. A
/// node refuses a connection whose descriptor is near the hard limit, which Linux sets to 4,096.
pub const FIRST_DESCRIPTOR: c_int = 2048;
const READABLE: u32 = libc::EPOLLIN as u32;
const WRITABLE: u32 = libc::EPOLLOUT as u32;
/// A port in the stack on which nothing ever listens.
const CLOSED_PORT: u16 = 1;
/// Sockets that ask for any port get the ports from here on, each once.
const FIRST_CHOSEN_PORT: u16 = 1024;

/// The result of a system call; an error is a value of `errno`.
pub type Outcome<T> = Result<T, c_int>;

enum Kind {
    /// A socket that neither listens nor connects yet.
    Unused,
    Listener(TcpListener),
    Connecting(LocalBoxFuture<'static, io::Result<TcpStream>>),
    Failed(c_int),
    Stream(TcpStream),
    /// One socket of a pair. `other` is `None` once that socket is closed.
    Paired {
        other: Option<c_int>,
        unread: Vec<u8>,
    },
    EventFd,
    /// The number of its queue of events, which its duplicates share.
    Epoll(usize),
}

struct Descriptor {
    owner: ProcessId,
    kind: Kind,
    /// How many duplicates share its number.
    duplicates: u32,
    /// The addresses as the process sees them.
    local: Option<SocketAddrV4>,
    peer: Option<SocketAddrV4>,
    /// The `epoll` queue that watches it, and the token for its events.
    watched_by: Option<(usize, u64)>,
    on_readable: Waker,
    on_writable: Waker,
}

/// The descriptors that the stack has reported as ready, each with a flag.
type Reported = Arc<Mutex<Vec<(c_int, u32)>>>;

struct Reporter {
    reported: Reported,
    number: c_int,
    flag: u32,
}

impl Wake for Reporter {
    fn wake(self: Arc<Self>) {
        self.reported.lock().push((self.number, self.flag));
    }
}

#[derive(Default)]
pub struct Descriptors {
    open: Slab<Descriptor>,
    /// For each `epoll` instance, the ready descriptors with their flags.
    epoll_queues: Vec<Vec<(c_int, u32)>>,
    /// The port in the stack for each address that a process listens on.
    listening: BTreeMap<SocketAddrV4, u16>,
    listeners_so_far: u16,
    ports_chosen: u16,
    reported: Reported,
}

/// Where a descriptor is among the open ones. A real descriptor gets a place that never exists.
fn place_of(number: c_int) -> usize {
    usize::try_from(number - FIRST_DESCRIPTOR).unwrap_or(usize::MAX)
}

fn number_at(place: usize) -> c_int {
    FIRST_DESCRIPTOR + c_int::try_from(place).expect("few descriptors are open")
}

fn errno_of(error: &io::Error) -> c_int {
    match error.kind() {
        ErrorKind::ConnectionRefused => libc::ECONNREFUSED,
        ErrorKind::ConnectionReset => libc::ECONNRESET,
        ErrorKind::BrokenPipe => libc::EPIPE,
        ErrorKind::NotConnected => libc::ENOTCONN,
        ErrorKind::WouldBlock => libc::EAGAIN,
        _ => panic!("the TCP stack has failed: {error}"),
    }
}

fn outcome_of<T>(polled: Poll<io::Result<T>>) -> Outcome<T> {
    match polled {
        Poll::Ready(result) => result.map_err(|error| errno_of(&error)),
        Poll::Pending => Err(libc::EAGAIN),
    }
}

/// An address of the stack, as processes see it.
fn visible(address: SocketAddr) -> SocketAddrV4 {
    let machine = MachineId::of(address.ip()).expect("it is a machine's");
    SocketAddrV4::new(machine.address(), address.port())
}

impl Kernel {
    fn open(&mut self, kind: Kind) -> c_int {
        let number = number_at(self.descriptors.open.vacant_key());
        let waker = |flag| {
            Waker::from(Arc::new(Reporter {
                reported: Arc::clone(&self.descriptors.reported),
                number,
                flag,
            }))
        };
        let descriptor = Descriptor {
            owner: self.current_process(),
            kind,
            duplicates: 0,
            local: None,
            peer: None,
            watched_by: None,
            on_readable: waker(READABLE),
            on_writable: waker(WRITABLE),
        };
        self.descriptors.open.insert(descriptor);
        number
    }

    /// Looks a descriptor up, and directs the stack to its machine.
    fn descriptor(&mut self, number: c_int) -> Outcome<&mut Descriptor> {
        let descriptor = self
            .descriptors
            .open
            .get_mut(place_of(number))
            .ok_or(libc::EBADF)?;
        if !matches!(descriptor.kind, Kind::EventFd | Kind::Epoll(_)) {
            let machine = self.processes[descriptor.owner.0].machine;
            self.network.enter(machine);
        }
        Ok(descriptor)
    }

    pub(super) fn close(&mut self, number: c_int) -> Outcome<()> {
        let descriptor = self.descriptor(number)?;
        if descriptor.duplicates > 0 {
            descriptor.duplicates -= 1;
            return Ok(());
        }
        if let (Kind::Listener(_), Some(address)) = (&descriptor.kind, descriptor.local) {
            self.descriptors.listening.remove(&address);
        } else if let Kind::Paired {
            other: Some(remaining),
            ..
        } = descriptor.kind
        {
            if let Kind::Paired { other, .. } = &mut self.descriptor(remaining)?.kind {
                *other = None;
            }
            self.pass_to_paired(remaining, &[])?;
        }
        self.unwatch(number)?;
        self.descriptors.open.remove(place_of(number));
        self.network.expect_packets();
        // The next socket with this number must not inherit them.
        let mut reported = self.descriptors.reported.lock();
        reported.retain(|(ready, _)| *ready != number);
        Ok(())
    }

    pub(super) fn close_all_of(&mut self, process: ProcessId) {
        let open = self.descriptors.open.iter();
        let own = open.filter(|(_, descriptor)| descriptor.owner == process);
        let numbers: Vec<c_int> = own.map(|(place, _)| number_at(place)).collect();
        for number in numbers {
            self.close(number).expect("it is open");
        }
    }

    pub(super) fn open_socket(&mut self) -> c_int {
        self.open(Kind::Unused)
    }

    pub(super) fn open_pair(&mut self) -> [c_int; 2] {
        let paired_with = |other| Kind::Paired {
            other: Some(other),
            unread: Vec::new(),
        };
        let first = self.open(Kind::Unused);
        let second = self.open(paired_with(first));
        self.descriptors.open[place_of(first)].kind = paired_with(second);
        [first, second]
    }

    /// Gives bytes to one socket of a pair, and wakes its readers.
    fn pass_to_paired(&mut self, number: c_int, bytes: &[u8]) -> Outcome<usize> {
        if let Kind::Paired { unread, .. } = &mut self.descriptor(number)?.kind {
            unread.extend_from_slice(bytes);
        }
        self.announce(number, READABLE);
        self.signal(Signal::Paired(number), usize::MAX);
        Ok(bytes.len())
    }

    /// Whether a read of this descriptor must wait.
    pub(super) fn blocks_reader(&self, number: c_int) -> bool {
        let descriptor = self.descriptors.open.get(place_of(number));
        let kind = descriptor.map(|descriptor| &descriptor.kind);
        matches!(kind, Some(Kind::Paired { other: Some(_), unread }) if unread.is_empty())
    }

    pub(super) fn open_event_fd(&mut self) -> c_int {
        self.open(Kind::EventFd)
    }

    pub(super) fn open_epoll(&mut self) -> c_int {
        self.descriptors.epoll_queues.push(Vec::new());
        self.open(Kind::Epoll(self.descriptors.epoll_queues.len() - 1))
    }

    /// Only an `epoll` descriptor and a socket of a pair can be duplicated.
    pub(super) fn duplicate(&mut self, number: c_int) -> Outcome<c_int> {
        let descriptor = self.descriptor(number)?;
        if matches!(descriptor.kind, Kind::Paired { .. }) {
            descriptor.duplicates += 1;
            return Ok(number);
        }
        let queue = self.epoll_queue(number)?;
        Ok(self.open(Kind::Epoll(queue)))
    }

    /// Replaces 127.0.0.1 with the address of the caller's machine.
    fn resolve(&mut self, mut address: SocketAddrV4) -> SocketAddrV4 {
        if *address.ip() == Ipv4Addr::LOCALHOST {
            address.set_ip(self.process(self.current_process()).machine.address());
        }
        address
    }

    /// Gives a socket its address. Sockets may share one, as long as only one of them listens.
    pub(super) fn bind(&mut self, number: c_int, address: SocketAddrV4) -> Outcome<()> {
        let mut address = self.resolve(address);
        let machine = self.process(self.current_process()).machine;
        if *address.ip() != machine.address() {
            return Err(libc::EADDRNOTAVAIL);
        }
        if address.port() == 0 {
            address.set_port(FIRST_CHOSEN_PORT + self.descriptors.ports_chosen);
            self.descriptors.ports_chosen += 1;
        }
        self.descriptor(number)?.local = Some(address);
        Ok(())
    }

    pub(super) fn listen(&mut self, number: c_int) -> Outcome<()> {
        let machine = self.process(self.current_process()).machine;
        let address = self.local_address(number)?;
        if self.descriptors.listening.contains_key(&address) {
            return Err(libc::EADDRINUSE);
        }
        self.descriptors.listeners_so_far += 1;
        let port = CLOSED_PORT + self.descriptors.listeners_so_far;
        let descriptor = self.descriptor(number)?;
        let bound = TcpListener::bind(SocketAddr::new(machine.address_in_stack(), port));
        let listener = bound.now_or_never().expect("binding never waits");
        descriptor.kind = Kind::Listener(listener.expect("the port is fresh"));
        self.descriptors.listening.insert(address, port);
        Ok(())
    }

    pub(super) fn accept(&mut self, number: c_int) -> Outcome<(c_int, SocketAddrV4)> {
        let descriptor = self.descriptor(number)?;
        let Kind::Listener(listener) = &descriptor.kind else {
            return Err(libc::EINVAL);
        };
        let mut context = Context::from_waker(&descriptor.on_readable);
        let (stream, peer) = outcome_of(listener.poll_accept(&mut context))?;
        let local = descriptor.local;
        let peer = visible(peer);
        let number = self.open(Kind::Stream(stream));
        let accepted = self.descriptor(number)?;
        accepted.local = local;
        accepted.peer = Some(peer);
        Ok((number, peer))
    }

    /// Begins to connect. The socket becomes writable when that has succeeded or failed.
    pub(super) fn connect(&mut self, number: c_int, peer: SocketAddrV4) -> Outcome<()> {
        let peer = self.resolve(peer);
        let machine = MachineId::of((*peer.ip()).into()).ok_or(libc::ENETUNREACH)?;
        if !self.network.exists(machine) {
            return Err(libc::ENETUNREACH);
        }
        let port = self.descriptors.listening.get(&peer).copied();
        let target = SocketAddr::new(machine.address_in_stack(), port.unwrap_or(CLOSED_PORT));
        let descriptor = self.descriptor(number)?;
        descriptor.kind = Kind::Connecting(TcpStream::connect(target).boxed_local());
        descriptor.peer = Some(peer);
        self.announce(number, WRITABLE);
        Err(libc::EINPROGRESS)
    }

    /// The socket's `SO_ERROR`.
    pub(super) fn socket_error(&mut self, number: c_int) -> Outcome<c_int> {
        match self.descriptor(number)?.kind {
            Kind::Failed(errno) => Ok(errno),
            _ => Ok(0),
        }
    }

    pub(super) fn local_address(&mut self, number: c_int) -> Outcome<SocketAddrV4> {
        self.descriptor(number)?.local.ok_or(libc::ENOTCONN)
    }

    pub(super) fn peer_address(&mut self, number: c_int) -> Outcome<SocketAddrV4> {
        self.descriptor(number)?.peer.ok_or(libc::ENOTCONN)
    }

    /// Reads from a socket. With `peek`, the bytes stay there.
    pub(super) fn receive(&mut self, number: c_int, into: &mut [u8], peek: bool) -> Outcome<usize> {
        let descriptor = self.descriptor(number)?;
        if let Kind::Paired { unread, .. } = &mut descriptor.kind {
            let length = unread.len().min(into.len());
            into[..length].copy_from_slice(&unread[..length]);
            if !peek {
                unread.drain(..length);
            }
            return Ok(length);
        }
        let Kind::Stream(stream) = &descriptor.kind else {
            return Err(libc::ENOTCONN);
        };
        let mut context = Context::from_waker(&descriptor.on_readable);
        let available = outcome_of(stream.poll_peek(&mut context, &mut ReadBuf::new(&mut [0])))?;
        if available == 0 {
            return Ok(0);
        }
        if peek {
            return outcome_of(stream.poll_peek(&mut context, &mut ReadBuf::new(into)));
        }
        let read = stream.try_read(into).map_err(|error| errno_of(&error))?;
        // After a short read, tokio waits for the next event without reading again.
        let next = stream.poll_peek(&mut context, &mut ReadBuf::new(&mut [0]));
        if next.is_ready() {
            self.announce(number, READABLE);
        }
        Ok(read)
    }

    /// Writes to a socket or an `eventfd`.
    pub(super) fn send(&mut self, number: c_int, bytes: &[u8]) -> Outcome<usize> {
        let descriptor = self.descriptor(number)?;
        let stream = match &mut descriptor.kind {
            Kind::Stream(stream) => stream,
            Kind::Paired { other, .. } => {
                let other = other.ok_or(libc::EPIPE)?;
                return self.pass_to_paired(other, bytes);
            }
            Kind::EventFd => {
                self.announce(number, READABLE);
                return Ok(bytes.len());
            }
            _ => return Err(libc::ENOTCONN),
        };
        let mut context = Context::from_waker(&descriptor.on_writable);
        let written = outcome_of(Pin::new(&mut *stream).poll_write(&mut context, bytes))?;
        if written < bytes.len() {
            // The buffer is full, so this only asks for an event when there is room.
            let _ = Pin::new(stream).poll_write(&mut context, &[]);
        }
        self.network.expect_packets();
        Ok(written)
    }

    pub(super) fn shut_down_writing(&mut self, number: c_int) -> Outcome<()> {
        self.network.expect_packets();
        let descriptor = self.descriptor(number)?;
        let Kind::Stream(stream) = &mut descriptor.kind else {
            return Err(libc::ENOTCONN);
        };
        let mut context = Context::from_waker(&descriptor.on_writable);
        outcome_of(Pin::new(stream).poll_shutdown(&mut context))
    }

    pub(super) fn epoll_queue(&mut self, number: c_int) -> Outcome<usize> {
        match self.descriptor(number)?.kind {
            Kind::Epoll(queue) => Ok(queue),
            _ => Err(libc::EINVAL),
        }
    }

    pub(super) fn watch(&mut self, epoll: c_int, number: c_int, token: u64) -> Outcome<()> {
        let queue = self.epoll_queue(epoll)?;
        let descriptor = self.descriptor(number)?;
        descriptor.watched_by = Some((queue, token));
        if !matches!(descriptor.kind, Kind::EventFd | Kind::Unused) {
            // An event too many is harmless, and the first call that would block asks for the next.
            self.announce(number, READABLE | WRITABLE);
        }
        Ok(())
    }

    pub(super) fn unwatch(&mut self, number: c_int) -> Outcome<()> {
        if let Some((queue, _)) = self.descriptor(number)?.watched_by.take() {
            self.descriptors.epoll_queues[queue].retain(|(ready, _)| *ready != number);
        }
        Ok(())
    }

    /// Takes up to `most` events from a queue.
    pub(super) fn take_events(&mut self, queue: usize, most: usize) -> Vec<libc::epoll_event> {
        let ready = &mut self.descriptors.epoll_queues[queue];
        let mut events = Vec::new();
        for (number, flags) in ready.drain(..most.min(ready.len())) {
            let watched_by = self.descriptors.open[place_of(number)].watched_by;
            let (_, token) = watched_by.expect("only a watched descriptor is queued");
            events.push(libc::epoll_event {
                events: flags,
                u64: token,
            });
        }
        events
    }

    /// Turns what the stack has reported into events.
    pub(super) fn report_readiness(&mut self) {
        let reported = std::mem::take(&mut *self.descriptors.reported.lock());
        for (number, flag) in reported {
            self.announce(number, flag);
        }
    }

    /// Queues an event for a descriptor, unless it is still connecting.
    fn announce(&mut self, number: c_int, mut flags: u32) {
        let Some(descriptor) = self.descriptors.open.get_mut(place_of(number)) else {
            return;
        };
        if let Kind::Connecting(connecting) = &mut descriptor.kind {
            let machine = self.processes[descriptor.owner.0].machine;
            self.network.enter(machine);
            self.network.expect_packets();
            let mut context = Context::from_waker(&descriptor.on_writable);
            descriptor.kind = match connecting.poll_unpin(&mut context) {
                Poll::Pending => return,
                Poll::Ready(Ok(stream)) => {
                    descriptor.local = stream.local_addr().ok().map(visible);
                    Kind::Stream(stream)
                }
                Poll::Ready(Err(error)) => Kind::Failed(errno_of(&error)),
            };
            flags = READABLE | WRITABLE;
        }

        let Some((queue, _)) = descriptor.watched_by else {
            return;
        };
        let ready = &mut self.descriptors.epoll_queues[queue];
        match ready.iter_mut().find(|(queued, _)| *queued == number) {
            Some((_, queued_flags)) => *queued_flags |= flags,
            None => ready.push((number, flags)),
        }
        self.signal(Signal::Epoll(queue), 1);
    }
}
