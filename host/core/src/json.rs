//! Checks JSON without building a tree, which can take ninety times the memory of its text.

use std::borrow::Cow;
use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

/// How many levels of arrays and objects [`check`] accepts. The parser has this limit built in.
pub const LEVELS_MAX: usize = 127;

const ESCAPE_BYTES: usize = r"\ud800".len();

/// Checks that [`well_formed`] makes `text` parsable as a [`serde_json::Value`].
///
/// Merely skipping over the value would accept more, such as very deep nesting and numbers that are out of range.
///
/// # Errors
///
/// The parser's error, if `text` is not JSON or exceeds those limits.
pub fn check(text: &[u8]) -> serde_json::Result<()> {
    serde_json::from_slice(&well_formed(text)).map(|Parsed| ())
}

/// Returns whether [`check`] has failed because of more than [`LEVELS_MAX`] levels. Only the error's text says so.
pub fn is_too_deep(error: &serde_json::Error) -> bool {
    error.to_string().starts_with("recursion limit exceeded")
}

/// Replaces each escape of an unpaired surrogate with that of U+FFFD.
///
/// JSON allows them, and JavaScript writes one for a string that was cut within an emoji. A Rust string cannot hold it.
pub fn well_formed(text: &[u8]) -> Cow<'_, [u8]> {
    let mut result = Cow::Borrowed(text);
    let mut position = 0;
    while let Some(distance) = text.iter().skip(position).position(|byte| *byte == b'\\') {
        position += distance;
        position += match (escaped_unit(text, position), escaped_unit(text, position + ESCAPE_BYTES)) {
            (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => 2 * ESCAPE_BYTES,
            (Some(0xd800..=0xdfff), _) => {
                result.to_mut()[position..][..ESCAPE_BYTES].copy_from_slice(br"\ufffd");
                ESCAPE_BYTES
            }
            // The escaped character may be another backslash.
            _ => 2,
        };
    }
    result
}

/// Returns the UTF-16 code unit of the `\uXXXX` escape at `position`, if there is one.
fn escaped_unit(text: &[u8], position: usize) -> Option<u16> {
    let digits = text.get(position..position + ESCAPE_BYTES)?.strip_prefix(br"\u")?;
    u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}

/// Any value that has been parsed in full, and dropped.
struct Parsed;

impl<'de> Deserialize<'de> for Parsed {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

impl<'de> Visitor<'de> for Parsed {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self, A::Error> {
        while map.next_entry::<Self, Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Self, A::Error> {
        while sequence.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unpaired_surrogates_are_replaced() {
        for (text, expected) in [
            (r#""ab\ud83d""#, r#""ab\ufffd""#),
            (r#"{"\uDE00\ud83d":"\ud83d\ud83d\ude00"}"#, r#"{"\ufffd\ufffd":"\ufffd\ud83d\ude00"}"#),
            (r#""\\ud83d \u00e9\\\ud83d\n""#, r#""\\ud83d \u00e9\\\ufffd\n""#),
        ] {
            assert_eq!(str::from_utf8(&well_formed(text.as_bytes())), Ok(expected));
            check(text.as_bytes()).unwrap();
        }
        assert!(check(br#""\ud83"#).is_err() && check(br#""\"#).is_err());
    }
}
