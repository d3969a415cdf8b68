//! Runs [`forebay_fuzz::signatures`] under libFuzzer.

#![no_main]

use forebay_fuzz::signatures::TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input: &[u8]| {
    (TARGET.check)(input);
});
