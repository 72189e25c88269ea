//! The attribute `service`.
//!
//! A trait under `#[async_trait]` gives each method clauses such as `where 'life0: 'async_trait`.
//! Under such a clause, the compiler caches nothing that it has proved. So to show that a method's
//! future is `Send`, it walks through all types of a node again for each value in that future.
//!
//! The attribute moves each body to where no such clause holds. One method becomes three:
//!
//! | function | job |
//! | --- | --- |
//! | `async fn Kv_get_body` | the method as it was written |
//! | `fn Kv_get_boxed` | boxes that future, and so proves that it is `Send` |
//! | `fn get` | has the trait's signature, and only calls the second |

use proc_macro2::{Group, Span, TokenStream, TokenTree};
use quote::{ToTokens, format_ident, quote};
use syn::{Error, FnArg, Ident, ImplItem, ImplItemFn, ItemImpl, Lifetime, Path, Result};

use crate::boxing::{boxed_future, with_lifetimes};

pub fn expand(mut block: ItemImpl) -> Result<TokenStream> {
    let Some((service, _)) = block.trait_.clone() else {
        let message = "`service` belongs on the implementation of a trait";
        return Err(Error::new_spanned(&block.self_ty, message));
    };
    let mut associated_types = Vec::new();
    for item in &block.items {
        if let ImplItem::Type(associated) = item {
            associated_types.push(associated.ident.clone());
        }
    }

    let mut moved = TokenStream::new();
    for item in &mut block.items {
        if let ImplItem::Fn(method) = item
            && method.sig.asyncness.is_some()
        {
            let (inherent, of_trait) = split(method, &service)?;
            moved.extend(qualify(inherent, &service, &associated_types));
            *item = ImplItem::Verbatim(of_trait);
        }
    }

    let self_type = &block.self_ty;
    let (generics, _, where_clause) = block.generics.split_for_impl();
    Ok(quote! {
        #block

        #[allow(non_snake_case, clippy::unused_async)]
        impl #generics #self_type #where_clause { #moved }
    })
}

/// Returns the two inherent functions of an `async` method, and the function for the trait.
fn split(method: &ImplItemFn, service: &Path) -> Result<(TokenStream, TokenStream)> {
    let signature = &method.sig;
    if !signature.generics.params.is_empty() {
        let message = "`service` takes no generic method: use `#[tonic::async_trait]`";
        return Err(Error::new_spanned(&signature.generics, message));
    }
    let name = &signature.ident;
    let service_name = &service.segments.last().expect("a path has a name").ident;
    let body_name = format_ident!("{}_{}_body", service_name, name, span = name.span());
    let boxed_name = format_ident!("{}_{}_boxed", service_name, name);
    let mut body = method.clone();
    body.sig.ident = body_name.clone();

    // The trait has a lifetime for `self`, and one for each further reference.
    let call = Lifetime::new("'call", Span::call_site());
    let mut lifetimes = vec![Lifetime::new("'life0", Span::call_site())];
    let mut names = Vec::new();
    let mut types_of_trait = Vec::new();
    let mut types_of_boxed = Vec::new();
    for input in &signature.inputs {
        let FnArg::Typed(argument) = input else {
            continue;
        };
        names.push(format_ident!("argument_{}", names.len()));
        types_of_boxed.push(with_lifetimes(&argument.ty, || call.clone()));
        types_of_trait.push(with_lifetimes(&argument.ty, || {
            let next = Lifetime::new(&format!("'life{}", lifetimes.len()), Span::call_site());
            lifetimes.push(next.clone());
            next
        }));
    }
    let future = boxed_future(&signature.output, &call);

    let inherent = quote! {
        #body

        fn #boxed_name<#call>(&#call self, #(#names: #types_of_boxed),*) -> #future {
            ::std::boxed::Box::pin(self.#body_name(#(#names),*))
        }
    };
    let of_trait = quote! {
        fn #name<#(#lifetimes,)* #call>(&'life0 self, #(#names: #types_of_trait),*) -> #future
        where
            #(#lifetimes: #call,)*
            Self: #call,
        {
            self.#boxed_name(#(#names),*)
        }
    };
    Ok((inherent, of_trait))
}

/// Turns `Self::WatchStream` into `<Self as Watch>::WatchStream`, as code outside the trait needs it.
fn qualify(code: TokenStream, service: &Path, associated_types: &[Ident]) -> TokenStream {
    let tokens: Vec<TokenTree> = code.into_iter().collect();
    let mut qualified = TokenStream::new();
    for (place, token) in tokens.iter().enumerate() {
        match (token, tokens.get(place + 3)) {
            (TokenTree::Group(group), _) => {
                let inner = qualify(group.stream(), service, associated_types);
                let mut changed = Group::new(group.delimiter(), inner);
                changed.set_span(group.span());
                qualified.extend([TokenTree::Group(changed)]);
            }
            // Two colons stand between the two names.
            (TokenTree::Ident(first), Some(TokenTree::Ident(second)))
                if first == "Self" && associated_types.contains(second) =>
            {
                qualified.extend(quote!(<Self as #service>));
            }
            _ => token.to_tokens(&mut qualified),
        }
    }
    qualified
}
