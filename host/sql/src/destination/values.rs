//! Parses the parameters that a flow passes to a statement of a SQL destination, and converts them strictly.
//!
//! The body of a call is a JSON object, or an array with one object for each execution. Each becomes a [`Row`]. Its
//! values stay JSON text until the parameter's type is known, because a parser would round large numbers. [`convert`]
//! accepts only the exact form of each type, and [`super::coercion`] adds the lenient forms.
//!
//! Values that serve as identities, namely `:tenant` and the business key, also have a canonical text, so that two
//! spellings of one value cannot count as different. The host itself binds `:tenant` to the tenant's name, so that a
//! flow cannot act as another tenant, and likewise `:connection`.

use std::collections::BTreeMap;

use data_encoding::BASE64;
use forebay_core::model::sql::ValueType;
use serde_json::value::{RawValue, to_raw_value};

use super::refusal::WRONG_PARAMETERS;
use super::statement::{CONNECTION, TENANT};
use super::{Call, CallError};

/// Maximum number of rows of parameters in one call.
const ROWS_MAX: usize = 1_000;

/// The values for one execution. It has exactly the statement's parameters.
pub(super) struct Row {
    /// Its position in the call.
    pub(super) index: usize,
    values: BTreeMap<String, Box<RawValue>>,
}

/// A value that has been checked against its parameter's type.
#[derive(Debug, PartialEq)]
pub(super) enum Bound {
    Null,
    Text(String),
    Integer(i128),
    Float(f64),
    Boolean(bool),
    /// In UTC, as `2027-01-31 12:00:00.000000`.
    Timestamp(String),
    Bytes(Vec<u8>),
}

/// Parses the body of a call.
pub(super) fn parse_rows(call: &Call<'_>) -> Result<Vec<Row>, CallError> {
    let malformed =
        |_| CallError::refused(WRONG_PARAMETERS, "the values must be a JSON object, or an array of objects");
    let objects: Vec<&RawValue> = match call.body.trim_ascii_start().first() {
        Some(b'[') => serde_json::from_slice(call.body).map_err(malformed)?,
        _ => vec![serde_json::from_slice(call.body).map_err(malformed)?],
    };
    if objects.len() > ROWS_MAX {
        return Err(CallError::refused(WRONG_PARAMETERS, format!("a call may have up to {ROWS_MAX} rows: split it")));
    }
    let mut bound = BTreeMap::from([(TENANT, to_raw_value(call.tenant.as_str()).map_err(malformed)?)]);
    if call.statement.binds_connection {
        let problem = "the run has no connection for `:connection`: start it for one";
        let connection = call.connection.ok_or_else(|| CallError::refused(WRONG_PARAMETERS, problem))?;
        bound.insert(CONNECTION, to_raw_value(connection).map_err(malformed)?);
    }
    let mut rows = Vec::new();
    for (index, object) in objects.into_iter().enumerate() {
        let mut values: BTreeMap<String, Box<RawValue>> = serde_json::from_str(object.get()).map_err(malformed)?;
        let parameters = &call.statement.parameters;
        let invalid = |message: String| Err(CallError::refused(WRONG_PARAMETERS, message).in_row(index));
        if let Some(name) = bound.keys().find(|name| values.contains_key(**name)) {
            return invalid(format!("the host binds `:{name}`: remove it from the values"));
        }
        if let Some(name) = values.keys().find(|name| !parameters.contains(name)) {
            return invalid(format!("the statement has no parameter `:{name:.64}`: remove it from the values"));
        }
        values.extend(bound.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
        if let Some(name) = parameters.iter().find(|name| !values.contains_key(*name)) {
            return invalid(format!("`:{name}` has no value: pass null if that is meant"));
        }
        rows.push(Row { index, values });
    }
    Ok(rows)
}

impl Row {
    /// Converts the JSON of a parameter. If `convert` fails, it returns what it has expected.
    pub(super) fn bind<T>(
        &self,
        name: &str,
        convert: impl FnOnce(&str) -> Result<T, &'static str>,
    ) -> Result<T, CallError> {
        let converted = convert(self.values[name].get());
        converted.map_err(|expected| CallError::invalid(format!("`:{name}` must be {expected}")).in_row(self.index))
    }

    /// Returns the parameters whose values are strings of more than `length` characters.
    pub(super) fn longer_than(&self, length: usize) -> Vec<&str> {
        let mut names = Vec::new();
        for (name, json) in &self.values {
            if serde_json::from_str::<String>(json.get()).is_ok_and(|text| text.chars().count() > length) {
                names.push(name.as_str());
            }
        }
        names
    }

    /// Refuses the tenant's name as a value of the type `kind`, unless it is the canonical spelling of that value.
    ///
    /// Otherwise two tenants, such as `7` and `07`, would be the same value. Any other parameter passes.
    pub(super) fn check_tenant(&self, name: &str, kind: Option<ValueType>) -> Result<(), CallError> {
        if name != TENANT {
            return Ok(());
        }
        self.bind(name, |json| match kind {
            None => Err("text, an integer or a UUID, because only the server knows which values of its type are equal"),
            // As JSON, the name stays a string, so different names are different values.
            Some(ValueType::Json) => Ok(()),
            Some(kind) if quote(&canonical_text(json, kind)?) == json => Ok(()),
            Some(ValueType::Uuid) => Err("a UUID with hyphens"),
            Some(_) => Err("a number without leading zeros"),
        })
    }

    /// Returns the canonical text of the parameters in `key`, given their types.
    pub(super) fn business_key(&self, key: &[String], types: &[ValueType]) -> Result<Vec<String>, CallError> {
        let mut texts = Vec::new();
        for (name, kind) in key.iter().zip(types) {
            texts.push(canonical_text(self.values[name].get(), *kind).map_err(|expected| {
                let problem =
                    format!("`:{name}` is in the business key, which is never coerced, so it must be {expected}");
                CallError::invalid(problem).in_row(self.index)
            })?);
        }
        Ok(texts)
    }
}

/// Returns the one spelling that all equal values share.
///
/// The *receipts* that record which business keys have been applied derive from this text. It does not name the type,
/// so that they stay valid when a column is widened from an integer or a UUID to text.
fn canonical_text(json: &str, kind: ValueType) -> Result<String, &'static str> {
    Ok(match convert(json, kind)? {
        Bound::Null | Bound::Float(_) => return Err("a value other than null"),
        Bound::Text(text) if kind == ValueType::Decimal => shortest_decimal(&text),
        Bound::Text(text) | Bound::Timestamp(text) => text,
        Bound::Integer(number) => number.to_string(),
        Bound::Boolean(value) => value.to_string(),
        Bound::Bytes(bytes) => BASE64.encode(&bytes),
    })
}

/// Removes the zeros and the sign that do not change the value of a plain decimal.
fn shortest_decimal(text: &str) -> String {
    let (sign, unsigned) = text.split_at(usize::from(text.starts_with('-')));
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    match (whole.trim_start_matches('0'), fraction.trim_end_matches('0')) {
        ("", "") => "0".to_owned(),
        (whole, "") => format!("{sign}{whole}"),
        (whole, fraction) => format!("{sign}{whole:0>1}.{fraction}"),
    }
}

/// Returns `text` as a JSON string.
pub(super) fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Returns the JSON for a float. JSON has no number for `NaN` and the infinities, so they become strings.
pub(super) fn float_json<T: Into<f64> + std::fmt::Debug + Copy>(value: T) -> String {
    match value.into() {
        f64::INFINITY => quote("Infinity"),
        f64::NEG_INFINITY => quote("-Infinity"),
        wide if wide.is_nan() => quote("NaN"),
        _ => format!("{value:?}"),
    }
}

/// Converts JSON text that is in the exact form of the type `kind`, or returns what was expected instead.
pub(super) fn convert(json: &str, kind: ValueType) -> Result<Bound, &'static str> {
    if json == "null" {
        return Ok(Bound::Null);
    }
    let string: Option<String> = serde_json::from_str(json).ok();
    let digits = string.as_deref().unwrap_or(json);
    match kind {
        ValueType::Json => Ok(Bound::Text(json.to_owned())),
        ValueType::Text => string.map(Bound::Text).ok_or("a string without a lone surrogate"),
        ValueType::Uuid => match string.as_deref().map(uuid::Uuid::try_parse) {
            Some(Ok(uuid)) => Ok(Bound::Text(uuid.to_string())),
            _ => Err("a UUID such as \"0b7c1d52-6e0f-4a39-8c11-5d2f9e7ab304\""),
        },
        ValueType::Boolean => json.parse().map(Bound::Boolean).map_err(|_| "true or false"),
        // A string such as "007" is more likely an ID than a number, and would lose its zeros.
        ValueType::Integer => match digits.parse::<i128>() {
            Ok(number) if number.to_string() == digits => Ok(Bound::Integer(number)),
            _ => Err("an integer"),
        },
        ValueType::Float => match json.parse::<f64>() {
            Ok(number) if number.is_finite() => Ok(Bound::Float(number)),
            _ => Err("a number"),
        },
        ValueType::Decimal => match decimal_digits(digits) {
            Some(_) => Ok(Bound::Text(digits.to_owned())),
            None => Err("a decimal without an exponent, such as \"12.50\""),
        },
        ValueType::Bytes => match string.map(|text| BASE64.decode(text.as_bytes())) {
            Some(Ok(bytes)) => Ok(Bound::Bytes(bytes)),
            _ => Err("a string in base64"),
        },
        ValueType::Date => match digits.parse::<jiff::civil::Date>() {
            Ok(date) if date.to_string() == digits => Ok(Bound::Text(digits.to_owned())),
            _ => Err("a date such as \"2027-01-31\""),
        },
        ValueType::Timestamp => match utc_time(digits) {
            Some(time) if time.subsec_nanosecond() % 1_000 == 0 => {
                Ok(Bound::Timestamp(format!("{time:.6}").replace('T', " ")))
            }
            _ => Err("a time with an offset and at most microseconds, such as \"2027-01-31T12:00:00Z\""),
        },
    }
}

/// Parses a time with an offset. jiff's own timestamps end before 9999-12-31, which schemas use for "never".
fn utc_time(text: &str) -> Option<jiff::civil::DateTime> {
    // jiff would turn a leap second into the one before it.
    if text.contains(":60") {
        return None;
    }
    let pieces = jiff::fmt::temporal::Pieces::parse(text).ok()?;
    let offset = jiff::SignedDuration::from_secs(pieces.to_numeric_offset()?.seconds().into());
    pieces.date().to_datetime(pieces.time()?).checked_sub(offset).ok()
}

/// Returns the number of digits before and after the point, if `text` is a plain decimal.
pub(super) fn decimal_digits(text: &str) -> Option<(usize, usize)> {
    let unsigned = text.strip_prefix('-').unwrap_or(text);
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    let is_plain = !whole.is_empty() && whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit());
    is_plain.then_some((whole.len(), fraction.len()))
}

#[cfg(test)]
mod tests {
    use forebay_core::model::sql::{Family, StatementSpec};

    use super::*;
    use crate::destination::{Mode, Statement};

    /// Returns the value of `:connection`, or why the call is refused.
    fn bind_connection(binds_connection: bool, connection: Option<&str>, body: &str) -> String {
        let spec = StatementSpec { sql: "SELECT :connection".to_owned(), binds_connection, ..StatementSpec::default() };
        let connection = connection.map(|id| id.parse().unwrap());
        let rows = parse_rows(&Call {
            statement: &Statement::parse("s", &spec, Family::Postgres).unwrap(),
            tenant: &"acme".parse().unwrap(),
            connection: connection.as_ref(),
            body: body.as_bytes(),
            mode: Mode::Read,
            bytes_max: 0,
            timeout: std::time::Duration::ZERO,
        });
        match rows {
            Ok(rows) => rows[0].values[CONNECTION].get().to_owned(),
            Err(CallError::Refused(refusal)) => format!("{}: {}", refusal.code, refusal.problem),
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn host_binds_the_connection() {
        let own = r#"{"connection": "mail.1"}"#;
        assert_eq!(bind_connection(true, Some("mail.2"), "{}"), r#""mail.2""#);
        assert!(bind_connection(true, Some("mail.2"), own).starts_with("07001: the host binds `:connection`"));
        assert!(bind_connection(true, None, "{}").starts_with("07001: the run has no connection"));
        assert_eq!(bind_connection(false, Some("mail.2"), own), r#""mail.1""#);
    }

    #[test]
    fn equal_values_have_one_text_in_a_business_key_that_never_changes() {
        for (kind, json, expected) in [
            (ValueType::Text, r#""10""#, "10"),
            (ValueType::Integer, "10", "10"),
            (ValueType::Decimal, r#""010.00""#, "10"),
            (ValueType::Decimal, r#""-0.0""#, "0"),
            (ValueType::Boolean, "true", "true"),
            (ValueType::Bytes, r#""AP8n""#, "AP8n"),
            (ValueType::Date, r#""2027-01-31""#, "2027-01-31"),
            (ValueType::Timestamp, r#""2027-01-31T13:00:00+01:00""#, "2027-01-31 12:00:00.000000"),
            (ValueType::Uuid, r#""0B7C1D526E0F4A398C115D2F9E7AB304""#, "0b7c1d52-6e0f-4a39-8c11-5d2f9e7ab304"),
        ] {
            assert_eq!(canonical_text(json, kind).as_deref(), Ok(expected), "{json}");
        }
    }
}
