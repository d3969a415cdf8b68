//! Runs [`forebay_fuzz::urls`] under libFuzzer.

#![no_main]

use forebay_fuzz::urls::TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input: &[u8]| {
    (TARGET.check)(input);
});
