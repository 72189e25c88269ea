//! The attribute `simulated` of `calamus-kernel`.

use proc_macro::TokenStream;
use quote::quote;
use syn::parse::Nothing;
use syn::{ItemFn, parse_macro_input};

/// Like `#[test]` or `#[tokio::test]`, but the test's threads, clocks and sockets are simulated.
#[proc_macro_attribute]
pub fn simulated(arguments: TokenStream, item: TokenStream) -> TokenStream {
    parse_macro_input!(arguments as Nothing);
    let mut function = parse_macro_input!(item as ItemFn);
    let attributes = std::mem::take(&mut function.attrs);
    let name = &function.sig.ident;
    let body = if function.sig.asyncness.is_some() {
        quote!(|| ::calamus_kernel::testing::block_on(#name()))
    } else {
        quote!(#name)
    };
    let test = quote! {
        #[test]
        #(#attributes)*
        fn #name() {
            #function
            let path = concat!(module_path!(), "::", stringify!(#name));
            ::calamus_kernel::testing::run(path, #body);
        }
    };
    test.into()
}
