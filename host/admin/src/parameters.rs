//! Extractors for path and query parameters. Unknown, duplicate and malformed parameters are rejected with an error
//! that names them.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use axum::extract::rejection::BytesRejection;
use axum::extract::{FromRequestParts, Path, Query};
use bytes::Bytes;
use forebay_core::model::time::Timestamp;
use forebay_store::PageRequest;
use http::request::Parts;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::error::ApiError;

/// Page size when `limit` is omitted.
pub(super) const PAGE_ROWS_DEFAULT: u32 = 100;
/// Maximum page size.
pub(super) const PAGE_ROWS_MAX: u32 = 1_000;

/// Query parameters that the handler has not consumed yet.
pub(super) struct Parameters(BTreeMap<String, String>);

impl<S: Send + Sync> FromRequestParts<S> for Parameters {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, ApiError> {
        let pairs = Query::<Vec<(String, String)>>::try_from_uri(&parts.uri).map_err(|_| {
            ApiError::Invalid("malformed query string: expected `name=value` pairs separated by `&`".to_owned())
        })?;
        let mut parameters = BTreeMap::new();
        for (name, value) in pairs.0 {
            if parameters.insert(name.clone(), value).is_some() {
                return Err(ApiError::Invalid(format!("duplicate parameter `{name}`")));
            }
        }
        Ok(Self(parameters))
    }
}

impl Parameters {
    /// Removes a parameter and parses it with [`FromStr`].
    pub(super) fn take<T>(&mut self, name: &str) -> Result<Option<T>, ApiError>
    where
        T: FromStr,
        T::Err: Display,
    {
        self.take_with(name, |text| text.parse().map_err(|error: T::Err| error.to_string()))
    }

    /// Like [`Self::take`], but the parameter must be present.
    pub(super) fn require<T: FromStr<Err: Display>>(&mut self, name: &str) -> Result<T, ApiError> {
        self.take(name)?.ok_or_else(|| ApiError::Invalid(format!("missing parameter `{name}`")))
    }

    /// Removes a parameter whose value must name one of `variants`.
    pub(super) fn take_enum<T: Copy>(
        &mut self,
        name: &str,
        variants: &[T],
        as_str: fn(T) -> &'static str,
    ) -> Result<Option<T>, ApiError> {
        self.take_with(name, |text| {
            variants.iter().copied().find(|value| as_str(*value) == text).ok_or_else(|| {
                let names: Vec<&str> = variants.iter().map(|value| as_str(*value)).collect();
                format!("must be one of {}", names.join(", "))
            })
        })
    }

    /// Removes and parses the `since` and `until` parameters.
    pub(super) fn take_time_range(&mut self) -> Result<(Option<Timestamp>, Option<Timestamp>), ApiError> {
        let mut take = |name: &str| match self.0.remove(name).map(|text| text.parse::<jiff::Timestamp>()).transpose() {
            Ok(time) => Ok(time.map(|time| Timestamp::from_millis(time.as_millisecond()))),
            // RFC 3339 allows times that are out of range, so the schema is not the whole rule.
            Err(_) => Err(ApiError::Unprocessable(format!(
                "parameter `{name}`: must be an RFC 3339 time, like 2030-01-31T08:00:00Z"
            ))),
        };
        match (take("since")?, take("until")?) {
            (Some(since), Some(until)) if since >= until => {
                Err(ApiError::Unprocessable("`since` must be earlier than `until`".to_owned()))
            }
            range => Ok(range),
        }
    }

    /// Removes and parses the `after` and `limit` pagination parameters.
    pub(super) fn take_page<Id>(&mut self) -> Result<PageRequest<Id>, ApiError>
    where
        Id: FromStr,
        Id::Err: Display,
    {
        Ok(PageRequest { after: self.take("after")?, limit: self.take_limit()? })
    }

    /// Removes and parses the `limit` parameter.
    pub(super) fn take_limit(&mut self) -> Result<u32, ApiError> {
        let limit = self.take_with("limit", |text| match text.parse() {
            Ok(limit @ 1..=PAGE_ROWS_MAX) => Ok(limit),
            Ok(_) | Err(_) => Err(format!("must be an integer from 1 to {PAGE_ROWS_MAX}")),
        })?;
        Ok(limit.unwrap_or(PAGE_ROWS_DEFAULT))
    }

    /// Rejects any parameter that was not consumed.
    pub(super) fn finish(self) -> Result<(), ApiError> {
        match self.0.into_keys().next() {
            None => Ok(()),
            Some(name) => Err(ApiError::Invalid(format!("unknown parameter `{name}`"))),
        }
    }

    fn take_with<T>(
        &mut self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<Option<T>, ApiError> {
        let Some(text) = self.0.remove(name) else { return Ok(None) };
        parse(&text).map(Some).map_err(|reason| ApiError::Invalid(format!("parameter `{name}`: {reason}")))
    }
}

/// Extractor that parses a path's only parameter as an `Id`.
pub(super) struct PathId<Id>(pub(super) Id);

impl<S, Id> FromRequestParts<S> for PathId<Id>
where
    S: Send + Sync,
    Id: FromStr,
    Id::Err: Display,
{
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let Path(text) = Path::<String>::from_request_parts(parts, state)
            .await
            .map_err(|_| ApiError::Invalid("malformed ID in the path".to_owned()))?;
        text.parse().map(Self).map_err(|error: Id::Err| ApiError::Invalid(error.to_string()))
    }
}

/// Deserializes a JSON request body.
pub(super) fn parse_json<T: DeserializeOwned>(body: Result<Bytes, BytesRejection>) -> Result<T, ApiError> {
    // Buffering fails only if the body is too large or the client disconnected, in which case the response is not seen.
    let body = body.map_err(|_| ApiError::TooLarge { bytes_max: super::REQUEST_BYTES_MAX })?;
    // Serde would also read a struct from an array of its fields.
    if body.trim_ascii_start().starts_with(b"[") {
        return Err(ApiError::Invalid("the request body must be a JSON object".to_owned()));
    }
    let parsed = serde_json::from_slice(&body).or_else(|error| {
        let mut value: Value = serde_json::from_slice(&body)?;
        if convert_whole_floats(&mut value) { serde_json::from_value(value) } else { Err(error) }
    });
    parsed.map_err(|error| ApiError::Invalid(format!("malformed request body: {error}")))
}

/// Replaces numbers like `5.0`, which are integers in JSON Schema but not in serde. Returns whether there were any.
pub(super) fn convert_whole_floats(value: &mut Value) -> bool {
    match value {
        Value::Object(fields) => fields.values_mut().map(convert_whole_floats).filter(|found| *found).count() > 0,
        Value::Number(number) if number.is_f64() => {
            let is_whole = |float: &f64| float.fract() == 0.0 && (0.0..u64::MAX as f64).contains(float);
            let Some(float) = number.as_f64().filter(is_whole) else { return false };
            *number = (float as u64).into();
            true
        }
        _ => false,
    }
}
