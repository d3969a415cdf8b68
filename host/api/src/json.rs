//! Reads users' JSON from responses, without the parser's limits on depth and on numbers.
//!
//! The parser counts the levels of a response together with those of a value in it, and stores numbers in 64 bits. A
//! `RawValue` avoids both, but serde cannot read one within a flattened struct or a tagged enum, which it parses into a
//! buffer first. Such types implement `Deserialize` by hand if they contain users' JSON.

use forebay_core::json::well_formed;
use serde::de::{Deserialize, DeserializeOwned, Deserializer, Error};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Number, Value};

/// Reads one object as two structs, each of which ignores the fields of the other.
pub(crate) fn flattened<'de, D, A, B>(deserializer: D) -> Result<(A, B), D::Error>
where
    D: Deserializer<'de>,
    A: DeserializeOwned,
    B: DeserializeOwned,
{
    let raw = Box::<RawValue>::deserialize(deserializer)?;
    let first = serde_json::from_str(raw.get()).map_err(D::Error::custom)?;
    let second = serde_json::from_str(raw.get()).map_err(D::Error::custom)?;
    Ok((first, second))
}

/// Reads a value with a parser of its own, so that the levels around it do not count towards its depth.
pub(crate) fn standalone<'de, D: Deserializer<'de>, T: DeserializeOwned>(deserializer: D) -> Result<T, D::Error> {
    let raw = Box::<RawValue>::deserialize(deserializer)?;
    serde_json::from_str(raw.get()).map_err(D::Error::custom)
}

/// Rewrites `json` on one line with sorted keys. If a [`Value`] cannot hold it exactly, only whitespace is removed.
pub(crate) fn normalize(json: &str) -> serde_json::Result<Box<RawValue>> {
    let mut compact = String::with_capacity(json.len());
    let mut outside_strings = String::new();
    let mut is_in_string = false;
    let mut is_escaped = false;
    for character in json.chars() {
        if character == '"' && !is_escaped {
            is_in_string = !is_in_string;
        }
        is_escaped = character == '\\' && !is_escaped;
        if is_in_string {
            compact.push(character);
        } else if !character.is_ascii_whitespace() {
            compact.push(character);
            outside_strings.push(character);
        }
    }
    let is_exact = outside_strings
        .split(['[', ']', '{', '}', ',', ':'])
        .filter(|token| token.starts_with(|first: char| first == '-' || first.is_ascii_digit()))
        .all(survives_parsing);
    if is_exact && let Ok(value) = serde_json::from_slice::<Value>(&well_formed(json.as_bytes())) {
        return to_raw_value(&value);
    }
    RawValue::from_string(compact)
}

/// Returns whether `number` keeps its digits when it is parsed and printed. An integer must also remain one.
fn survives_parsing(number: &str) -> bool {
    let Ok(parsed) = number.parse::<Number>() else { return false };
    let printed = parsed.to_string();
    if number.contains(['.', 'e', 'E']) {
        significant_digits(&printed) == significant_digits(number)
    } else {
        printed == number
    }
}

fn significant_digits(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or(number);
    mantissa.replace(['-', '.'], "").trim_matches('0').to_owned()
}
