//! Value types and checks that the tables of a manifest share.

use std::fmt::{self, Display};
use std::marker::PhantomData;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

const POINTER_BYTES_MAX: usize = 1_024;

/// A violated constraint that the schema cannot express.
pub(super) struct Invalid {
    /// Path relative to the route, reader or manifest that is being checked.
    pub(super) key: &'static str,
    pub(super) reason: String,
}

pub(super) fn invalid<T>(key: &'static str, reason: impl Into<String>) -> Result<T, Invalid> {
    Err(Invalid { key, reason: reason.into() })
}

/// Fails with `reason` for the first of `keys` that is set. Each is a name, and whether the manifest sets it.
pub(super) fn forbid(keys: &[(&'static str, bool)], reason: &str) -> Result<(), Invalid> {
    for &(key, is_set) in keys {
        if is_set {
            return invalid(key, reason);
        }
    }
    Ok(())
}

/// Collects the entries of the array at `key`, rejecting duplicates.
pub(super) fn unique<T: PartialEq + Display>(
    key: &'static str,
    entries: impl IntoIterator<Item = T>,
) -> Result<Vec<T>, Invalid> {
    let mut seen = Vec::new();
    for entry in entries {
        if seen.contains(&entry) {
            return invalid(key, format!("contains `{entry}` twice"));
        }
        seen.push(entry);
    }
    Ok(seen)
}

/// Supplies a constant to `#[serde(default = "..")]`.
pub(super) fn default<const VALUE: u32>() -> u32 {
    VALUE
}

/// A string that is parsed with [`FromStr`].
#[derive(JsonSchema)]
#[schemars(with = "String", bound = "", description = "")]
pub(super) struct Parsed<T>(pub(super) T);

impl<'de, T: FromStr<Err: Display>> Deserialize<'de> for Parsed<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let parsed = String::deserialize(deserializer)?.parse();
        parsed.map(Self).map_err(|error| D::Error::custom(format_args!("is invalid: {error}")))
    }
}

/// A JSON pointer (RFC 6901), such as `/data/id`.
#[derive(Deserialize, JsonSchema)]
#[serde(try_from = "String")]
pub(super) struct Pointer(pub(super) String);

impl TryFrom<String> for Pointer {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let escapes_valid = text.split('~').skip(1).all(|rest| rest.starts_with(['0', '1']));
        if text.starts_with('/') && text.len() <= POINTER_BYTES_MAX && escapes_valid {
            Ok(Self(text))
        } else {
            Err("must be a JSON pointer such as `/data/id`, with `~0` for `~` and `~1` for `/` in a name")
        }
    }
}

/// A name or a table.
#[derive(JsonSchema)]
#[schemars(untagged)]
pub(super) enum NameOr<N, T> {
    Name(N),
    Table(T),
}

// `#[serde(untagged)]` would discard the path and the message of an error inside the table.
impl<'de, N: Deserialize<'de>, T: Deserialize<'de>> Deserialize<'de> for NameOr<N, T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NameOrVisitor(PhantomData))
    }
}

struct NameOrVisitor<N, T>(PhantomData<(N, T)>);

impl<'de, N: Deserialize<'de>, T: Deserialize<'de>> Visitor<'de> for NameOrVisitor<N, T> {
    type Value = NameOr<N, T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string or a table")
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<Self::Value, E> {
        N::deserialize(StrDeserializer::new(name)).map(NameOr::Name)
    }

    fn visit_map<A: MapAccess<'de>>(self, table: A) -> Result<Self::Value, A::Error> {
        T::deserialize(MapAccessDeserializer::new(table)).map(NameOr::Table)
    }
}
