//! Asks one node what it has of a named database, with the calls of the operator's commands.

use std::error::Error;
use std::path::PathBuf;

use calamus_host::catalog::{Entry, State};
use calamus_proto::v1::sites_client::SitesClient;
use calamus_proto::v1::{DescribeSiteRequest, ExportLostOfRequest, SiteDatabase};
use tonic::Status;

use super::rescue::{Found, Keys, keys_in_lines, recovered_keys};
use crate::cluster::Member;
use crate::cluster::named::folder_of;
use crate::databases::{PATIENCE, insist};
use crate::load::replicas::{Acknowledged, channel_to};
use crate::trace;

/// Whether a database is ready, and is not orphaned.
pub fn is_in_service(entry: &Entry) -> bool {
    entry.state() == State::Ready && entry.takeover.is_none()
}

async fn describe(node: &Member, id: &str) -> Result<Option<SiteDatabase>, Status> {
    let mut client = SitesClient::new(channel_to(node));
    let answer = client.describe(DescribeSiteRequest::default()).await?;
    let mut databases = answer.into_inner().databases.into_iter();
    Ok(databases.find(|database| database.id == id))
}

/// Waits until a stand-by could continue a database with this write.
pub async fn wait_for_write(node: &Member, id: &str, write: &Acknowledged) {
    let look = async || -> Result<(), Box<dyn Error>> {
        let database = describe(node, id).await?.ok_or("it has no entry")?;
        let copy = database.copy.ok_or("it has no copy")?;
        if copy.timeline != write.timeline || copy.applied_txn < write.txn_id {
            return Err(format!("it has {copy:?}").into());
        }
        Ok(())
    };
    let what = format!("find txn {} of {id} on {}", write.txn_id, node.name);
    insist(&what, PATIENCE, look).await;
}

/// The keys in a node's report of losses: in its lines, and in the folders that it names. A
/// stranded node keeps all its folders.
pub async fn lost_keys(node: &Member, id: &str, is_stranded: bool) -> Keys {
    let what = format!("get the lost writes of {id} from {}", node.name);
    insist(&what, PATIENCE, async || ask(node, id, is_stranded).await).await
}

async fn ask(node: &Member, id: &str, is_stranded: bool) -> Found {
    let database = describe(node, id).await?.unwrap_or_default();
    if !is_stranded && (database.is_pending || database.is_unsaved) {
        return Err(format!("it reports {database:?}").into());
    }
    let mut keys = Keys::new();
    if database.has_lost_txns {
        keys = exported_keys(node, id).await?;
    }
    let mut folders: Vec<PathBuf> = database.kept_folders.iter().map(PathBuf::from).collect();
    if is_stranded {
        folders.push(folder_of(id));
    }
    for folder in folders {
        let mut directory = node.state().directory();
        directory.path = folder;
        // A folder may be from an unfinished creation. The caller notices if a write is missing.
        match recovered_keys(&directory) {
            Ok(found) => {
                keys.extend(found);
                trace::count("kept folders that were recovered", 1);
            }
            Err(error) => trace::note(format_args!("a folder of {id} is useless: {error}")),
        }
    }
    Ok(keys)
}

async fn exported_keys(node: &Member, id: &str) -> Found {
    let mut request = ExportLostOfRequest::default();
    request.id = id.to_owned();
    let mut client = SitesClient::new(channel_to(node));
    let mut chunks = client.export_lost_of(request).await?.into_inner();
    let mut text = Vec::new();
    while let Some(chunk) = chunks.message().await? {
        text.extend_from_slice(&chunk.text);
    }
    keys_in_lines(&text)
}
