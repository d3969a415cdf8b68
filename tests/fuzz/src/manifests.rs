//! Fuzzes the parser of a pack's manifest. The input is the text of a `pack.toml`.
//!
//! - An error names the file.
//! - The result does not depend on the layout of the TOML.
//! - An accepted manifest has the invariants that the host relies on, such as a signature that covers the body.
//! - The ticks of an accepted schedule enclose the current time, even while clocks change.

use std::collections::BTreeSet;
use std::path::Path;

use forebay_core::model::pack::{Manifest, Ordering};
use forebay_core::model::time::Timestamp;
use forebay_core::model::verification::{SignedPart, TimestampLocation, Verification};
use forebay_wasm::{PRESETS, latest_tick, next_tick, parse_manifest};

use crate::{NOW, Subject, manifest};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

/// Ten minutes after each of Europe's clock changes in 2026.
const CLOCK_CHANGES: [Timestamp; 2] =
    [Timestamp::from_millis(1_774_746_600_000), Timestamp::from_millis(1_792_890_600_000)];

fn check(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    let parsed = parse_manifest(&text).inspect_err(|error| assert!(error.0.contains("pack.toml"), "{error}")).ok();
    match text.parse::<toml::Table>() {
        Ok(table) => assert_eq!(parse_manifest(&table.to_string()).ok(), parsed, "the layout matters"),
        Err(error) => assert!(parsed.is_none(), "accepted invalid TOML: {error}"),
    }
    parsed.inspect(assert_invariants).is_some()
}

fn assert_invariants(manifest: &Manifest) {
    assert!(!manifest.version.contains(['/', '\\']) && !manifest.version.starts_with('.'), "unsafe in a file name");
    let mut names = BTreeSet::new();
    for route in &manifest.routes {
        assert!(names.insert(&route.path));
        assert!(route.ordering != Ordering::Source || route.source_key.is_some());
        assert!(route.ordering == Ordering::Source || route.signal.is_some() || manifest.state.is_none());
        if let Verification::Signature { scheme, .. } = &route.verification {
            if !scheme.signed.iter().any(SignedPart::covers_body) {
                assert!(scheme.signed.contains(&SignedPart::Timestamp), "an unsigned body's token never expires");
                assert!(route.app.is_none(), "the account is not signed");
            }
            if scheme.timestamp.as_ref().is_some_and(|rule| !matches!(rule.location, TimestampLocation::Pointer(_))) {
                assert!(scheme.signed.contains(&SignedPart::Timestamp), "the timestamp is not signed");
            }
        }
    }
    for schedule in &manifest.schedules {
        assert!(names.insert(&schedule.name));
        for now in CLOCK_CHANGES.into_iter().chain([NOW]) {
            assert!(latest_tick(&schedule.cadence, now).is_none_or(|tick| tick <= now), "early tick at {now:?}");
            if let Some(next) = next_tick(&schedule.cadence, now) {
                assert!(next > now, "the next tick after {now:?} is in the past");
                assert_eq!(latest_tick(&schedule.cadence, next), Some(next), "the tick after {now:?} never fires");
            }
        }
    }
    assert!(manifest.flows.iter().all(|flow| names.insert(flow)));
    assert!(manifest.connections.iter().flat_map(|flows| flows.names()).all(|flow| !names.contains(flow)));
    assert!(!names.is_empty() || !manifest.connections.is_empty());
}

/// Returns the packs' manifests, each preset spelled out, and some schedules.
fn seeds() -> Vec<Vec<u8>> {
    let list = |dir| Path::new(env!("CARGO_MANIFEST_DIR")).join(dir).read_dir().unwrap();
    let packs = list("../../guest-examples").chain(list("../packs"));
    let examples = packs.filter_map(|entry| std::fs::read_to_string(entry.ok()?.path().join("pack.toml")).ok());
    let presets = PRESETS.iter().map(|(_, text)| {
        let preset: toml::Table = text.parse().unwrap();
        let keys = preset["route"].as_table().unwrap().iter();
        manifest(&keys.fold("secret = 's'".to_owned(), |text, (key, value)| format!("{text}\n{key} = {value}")))
    });
    let schedules = ["30 2 * * *", "*/7 1-3 * * SUN", "0,45 2 L 3,10 0#4"].map(|cron| {
        format!("name='p'\nversion='1'\n[[schedules]]\nname='s'\ncron='{cron}'\ntime_zone='Europe/Berlin'")
    });
    let sorted: BTreeSet<_> = examples.chain(presets).chain(schedules).collect();
    sorted.into_iter().map(String::into_bytes).collect()
}
