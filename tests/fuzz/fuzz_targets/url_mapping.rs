//! Runs [`forebay_fuzz::url_mapping`] under libFuzzer.

#![no_main]

use forebay_fuzz::url_mapping::TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input: &[u8]| {
    (TARGET.check)(input);
});
