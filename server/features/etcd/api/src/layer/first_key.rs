//! Finds the first key of an encoded request, without the allocations of decoding it.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// The numbers of the fields on the way to a key.
const REQUEST_WRITE: u32 = 1;
const OPERATION_PUT: u32 = 2;
const OPERATION_TXN: u32 = 4;
const PUT_KEY: u32 = 1;
const TXN_COMPARE: u32 = 1;
const COMPARE_KEY: u32 = 3;

/// The key of a put, or of the first compare of a transaction.
pub(super) fn first_key(request: &[u8]) -> Option<&[u8]> {
    let operation = field(request, REQUEST_WRITE)?;
    if let Some(txn) = field(operation, OPERATION_TXN) {
        return field(field(txn, TXN_COMPARE)?, COMPARE_KEY);
    }
    field(field(operation, OPERATION_PUT)?, PUT_KEY)
}

/// The bytes of the first field with this number, if that holds bytes or a message.
fn field(mut message: &[u8], wanted: u32) -> Option<&[u8]> {
    while !message.is_empty() {
        let (number, wire_type) = decode_key(&mut message).ok()?;
        if number == wanted && wire_type == WireType::LengthDelimited {
            let length = decode_varint(&mut message).ok()?;
            return message.get(..usize::try_from(length).ok()?);
        }
        skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
    }
    None
}

#[cfg(test)]
mod tests {
    use calamus_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget};
    use calamus_proto::etcd::etcdserverpb::request_op::Request as Operation;
    use calamus_proto::etcd::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};
    use prost::Message;

    use super::*;
    use crate::layer::{Command, Request};

    fn encoded(operation: Operation) -> Vec<u8> {
        let request = Some(operation);
        Request::from(Command::Write(RequestOp { request })).encode_to_vec()
    }

    #[test]
    fn the_key_of_a_put_or_of_a_compare_is_found_and_a_cut_request_has_none() {
        let put = encoded(Operation::RequestPut(PutRequest {
            key: "wren".into(),
            value: "brown".into(),
            ..PutRequest::default()
        }));
        assert_eq!(first_key(&put), Some(&b"wren"[..]));

        let compare = |key: &'static str| Compare {
            result: CompareResult::Less.into(),
            target: CompareTarget::Mod.into(),
            key: key.into(),
            ..Compare::default()
        };
        let txn = encoded(Operation::RequestTxn(TxnRequest {
            compare: vec![compare("heron"), compare("swift")],
            ..TxnRequest::default()
        }));
        assert_eq!(first_key(&txn), Some(&b"heron"[..]));

        assert_eq!(first_key(&txn[..txn.len() / 2]), None);
        let renewal = Request::from(Command::Renew(7)).encode_to_vec();
        assert_eq!(first_key(&renewal), None);
    }
}
