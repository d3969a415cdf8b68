//! Runs [`forebay_fuzz::pack_files`] under libFuzzer.

#![no_main]

use forebay_fuzz::pack_files::TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input: &[u8]| {
    (TARGET.check)(input);
});
