//! The call `txn`: guards, operations and their results.

use calamus_client::{Committed, Compare, Guard, Lease, Lock, Op, OpResult, Txn};
use serde_json::{Value, json};

use crate::layers;
use crate::replies::{latin1, optional_entry};
use crate::requests::Request;

pub fn build(call: &Request, lease: Option<&Lease>, lock: Option<&Lock>) -> Txn {
    let mut txn = Txn::new();
    for request in call.requests("when") {
        txn = txn.when(guard(&request, lock));
    }
    for request in call.requests("ops") {
        txn = txn.then(operation(&request, lease));
    }
    for request in call.requests("otherwise") {
        txn = txn.or_else(operation(&request, lease));
    }
    txn
}

pub fn reply(call: &Request, done: &Committed) -> Value {
    let ran = if done.guards_held { "ops" } else { "otherwise" };
    let result_of = |(index, op)| match done.result(index) {
        Some(plain) => Some(result(plain)),
        None => layers::result(&op, done, index),
    };
    let results = if done.results_dropped {
        Value::Null
    } else {
        call.requests(ran)
            .enumerate()
            .map_while(result_of)
            .collect()
    };
    json!({ "guards_held": done.guards_held, "results": results })
}

fn guard(request: &Request, lock: Option<&Lock>) -> Guard {
    let kind = request.text("guard");
    if kind == "lock" {
        return lock.expect("a lock is held").guard();
    }
    let tree = request.tree();
    let key = request.key();
    match kind {
        "exists" => Guard::exists(tree, key),
        "missing" => Guard::missing(tree, key),
        "value" => Guard::value(tree, key, request.value()),
        "has_value" => Guard::has_value(tree, key, request.value()),
        "lacks_value" => Guard::lacks_value(tree, key, request.value()),
        "version" => Guard::version(tree, key, Compare::Equal, request.decimal("version")),
        other => panic!("the protocol has no guard `{other}`"),
    }
}

fn operation(op: &Request, lease: Option<&Lease>) -> Op {
    let tree = op.tree();
    let ttl = op.duration("ttl_ms");
    match op.text("op") {
        "put" if op.flag("leased") => {
            let lease = lease.expect("a lease is held");
            Op::put_leased(tree, op.key(), op.value(), lease.id())
        }
        "put" => match ttl {
            Some(ttl) => Op::put_expiring(tree, op.key(), op.value(), ttl),
            None => Op::put(tree, op.key(), op.value()),
        },
        "add" => match ttl {
            Some(ttl) => Op::add_expiring(tree, op.key(), op.decimal("amount"), ttl),
            None => Op::add(tree, op.key(), op.decimal("amount")),
        },
        "delete" => Op::delete(tree, op.key()),
        "delete_range" => Op::delete_range(tree, op.range()),
        "get" => Op::get(tree, op.key()),
        "create_tree" => Op::create_tree(tree),
        "drop_tree" => Op::drop_tree(tree),
        "rename_tree" => Op::rename_tree(tree, op.text("new_name")),
        "add_value" => Op::add_value(tree, op.key(), op.value()),
        "remove_value" => Op::remove_value(tree, op.key(), op.value()),
        "get_values" => Op::get_values(tree, op.key(), .., None, false),
        _ => layers::operation(op),
    }
}

fn result(result: OpResult) -> Value {
    match result {
        OpResult::DeleteRange { deleted } => deleted.into(),
        OpResult::Add { value } => value.to_string().into(),
        OpResult::Get(found) => optional_entry(found),
        OpResult::ValuesChanged { count } => count.into(),
        OpResult::Values { found, .. } => found.values.iter().map(latin1).collect(),
        _ => Value::Null,
    }
}
