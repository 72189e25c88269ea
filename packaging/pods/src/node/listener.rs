//! The port for orders. Only the holder of a node's certificate gets one through.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, anyhow, ensure};
use calamus_tls::{Tls, Transport};
use tokio::io::BufReader;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::orders::{self, Connection, Envelope, Order, read_line};
use crate::say;

/// The time for the handshake and the order.
const GREETING_LIMIT: Duration = Duration::from_secs(10);
/// Callers that have proved nothing yet must not take the pod's memory.
const MAX_CONNECTIONS: usize = 64;
/// The pause after a failure to accept, such as for a lack of file descriptors.
const PAUSE: Duration = Duration::from_secs(1);

pub struct Request {
    pub order: Order,
    pub connection: Connection,
}

/// Listens on all addresses of the pod, which may lack IPv6.
pub async fn bind(port: u16) -> Result<TcpListener> {
    if let Ok(listener) = TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await {
        return Ok(listener);
    }
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await;
    listener.with_context(|| format!("cannot listen on port {port}"))
}

pub async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((socket, _)) => return socket,
            Err(_) => sleep(PAUSE).await,
        }
    }
}

/// Returns the orders for the pod of this name.
pub async fn start(tls: Tls, pod: String) -> Result<mpsc::Receiver<Request>> {
    let listener = bind(orders::PORT).await?;
    let (sender, requests) = mpsc::channel(1);
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    tokio::spawn(async move {
        while let Ok(slot) = slots.clone().acquire_owned().await {
            let socket = accept(&listener).await;
            let greeting = timeout(GREETING_LIMIT, greet(socket, tls.clone(), pod.clone()));
            let sender = sender.clone();
            tokio::spawn(async move {
                match greeting.await {
                    Ok(Ok(request)) => drop(sender.send(request).await),
                    Ok(Err(error)) => say(&format!("an order is refused: {error:#}")),
                    Err(_) => {}
                }
                drop(slot);
            });
        }
    });
    Ok(requests)
}

async fn greet(socket: TcpStream, tls: Tls, own_name: String) -> Result<Request> {
    // The node reports files that do not work. The earlier ones then stay in use.
    let _ = tls.reload(|_| Ok(()));
    let material = tls.current();
    let config = material.server_config().expect("a node has a certificate");
    let stream = TlsAcceptor::from(config).accept(socket).await?;

    let (_, session) = stream.get_ref();
    let chain = session.peer_certificates().unwrap_or_default();
    let checked = material.check_client(chain, SystemTime::now());
    let holder = checked.map_err(|why| anyhow!(why))?.holder;
    ensure!(holder.is_node(), "it comes from {holder}, not from a node");

    let transport: Box<dyn Transport> = Box::new(stream);
    let mut connection = BufReader::new(transport);
    let Envelope { pod, order } = read_line(&mut connection).await?;
    ensure!(pod == own_name, "it is for the pod {pod:?}");
    Ok(Request { order, connection })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use calamus_tls::pki::{Authority, in_days};
    use calamus_tls::{Dialer, Files, NODE_MARK, Role};

    use super::*;
    use crate::orders::write_line;

    /// Sends an order for `pod` to the pod `a`, and returns why that refuses it.
    async fn refusal(node: &Path, caller: Files, pod: &str) -> Option<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let tls = Tls::load(Files::in_dir(node), Role::Node).unwrap();
        let dialer = Dialer::new(Tls::load(caller, Role::Client).unwrap());
        let envelope = Envelope {
            pod: pod.to_owned(),
            order: Order::Rejoin,
        };
        let sending = async {
            let mut connection = BufReader::new(dialer.open_stream(&address).await.unwrap());
            let _ = write_line(&mut connection, &envelope).await;
            connection
        };
        let greeting = async { greet(accept(&listener).await, tls, "a".to_owned()).await };
        let (_connection, greeted) = tokio::join!(sending, greeting);
        greeted.err().map(|error| error.to_string())
    }

    #[tokio::test]
    async fn only_a_node_of_the_same_authority_gives_orders() {
        let temp = tempfile::tempdir().unwrap();
        let issue = |name: &str| {
            let authority = Authority::create(&temp.path().join(name), in_days(1)).unwrap();
            let hosts = ["127.0.0.1".to_owned()];
            let node = authority.issue_node(NODE_MARK, &hosts, in_days(1)).unwrap();
            (node, authority.issue_user("admin", in_days(1)).unwrap())
        };
        let (node, admin) = issue("own");
        let (foreign_node, _) = issue("foreign");
        let anonymous = Files::trusting(node.join("ca.crt"));
        let foreign = anonymous
            .clone()
            .presenting(foreign_node.join("tls.crt"), foreign_node.join("tls.key"));

        assert_eq!(refusal(&node, Files::in_dir(&node), "a").await, None);
        for (caller, pod, words) in [
            (Files::in_dir(&node), "b", "it is for the pod"),
            (Files::in_dir(&admin), "a", "not from a node"),
            (foreign, "a", "not a trusted authority"),
            (anonymous, "a", "certificate"),
        ] {
            let why = refusal(&node, caller, pod).await.unwrap();
            assert!(why.contains(words), "{why}");
        }
    }
}
