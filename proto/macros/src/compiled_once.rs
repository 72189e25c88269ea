//! The attribute `compiled_once`.
//!
//! The compiler treats the body of an `async fn` as generic, and generates its code in each crate
//! that awaits it. A plain function that boxes the future ends that. One function becomes three:
//!
//! | function | job |
//! | --- | --- |
//! | `async fn read_body` | the function as it was written |
//! | `fn read_boxed` | boxes that future, and so has its code in this crate |
//! | `async fn read` | has the original signature, and only awaits the second |

use proc_macro2::{Span, TokenStream};
use quote::{ToTokens, format_ident, quote};
use syn::{
    Error, FnArg, ImplItemFn, Lifetime, Pat, ReceiverKind, Result, Type, Visibility, parse_quote,
};

use crate::boxing::{boxed_future, with_lifetimes};

pub fn expand(mut function: ImplItemFn) -> Result<TokenStream> {
    let signature = &function.sig;
    if signature.asyncness.is_none() || !signature.generics.params.is_empty() {
        let message = "`compiled_once` belongs on an `async fn` that is not generic";
        return Err(Error::new_spanned(signature, message));
    }
    let body_name = format_ident!("{}_body", signature.ident);
    let boxed_name = format_ident!("{}_boxed", signature.ident);
    let mut body = function.clone();
    body.attrs.retain(|given| !given.path().is_ident("doc"));
    body.vis = Visibility::Inherited;
    body.sig.ident = body_name.clone();

    let call = Lifetime::new("'call", Span::call_site());
    let mut names = Vec::new();
    let mut parameters = Vec::new();
    for input in &mut function.sig.inputs {
        let (name, its_type) = name_and_type(input)?;
        let borrowing = with_lifetimes(&its_type, || call.clone());
        parameters.push(quote!(#name: #borrowing));
        names.push(name);
    }

    let is_method = function.sig.receiver().is_some();
    let scope = if is_method { quote!(Self::) } else { quote!() };
    let future = boxed_future(&function.sig.output, &call);
    let added = quote! {
        #body

        #[inline(never)]
        #[allow(clippy::needless_arbitrary_self_type, clippy::needless_lifetimes)]
        fn #boxed_name<#call>(#(#parameters),*) -> #future {
            ::calamus_proto::pin_in_place(move || #scope #body_name(#(#names),*))
        }
    };
    // A boxed future is not `Sync`, and a caller may rely on that of the original.
    let boxed = quote!(#scope #boxed_name(#(#names),*));
    let awaited = quote!(::calamus_proto::SyncFuture::new(#boxed).await);
    if is_method {
        function.block = parse_quote!({ #awaited });
        return Ok(quote!(#function #added));
    }
    // The function may be in a module or in an `impl`. Nested functions are found in both.
    function.block = parse_quote!({ #added #awaited });
    Ok(quote!(#function))
}

/// Also removes the parameter's `mut`, which only the body needs.
fn name_and_type(input: &mut FnArg) -> Result<(TokenStream, Type)> {
    match input {
        FnArg::Receiver(receiver) => {
            receiver.mutability = None;
            let its_type = match &receiver.kind {
                ReceiverKind::Reference(_, _, mutability) => parse_quote!(&#mutability Self),
                ReceiverKind::Typed(_, written) => (**written).clone(),
                _ => parse_quote!(Self),
            };
            Ok((receiver.self_token.to_token_stream(), its_type))
        }
        FnArg::Typed(parameter) => {
            let Pat::Ident(binding) = &mut *parameter.pat else {
                let message = "`compiled_once` needs a name for each parameter";
                return Err(Error::new_spanned(&parameter.pat, message));
            };
            binding.mutability = None;
            Ok((binding.ident.to_token_stream(), (*parameter.ty).clone()))
        }
    }
}
