//! Runs [`forebay_fuzz::manifests`] under libFuzzer.

#![no_main]

use forebay_fuzz::manifests::TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input: &[u8]| {
    (TARGET.check)(input);
});
