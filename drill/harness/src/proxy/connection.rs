//! Relays one connection between a client and the target.

use std::io;
use std::sync::Arc;

use tokio::net::TcpStream;

use super::AtomicCounters;
use super::direction::{Direction, queue, read_all, write_all};

/// A socket that sends a reset when dropped, unless it is `finished`. A peer therefore never
/// mistakes an aborted relay for a normal end of stream.
pub(super) struct Socket {
    stream: TcpStream,
    finished: bool,
}

impl Socket {
    pub(super) fn new(stream: TcpStream) -> Socket {
        // A failure only adds latency.
        let _ = stream.set_nodelay(true);
        Socket {
            stream,
            finished: false,
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if !self.finished {
            // This fails only if the peer has already reset the connection.
            let _ = self.stream.set_zero_linger();
        }
    }
}

/// The state that all connections of a proxy share.
#[derive(Clone, Debug)]
pub(super) struct Wire {
    pub(super) target: Arc<str>,
    pub(super) to_target: Direction,
    pub(super) to_client: Direction,
    pub(super) counts: Arc<AtomicCounters>,
}

/// Relays until both sides have closed. Resets both if either fails or this future is dropped.
pub(super) async fn relay(mut client: Socket, wire: Wire, number: u64) {
    // An error needs no report, because both peers see the reset.
    if let Ok(mut target) = relay_to_target(&mut client, wire, number).await {
        target.finished = true;
        client.finished = true;
    }
}

async fn relay_to_target(client: &mut Socket, mut wire: Wire, number: u64) -> io::Result<Socket> {
    let (client_read, client_write) = client.stream.split();
    let (from_client, to_target) = queue();
    // Read from the start, to notice a client that closes before the target is connected.
    let read_client = async {
        read_all(client_read, from_client, 2 * number).await;
        io::Result::Ok(())
    };
    let talk = async {
        // A hold also delays the connection attempt.
        wire.to_target.not_held().await;
        let mut target = Socket::new(TcpStream::connect(&*wire.target).await?);
        let (target_read, target_write) = target.stream.split();
        let (from_target, to_client) = queue();
        let there = &wire.to_target;
        let back = &wire.to_client;
        let counts = &wire.counts;
        let read_target = async {
            read_all(target_read, from_target, 2 * number + 1).await;
            Ok(())
        };
        tokio::try_join!(
            read_target,
            write_all(
                to_target,
                target_write,
                there.clone(),
                back.clone(),
                &counts.bytes_to_target
            ),
            write_all(
                to_client,
                client_write,
                back.clone(),
                there.clone(),
                &counts.bytes_to_client
            ),
        )?;
        Ok(target)
    };
    let ((), target) = tokio::try_join!(read_client, talk)?;
    Ok(target)
}
