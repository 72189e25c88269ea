//! Finds the pages that a transaction will miss, without running it.
//!
//! Each operation on one key is tried alone and rolled back, so one miss hides no other. That also
//! reaches the pages of the tree's indexes. It leaves no trace, because a hook has no memory. A
//! layer has memory, so its requests do not run: it only reads ahead.

use calamus_engine::txn::Batch;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{LayerOperation, Operation, TxnRequest};

use super::{ResultBudget, holds, run_operation};
use crate::consensus::MANY_PAGES;
use crate::leader::layers::Hosted;
use crate::leader::sessions::layout::{SessionId, TREE};

/// A get of a larger value is probed only as far as its leaf.
const VALUE_BYTES: usize = 64 << 10;

/// Reads what the guards and both branches need. No transaction may be open.
pub(crate) fn probe(batch: &mut Batch, request: &TxnRequest, layers: &mut Hosted) {
    if let Some(session) = request.session {
        let id = SessionId(session.id);
        let _ = batch.get(TREE, &id.key());
        let _ = batch.get(TREE, &id.outcome_key(session.sequence));
    }
    for guard in &request.guards {
        let _ = holds(batch, guard);
    }
    for operation in request.operations.iter().chain(&request.otherwise) {
        probe_operation(batch, operation, layers);
    }
}

fn probe_operation(batch: &mut Batch, operation: &Operation, layers: &mut Hosted) {
    match &operation.kind {
        Some(
            Kind::Put(_)
            | Kind::Delete(_)
            | Kind::Get(_)
            | Kind::Add(_)
            | Kind::AddValue(_)
            | Kind::RemoveValue(_),
        ) => {
            let mut budget = ResultBudget::new(VALUE_BYTES);
            batch.begin_txn();
            let _ = run_operation(batch, operation, &mut budget, Some(layers));
            batch.read_freed_ahead(MANY_PAGES as usize);
            batch.rollback_txn();
            layers.end_txn(false);
        }
        Some(Kind::PutLeased(leased)) => {
            let kind = leased.put.clone().map(Kind::Put);
            probe_operation(batch, &Operation { kind }, layers);
        }
        Some(Kind::Layer(LayerOperation { layer, request })) => {
            let Some(extension) = operation.extension() else {
                return layers.read_ahead(batch, layer, request);
            };
            if let Some((layer, _)) = extension.layer_and_name() {
                layers.read_ahead(batch, layer, request);
            } else if let Some(plain) = operation.plain_form() {
                probe_operation(batch, &plain, layers);
            }
        }
        _ => {}
    }
}
