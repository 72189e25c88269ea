//! Packs an [`Extension`] into an operation, and unpacks it.

use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};

use crate::v1::operation::Kind;
use crate::v1::read_check::Keys;
use crate::v1::{
    Add, CounterAdd, CounterName, CreateTree, Extension, GetOperation, LayerOperation, Operation,
    ScanOperation, extension,
};

/// The `layer` of an operation that holds an [`Extension`]. No layer's name has a dot.
pub const EXTENSION_LAYER: &str = "calamus.v1";

impl From<extension::Kind> for Kind {
    fn from(kind: extension::Kind) -> Kind {
        let request = Extension { kind: Some(kind) }.encode_to_vec();
        Kind::Layer(LayerOperation {
            layer: EXTENSION_LAYER.to_owned(),
            request: request.into(),
        })
    }
}

impl extension::Kind {
    /// For the operation of a layer: the name of that layer, and that of the operation.
    #[must_use]
    pub fn layer_and_name(&self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::QueryIndex(_) => Some(("index", "query_index")),
            Self::SearchText(_) => Some(("text", "search_text")),
            Self::AddToCounter(_) => Some(("counters", "add_to_counter")),
            Self::ResetCounter(_) => Some(("counters", "reset_counter")),
            Self::AppendSamples(_) => Some(("series", "append_samples")),
            _ => None,
        }
    }
}

impl Operation {
    /// The extension that it holds, if that is well formed and this version knows it.
    #[must_use]
    pub fn extension(&self) -> Option<extension::Kind> {
        match &self.kind {
            Some(Kind::Layer(packed)) if packed.layer == EXTENSION_LAYER => {
                if !is_one_field(&packed.request) {
                    return None;
                }
                Extension::decode(packed.request.clone()).ok()?.kind
            }
            _ => None,
        }
    }

    /// For an extension, the ordinary operation that reads and writes the same keys. It has the
    /// same limits, and needs the same rights. A collection counts as a tree.
    #[must_use]
    pub fn plain_form(&self) -> Option<Operation> {
        let kind = match self.extension()? {
            extension::Kind::Unchanged(check) => match check.keys? {
                Keys::Key(key) => Kind::Get(GetOperation {
                    tree: check.tree,
                    key,
                }),
                Keys::Range(range) => Kind::Scan(ScanOperation {
                    tree: check.tree,
                    range: Some(range),
                    ..ScanOperation::default()
                }),
                Keys::Query(query) => read_all(query.tree),
                Keys::Search(query) => read_all(query.tree),
            },
            extension::Kind::Discard(delete) => Kind::Delete(delete),
            extension::Kind::DiscardRange(delete) => Kind::DeleteRange(delete),
            extension::Kind::PutExpiring(expiring) => Kind::Put(expiring.put?),
            extension::Kind::AddExpiring(expiring) => Kind::Add(expiring.add?),
            extension::Kind::GetLifetime(get) => Kind::Get(get),
            extension::Kind::QueryIndex(query) => read_all(query.tree),
            extension::Kind::SearchText(query) => read_all(query.tree),
            extension::Kind::AddToCounter(CounterAdd {
                collection, name, ..
            })
            | extension::Kind::ResetCounter(CounterName { collection, name }) => Kind::Add(Add {
                tree: collection,
                key: name.into(),
                amount: 0,
            }),
            extension::Kind::AppendSamples(append) => Kind::CreateTree(CreateTree {
                tree: append.collection,
            }),
        };
        Some(Operation { kind: Some(kind) })
    }
}

fn read_all(tree: String) -> Kind {
    Kind::Scan(ScanOperation {
        tree,
        ..ScanOperation::default()
    })
}

/// The last field of a `oneof` wins, but only if the decoder knows it. So a second field could pass
/// one node's check of rights unseen, and then run on a newer leader, or as the chore of a layer.
fn is_one_field(mut message: &[u8]) -> bool {
    let Ok((_, WireType::LengthDelimited)) = decode_key(&mut message) else {
        return false;
    };
    decode_varint(&mut message).is_ok_and(|length| length == message.len() as u64)
}
