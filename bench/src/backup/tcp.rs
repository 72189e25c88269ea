//! Copies a file over a loopback connection. This is the upper bound for seeding throughput.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;

use anyhow::Result;

/// The buffer size, equal to one seeding chunk.
const BYTES: usize = 1 << 20;

/// Sends the file on one thread while another receives, writes and finally syncs it. Returns the
/// bytes copied.
pub fn copy(from: &Path, to: &Path) -> Result<u64> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut sender = TcpStream::connect(listener.local_addr()?)?;
    let (mut receiver, _) = listener.accept()?;
    let mut source = File::open(from)?;
    let mut target = File::create(to)?;
    std::thread::scope(|scope| {
        let sending = scope.spawn(move || -> Result<u64> {
            let sent = pass(&mut source, &mut sender)?;
            // Dropping the socket signals end of file to the receiver.
            Ok(sent)
        });
        let received = pass(&mut receiver, &mut target)?;
        target.sync_data()?;
        let sent = sending.join().expect("sending does not panic")?;
        anyhow::ensure!(
            sent == received,
            "{sent} bytes were sent, {received} received"
        );
        Ok(received)
    })
}

fn pass(from: &mut impl Read, to: &mut impl Write) -> Result<u64> {
    let mut buffer = vec![0; BYTES];
    let mut bytes = 0;
    loop {
        let read = from.read(&mut buffer)?;
        if read == 0 {
            return Ok(bytes);
        }
        to.write_all(&buffer[..read])?;
        bytes += read as u64;
    }
}

#[test]
fn copy_matches_the_source() {
    let home = tempfile::tempdir().unwrap();
    let [from, to] = ["from", "to"].map(|name| home.path().join(name));
    let content: Vec<u8> = (0..3 * BYTES + 77).map(|at| (at % 251) as u8).collect();
    std::fs::write(&from, &content).unwrap();
    assert_eq!(copy(&from, &to).unwrap(), content.len() as u64);
    assert!(std::fs::read(&to).unwrap() == content);
}
