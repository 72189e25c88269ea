//! Sockets, `epoll` and `eventfd`. Only the sockets of a pair block.

use std::ffi::{c_int, c_uint, c_ulong, c_void};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::slice;
use std::time::Duration;

use libc::{epoll_event, iovec, sockaddr_in, socklen_t};

use super::{replace, returned};
use crate::processes::is_test;
use crate::scheduler::{self, Signal};
use crate::sockets::{FIRST_DESCRIPTOR, Outcome};
use crate::{call, now, trace};

fn is_simulated(descriptor: c_int) -> bool {
    descriptor >= FIRST_DESCRIPTOR
}

fn is_output(descriptor: c_int) -> bool {
    descriptor == libc::STDOUT_FILENO || descriptor == libc::STDERR_FILENO
}

/// The value for a C caller that expects 0 for a success.
fn done(outcome: Outcome<()>) -> c_int {
    returned(outcome.map(|()| 0))
}

replace! {
    /// A test may also bind a UDP socket, to reserve a port. It cannot send on it.
    fn socket(domain: c_int, kind: c_int, protocol: c_int) -> c_int {
        let is_stream = kind & !(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK) == libc::SOCK_STREAM;
        if domain == libc::AF_INET && (is_stream || is_test()) {
            call(|kernel| kernel.open_socket())
        } else {
            returned(Err(libc::EAFNOSUPPORT))
        }
    }

    /// The write queue of a faulty disk uses a blocking pair. tokio's pair for signals stays real.
    fn socketpair(domain: c_int, kind: c_int, protocol: c_int, pair: *mut [c_int; 2]) -> c_int
    where (kind & libc::SOCK_NONBLOCK == 0) {
        // SAFETY: the caller passes a place for two descriptors.
        unsafe { pair.write(call(|kernel| kernel.open_pair())) };
        0
    }

    fn bind(socket: c_int, address: *const sockaddr_in, length: socklen_t) -> c_int {
        // SAFETY: all sockets are of IPv4, so the caller passes such an address.
        let address = unsafe { read_address(address) };
        done(call(|kernel| kernel.bind(socket, address)))
    }

    fn listen(socket: c_int, backlog: c_int) -> c_int {
        done(call(|kernel| kernel.listen(socket)))
    }

    fn accept4(
        socket: c_int,
        address: *mut sockaddr_in,
        length: *mut socklen_t,
        flags: c_int,
    ) -> c_int {
        let accepted = call(|kernel| kernel.accept(socket));
        returned(accepted.map(|(number, peer)| {
            // SAFETY: the caller passes a place for an address.
            unsafe { write_address(peer, address, length) };
            number
        }))
    }

    fn connect(socket: c_int, address: *const sockaddr_in, length: socklen_t) -> c_int {
        // SAFETY: all sockets are of IPv4, so the caller passes such an address.
        let address = unsafe { read_address(address) };
        done(call(|kernel| kernel.connect(socket, address)))
    }

    fn getsockname(socket: c_int, address: *mut sockaddr_in, length: *mut socklen_t) -> c_int
    where (is_simulated(socket)) {
        let found = call(|kernel| kernel.local_address(socket));
        // SAFETY: the caller passes a place for an address.
        done(found.map(|found| unsafe { write_address(found, address, length) }))
    }

    fn getpeername(socket: c_int, address: *mut sockaddr_in, length: *mut socklen_t) -> c_int
    where (is_simulated(socket)) {
        let found = call(|kernel| kernel.peer_address(socket));
        // SAFETY: the caller passes a place for an address.
        done(found.map(|found| unsafe { write_address(found, address, length) }))
    }

    /// No option changes how the simulated stack behaves.
    fn setsockopt(
        socket: c_int,
        level: c_int,
        name: c_int,
        value: *const c_void,
        length: socklen_t,
    ) -> c_int where (is_simulated(socket)) {
        0
    }

    fn getsockopt(
        socket: c_int,
        level: c_int,
        name: c_int,
        value: *mut c_int,
        length: *mut socklen_t,
    ) -> c_int where (is_simulated(socket)) {
        let found = match (level, name) {
            (libc::SOL_SOCKET, libc::SO_ERROR) => call(|kernel| kernel.socket_error(socket)),
            _ => Err(libc::ENOPROTOOPT),
        };
        // SAFETY: for `SO_ERROR`, the caller passes a place for an integer.
        done(found.map(|errno| unsafe { value.write(errno) }))
    }

    fn recv(socket: c_int, buffer: *mut u8, length: usize, flags: c_int) -> isize
    where (is_simulated(socket)) {
        // SAFETY: the caller passes a buffer and its length. It may be uninitialised, but the stack
        // only writes to it.
        let buffer = unsafe { slice::from_raw_parts_mut(buffer, length) };
        let peek = flags & libc::MSG_PEEK != 0;
        while call(|kernel| kernel.blocks_reader(socket)) {
            scheduler::wait(Signal::Paired(socket), None);
        }
        let received = call(|kernel| kernel.receive(socket, buffer, peek));
        returned(received.map(usize::cast_signed))
    }

    fn send(socket: c_int, buffer: *const u8, length: usize, flags: c_int) -> isize
    where (is_simulated(socket)) {
        // SAFETY: the caller passes a buffer and its length.
        write_bytes(socket, unsafe { slice::from_raw_parts(buffer, length) })
    }

    fn write(descriptor: c_int, buffer: *const std::ffi::c_void, length: usize) -> isize
    where (is_simulated(descriptor) || is_output(descriptor)) {
        // SAFETY: the caller passes a buffer and its length.
        write_bytes(descriptor, unsafe { slice::from_raw_parts(buffer.cast(), length) })
    }

    fn writev(descriptor: c_int, parts: *const iovec, count: c_int) -> isize
    where (is_simulated(descriptor) || is_output(descriptor)) {
        // SAFETY: the caller passes buffers and their number.
        write_bytes(descriptor, &unsafe { join(parts, count as usize) })
    }

    fn sendmsg(socket: c_int, message: *const libc::msghdr, flags: c_int) -> isize
    where (is_simulated(socket)) {
        // SAFETY: the caller passes a message, with buffers and their number.
        write_bytes(socket, &unsafe { join((*message).msg_iov, (*message).msg_iovlen) })
    }

    fn shutdown(socket: c_int, how: c_int) -> c_int where (is_simulated(socket)) {
        done(call(|kernel| kernel.shut_down_writing(socket)))
    }

    fn close(descriptor: c_int) -> c_int where (is_simulated(descriptor)) {
        done(call(|kernel| kernel.close(descriptor)))
    }

    fn fcntl(descriptor: c_int, command: c_int, argument: usize) -> c_int
    where (is_simulated(descriptor)) {
        match command {
            libc::F_DUPFD_CLOEXEC => returned(call(|kernel| kernel.duplicate(descriptor))),
            libc::F_GETFL => libc::O_RDWR | libc::O_NONBLOCK,
            libc::F_SETFL | libc::F_GETFD | libc::F_SETFD => 0,
            _ => returned(Err(libc::EINVAL)),
        }
    }

    fn ioctl(descriptor: c_int, request: c_ulong, argument: usize) -> c_int
    where (is_simulated(descriptor)) {
        match request {
            libc::FIONBIO => 0,
            _ => returned(Err(libc::EINVAL)),
        }
    }

    fn eventfd(initial: c_uint, flags: c_int) -> c_int {
        call(|kernel| kernel.open_event_fd())
    }

    fn epoll_create1(flags: c_int) -> c_int {
        call(|kernel| kernel.open_epoll())
    }

    fn epoll_ctl(epoll: c_int, change: c_int, descriptor: c_int, event: *mut epoll_event) -> c_int {
        if !is_simulated(descriptor) {
            // This is tokio's pipe for signals, and a simulated process gets none.
            0
        } else if change == libc::EPOLL_CTL_DEL {
            done(call(|kernel| kernel.unwatch(descriptor)))
        } else {
            // SAFETY: the caller passes an event.
            let token = unsafe { (*event).u64 };
            done(call(|kernel| kernel.watch(epoll, descriptor, token)))
        }
    }

    fn epoll_wait(epoll: c_int, into: *mut epoll_event, most: c_int, timeout_ms: c_int) -> c_int {
        let events = wait_for_events(epoll, most as usize, timeout_ms);
        returned(events.map(|events| {
            // SAFETY: the caller passes room for `most` events.
            unsafe { into.copy_from(events.as_ptr(), events.len()) };
            events.len() as c_int
        }))
    }
}

/// A negative timeout means none.
fn wait_for_events(epoll: c_int, most: usize, timeout_ms: c_int) -> Outcome<Vec<epoll_event>> {
    let queue = call(|kernel| kernel.epoll_queue(epoll))?;
    let take = || call(|kernel| kernel.take_events(queue, most));
    let events = take();
    if !events.is_empty() || timeout_ms == 0 {
        // Otherwise a runtime that always has work would stop time.
        scheduler::offer_turn();
        return Ok(events);
    }
    let timeout = u64::try_from(timeout_ms).ok().map(Duration::from_millis);
    scheduler::wait(Signal::Epoll(queue), timeout.map(|timeout| now() + timeout));
    Ok(take())
}

fn write_bytes(descriptor: c_int, bytes: &[u8]) -> isize {
    if is_output(descriptor) {
        trace::note(String::from_utf8_lossy(bytes).trim());
        return bytes.len().cast_signed();
    }
    let sent = call(|kernel| kernel.send(descriptor, bytes));
    returned(sent.map(usize::cast_signed))
}

/// # Safety
/// `parts` must point to `count` valid buffers.
unsafe fn join(parts: *const iovec, count: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    // SAFETY: the caller vouches for the buffers.
    unsafe {
        for part in slice::from_raw_parts(parts, count) {
            bytes.extend_from_slice(slice::from_raw_parts(part.iov_base.cast(), part.iov_len));
        }
    }
    bytes
}

/// # Safety
/// `address` must be valid.
unsafe fn read_address(address: *const sockaddr_in) -> SocketAddrV4 {
    // SAFETY: the caller vouches for the pointer.
    let address = unsafe { address.read_unaligned() };
    let ip = Ipv4Addr::from(u32::from_be(address.sin_addr.s_addr));
    SocketAddrV4::new(ip, u16::from_be(address.sin_port))
}

/// # Safety
/// Both pointers must be writable.
unsafe fn write_address(address: SocketAddrV4, into: *mut sockaddr_in, length: *mut socklen_t) {
    let converted = sockaddr_in {
        sin_family: libc::AF_INET as libc::sa_family_t,
        sin_port: address.port().to_be(),
        sin_addr: libc::in_addr {
            s_addr: address.ip().to_bits().to_be(),
        },
        sin_zero: [0; 8],
    };
    // SAFETY: the caller vouches for the pointers.
    unsafe {
        into.write_unaligned(converted);
        length.write(size_of::<sockaddr_in>() as socklen_t);
    }
}
