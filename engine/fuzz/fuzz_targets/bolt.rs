#![no_main]

libfuzzer_sys::fuzz_target!(|input: calamus_engine_fuzz::bolt::Input| {
    calamus_engine_fuzz::bolt::run(&input)
});
