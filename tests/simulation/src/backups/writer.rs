//! The client of one database. It knows between which times each of its writes was committed.

use std::cell::RefCell;
use std::ops::Range;
use std::time::Duration;

use calamus_client::{Client, Credentials, Op, Options, Txn, TxnError};
use calamus_host::peer::clock::machine_micros;
use tokio::time::sleep;

use crate::cluster::cluster;
use crate::databases::{PATIENCE, insist};
use crate::plan::time_between;

pub struct Writer {
    pub name: String,
    /// Empty for `default`.
    pub id: String,
    pub client: Client,
    pauses_ms: Range<f64>,
    acknowledged: RefCell<Vec<Write>>,
}

/// Times are microseconds since 1970. All machines have the same clock.
#[derive(Clone, Copy, Debug)]
pub struct Write {
    txn_id: u64,
    began_micros: u64,
    ended_micros: u64,
}

/// Connects to the database `name` through these nodes.
pub async fn connect(addresses: Vec<String>, name: &str) -> Client {
    let options = Options {
        deadline: Duration::from_millis(1500),
        connect_timeout: Duration::from_millis(300),
        ..Options::default()
    };
    let credentials = Credentials::default().for_database(name);
    let attempt =
        async || Client::connect_as(addresses.clone(), options.clone(), credentials.clone()).await;
    // A stream would keep the database open after the last call.
    insist(&format!("connect to {name}"), PATIENCE, attempt)
        .await
        .without_streams()
}

/// A write that fills the journal, so that some new copies need a seeding.
pub fn any_write() -> Txn {
    let mut value = vec![0_u8; rand::random_range(0..cluster().plan.value_bytes)];
    rand::fill(value.as_mut_slice());
    let key = rand::random_range(0..4).to_string();
    Txn::new().then(Op::put("t", key, value))
}

impl Writer {
    pub async fn connect(name: &str, id: &str, pauses_ms: Range<f64>) -> Writer {
        Writer {
            name: name.to_owned(),
            id: id.to_owned(),
            client: connect(cluster().addresses(), name).await,
            pauses_ms,
            acknowledged: RefCell::default(),
        }
    }

    pub async fn keep_writing(&self) -> ! {
        loop {
            sleep(time_between(self.pauses_ms.start, self.pauses_ms.end)).await;
            let _ = self.try_write().await;
        }
    }

    /// Writes until one write is acknowledged, and returns its txn id.
    pub async fn write_once(&self) -> u64 {
        let what = format!("write to {}", self.name);
        insist(&what, PATIENCE, async || self.try_write().await).await
    }

    async fn try_write(&self) -> Result<u64, TxnError> {
        let began_micros = machine_micros();
        let txn_id = Box::pin(self.client.txn(any_write())).await?.txn_id;
        self.acknowledged.borrow_mut().push(Write {
            txn_id,
            began_micros,
            ended_micros: machine_micros(),
        });
        Ok(txn_id)
    }

    /// A write which shows that the state after `txn_id` was not that of the moment `micros`.
    pub fn write_against(&self, txn_id: u64, micros: u64) -> Option<Write> {
        let contradicts = |write: &&Write| {
            let is_lacking = write.ended_micros < micros && write.txn_id > txn_id;
            let is_too_late = write.began_micros > micros && write.txn_id <= txn_id;
            is_lacking || is_too_late
        };
        self.acknowledged.borrow().iter().find(contradicts).copied()
    }
}
