//! What the job may ask of a node's pod, and how.
//!
//! Each connection has one order and one answer, as lines of JSON. Both sides must show a node's
//! certificate, which has every right in the cluster anyway. A job also talks to the pods of earlier
//! releases, so these messages must stay readable.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, anyhow, ensure};
use calamus_tls::{Dialer, Transport};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use crate::refusal::Refusal;
use crate::volume::Volume;

pub const PORT: u16 = 7002;
/// The report of a restore has a line for each database.
const LINE_BYTES: u64 = 16 << 20;

pub type Connection = BufReader<Box<dyn Transport>>;

/// A pod, as the receiver of orders.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receiver {
    pub name: String,
    pub address: IpAddr,
}

/// Another pod may have the address by now, so an order names its pod.
#[derive(Serialize, Deserialize)]
pub struct Envelope {
    pub pod: String,
    pub order: Order,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// The answer is a [`Description`].
    Describe,
    /// Stops the node, and starts none until [`Order::Resume`] or a restart of the container.
    Hold,
    Resume,
    /// Sets the volume's files aside, so that the node joins with an empty directory.
    Rejoin,
    /// The answer is a [`Survivor`].
    Examine,
    /// The same for the copy of the named database with this id, or `None`. If there is a copy, the node
    /// stops meanwhile.
    ExamineCopy(String),
    /// Makes that copy the first of a new group, while the node is stopped. The answer is a report.
    RecoverCopy(String),
    /// A tar archive of the node's directory follows the answer.
    SendDirectory,
    /// Makes the first node of a new cluster, and holds it. The answer is a report.
    Begin {
        origin: Origin,
        backups: Backups,
    },
}

/// Where the data of a new cluster comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    Empty,
    Backup {
        from: String,
        time: Option<String>,
    },
    /// The pod's own volume, and those of the other survivors.
    Survivors {
        cluster: String,
        others: Vec<Receiver>,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Backups {
    /// The location for the cluster's own backups.
    pub url: Option<String>,
    pub key_file: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    pub volume: Volume,
    pub is_held: bool,
}

/// What `calamus cluster recover` has found in a volume.
#[derive(Debug, Serialize, Deserialize)]
pub struct Survivor {
    pub cluster: String,
    /// The term and the index of the last entry.
    pub last_log: (u64, u64),
    pub voters: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub enum Answer<T> {
    Done(T),
    Failed(String),
    Refused(String),
}

impl<T> From<Result<T>> for Answer<T> {
    fn from(result: Result<T>) -> Answer<T> {
        match result {
            Ok(value) => Answer::Done(value),
            Err(error) if error.is::<Refusal>() => Answer::Refused(format!("{error:#}")),
            Err(error) => Answer::Failed(format!("{error:#}")),
        }
    }
}

impl Receiver {
    /// Sends an order, and waits until it is carried out.
    pub async fn ask<T: DeserializeOwned>(&self, dialer: &Dialer, order: Order) -> Result<T> {
        let (answer, _) = self.open(dialer, order).await?;
        Ok(answer)
    }

    /// As [`Self::ask`], and returns the connection for what follows the answer.
    pub async fn open<T: DeserializeOwned>(
        &self,
        dialer: &Dialer,
        order: Order,
    ) -> Result<(T, Connection)> {
        let name = &self.name;
        let exchange = async {
            let address = SocketAddr::new(self.address, PORT).to_string();
            let mut connection = BufReader::new(dialer.open_stream(&address).await?);
            let pod = name.clone();
            write_line(&mut connection, &Envelope { pod, order }).await?;
            anyhow::Ok((read_line(&mut connection).await?, connection))
        };
        let (answer, connection) = exchange.await.context(format!("{name} does not answer"))?;
        match answer {
            Answer::Done(value) => Ok((value, connection)),
            Answer::Failed(why) => Err(anyhow!("{name}: {why}")),
            Answer::Refused(why) => Err(Refusal::error(format!("{name}: {why}"))),
        }
    }
}

pub async fn write_line(connection: &mut Connection, message: &impl Serialize) -> Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    connection.write_all(line.as_bytes()).await?;
    Ok(connection.flush().await?)
}

pub async fn read_line<T: DeserializeOwned>(connection: &mut Connection) -> Result<T> {
    let mut line = String::new();
    connection.take(LINE_BYTES).read_line(&mut line).await?;
    ensure!(line.ends_with('\n'), "the connection has ended early");
    Ok(serde_json::from_str(&line)?)
}
