//! Tells a pack's author which writes a host would hold after an unknown outcome, and how to declare them safe.
//!
//! The operator's destination is not known here. It is taken to have the preset that `pack install` suggests for it.

use std::collections::BTreeSet;

use forebay_core::model::destination::HttpTarget;
use forebay_core::model::idempotence::Repetition;
use forebay_core::model::pack::{DeclaredDestination, Manifest};
use forebay_core::model::step::StepCall;
use forebay_core::model::url;
use forebay_tenants::ApiPreset;
use http::Uri;

/// Number of different writes that are named.
const NOTES_MAX: usize = 50;
/// A segment of a path that is no number needs this length and this many digits to be taken for an ID. Names have
/// digits too, as in `oauth2` or `form1099`.
const ID_BYTES_MIN: usize = 16;
const ID_DIGITS_MIN: usize = 4;

/// The notes about the writes that have been seen.
#[derive(Debug, Default)]
pub struct HeldWrites(BTreeSet<String>);

impl HeldWrites {
    /// Takes note of a request, and returns the note if it is a new kind of write that would be held.
    pub fn observe(&mut self, manifest: &Manifest, destination: &str, call: &StepCall, body: &[u8]) -> Option<String> {
        let is_held = !call.tag.report_uncertain && repetition(manifest, destination, call, body) == Repetition::Unsafe;
        if !is_held || self.0.len() >= NOTES_MAX {
            return None;
        }
        let note = describe(destination, call);
        self.0.insert(note.clone()).then_some(note)
    }

    /// Returns the notes in alphabetical order.
    pub fn notes(&self) -> Vec<String> {
        self.0.iter().cloned().collect()
    }
}

/// Returns what a host would decide about a request, by the manifest and the preset.
pub(crate) fn repetition(manifest: &Manifest, destination: &str, call: &StepCall, body: &[u8]) -> Repetition {
    let declared = manifest.destinations.iter().find(|declared| declared.name.as_str() == destination);
    // A database keeps receipts of its writes, and a request without a destination is never sent.
    let Some(declared) = declared.filter(|declared| declared.statements.is_empty()) else { return Repetition::Safe };
    if declared.is_idempotent(&call.method, &call.path, body) {
        return Repetition::Safe;
    }
    let target = assumed_target(declared);
    target.repetition(call, body, &target.url)
}

fn assumed_target(declared: &DeclaredDestination) -> HttpTarget {
    let mut idempotence = ApiPreset::suggest(declared).map(ApiPreset::idempotence).unwrap_or_default();
    idempotence.key_lifetime = idempotence.key_lifetime.or(declared.idempotence.key_lifetime);
    let url = declared.url.clone().unwrap_or_else(|| Uri::from_static("https://destination.invalid"));
    HttpTarget { idempotence, ..HttpTarget::new(url) }
}

fn describe(destination: &str, StepCall { method, path, .. }: &StepCall) -> String {
    let path = path.split_once('?').map_or(path.as_str(), |(path, _)| path);
    let (target, remedy) = if url::is_absolute(path) {
        (url::split_origin(path).0.to_owned(), "give the request the option `idempotent`".to_owned())
    } else {
        let pattern = to_pattern(path);
        let remedy = format!("add `idempotent = [\"{method} {pattern}\"]` to that destination in pack.toml");
        (pattern, remedy)
    };
    format!("{method} {target} to `{destination}` is held if its outcome is unknown. If a repeat is harmless, {remedy}")
}

/// Replaces the IDs in a path with `*`. The first segment always stays, since `/*` would match unrelated endpoints.
fn to_pattern(path: &str) -> String {
    let segments = path.split('/').filter(|segment| !segment.is_empty()).enumerate();
    let segments = segments.map(|(index, segment)| if index > 0 && is_id(segment) { "*" } else { segment });
    format!("/{}", Vec::from_iter(segments).join("/"))
}

fn is_id(segment: &str) -> bool {
    let digits = segment.bytes().filter(u8::is_ascii_digit).count();
    // Other punctuation can set off an action, as in `7:cancel`.
    let is_one_word = segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    digits == segment.len() || is_one_word && segment.len() >= ID_BYTES_MIN && digits >= ID_DIGITS_MIN
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    fn notes(destinations: &str, requests: &[(&str, &str)]) -> Vec<String> {
        let text = format!("name = 'a'\nversion = '1.0.0'\nflows = ['a']\ndestinations = {destinations}");
        let manifest = forebay_wasm::parse_manifest(&text).unwrap();
        let mut held = HeldWrites::default();
        for (destination, path) in requests {
            let call = StepCall { method: Method::POST, path: (*path).to_owned(), ..StepCall::default() };
            held.observe(&manifest, destination, &call, b"");
        }
        held.notes()
    }

    #[test]
    fn each_kind_of_write_is_named_once_with_the_line_that_declares_it_safe() {
        let requests = [("shop", "/v1/orders/7/notes?a=1"), ("shop", "/v1/orders/ord_3MtwBw28a3tqPa/notes")];
        let [note] = &notes("['shop']", &requests)[..] else { panic!("expected one note") };
        let line = note.split('`').nth(3).unwrap();
        assert_eq!(line, r#"idempotent = ["POST /v1/orders/*/notes"]"#);
        assert_eq!(notes(&format!("[{{ name = 'shop', {line} }}]"), &requests), [""; 0]);
        assert_eq!(notes("[{ name = 'shop', idempotency_key_hours = 24 }]", &requests), [""; 0]);
    }

    #[test]
    fn pattern_keeps_whatever_may_name_the_endpoint() {
        for path in ["/once11", "/7", "/api/oauth2", "/tax/form1099", "/v1beta1/jobs/1234567890123456:cancel"] {
            assert_eq!(to_pattern(path), path);
        }
        assert_eq!(to_pattern("/2/pages/0192f000-0000-7000-8000-00000000000a/7"), "/2/pages/*/*");
    }

    #[test]
    fn write_that_a_preset_declares_safe_is_not_named() {
        let requests = [("pay", "/v1/refunds"), ("slack", "/users.list"), ("slack", "/chat.postMessage")];
        let notes = notes("[{ name = 'pay', url = 'https://api.stripe.com' }, 'slack']", &requests);
        assert!(matches!(&notes[..], [note] if note.starts_with("POST /chat.postMessage ")), "{notes:?}");
    }
}
