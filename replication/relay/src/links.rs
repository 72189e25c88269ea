//! Connections to the relay service of other nodes.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use calamus_engine::replica::{ClusterId, DatabaseId, Engine};
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::relay::v1::IdentifyRequest;
use calamus_proto::relay::v1::relay_client::RelayClient;
use calamus_tls::{Dialer, ServerCheck};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::registry;

/// The limit for connecting and a first answer.
pub(crate) const ANSWER_LIMIT: Duration = Duration::from_secs(3);
/// What a parent may send before the child has read it. It bounds the rate on a long link.
const WINDOW_BYTES: u32 = 8 << 20;
const FRAME_BYTES: u32 = 256 << 10;
const KEEP_ALIVE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(250);

/// In the answer to `Identify`, the id that a named database has in the catalog.
pub(crate) const CATALOG_ID_METADATA: &str = "calamus-catalog-id";
/// In a request for a copy, the timeline of the promotion whose losses the replica has saved.
pub(crate) const SAVED_FOR_METADATA: &str = "calamus-saved-for";

pub(crate) type Client = RelayClient<Channel>;

/// Opens connections, and refuses servers that this node must not believe.
#[derive(Clone)]
pub struct Links {
    dialer: Dialer,
    check: ServerCheck,
}

impl Links {
    /// Connects to members and stand-by nodes.
    pub fn to_nodes(dialer: Dialer) -> Links {
        let check: ServerCheck = Arc::new(|certificate| {
            if certificate.is_replica {
                return Err("it is a replica, and a node is needed".to_owned());
            }
            Ok(())
        });
        Links { dialer, check }
    }

    /// Also connects to replicas, unless `engine` lists them as revoked.
    pub(crate) fn to_all(dialer: Dialer, engine: &Arc<Engine>) -> Links {
        // A connection may outlive its replica, and must not keep the directory locked.
        let engine = Arc::downgrade(engine);
        let check: ServerCheck = Arc::new(move |certificate| {
            if !certificate.is_replica {
                return Ok(());
            }
            let engine = engine.upgrade().ok_or("this replica has stopped")?;
            registry::check_allowed(&engine, certificate.holder.name())
        });
        Links { dialer, check }
    }

    /// # Errors
    /// `UNAVAILABLE` with the cause. Nothing was sent.
    pub async fn channel(&self, address: &str) -> Result<Channel, Status> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| unreachable(&error))?
            .connect_timeout(ANSWER_LIMIT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(4 * WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES);
        let connecting = self
            .dialer
            .connect_checked(endpoint, Some(self.check.clone()));
        connecting.await.map_err(|error| unreachable(&error))
    }

    pub(crate) async fn connect(&self, address: &str) -> Result<Client, Status> {
        let channel = self.channel(address).await?;
        Ok(RelayClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
    }
}

fn unreachable(mut error: &dyn Error) -> Status {
    while let Some(cause) = error.source() {
        error = cause;
    }
    Status::unavailable(error.to_string())
}

/// Limits a call to [`ANSWER_LIMIT`].
pub(crate) async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    match timeout(ANSWER_LIMIT, call).await {
        Ok(Err(status)) if status.code() == Code::Unimplemented => Err(Status::unimplemented(
            "it feeds no replicas; upgrade it, or use a node's own port",
        )),
        Ok(answer) => answer,
        Err(_) => Err(Status::deadline_exceeded("it does not answer")),
    }
}

/// What a replica shares with its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ids {
    pub cluster: ClusterId,
    pub database: DatabaseId,
    /// The id in the catalog, if it is a named database.
    pub in_catalog: Option<u128>,
}

/// Asks each source once which cluster it belongs to.
#[calamus_proto::compiled_once]
async fn identify_each(dialer: &Dialer, sources: &[String]) -> Vec<Result<Ids, Status>> {
    let links = Links {
        dialer: dialer.clone(),
        check: Arc::new(|_| Ok(())),
    };
    join_all(
        sources
            .iter()
            .map(|source| in_time(identify_one(&links, source))),
    )
    .await
}

async fn identify_one(links: &Links, source: &str) -> Result<Ids, Status> {
    let mut client = links.connect(source).await?;
    let (metadata, history, _) = client.identify(IdentifyRequest {}).await?.into_parts();
    let in_catalog = metadata
        .get(CATALOG_ID_METADATA)
        .and_then(|id| id.to_str().ok());
    let parse = |id: &str| {
        u128::from_str_radix(id, 16).map_err(|_| Status::internal("its ids are malformed"))
    };
    Ok(Ids {
        cluster: ClusterId(parse(&history.cluster_id)?),
        database: DatabaseId(parse(&history.database_id)?),
        in_catalog: in_catalog.map(parse).transpose()?,
    })
}

/// Finds the cluster of a new replica. It waits up to `patience` for sources that are starting.
///
/// # Errors
/// Each source's answer, if none names a cluster or if they name several.
pub async fn identify(
    dialer: &Dialer,
    sources: &[String],
    patience: Duration,
) -> Result<Ids, String> {
    let began = Instant::now();
    loop {
        let answers = identify_each(dialer, sources).await;
        let mut found: Vec<Ids> = answers.iter().flatten().copied().collect();
        found.dedup();
        if let [only] = found[..] {
            return Ok(only);
        }
        let may_pass = |answer: &Result<Ids, Status>| {
            answer.as_ref().is_err_and(|status| {
                matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
            })
        };
        if !found.is_empty() || !answers.iter().any(may_pass) || began.elapsed() >= patience {
            return Err(describe(sources, &answers));
        }
        sleep(PAUSE).await;
    }
}

/// Checks the sources of an existing replica. It starts without them if they are silent.
///
/// # Errors
/// Their answers, if all of them belong to other clusters.
pub async fn check_sources(
    dialer: &Dialer,
    sources: &[String],
    own: ClusterId,
) -> Result<(), String> {
    // A lost site must not delay the start for long. Following makes the same check.
    let Ok(answers) = timeout(2 * PAUSE, identify_each(dialer, sources)).await else {
        return Ok(());
    };
    let is_foreign =
        |answer: &Result<Ids, Status>| answer.as_ref().is_ok_and(|ids| ids.cluster != own);
    if answers.is_empty() || !answers.iter().all(is_foreign) {
        return Ok(());
    }
    Err(format!(
        "the data is of cluster {own}, but {}",
        describe(sources, &answers)
    ))
}

fn describe(sources: &[String], answers: &[Result<Ids, Status>]) -> String {
    let lines = sources
        .iter()
        .zip(answers)
        .map(|(source, answer)| match answer {
            Ok(ids) => format!("{source} belongs to cluster {}", ids.cluster),
            Err(status) => format!("{source}: {}", status.message()),
        });
    lines.collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use calamus_tls::Certificate;

    use super::*;
    use crate::rig_test::Site;

    /// A certificate in DER, for `OU=calamus-replica, CN=r1`.
    const OF_REPLICA: &str = "\
        3081f53081a8020101300506032b6570302731183016060355040b0c0f63616c616d75732d7265706c696361\
        310b300906035504030c027231301e170d3237303130393036313034335a170d323730313130303631303433\
        5a302731183016060355040b0c0f63616c616d75732d7265706c696361310b300906035504030c027231302a\
        300506032b65700321000b15081d7899c16f704aeebc6f4f0922305bbad751c5de69879adece4f8242793005\
        06032b65700341002e23d4053689755ee48b5a238f9cc47f5896966714442f590175c56c2be2cfb110143332\
        f69482e62963631e4f02b5772438c0d10be885545aa3babdb66ad607";

    /// A replica could forge frames, and a stand-by may become the cluster.
    #[test]
    fn a_link_to_nodes_refuses_the_certificate_of_a_replica() {
        let mut certificate = Certificate::parse(&hex::decode(OF_REPLICA).unwrap()).unwrap();
        let Links { check, .. } = Links::to_nodes(Dialer::default());
        let why = check(&certificate).unwrap_err();
        assert_eq!(why, "it is a replica, and a node is needed");
        certificate.is_replica = false;
        check(&certificate).unwrap();
    }

    #[test]
    fn a_replica_takes_no_revoked_replica_for_its_parent() {
        let certificate = Certificate::parse(&hex::decode(OF_REPLICA).unwrap()).unwrap();
        let site = Site::new(1);
        let engine = Arc::new(site.engine.clone());
        let Links { check, .. } = Links::to_all(Dialer::default(), &engine);
        check(&certificate).unwrap();
        site.put(registry::TREE, "revoked/r1", b"");
        let why = check(&certificate).unwrap_err();
        assert!(why.contains("is revoked"), "{why}");
    }
}
