//! Streaming evaluation of JSON pointers (RFC 6901).
//!
//! A single pass descends only along the pointers and builds no document tree. Numbers are returned as their source
//! text, so values such as `1e21` and 2^53 + 1 are not altered by float conversion. Only [`find_keys`] rewrites
//! some of them, and does so exactly.

use std::borrow::Cow;
use std::fmt;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

/// The largest integer that no other integer is rounded to as a float.
const SAFE_INTEGER_MAX: u64 = (1 << 53) - 1;

/// The body is not a single valid JSON document.
#[derive(Debug, PartialEq, Eq)]
pub struct NotJson;

/// Returns the string or number at each pointer, or `None` if the value is absent or has another type.
///
/// For duplicate object keys the last wins, as in the parsers that guests use. If all pointers are `None`, the document
/// is not parsed. A string with half of a surrogate pair counts as absent.
///
/// # Errors
///
/// [`NotJson`] if the document is parsed and is not valid JSON.
pub fn find<const N: usize>(document: &[u8], pointers: [Option<&str>; N]) -> Result<[Option<String>; N], NotJson> {
    let mut values = [None; N];
    walk(document, &pointers, &mut values).map_err(|_| NotJson)?;
    Ok(values.map(|value| scalar(value?)))
}

/// Like [`find`], but returns `72` for `72.0` and `7.2e1` too, because a flow sees the same number.
///
/// # Errors
///
/// [`NotJson`] if the document is parsed and is not valid JSON.
pub fn find_keys<const N: usize>(document: &[u8], pointers: [Option<&str>; N]) -> Result<[Option<String>; N], NotJson> {
    let mut values = [None; N];
    walk(document, &pointers, &mut values).map_err(|_| NotJson)?;
    Ok(values.map(|value| value.and_then(|text| safe_integer(text).or_else(|| scalar(text)))))
}

/// Returns the plain digits of a JSON value, if it is exactly an integer within [`SAFE_INTEGER_MAX`] of zero.
///
/// A larger one that is written as a float may have been rounded to the ID of another object or account.
fn safe_integer(value: &str) -> Option<String> {
    let (sign, unsigned) = value.strip_prefix('-').map_or(("", value), |rest| ("-", rest));
    if !unsigned.starts_with(|first: char| first.is_ascii_digit()) {
        return None;
    }
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = [whole, fraction].concat();
    let significant = digits.trim_end_matches('0');
    if significant.is_empty() {
        return Some("0".to_owned());
    }
    // The value is `significant` times a power of ten. If that power is negative, the value has a fraction.
    let shift = i64::try_from(whole.len()).ok()? - i64::try_from(significant.len()).ok()?;
    let power = u32::try_from(exponent.parse::<i64>().ok()?.checked_add(shift)?).ok()?;
    let magnitude = significant.parse::<u64>().ok()?.checked_mul(10_u64.checked_pow(power)?)?;
    (magnitude <= SAFE_INTEGER_MAX).then(|| format!("{sign}{magnitude}"))
}

/// Returns the source text of the value at `pointer`, whatever its type, or `None` if there is none.
pub fn find_raw<'a>(document: &'a [u8], pointer: &str) -> Option<&'a str> {
    let mut values = [None];
    walk(document, &[Some(pointer)], &mut values).ok()?;
    values[0]
}

/// Returns the string, number or boolean at `pointer` in the start of a document, whatever follows that value.
pub fn find_in_prefix(prefix: &[u8], pointer: &str) -> Option<String> {
    // A number at the very end may have been cut short.
    let end = prefix.iter().rposition(|byte| !byte.is_ascii_digit())?;
    let mut values = [None];
    // The walk fails where the prefix ends, and leaves what it has found.
    let _ = walk(&prefix[..=end], &[Some(pointer)], &mut values);
    match values[0]? {
        boolean @ ("true" | "false") => Some(boolean.to_owned()),
        value => scalar(value),
    }
}

/// Stores the source text of the value at each pointer in the same slot of `values`.
fn walk<'a>(document: &'a [u8], pointers: &[Option<&str>], values: &mut [Option<&'a str>]) -> serde_json::Result<()> {
    let targets = pointers.iter().enumerate().filter_map(|(slot, pointer)| Some(Target { slot, rest: (*pointer)? }));
    let targets = Vec::from_iter(targets);
    if targets.is_empty() {
        return Ok(());
    }
    let mut deserializer = serde_json::Deserializer::from_slice(strip_bom(document));
    Walk { targets: &targets, values }.deserialize(&mut deserializer)?;
    deserializer.end()
}

/// Converts the source text of a string or a number. Returns `None` for other types, and for invalid Unicode.
fn scalar(value: &str) -> Option<String> {
    match value.as_bytes().first() {
        Some(b'"') => serde_json::from_str(value).ok(),
        Some(b'-' | b'0'..=b'9') => Some(value.to_owned()),
        _ => None,
    }
}

/// Strips the UTF-8 byte order mark that some senders prepend.
pub fn strip_bom(document: &[u8]) -> &[u8] {
    const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
    document.strip_prefix(BYTE_ORDER_MARK).unwrap_or(document)
}

/// The unresolved suffix of a pointer. Empty once the target value is reached.
#[derive(Clone, Copy)]
struct Target<'pointer> {
    slot: usize,
    rest: &'pointer str,
}

impl<'pointer> Target<'pointer> {
    /// Splits off the first reference token, without unescaping it.
    fn split(self) -> Option<(&'pointer str, Self)> {
        let tokens = self.rest.strip_prefix('/')?;
        let end = tokens.find('/').unwrap_or(tokens.len());
        Some((&tokens[..end], Self { rest: &tokens[end..], ..self }))
    }

    /// Advances into the object member `name`, or returns `None` if the next token does not match.
    fn enter_member(self, name: &str) -> Option<Self> {
        let (token, child) = self.split()?;
        // An escape takes two bytes. Testing the length first keeps a long token from being unescaped for each short key.
        let is_escaped = token.len() <= 2 * name.len() && token.contains('~');
        let matches = if is_escaped { token.replace("~1", "/").replace("~0", "~") == name } else { token == name };
        matches.then_some(child)
    }

    /// Advances into the array element at `position`. Tokens with a sign or leading zero never match.
    fn enter_element(self, position: usize) -> Option<Self> {
        let (token, child) = self.split()?;
        let canonical = token == "0" || !token.starts_with(['0', '+']);
        (canonical && token.parse() == Ok(position)).then_some(child)
    }
}

/// Visitor for one JSON value and the targets at or below it.
struct Walk<'walk, 'pointer, 'de> {
    targets: &'walk [Target<'pointer>],
    values: &'walk mut [Option<&'de str>],
}

/// An object key, which is copied only if it has escapes.
#[derive(Deserialize)]
struct Key<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'pointer> Walk<'_, 'pointer, '_> {
    /// Returns the targets that `advance` moves into a child value, and clears their values.
    fn descend(&mut self, advance: impl Fn(Target<'pointer>) -> Option<Target<'pointer>>) -> Vec<Target<'pointer>> {
        let targets: Vec<_> = self.targets.iter().filter_map(|&target| advance(target)).collect();
        for target in &targets {
            // A duplicate key overrides the earlier member.
            self.values[target.slot] = None;
        }
        targets
    }
}

impl<'de> DeserializeSeed<'de> for Walk<'_, '_, 'de> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        if !self.targets.iter().any(|target| target.rest.is_empty()) {
            return deserializer.deserialize_any(self);
        }
        let text = <&RawValue>::deserialize(deserializer)?.get();
        let mut longer = Vec::new();
        for &target in self.targets {
            if target.rest.is_empty() {
                self.values[target.slot] = Some(text);
            } else {
                longer.push(target);
            }
        }
        // Longer targets continue into the value at which others end.
        if longer.is_empty() || !text.starts_with(['{', '[']) {
            return Ok(());
        }
        let walk = Walk { targets: &longer, values: self.values };
        walk.deserialize(&mut serde_json::Deserializer::from_str(text)).map_err(D::Error::custom)
    }
}

impl<'de> Visitor<'de> for Walk<'_, '_, 'de> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<(), A::Error> {
        while let Some(raw) = map.next_key::<&RawValue>()? {
            let targets = match serde_json::from_str::<Key<'_>>(raw.get()) {
                Ok(Key(name)) => self.descend(|target| target.enter_member(&name)),
                // The name has half of a surrogate pair, which JSON allows and no pointer can have.
                Err(_) => Vec::new(),
            };
            if targets.is_empty() {
                map.next_value::<IgnoredAny>()?;
            } else {
                map.next_value_seed(Walk { targets: &targets, values: self.values })?;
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
                sequence.next_element_seed(Walk { targets: &targets, values: self.values })?.is_some()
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

#[cfg(test)]
mod tests;
