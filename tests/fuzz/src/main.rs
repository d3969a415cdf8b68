//! Runs the target that `FUZZ_TARGET` names under libFuzzer, after writing its seeds to the directory `FUZZ_CORPUS`.
//!
//! All targets share this binary, so that the host's crates are linked once. `tests/fuzz/run` starts it.

#![no_main]

use std::path::Path;
use std::sync::LazyLock;

use forebay_fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = std::env::var("FUZZ_TARGET").unwrap_or_default();
    TARGETS.iter().find(|target| target.name == name).unwrap_or_else(|| {
        eprintln!("set FUZZ_TARGET to one of: {}", TARGETS.map(|target| target.name).join(", "));
        std::process::exit(2)
    })
});

fn write_seeds() {
    let Some(corpus) = std::env::var_os("FUZZ_CORPUS") else { return };
    for (index, seed) in TARGET.seeds().enumerate() {
        std::fs::write(Path::new(&corpus).join(format!("seed-{index}")), seed).expect("failed to write a seed");
    }
}

libfuzzer_sys::fuzz_target!(init: write_seeds(), |input: &[u8]| TARGET.check(input));
