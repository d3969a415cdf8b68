//! Checks that the host can still log each line that the simulation looks for.
//!
//! `tests/chaos/src/simulation/probes.rs` lists these *probes* by their text, so rewording a log message would
//! otherwise disable a check silently.

use super::source::{assert_no_findings, production_files, root};

#[test]
fn probes_are_in_the_source() {
    let list = std::fs::read_to_string(root().join("tests/chaos/src/simulation/probes.rs")).expect("the list exists");
    let probes: Vec<_> = list.split('"').skip(1).step_by(2).collect();
    assert!(probes.len() > 1);
    let sources = production_files("host/");
    let is_logged = |probe: &&str| sources.iter().any(|file| file.production().contains(&format!("\"{probe}")));
    let missing = probes.into_iter().filter(|probe| !is_logged(probe)).map(str::to_owned);
    assert_no_findings(missing.collect(), "no message begins with these lines of the simulation's `probes`:");
}
