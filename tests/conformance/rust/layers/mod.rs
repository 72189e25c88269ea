//! The calls and operations of layers.

mod counters;
pub mod indexes;
pub mod series;

use calamus_client::{Client, Committed, Op};
use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::Value;

use crate::replies::Reply;
use crate::requests::Request;

/// Returns `None` for any other call. The type proves that an application can spawn these calls.
pub fn call<'a>(client: Option<&'a Client>, call: &'a Request) -> Option<BoxFuture<'a, Reply>> {
    let client = client?;
    let (layer, verb) = call.text("call").split_once('_')?;
    match layer {
        "index" => Some(indexes::call(client, verb, call).boxed()),
        "text" => Some(indexes::text_call(client, verb, call).boxed()),
        "counter" => Some(counters::call(client, verb, call).boxed()),
        "series" => Some(series::call(client, verb, call).boxed()),
        _ => None,
    }
}

pub fn operation(op: &Request) -> Op {
    match op.text("op") {
        "index_page" => Op::query_index(op.tree(), op.text("index"), indexes::query(op)),
        "text_search" => Op::search_text(op.tree(), op.text("index"), indexes::search(op)),
        "counter_add" => {
            Op::add_to_counter(op.collection(), op.text("counter"), op.decimal("amount"))
        }
        "counter_reset" => Op::reset_counter(op.collection(), op.text("counter")),
        "series_append" => Op::append_samples(op.collection(), series::samples(op)),
        other => panic!("the protocol has no operation `{other}`"),
    }
}

pub fn result(op: &Request, done: &Committed, index: usize) -> Option<Value> {
    Some(match op.text("op") {
        "index_page" => indexes::page(done.index_page(index)?),
        "text_search" => indexes::matches(done.text_matches(index)?),
        "counter_add" | "counter_reset" => done.counter_value(index)?.to_string().into(),
        "series_append" => done.appended(index)?.too_old.into(),
        _ => return None,
    })
}
