//! The parts of the signature of a function that returns a boxed future.

use proc_macro2::TokenStream;
use quote::{ToTokens, quote};
use syn::visit_mut::VisitMut;
use syn::{Lifetime, ParenthesizedGenericArguments, ReturnType, Type, TypeReference};

/// The boxed future of an `async fn` with this return type. It borrows for `lifetime`.
pub fn boxed_future(returned: &ReturnType, lifetime: &Lifetime) -> TokenStream {
    let output = match returned {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => output.to_token_stream(),
    };
    quote! {
        ::core::pin::Pin<::std::boxed::Box<
            dyn ::core::future::Future<Output = #output> + ::core::marker::Send + #lifetime
        >>
    }
}

/// Gives each lifetime that a type leaves out, or writes as `'_`, the name that `next` returns.
pub fn with_lifetimes(original: &Type, next: impl FnMut() -> Lifetime) -> Type {
    struct Namer<F>(F);

    impl<F: FnMut() -> Lifetime> VisitMut for Namer<F> {
        fn visit_type_reference_mut(&mut self, reference: &mut TypeReference) {
            reference.lifetime.get_or_insert_with(&mut self.0);
            self.visit_type_mut(&mut reference.elem);
        }

        /// The references of `Fn(&str)` belong to each of its calls.
        fn visit_parenthesized_generic_arguments_mut(
            &mut self,
            _: &mut ParenthesizedGenericArguments,
        ) {
        }

        fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
            if lifetime.ident == "_" {
                *lifetime = self.0();
            }
        }
    }

    let mut changed = original.clone();
    Namer(next).visit_type_mut(&mut changed);
    changed
}
