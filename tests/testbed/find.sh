# shellcheck shell=bash
# Shared by the scripts whose tests start nodes. They source it before they change their directory.
testbed_sources="$(realpath "$(dirname "${BASH_SOURCE[0]}")")"

# Exports CALAMUS_TESTBED as an absolute path, and builds that program unless the variable names one already.
# Lets Python and mypy find the module `testbed`.
find_testbed() {
    if [ -z "${CALAMUS_TESTBED:-}" ]; then
        local target="${CARGO_TARGET_DIR:-$testbed_sources/../../target}"
        # The anchor gives the dependencies the features that they have in the program, so they are compiled already.
        cargo build --manifest-path "$testbed_sources/Cargo.toml" --target-dir "$target" \
            -p calamus-anchor -p calamus-testbed --bin calamus-testbed
        CALAMUS_TESTBED="$target/debug/calamus-testbed"
    fi
    CALAMUS_TESTBED="$(realpath -e "$CALAMUS_TESTBED")"
    export CALAMUS_TESTBED PYTHONPATH="$testbed_sources/callers" MYPYPATH="$testbed_sources/callers"
}
