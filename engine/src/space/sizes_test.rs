use super::sizes::{Sizes, Usage};
use super::{Fitted, SpaceOptions};

const MIB: u64 = 1 << 20;
const LIMITS: SpaceOptions = SpaceOptions {
    reserve_bytes: 256 * MIB,
    low_bytes: 128 * MIB,
    high_bytes: 512 * MIB,
};
const ALL: Fitted = Fitted {
    checkpoint: true,
    retention: true,
    reserve: true,
    low: true,
    high: true,
};
const NONE: Fitted = Fitted {
    checkpoint: false,
    retention: false,
    reserve: false,
    low: false,
    high: false,
};

fn fit(fitted: Fitted, usage: Usage) -> Sizes {
    Sizes::configured(LIMITS, 256 * MIB, 256 * MIB).fit(fitted, usage)
}

#[test]
fn a_used_node_on_a_large_disk_has_the_configured_sizes() {
    for free in [16 << 30, u64::MAX] {
        let sizes = fit(
            ALL,
            Usage {
                free,
                reserve: 0,
                journal: 128 * MIB,
                data: MIB,
            },
        );
        assert_eq!(
            (sizes.space, sizes.checkpoint_bytes, sizes.retention_bytes),
            (LIMITS, 256 * MIB, 256 * MIB)
        );
        assert!(
            sizes.segment_bytes >= 64 * MIB && sizes.ordinary_frame_bytes >= 16 * MIB,
            "{sizes:?}"
        );
        assert_eq!(sizes.margin_bytes, 0, "writers never wait");
    }
}

#[test]
fn the_reserve_grows_with_the_node_and_covers_its_journal() {
    let reserve = |journal| {
        fit(
            ALL,
            Usage {
                free: 1 << 40,
                journal,
                ..Usage::default()
            },
        )
        .space
        .reserve_bytes
    };
    assert_eq!(
        [6, 14, 62, 600].map(|mib| reserve(mib * MIB) / MIB),
        [16, 32, 128, 256]
    );
}

#[test]
fn the_journal_yields_to_the_data() {
    for capacity in [64, 200, 1_000, 4_000].map(|mib| mib * MIB) {
        for data in [0, capacity / 2, capacity / 3 * 2] {
            let sizes = fit(
                ALL,
                Usage {
                    free: capacity - data,
                    data,
                    ..Usage::default()
                },
            );
            let journal =
                sizes.retention_bytes + 4 * sizes.checkpoint_bytes + 6 * sizes.segment_bytes;
            let marks = sizes.space.reserve_bytes + sizes.space.high_bytes;
            assert!(
                data + journal + marks <= capacity,
                "{data} of {capacity}: {sizes:?}"
            );
        }
    }
}

#[test]
fn the_reserve_stays_when_another_program_fills_the_disk() {
    let sizes = fit(
        ALL,
        Usage {
            free: 0,
            reserve: 256 * MIB,
            journal: 200 * MIB,
            data: 10 * MIB,
        },
    );
    assert_eq!(sizes.space.reserve_bytes, 256 * MIB);
}

#[test]
fn sizes_that_are_not_fitted_stay() {
    let small = Usage {
        free: 200 * MIB,
        ..Usage::default()
    };
    let sizes = fit(NONE, small);
    assert_eq!(
        (sizes.space, sizes.checkpoint_bytes, sizes.retention_bytes),
        (LIMITS, 256 * MIB, 256 * MIB)
    );
    let space = fit(Fitted { low: false, ..ALL }, small).space;
    assert_eq!(
        (space.low_bytes, space.high_bytes),
        (128 * MIB, 128 * MIB),
        "the high mark is never the lower one"
    );
}
