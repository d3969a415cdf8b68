//! Streaming evaluation of JSON pointers (RFC 6901).
//!
//! A single pass descends only along the pointers and builds no document tree. Numbers are returned as their source
//! text, so values such as `1e21` and 2^53 + 1 are not altered by float conversion.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

/// The body is not a single valid JSON document.
#[derive(Debug, PartialEq, Eq)]
pub struct NotJson;

/// Returns the string or number at each pointer, or `None` if the value is absent or has another type.
///
/// For duplicate object keys the last wins, as in the parsers that guests use. If all pointers are `None`, the document
/// is not parsed.
pub fn find<const N: usize>(document: &[u8], pointers: [Option<&str>; N]) -> Result<[Option<String>; N], NotJson> {
    let mut results = [const { None }; N];
    let targets: Vec<Target<'_>> = pointers
        .into_iter()
        .enumerate()
        .filter_map(|(slot, pointer)| pointer.map(|pointer| Target { slot, ..Target::new(pointer) }))
        .collect();
    if targets.is_empty() {
        return Ok(results);
    }
    let mut deserializer = serde_json::Deserializer::from_slice(strip_bom(document));
    Walk { targets: &targets, results: &mut results }
        .deserialize(&mut deserializer)
        .and_then(|()| deserializer.end())
        .map_err(|_| NotJson)?;
    Ok(results)
}

/// Returns the string, number or boolean at `pointer` in the start of a document, whatever follows that value.
pub fn find_in_prefix(prefix: &[u8], pointer: &str) -> Option<String> {
    // A number at the very end may have been cut short.
    let end = prefix.iter().rposition(|byte| !byte.is_ascii_digit())?;
    let mut results = [None];
    let targets = [Target { accepts_booleans: true, ..Target::new(pointer) }];
    let mut deserializer = serde_json::Deserializer::from_slice(strip_bom(&prefix[..=end]));
    // The walk fails where the prefix ends, and leaves what it has found.
    let _ = Walk { targets: &targets, results: &mut results }.deserialize(&mut deserializer);
    results[0].take()
}

/// Strips the UTF-8 byte order mark that some senders prepend.
pub fn strip_bom(document: &[u8]) -> &[u8] {
    const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
    document.strip_prefix(BYTE_ORDER_MARK).unwrap_or(document)
}

/// The unresolved suffix of a pointer. Empty once the target value is reached.
#[derive(Clone, Copy)]
pub struct Target<'pointer> {
    slot: usize,
    rest: &'pointer str,
    accepts_booleans: bool,
}

impl<'pointer> Target<'pointer> {
    /// Creates a target positioned at the document root.
    pub fn new(pointer: &'pointer str) -> Self {
        Self { slot: 0, rest: pointer, accepts_booleans: false }
    }

    /// Returns whether the pointer is fully resolved.
    pub fn is_resolved(self) -> bool {
        self.rest.is_empty()
    }

    /// Splits off the first reference token, without unescaping it.
    fn split(self) -> Option<(&'pointer str, Self)> {
        let tokens = self.rest.strip_prefix('/')?;
        let end = tokens.find('/').unwrap_or(tokens.len());
        Some((&tokens[..end], Self { rest: &tokens[end..], ..self }))
    }

    /// Advances into the object member `name`, or returns `None` if the next token does not match.
    pub fn enter_member(self, name: &str) -> Option<Self> {
        let (token, child) = self.split()?;
        // An escape takes two bytes. Testing the length first keeps a long token from being unescaped for each short key.
        let is_escaped = token.len() <= 2 * name.len() && token.contains('~');
        let matches = if is_escaped { token.replace("~1", "/").replace("~0", "~") == name } else { token == name };
        matches.then_some(child)
    }

    /// Advances into the array element at `position`. Tokens with a sign or leading zero never match.
    pub fn enter_element(self, position: usize) -> Option<Self> {
        let (token, child) = self.split()?;
        let canonical = token == "0" || !token.starts_with(['0', '+']);
        (canonical && token.parse() == Ok(position)).then_some(child)
    }
}

/// Visitor for one JSON value and the targets at or below it.
struct Walk<'walk, 'pointer> {
    targets: &'walk [Target<'pointer>],
    results: &'walk mut [Option<String>],
}

impl<'pointer> Walk<'_, 'pointer> {
    /// Returns the targets that `advance` moves into a child value, and clears their results.
    fn descend(&mut self, advance: impl Fn(Target<'pointer>) -> Option<Target<'pointer>>) -> Vec<Target<'pointer>> {
        let targets: Vec<_> = self.targets.iter().filter_map(|&target| advance(target)).collect();
        for target in &targets {
            // A duplicate key overrides the earlier member.
            self.results[target.slot] = None;
        }
        targets
    }

    /// Handles a value at which a target ends. Longer targets continue into it.
    fn capture(self, raw: &RawValue) -> serde_json::Result<()> {
        let text = raw.get();
        match text.as_bytes().first() {
            Some(b'"') => {
                let string: String = serde_json::from_str(text)?;
                self.set_result(&string);
            }
            Some(b'-' | b'0'..=b'9') => self.set_result(text),
            Some(b't' | b'f') if self.targets.iter().all(|target| target.accepts_booleans) => self.set_result(text),
            Some(b'{' | b'[') => {
                let nested: Vec<_> = self.targets.iter().copied().filter(|target| !target.rest.is_empty()).collect();
                if !nested.is_empty() {
                    let walk = Walk { targets: &nested, results: self.results };
                    walk.deserialize(&mut serde_json::Deserializer::from_str(text))?;
                }
            }
            Some(_) | None => {}
        }
        Ok(())
    }

    fn set_result(self, value: &str) {
        for target in self.targets.iter().filter(|target| target.rest.is_empty()) {
            self.results[target.slot] = Some(value.to_owned());
        }
    }
}

impl<'de> DeserializeSeed<'de> for Walk<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        if self.targets.iter().any(|target| target.rest.is_empty()) {
            let raw = <&RawValue as serde::Deserialize>::deserialize(deserializer)?;
            self.capture(raw).map_err(D::Error::custom)
        } else {
            deserializer.deserialize_any(self)
        }
    }
}

impl<'de> Visitor<'de> for Walk<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<(), A::Error> {
        while let Some(targets) = map.next_key_seed(Member { walk: &mut self })? {
            if targets.is_empty() {
                map.next_value::<IgnoredAny>()?;
            } else {
                map.next_value_seed(Walk { targets: &targets, results: self.results })?;
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut sequence: A) -> Result<(), A::Error> {
        for position in 0.. {
            let targets = self.descend(|target| target.enter_element(position));
            let has_element = if targets.is_empty() {
                sequence.next_element::<IgnoredAny>()?.is_some()
            } else {
                sequence.next_element_seed(Walk { targets: &targets, results: self.results })?.is_some()
            };
            if !has_element {
                break;
            }
        }
        Ok(())
    }

    // Scalars have no children, so the remaining targets match nothing.

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
}

/// Deserializes an object key into the targets that continue through that member.
struct Member<'member, 'walk, 'pointer> {
    walk: &'member mut Walk<'walk, 'pointer>,
}

impl<'de, 'pointer> DeserializeSeed<'de> for Member<'_, '_, 'pointer> {
    type Value = Vec<Target<'pointer>>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'pointer> Visitor<'_> for Member<'_, '_, 'pointer> {
    type Value = Vec<Target<'pointer>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object key")
    }

    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        Ok(self.walk.descend(|target| target.enter_member(name)))
    }
}

#[cfg(test)]
mod tests;
