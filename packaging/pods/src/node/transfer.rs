//! Copies the directory of a stopped node to another pod, as a tar archive.
//!
//! The sender ends TLS properly only after the last file. So a copy that is cut short is an error.

use std::io;
use std::os::unix::net::UnixStream as BlockingStream;
use std::path::Path;

use anyhow::Result;
use calamus_tls::Dialer;
use tokio::io::{AsyncWriteExt, copy};
use tokio::net::UnixStream;
use tokio::task::spawn_blocking;

use crate::orders::{Connection, Order, Receiver};
use crate::volume::own_names;

pub async fn send(dir: &Path, mut connection: Connection) -> Result<()> {
    let (mut archive, of_packer) = pipe()?;
    let dir = dir.to_owned();
    let packing = spawn_blocking(move || pack(&dir, of_packer));
    copy(&mut archive, &mut connection).await?;
    packing.await??;
    Ok(connection.shutdown().await?)
}

pub async fn fetch(dialer: &Dialer, from: &Receiver, to: &Path) -> Result<()> {
    let ((), connection) = from.open(dialer, Order::SendDirectory).await?;
    receive(connection, to).await
}

async fn receive(mut connection: Connection, to: &Path) -> Result<()> {
    let (mut archive, of_unpacker) = pipe()?;
    let to = to.to_owned();
    let unpacking = spawn_blocking(move || {
        let mut files = tar::Archive::new(of_unpacker);
        files.unpack(to)?;
        // The end of an archive is longer than what `unpack` reads.
        io::copy(&mut files.into_inner(), &mut io::sink())
    });
    let copied = copy(&mut connection, &mut archive).await;
    drop(archive);
    unpacking.await??;
    copied?;
    Ok(())
}

fn pack(dir: &Path, output: BlockingStream) -> io::Result<()> {
    let mut archive = tar::Builder::new(io::BufWriter::new(output));
    for name in own_names(dir)? {
        let path = dir.join(&name);
        if path.is_dir() {
            archive.append_dir_all(name, path)?;
        } else {
            archive.append_path_with_name(path, name)?;
        }
    }
    io::Write::flush(&mut archive.into_inner()?)
}

/// Connects a task with a thread.
fn pipe() -> io::Result<(UnixStream, BlockingStream)> {
    let (of_task, of_thread) = BlockingStream::pair()?;
    of_task.set_nonblocking(true)?;
    Ok((UnixStream::from_std(of_task)?, of_thread))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tokio::io::BufReader;

    use super::*;

    #[tokio::test]
    async fn a_copy_has_the_files_of_the_node_and_no_former_ones() {
        let temp = tempfile::tempdir().unwrap();
        let (from, to) = (temp.path().join("from"), temp.path().join("to"));
        fs::create_dir_all(from.join("g1")).unwrap();
        fs::create_dir_all(from.join("former-directories/1")).unwrap();
        let data = vec![7; 1 << 20];
        fs::write(from.join("g1/data"), &data).unwrap();

        let (one, other) = tokio::io::duplex(4096);
        let sending = send(&from, BufReader::new(Box::new(one)));
        let receiving = receive(BufReader::new(Box::new(other)), &to);
        tokio::try_join!(sending, receiving).unwrap();

        assert_eq!(fs::read(to.join("g1/data")).unwrap(), data);
        assert!(!to.join("former-directories").exists());
    }
}
