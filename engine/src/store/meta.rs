//! `node.meta`: the node's identity and the progress of its checkpoints.
//!
//! ```text
//! payload of a slot (little endian); slots.rs describes the slot
//!   u32 format version (1), u32 zero
//!   u64 generation
//!   u128 cluster id, u64 raft id
//!   string node name, string listen address, string advertised address      (string: u16 length, bytes)
//!   state finished checkpoint
//!   state target of the newest checkpoint, without membership; equal to the checkpoint when none is running
//!   u8 + log id: purge point
//!   u64 segment bytes
//! state: u8 + log id, u64 txn id, u128 digest, u64 chain, u64 wall time, u8 + (log id, u32 length, bytes) membership
//! log id: u64 term, u64 index; the u8 before an optional part is 1 if it is present, else 0
//! ```

use bytes::{BufMut, Bytes};
use calamus_disk::ids::{ClusterId, Digest, Generation, LogId, NEVER_REACHED, RaftId, TxnId};

use crate::store::AppliedState;
use crate::store::record::{FieldReader, RecordError};
use crate::store::slots::payload_capacity_bytes;

/// The size of a slot of `node.meta`, in bytes.
pub const SLOT_BYTES: u64 = 16 << 10;
/// The largest membership that fits, in bytes.
pub const MAX_MEMBERSHIP_BYTES: usize = 12 << 10;
// Leaves 2 KiB for all other fields; names and addresses are short.
const _: () = assert!(MAX_MEMBERSHIP_BYTES + (2 << 10) <= payload_capacity_bytes(SLOT_BYTES));

const FORMAT_VERSION: u32 = 1;

/// A node's identity. Exhaustive: creating a node requires every field.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeIdentity {
    /// The cluster that it belongs to.
    pub cluster_id: ClusterId,
    /// Its id in the consensus, chosen at random when the directory was created.
    pub raft_id: RaftId,
    /// The name that the operator gave it.
    pub name: String,
    /// Where it listens: HOST:PORT.
    pub listen: String,
    /// Where others reach it: HOST:PORT.
    pub advertise: String,
}

/// The content of `node.meta`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeMeta {
    /// The `gN` that is in use.
    pub generation: Generation,
    /// The node's identity.
    pub identity: NodeIdentity,
    /// The finished checkpoint.
    pub checkpoint: AppliedState,
    /// How far the data file may have been written.
    pub target: AppliedState,
    /// Frames up to this one may have been purged.
    pub purged: Option<LogId>,
    /// The size of a journal segment, in bytes; fixed for a directory.
    pub segment_bytes: u64,
}

fn put_log_id(out: &mut Vec<u8>, log_id: Option<LogId>) {
    out.put_u8(log_id.is_some().into());
    if let Some(log_id) = log_id {
        out.put_u64_le(log_id.term.0);
        out.put_u64_le(log_id.index.0);
    }
}

/// Encodes a state in the format of `node.meta`.
#[must_use]
pub fn encode_state(state: &AppliedState) -> Vec<u8> {
    let mut out = Vec::with_capacity(128);
    put_log_id(&mut out, state.log_id);
    out.put_u64_le(state.txn_id.0);
    out.put_u128_le(state.digest.0);
    out.put_u64_le(state.chain);
    out.put_u64_le(state.wall_time_micros);

    let membership_id = state.membership.as_ref().map(|(log_id, _)| *log_id);
    put_log_id(&mut out, membership_id);
    if let Some((_, bytes)) = &state.membership {
        assert!(
            bytes.len() <= MAX_MEMBERSHIP_BYTES,
            "a membership of {} bytes",
            bytes.len()
        );
        out.put_u32_le(u32::try_from(bytes.len()).expect("bounded"));
        out.put_slice(bytes);
    }
    out
}

/// The inverse of [`encode_state`].
pub fn decode_state(bytes: &[u8]) -> Result<AppliedState, &'static str> {
    read_all(bytes, read_state)
}

/// Runs `read` and checks that it consumes all of `bytes`.
fn read_all<T>(
    bytes: &[u8],
    read: fn(&mut FieldReader<'_>) -> Result<T, RecordError>,
) -> Result<T, &'static str> {
    let mut reader = FieldReader { bytes, at: 0 };
    let value = read(&mut reader).map_err(|error| error.what)?;
    reader.ensure_end().map_err(|error| error.what)?;
    Ok(value)
}

fn read_counter(reader: &mut FieldReader<'_>) -> Result<u64, RecordError> {
    let number = reader.u64()?;
    if number < NEVER_REACHED {
        Ok(number)
    } else {
        reader.fail("a term, an index or a txn id out of range")
    }
}

fn read_log_id(reader: &mut FieldReader<'_>) -> Result<Option<LogId>, RecordError> {
    match reader.u8()? {
        0 => Ok(None),
        1 => {
            let term = read_counter(reader)?;
            let index = read_counter(reader)?;
            Ok(Some(LogId::new(term, index)))
        }
        _ => reader.fail("a flag that is neither 0 nor 1"),
    }
}

fn read_state(reader: &mut FieldReader<'_>) -> Result<AppliedState, RecordError> {
    let log_id = read_log_id(reader)?;
    let txn_id = TxnId(read_counter(reader)?);
    let digest = Digest(reader.u128()?);
    let chain = reader.u64()?;
    let wall_time_micros = reader.u64()?;
    let mut membership = None;
    if let Some(log_id) = read_log_id(reader)? {
        let length = reader.u32()? as usize;
        membership = Some((log_id, Bytes::copy_from_slice(reader.take(length)?)));
    }
    Ok(AppliedState {
        log_id,
        txn_id,
        digest,
        chain,
        membership,
        wall_time_micros,
    })
}

impl NodeMeta {
    /// Encodes the payload of a slot.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(512);
        out.put_u32_le(FORMAT_VERSION);
        out.put_u32_le(0);
        out.put_u64_le(self.generation.0);
        out.put_u128_le(self.identity.cluster_id.0);
        out.put_u64_le(self.identity.raft_id.0);
        for text in [
            &self.identity.name,
            &self.identity.listen,
            &self.identity.advertise,
        ] {
            out.put_u16_le(u16::try_from(text.len()).expect("names and addresses are short"));
            out.put_slice(text.as_bytes());
        }

        out.extend(encode_state(&self.checkpoint));
        let target = AppliedState {
            membership: None,
            ..self.target.clone()
        };
        out.extend(encode_state(&target));
        put_log_id(&mut out, self.purged);
        out.put_u64_le(self.segment_bytes);
        out
    }

    /// Whether the payload of a slot has a format version that this program does not know.
    pub(crate) fn has_unknown_format(bytes: &[u8]) -> bool {
        let version = FieldReader { bytes, at: 0 }.u32();
        version.is_ok_and(|version| version != FORMAT_VERSION)
    }

    /// Decodes the payload of a slot.
    pub fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        read_all(bytes, |reader| {
            if reader.u32()? != FORMAT_VERSION {
                return reader.fail(
                    "a format version that this program does not know; use the program that wrote \
                     it",
                );
            }
            reader.take(4)?;
            let generation = Generation(reader.u64()?);
            let cluster_id = ClusterId(reader.u128()?);
            let raft_id = RaftId(reader.u64()?);
            let mut text = || reader.string("text that is not UTF-8");
            let identity = NodeIdentity {
                cluster_id,
                raft_id,
                name: text()?,
                listen: text()?,
                advertise: text()?,
            };
            let checkpoint = read_state(reader)?;
            let target = read_state(reader)?;
            let purged = read_log_id(reader)?;
            Ok(Self {
                generation,
                identity,
                checkpoint,
                target,
                purged,
                segment_bytes: reader.u64()?,
            })
        })
    }

    /// Whether a checkpoint was started and not finished.
    #[must_use]
    pub fn checkpoint_running(&self) -> bool {
        self.target.log_id != self.checkpoint.log_id
    }
}
