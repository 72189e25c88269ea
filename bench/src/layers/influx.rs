//! One InfluxDB server of version 1, and its client. It keeps its default of syncing the log before
//! it answers a write.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use calamus_harness::ports::free_address;
use calamus_harness::{Node, Wait};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The running server. Dropping it kills the process.
pub struct Influx {
    pub node: Node,
}

/// Listens on loopback, reports nothing to its makers, and spends nothing on logs of requests or on
/// its own statistics. Debian's build has another name for the switch of reporting.
fn configuration(http_address: &str, backup_address: &str) -> String {
    format!(
        r#"
        reporting-disabled = true
        reporting-enabled = false
        bind-address = "{backup_address}"
        [meta]
        dir = "influx/meta"
        [data]
        dir = "influx/data"
        wal-dir = "influx/wal"
        max-values-per-tag = 0
        [monitor]
        store-enabled = false
        [http]
        bind-address = "{http_address}"
        log-enabled = false
        "#
    )
}

impl Influx {
    /// Starts the server under `dir`, with an empty database.
    pub async fn start(dir: &Path) -> Result<Influx> {
        let mut node = Node::new(dir, "influx")?;
        let configuration = configuration(node.address(), &free_address()?);
        std::fs::write(dir.join("influx.toml"), configuration)?;
        let mut command = Command::new("influxd");
        command.current_dir(dir).args(["-config", "influx.toml"]);
        let missing = "InfluxDB must be installed (Debian: apt install influxdb)";
        node.start(command).context(missing)?;

        let mut influx = Influx { node };
        let wait = Wait::until("InfluxDB answers").every_ms(50);
        while let Err(error) = influx.query("CREATE DATABASE bench").await {
            influx.node.check_running()?;
            wait.pause().await.context(error)?;
        }
        Ok(influx)
    }

    /// Writes lines whose times are milliseconds.
    pub async fn write(&self, lines: &[u8]) -> Result<()> {
        self.post("/write?db=bench&precision=ms", lines).await?;
        Ok(())
    }

    /// Returns the times in milliseconds and the values that a statement selects.
    pub async fn query(&self, statement: &str) -> Result<Vec<(i64, f64)>> {
        let escaped = statement.replace(' ', "+").replace('=', "%3D");
        let path = format!("/query?db=bench&epoch=ms&q={escaped}");
        let answer: Value = serde_json::from_str(&self.post(&path, &[]).await?)?;
        let result = &answer["results"][0];
        ensure!(result["error"].is_null(), "InfluxDB: {}", result["error"]);
        let rows: Option<_> = serde_json::from_value(result["series"][0]["values"].clone())?;
        Ok(rows.unwrap_or_default())
    }

    /// With HTTP/1.0, the answer ends with the connection. Connecting costs little beside a batch
    /// of thousands of samples.
    async fn post(&self, path: &str, body: &[u8]) -> Result<String> {
        let mut socket = TcpStream::connect(self.node.address()).await?;
        socket.set_nodelay(true)?;
        let length = body.len();
        let head = format!("POST {path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n");
        socket.write_all(head.as_bytes()).await?;
        socket.write_all(body).await?;
        let mut answer = String::new();
        socket.read_to_string(&mut answer).await?;
        ensure!(answer.starts_with("HTTP/1.0 2"), "InfluxDB: {answer}");
        let (_, body) = answer
            .split_once("\r\n\r\n")
            .context("InfluxDB's answer is cut short")?;
        Ok(body.to_owned())
    }
}
