//! Under construction.
use calamus_host::feature::Feature;
struct Empty;
impl Feature for Empty {}
/// Creates the feature.
pub fn feature() -> Box<dyn Feature> {
    Box::new(Empty)
}
