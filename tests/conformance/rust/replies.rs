//! The lines that the driver writes.

use calamus_client::{Change, ConnectError, KeyValue, ReadError, TxnError, WatchError};
use serde_json::{Value, json};

pub type Reply = Result<Value, Error>;

#[derive(Clone, Debug)]
pub struct Error {
    kind: &'static str,
    reason: String,
    message: String,
}

impl Error {
    fn new(kind: &'static str, reason: &str, message: impl ToString) -> Error {
        Error {
            kind,
            reason: reason.to_owned(),
            message: message.to_string(),
        }
    }

    pub fn other(message: impl ToString) -> Error {
        Error::new("other", "", message)
    }
}

impl From<TxnError> for Error {
    fn from(error: TxnError) -> Error {
        let kind = match error {
            TxnError::NotCommitted(_) => "not_committed",
            TxnError::Unknown(_) => "unknown",
        };
        Error::new(kind, &error.failure().reason, &error)
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Error {
        Error::new("read", &error.0.reason, &error)
    }
}

impl From<WatchError> for Error {
    fn from(error: WatchError) -> Error {
        match error {
            WatchError::Refused(failure) | WatchError::Unavailable(failure) => {
                ReadError(failure).into()
            }
            other => Error::new("read", "", other),
        }
    }
}

impl From<ConnectError> for Error {
    fn from(error: ConnectError) -> Error {
        Error::new("connect", "", error)
    }
}

pub fn write(reply: &Reply) {
    let line = match reply {
        Ok(result) => json!({ "ok": result }),
        Err(Error {
            kind,
            reason,
            message,
        }) => json!({ "error": { "kind": kind, "reason": reason, "message": message } }),
    };
    println!("{line}");
}

pub fn latin1(bytes: impl AsRef<[u8]>) -> Value {
    Value::String(bytes.as_ref().iter().copied().map(char::from).collect())
}

pub fn entry(entry: KeyValue) -> Value {
    let version = entry.version.to_string();
    json!({ "key": latin1(entry.key), "value": latin1(entry.value), "version": version })
}

pub fn optional_entry(found: Option<KeyValue>) -> Value {
    found.map(entry).into()
}

pub fn change(change: Change) -> Value {
    match change {
        Change::Put { key, value } => {
            json!({ "kind": "put", "key": latin1(key), "value": latin1(value) })
        }
        Change::Delete { key } => json!({ "kind": "delete", "key": latin1(key) }),
        _ => json!({ "kind": "other" }),
    }
}
