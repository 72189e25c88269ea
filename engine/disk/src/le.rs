//! Little-endian integers at fixed offsets, as all file formats store them.
//!
//! These functions panic if the slice is too short. A parser checks the length of its input first.

/// The `N` bytes at `offset`.
#[inline]
#[must_use]
pub fn array_at<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    bytes[offset..offset + N]
        .try_into()
        .expect("the range has N bytes")
}

macro_rules! readers {
    ($($name:ident -> $integer:ty),*) => {$(
        #[doc = concat!("The little-endian `", stringify!($integer), "` at `offset`.")]
        #[inline]
        #[must_use]
        pub fn $name(bytes: &[u8], offset: usize) -> $integer {
            <$integer>::from_le_bytes(array_at(bytes, offset))
        }
    )*};
}

readers!(u16_at -> u16, u32_at -> u32, u64_at -> u64, u128_at -> u128);
