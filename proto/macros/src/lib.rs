//! Attributes that keep the build of `async` code short. `calamus-proto` exports them, and documents
//! their use.

mod boxing;
mod compiled_once;
mod service;

use proc_macro::TokenStream;
use syn::{Error, ImplItemFn, ItemImpl, parse_macro_input};

/// See `calamus_proto::service`.
#[proc_macro_attribute]
pub fn service(_: TokenStream, item: TokenStream) -> TokenStream {
    let block = parse_macro_input!(item as ItemImpl);
    let expanded = service::expand(block).unwrap_or_else(Error::into_compile_error);
    expanded.into()
}

/// See `calamus_proto::compiled_once`.
#[proc_macro_attribute]
pub fn compiled_once(_: TokenStream, item: TokenStream) -> TokenStream {
    let function = parse_macro_input!(item as ImplItemFn);
    let expanded = compiled_once::expand(function).unwrap_or_else(Error::into_compile_error);
    expanded.into()
}
