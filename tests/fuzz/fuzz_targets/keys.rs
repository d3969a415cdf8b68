//! Runs [`forebay_fuzz::keys`] under libFuzzer.

#![no_main]

use forebay_fuzz::keys::TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input: &[u8]| {
    (TARGET.check)(input);
});
