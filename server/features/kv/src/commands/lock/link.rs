//! The messages between the holder and the keeper: lines of JSON on a local socket.
//!
//! The keeper asks how long the lease lives, and counts the answer from the moment of its question.
//! So a holder that is stopped before it has sent its answer cannot make the lease look longer.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};

/// From the holder to the keeper.
#[derive(Serialize, Deserialize)]
pub(super) enum Order {
    /// The answer to [`Report::Question`]: the lease lives at least this long.
    TimeLeft(Duration),
    /// The command is to get this signal.
    Signal(i32),
}

/// From the keeper to the holder.
#[derive(Serialize, Deserialize)]
pub(super) enum Report {
    /// How long does the lease live?
    Question,
    /// The command has ended, and these processes have not.
    LeftBehind(Vec<i32>),
    /// All processes are gone, and this is the command's exit code.
    Exited(i32),
    /// All processes were ended, because the lease was running out.
    Late,
}

pub(super) struct Link {
    lines: Lines<BufReader<OwnedReadHalf>>,
    writer: OwnedWriteHalf,
}

/// Where the holder waits for its keeper.
pub(super) struct Listener {
    socket: UnixListener,
    address: PathBuf,
}

/// Linux has addresses that need no writable directory.
const HAS_FILE: bool = !cfg!(target_os = "linux");

fn address(id: u64) -> PathBuf {
    let name = format!("calamus-lock-{id:x}");
    if HAS_FILE {
        std::env::temp_dir().join(name)
    } else {
        format!("\0{name}").into()
    }
}

impl Listener {
    pub fn bind(id: u64) -> io::Result<Listener> {
        let address = address(id);
        Ok(Listener {
            socket: UnixListener::bind(&address)?,
            address,
        })
    }

    /// Waits for the process `keeper`, and turns all others away.
    pub async fn accept(self, keeper: Option<u32>) -> io::Result<Link> {
        loop {
            let (stream, _) = self.socket.accept().await?;
            let caller = stream.peer_cred()?.pid();
            if caller.map(i32::cast_unsigned) == keeper {
                return Link::new(stream).await;
            }
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if HAS_FILE {
            let _ = std::fs::remove_file(&self.address);
        }
    }
}

impl Link {
    pub async fn connect(id: u64) -> io::Result<Link> {
        Link::new(UnixStream::connect(address(id)).await?).await
    }

    async fn new(stream: UnixStream) -> io::Result<Link> {
        stream.writable().await?;
        let (reader, writer) = stream.into_split();
        Ok(Link {
            lines: BufReader::new(reader).lines(),
            writer,
        })
    }

    /// Never waits, because the other process may be stopped. If it is gone, [`Self::receive`] says
    /// so.
    pub fn send(&self, message: &impl Serialize) {
        let mut line = serde_json::to_vec(message).expect("numbers are always JSON");
        line.push(b'\n');
        let _ = self.writer.try_write(&line);
    }

    /// The next message; `None` if the other process is gone. Cancel safe.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> Option<T> {
        let line = self.lines.next_line().await.ok()??;
        serde_json::from_str(&line).ok()
    }
}
