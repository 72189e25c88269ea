//! A TCP relay that delays both directions. It uses threads, because the timers of the drills'
//! proxies have a resolution of a millisecond.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// Relays connections to `target` until the process ends. Returns the relay's address.
pub fn start(target: String, delay: Duration) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for caller in listener.incoming().flatten() {
            // If the target does not run yet, the caller sees a closed connection.
            let _ = connect(&caller, &target, delay);
        }
    });
    Ok(address)
}

fn connect(caller: &TcpStream, target: &str, delay: Duration) -> io::Result<()> {
    let target = TcpStream::connect(target)?;
    for (from, to) in [(caller, &target), (&target, caller)] {
        to.set_nodelay(true)?;
        forward(from.try_clone()?, to.try_clone()?, delay);
    }
    Ok(())
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) {
    let (sender, pieces) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let sent = sender.send((Instant::now() + delay, buffer[..length].to_vec()));
            if sent.is_err() {
                return;
            }
        }
    });
    thread::spawn(move || {
        for (due, bytes) in pieces {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)?;
        }
        to.shutdown(Shutdown::Both)
    });
}
