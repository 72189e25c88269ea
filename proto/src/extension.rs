//! Packs an [`Extension`] into an operation, and unpacks it.

use prost::Message;

use crate::v1::operation::Kind;
use crate::v1::read_check::Keys;
use crate::v1::{Extension, GetOperation, LayerOperation, Operation, ScanOperation, extension};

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

impl Operation {
    /// The extension that it holds, if that is well formed and this version knows it.
    #[must_use]
    pub fn extension(&self) -> Option<extension::Kind> {
        match &self.kind {
            Some(Kind::Layer(packed)) if packed.layer == EXTENSION_LAYER => {
                Extension::decode(packed.request.clone()).ok()?.kind
            }
            _ => None,
        }
    }

    /// For an extension, the ordinary operation that reads and writes the same keys. It has the
    /// same limits, and needs the same rights.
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
            },
            extension::Kind::Discard(delete) => Kind::Delete(delete),
            extension::Kind::DiscardRange(delete) => Kind::DeleteRange(delete),
            extension::Kind::PutExpiring(expiring) => Kind::Put(expiring.put?),
            extension::Kind::AddExpiring(expiring) => Kind::Add(expiring.add?),
            extension::Kind::GetLifetime(get) => Kind::Get(get),
        };
        Some(Operation { kind: Some(kind) })
    }
}
