//! Moving in and out: `Import`, and the file of `Maintenance.Snapshot`.

use std::io::Read;
use std::time::Instant;

use calamus_memory::Account;
use calamus_proto::etcd::etcdserverpb::SnapshotResponse;
use calamus_proto::etcd::importpb::import_server::Import;
use calamus_proto::etcd::importpb::import_step::Step;
use calamus_proto::etcd::importpb::{ImportStep, ImportStepResponse, Versions};
use calamus_proto::v1::Privilege;
use futures::StreamExt;
use futures::stream::BoxStream;
use tonic::{Request, Response, Status};

use super::Answer;
use super::saving::{build, scratch_failed};
use crate::error::Refusal;
use crate::front::Etcd;
use crate::host::Permit;
use crate::layer::Command;
use crate::snapshot::FILE_VERSION;

const BLOB_BYTES: u64 = 256 << 10;
/// The SHA-256 at the end of the file, which etcd sends as a message of its own.
const HASH_BYTES: u64 = 32;

#[calamus_proto::service]
impl Import for Etcd {
    /// Only the first step needs a right. The others need the import's random id, because the users
    /// change in between.
    async fn step(&self, request: Request<ImportStep>) -> Answer<ImportStepResponse> {
        let (permit, mut step) = self.open(request).await?;
        if let Some(Step::Begin(begin)) = &mut step.step
            && let Some(accounts) = begin.accounts.take()
        {
            self.require(&permit, Privilege::Users).await?;
            self.host().check_accounts(&accounts)?;
        }
        let permit = if matches!(step.step, Some(Step::Begin(_))) {
            permit
        } else {
            Permit::default()
        };
        let accounts = if let Some(Step::Accounts(accounts)) = &mut step.step {
            Some(std::mem::take(accounts))
        } else {
            None
        };
        let mut steps = vec![step];
        let mut revision = 0;
        while let Some(step) = steps.pop() {
            let reply = self.call(&permit, Command::Import(step.clone())).await;
            match (reply, step.step) {
                // A small version may replace a large value, which its change repeats.
                (Err(status), Some(Step::Versions(Versions { mut versions })))
                    if Refusal::TOO_LARGE.is(&status) && versions.len() > 1 =>
                {
                    let second_half = versions.split_off(versions.len() / 2);
                    // The step that is pushed last runs first.
                    for versions in [second_half, versions] {
                        steps.push(ImportStep {
                            id: step.id,
                            step: Some(Step::Versions(Versions { versions })),
                        });
                    }
                }
                (reply, _) => revision = reply?.revision,
            }
        }
        if let Some(accounts) = accounts {
            self.host().import_accounts(accounts).await?;
        }
        Ok(Response::new(ImportStepResponse { revision }))
    }
}

/// Builds the file, and streams it.
pub(super) async fn snapshot(
    etcd: &Etcd,
    permit: Permit,
    account: &Account,
) -> Result<BoxStream<'static, Result<SnapshotResponse, Status>>, Status> {
    let memory = etcd.reserve_for_snapshot(account).await?;
    // An operator needs a snapshot most when the quorum is lost.
    let is_serializable = !etcd.node().reaches_quorum().await;
    let snapshot = Etcd::snapshot(etcd, is_serializable).await?;
    permit.check(|rights| rights.has(Privilege::Backup))?;
    let accounts = etcd.host().accounts()?;
    let began = Instant::now();
    let builder = etcd.clone();
    let build_file = move || {
        let spare_bytes = || builder.node().engine().space().growth_bytes;
        let saved = build(&builder, snapshot, accounts, &spare_bytes)?;
        // The thread has the memory until here, because it goes on even if the client leaves.
        let memory = saved.is_streamed.then_some(memory);
        Ok((saved, memory))
    };
    let (saved, memory) = etcd.on_thread(build_file).await?;
    let etcd = etcd.clone();
    let start = (saved.bytes, saved.length, memory);
    let blobs = futures::stream::try_unfold(start, move |(mut file, left, memory)| {
        let etcd = etcd.clone();
        async move {
            if left == 0 {
                etcd.proposals().note_snapshot(began.elapsed());
            }
            let bytes = if left > HASH_BYTES {
                BLOB_BYTES.min(left - HASH_BYTES)
            } else {
                left
            };
            let read = move || {
                let mut blob = vec![0; bytes as usize];
                file.read_exact(&mut blob).map_err(scratch_failed)?;
                let remaining_bytes = (left - bytes).saturating_sub(HASH_BYTES);
                let response = SnapshotResponse {
                    header: None,
                    remaining_bytes,
                    blob: blob.into(),
                    version: FILE_VERSION.to_owned(),
                };
                Ok((bytes > 0).then_some((response, (file, left - bytes, memory))))
            };
            etcd.on_thread(read).await
        }
    });
    Ok(blobs.boxed())
}
