//! Says what is wrong with the keys of a credential, and where.
//!
//! Invariant: no [`Fault`] holds a value, because any value could be a misplaced secret.

use std::fmt::Display;

use forebay_core::model::redact::quotable;
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{Deserialize, Deserializer, Error, Expected, IntoDeserializer, Unexpected, Visitor};
use serde_json::{Value, json};

use super::CredentialSpec;

/// Why keys are not a credential.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Fault {
    #[error("missing field `{0}`")]
    MissingKey(&'static str),
    #[error("unknown field `{key}`, expected one of `{known}`")]
    UnknownKey { key: String, known: String },
    #[error("{0}")]
    Invalid(String),
}

pub(super) fn parse(keys: &Value) -> Result<CredentialSpec, Fault> {
    CredentialSpec::deserialize(Json(keys))
}

impl Fault {
    /// Returns the message, preceded by the path to this fault in `keys`.
    ///
    /// Serde buffers a tagged enum, which hides the path from `serde_path_to_error`. So each part is tried alone.
    pub(super) fn explain(&self, keys: &Value) -> String {
        // A part that is tried alone lacks the other keys too.
        if matches!(self, Self::MissingKey(_)) {
            return self.to_string();
        }
        let fails = |mut part: Value| {
            part["type"] = keys["type"].clone();
            parse(&part).is_err_and(|other| other == *self)
        };
        if fails(json!({})) {
            return format!("type: {self}");
        }
        match locate(keys, &fails).strip_prefix('.') {
            Some(path) => format!("{path}: {self}"),
            None => self.to_string(),
        }
    }
}

/// Returns the path to the innermost part of `value` that `fails` alone, such as `.fields[1].kind`. The path ends
/// before a key that is not safe to quote.
fn locate(value: &Value, fails: &dyn Fn(Value) -> bool) -> String {
    let path = match value {
        Value::Object(members) if !fails(json!({})) => members.iter().find_map(|(key, member)| {
            let fails = |part: Value| fails(Value::Object([(key.clone(), part)].into_iter().collect()));
            (quotable(key) == *key && fails(member.clone())).then(|| format!(".{key}{}", locate(member, &fails)))
        }),
        Value::Array(items) if !fails(json!([])) => items.iter().enumerate().find_map(|(index, item)| {
            let fails = |part: Value| fails(Value::Array(vec![part]));
            fails(item.clone()).then(|| format!("[{index}]{}", locate(item, &fails)))
        }),
        _ => None,
    };
    path.unwrap_or_default()
}

impl Error for Fault {
    fn custom<T: Display>(message: T) -> Self {
        Self::Invalid(message.to_string())
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::Invalid(format!("invalid type: {}, expected {}", type_name(found), describe(expected)))
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::Invalid(format!("invalid value: {}, expected {}", type_name(found), describe(expected)))
    }

    fn unknown_variant(_: &str, known: &'static [&'static str]) -> Self {
        Self::Invalid(format!("unknown variant, expected one of `{}`", known.join("`, `")))
    }

    fn unknown_field(key: &str, known: &'static [&'static str]) -> Self {
        Self::UnknownKey { key: quotable(key), known: known.join("`, `") }
    }

    fn missing_field(key: &'static str) -> Self {
        Self::MissingKey(key)
    }
}

/// Puts `expected` in plain words. A credential's only integers are lifetimes, which must not be zero.
fn describe(expected: &dyn Expected) -> String {
    let text = expected.to_string();
    if text == "u32" { format!("a whole number from 1 to {}", u32::MAX) } else { text }
}

fn type_name(found: Unexpected<'_>) -> &'static str {
    match found {
        Unexpected::Unit => "null",
        Unexpected::Bool(_) => "boolean",
        Unexpected::Unsigned(_) | Unexpected::Signed(_) => "integer",
        Unexpected::Float(_) => "floating point",
        Unexpected::Str(_) => "string",
        Unexpected::Seq => "sequence",
        Unexpected::Map => "map",
        _ => "other",
    }
}

/// Feeds serde's buffer for a tagged enum, so that its errors are [`Fault`]s.
struct Json<'a>(&'a Value);

impl<'de> Deserializer<'de> for Json<'_> {
    type Error = Fault;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        match self.0 {
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(*value),
            Value::Number(number) => number.deserialize_any(visitor).map_err(Fault::custom),
            Value::String(text) => visitor.visit_str(text),
            Value::Array(items) => visitor.visit_seq(SeqDeserializer::<_, Fault>::new(items.iter().map(Json))),
            Value::Object(members) => {
                let members = members.iter().map(|(key, value)| (key.as_str(), Json(value)));
                visitor.visit_map(MapDeserializer::<_, Fault>::new(members))
            }
        }
    }

    /// Reads the tag. Serde would also accept the index of a variant.
    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        visitor.visit_str(self.0.as_str().ok_or_else(|| Fault::custom("invalid type, expected a string"))?)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct enum ignored_any
    }
}

impl<'de> IntoDeserializer<'de, Fault> for Json<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
