//! The defaults of the sizes on disk. A default is an upper limit, which the engine fits to the
//! disk. A size that was given is used as it is.

use calamus_engine::replica::Fitted;

use super::ServeConfig;

pub(super) const CHECKPOINT_MIB: u32 = 256;
pub(super) const RETENTION_MIB: u32 = 256;
pub(super) const RESERVE_MIB: u32 = 256;
pub(super) const SPACE_LOW_MIB: u32 = 128;
pub(super) const SPACE_HIGH_MIB: u32 = 512;

impl ServeConfig {
    /// The sizes that no flag, variable or file has set. A program that fills in the configuration
    /// itself sets a size by giving it another value than the default.
    pub fn fitted(&self) -> Fitted {
        let is_given = |name| {
            self.settings
                .iter()
                .any(|setting| setting.name == name && setting.source != "default")
        };
        let is_fitted = |name, value: u32, default: u32| value == default && !is_given(name);
        let mut fitted = Fitted::default();
        fitted.checkpoint = is_fitted("checkpoint_mib", self.checkpoint_mib, CHECKPOINT_MIB);
        fitted.retention = is_fitted("retention_mib", self.retention_mib, RETENTION_MIB);
        fitted.reserve = is_fitted("reserve_mib", self.reserve_mib, RESERVE_MIB);
        fitted.low = is_fitted("space_low_mib", self.space_low_mib, SPACE_LOW_MIB);
        fitted.high = is_fitted("space_high_mib", self.space_high_mib, SPACE_HIGH_MIB);
        fitted
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use crate::config::flags::{Variables, resolve};

    fn fitted(flags: &[&str]) -> [bool; 5] {
        let flags: Vec<OsString> = flags.iter().map(OsString::from).collect();
        let fitted = resolve(&crate::config::flags::of_host(), &flags, Variables::Ignore)
            .unwrap()
            .fitted();
        [
            fitted.checkpoint,
            fitted.retention,
            fitted.reserve,
            fitted.low,
            fitted.high,
        ]
    }

    #[test]
    fn a_given_size_is_not_fitted_even_if_it_equals_the_default() {
        assert_eq!(fitted(&[]), [true; 5]);
        assert_eq!(
            fitted(&["--reserve-mib=256", "--checkpoint-mib=256"]),
            [false, true, false, true, true]
        );
        let others = [
            "--retention-mib=1",
            "--space-low-mib=128",
            "--space-high-mib=512",
        ];
        assert_eq!(fitted(&others), [true, false, true, false, false]);
    }
}
