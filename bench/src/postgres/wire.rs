//! As much of PostgreSQL's protocol as the comparison needs: prepared statements with binary
//! parameters.

use anyhow::{Result, anyhow, ensure};
use bytes::{Buf, BufMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const PROTOCOL_3: u32 = 3 << 16;
/// A list of format codes that selects the binary format for all columns.
const ALL_BINARY: [u8; 4] = [0, 1, 0, 1];

/// Whether a transaction has failed with SQLSTATE 40001, and should run again.
pub fn is_serialization_failure(error: &anyhow::Error) -> bool {
    error.to_string().contains(" C40001 ")
}

/// A connection to one server process. Statements are queued until [`Backend::commit`].
pub struct Backend {
    socket: BufReader<TcpStream>,
    queued: Vec<u8>,
    last_row: Vec<u8>,
    is_in_transaction: bool,
}

impl Backend {
    /// Logs in as `postgres` on a server that asks for a clear-text password.
    pub async fn connect(address: &str, password: &str) -> Result<Backend> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let mut backend = Backend {
            socket: BufReader::new(socket),
            queued: Vec::new(),
            last_row: Vec::new(),
            is_in_transaction: false,
        };
        backend.queue(b"", &[&PROTOCOL_3.to_be_bytes(), b"user\0postgres\0\0"]);
        backend.queue(b"p", &[password.as_bytes(), b"\0"]);
        backend.exchange().await?;
        Ok(backend)
    }

    /// Runs SQL at once. Returns as [`Backend::commit`].
    pub async fn query(&mut self, sql: &str) -> Result<Option<usize>> {
        self.queue(b"Q", &[sql.as_bytes(), b"\0"]);
        self.exchange().await
    }

    /// Prepares any statement. SQL's `PREPARE` takes neither `BEGIN` nor `COMMIT`.
    pub async fn prepare(&mut self, name: &str, sql: &str) -> Result<()> {
        let no_types = [0; 2];
        self.queue(
            b"P",
            &[name.as_bytes(), b"\0", sql.as_bytes(), b"\0", &no_types],
        );
        self.commit().await.map(drop)
    }

    /// Whether a `BEGIN` still needs its `COMMIT` or `ROLLBACK`.
    pub fn is_in_transaction(&self) -> bool {
        self.is_in_transaction
    }

    /// Queues one execution of a prepared statement.
    pub fn execute(&mut self, statement: &str, parameters: &[&[u8]]) {
        let count = (parameters.len() as u16).to_be_bytes();
        let lengths: Vec<_> = parameters
            .iter()
            .map(|bytes| (bytes.len() as u32).to_be_bytes())
            .collect();
        let mut bind = vec![b"\0", statement.as_bytes(), b"\0", &ALL_BINARY, &count];
        bind.extend(
            lengths
                .iter()
                .zip(parameters)
                .flat_map(|(length, bytes)| [&length[..], bytes]),
        );
        bind.push(&ALL_BINARY);
        self.queue(b"B", &bind);
        // The unnamed portal, without a limit on rows.
        self.queue(b"E", &[&[0; 5]]);
    }

    /// Runs the queued statements as one transaction, in one round trip. Returns the length of the
    /// first column of the last row, if there is one. After a `BEGIN`, the transaction stays open.
    pub async fn commit(&mut self) -> Result<Option<usize>> {
        self.queue(b"S", &[]);
        self.exchange().await
    }

    /// As [`Backend::commit`], but returns the last row, which must have `N` columns of `bigint`.
    pub async fn integers<const N: usize>(&mut self) -> Result<[i64; N]> {
        let has_row = self.commit().await?.is_some();
        ensure!(has_row, "PostgreSQL has returned no row");
        let mut row = self.last_row.as_slice();
        let columns = usize::from(row.get_u16());
        ensure!(columns == N, "a row has {columns} columns, not {N}");
        let mut integers = [0; N];
        for integer in &mut integers {
            ensure!(row.get_i32() == 8, "a column is no bigint");
            *integer = row.get_i64();
        }
        Ok(integers)
    }

    /// As [`Backend::commit`], but shows the first `N` columns of each row to `visit`. A null is
    /// empty. Panics if a row has fewer columns.
    pub async fn for_each_row<const N: usize>(
        &mut self,
        mut visit: impl FnMut([&[u8]; N]),
    ) -> Result<()> {
        let split = |mut row: &[u8]| {
            let _columns = row.get_u16();
            visit(std::array::from_fn(|_| {
                let length = usize::try_from(row.get_i32()).unwrap_or(0);
                row.split_off(..length).expect("the row holds its columns")
            }));
        };
        self.queue(b"S", &[]);
        self.exchange_with(split).await.map(drop)
    }

    fn queue(&mut self, kind: &[u8], parts: &[&[u8]]) {
        self.queued.put_slice(kind);
        self.queued
            .put_u32(4 + parts.iter().map(|part| part.len() as u32).sum::<u32>());
        parts.iter().for_each(|part| self.queued.put_slice(part));
    }

    /// Sends the queue, and reads until the server is ready for more.
    async fn exchange(&mut self) -> Result<Option<usize>> {
        self.exchange_with(|_| {}).await
    }

    async fn exchange_with(&mut self, mut on_row: impl FnMut(&[u8])) -> Result<Option<usize>> {
        self.socket.write_all(&self.queued).await?;
        self.queued.clear();
        let mut result = Ok(None);
        let mut body = Vec::new();
        while let Ok(kind) = self.socket.read_u8().await {
            body.resize(self.socket.read_u32().await?.saturating_sub(4) as usize, 0);
            self.socket.read_exact(&mut body).await?;
            match kind {
                b'D' => {
                    on_row(&body);
                    result = Ok(usize::try_from((&body[2..]).get_i32()).ok());
                    std::mem::swap(&mut self.last_row, &mut body);
                }
                b'E' => {
                    result = Err(anyhow!(
                        "PostgreSQL: {}",
                        String::from_utf8_lossy(&body).replace('\0', " ")
                    ))
                }
                b'Z' => {
                    self.is_in_transaction = body != b"I";
                    return result;
                }
                _ => {}
            }
        }
        result.and(Err(anyhow!("PostgreSQL closed the connection")))
    }
}
