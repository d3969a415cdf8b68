//! Reads request bodies as their schemas describe them, where serde's derives differ. Errors name the key.

use std::fmt;
use std::marker::PhantomData;
use std::ops::BitOr;

use forebay_core::model::redact::quotable;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Deserialize, DeserializeOwned, Deserializer, Error, IgnoredAny, MapAccess, Visitor};
use serde_json::{Number, Value};

/// Parses a JSON request body.
///
/// # Errors
///
/// Fails unless `json` is a `T`. The error names the key whose value is wrong, if that is safe to quote. It may quote
/// the value.
pub fn parse_request<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let value = serde_path_to_error::deserialize(&mut deserializer).map_err(|error| explain(json, &error))?;
    deserializer.end()?;
    Ok(value)
}

fn explain(json: &[u8], error: &serde_path_to_error::Error<serde_json::Error>) -> serde_json::Error {
    let mut reason = error.inner().to_string();
    // `serde_json` reports a value of the wrong type for an enum as this syntax error.
    if let Some(position) = reason.strip_prefix("expected value")
        && serde_json::from_slice::<IgnoredAny>(json).is_ok()
    {
        reason = format!("expected a string{position}");
    }
    let path = error.path();
    let is_known = path.iter().any(|segment| !matches!(segment, serde_path_to_error::Segment::Unknown));
    if is_known && path.iter().map(ToString::to_string).all(|key| quotable(&key) == key) {
        reason = format!("{path}: {reason}");
    }
    serde_json::Error::custom(reason)
}

/// Replaces numbers like `5.0`, which are integers in JSON Schema but not in serde. Returns whether there were any.
pub fn convert_whole_floats(value: &mut Value) -> bool {
    match value {
        Value::Object(fields) => fields.values_mut().map(convert_whole_floats).fold(false, BitOr::bitor),
        Value::Array(items) => items.iter_mut().map(convert_whole_floats).fold(false, BitOr::bitor),
        Value::Number(number) if number.is_f64() => {
            let is_whole = |float: &f64| float.fract() == 0.0 && (i64::MIN as f64..u64::MAX as f64).contains(float);
            let Some(float) = number.as_f64().filter(is_whole) else { return false };
            *number = if float < 0.0 { (float as i64).into() } else { (float as u64).into() };
            true
        }
        _ => false,
    }
}

/// Also accepts `5.0`. A request whose JSON values are kept as written cannot be converted as a whole.
pub(crate) fn whole_number<'de, D: Deserializer<'de>, T: DeserializeOwned>(deserializer: D) -> Result<T, D::Error> {
    let mut value = Value::from(Option::<Number>::deserialize(deserializer)?);
    convert_whole_floats(&mut value);
    serde_json::from_value(value).map_err(D::Error::custom)
}

/// Reads an optional struct as an [`Object`].
pub(crate) fn object<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    Ok(Option::<Object<T>>::deserialize(deserializer)?.map(|object| object.0))
}

/// Reads each struct of a list as an [`Object`].
pub(crate) fn objects<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    Ok(Vec::<Object<T>>::deserialize(deserializer)?.into_iter().map(|object| object.0).collect())
}

/// A struct that must be written as an object. Serde would also accept an array of its fields' values.
struct Object<T>(T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ObjectVisitor::<T>(PhantomData)).map(Self)
    }
}

struct ObjectVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ObjectVisitor<T> {
    type Value = T;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<T, A::Error> {
        T::deserialize(MapAccessDeserializer::new(map))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn whole_floats_are_converted_at_any_depth() {
        let mut value = json!({"rules": [{"wait_ms": 5000.0}, [-1.0, 0.5]]});
        assert!(convert_whole_floats(&mut value));
        assert_eq!(value.to_string(), r#"{"rules":[{"wait_ms":5000},[-1,0.5]]}"#);
        assert!(!convert_whole_floats(&mut value));
    }
}
