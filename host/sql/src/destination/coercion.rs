//! Converts the JSON value that a flow passes for a parameter of a SQL destination to the parameter's type, leniently.
//!
//! A value gets the meaning that it would have with the Node.js drivers node-postgres and mysql2, so that `"7"` is
//! accepted for an integer. It is refused if the conversion would silently change it. The strict counterpart is
//! [`convert`]. Only that applies to `:tenant`, the tenant's name, because leniency could make two tenants the same
//! value. The parameters by which rows are deduplicated must pass both. An `Err` says what was expected instead, for
//! the flow's error message.
//!
//! The TypeScript SDK writes what JSON cannot hold as an object with one of the [`TAGS`] as its only key. The host
//! decides whether to accept such a value, because only the host knows the parameter's type, and so that all refusals
//! look alike.

use data_encoding::BASE64;
use forebay_core::model::sql::ValueType;
use jiff::fmt::temporal::Pieces;
use serde_json::value::RawValue;

use super::Family;
use super::values::{Bound, convert};

/// Begins bytes, in base64.
const BYTES_TAG: &str = r#"{"forebay:bytes":"#;
/// Begins the text of NaN, an infinity, or a JavaScript number beyond 2^53.
const NUMBER_TAG: &str = r#"{"forebay:number":"#;
/// Begins a placeholder for a value that no type takes.
const INVALID_TAG: &str = r#"{"forebay:invalid":"#;
const TAGS: [&str; 3] = [BYTES_TAG, NUMBER_TAG, INVALID_TAG];

/// A double holds every integer with this many digits.
const EXACT_DIGITS_MAX: usize = 15;
/// Bounds the digits to which a decimal expands. The exponent of every double is within it.
const EXPONENT_MAX: usize = 400;

/// A parameter's value, before its type is considered.
enum Input<'a> {
    Boolean(bool),
    Number(&'a str),
    /// The text of a double that is not finite, or is an integer that may have been rounded.
    Inexact(String),
    String(String),
    Bytes(Vec<u8>),
    Array,
    Object,
}

impl<'a> Input<'a> {
    /// Classifies JSON other than `null`.
    fn parse(json: &'a str) -> Result<Self, &'static str> {
        let tagged = |tag: &str| serde_json::from_str::<String>(json.strip_prefix(tag)?.strip_suffix('}')?).ok();
        if let Some(text) = tagged(NUMBER_TAG) {
            return Ok(Self::Inexact(text));
        }
        if let Some(bytes) = tagged(BYTES_TAG).and_then(|text| BASE64.decode(text.as_bytes()).ok()) {
            return Ok(Self::Bytes(bytes));
        }
        // In a string, the quotation marks of a tag would be escaped.
        if TAGS.iter().any(|tag| json.contains(tag)) {
            return Err("a value that JSON can hold, so neither it nor a part of it can be an invalid Date, NaN, a \
                        number beyond 2^53, bytes, a Map, a Set, a promise or a function");
        }
        Ok(match json.as_bytes().first() {
            Some(b't') => Self::Boolean(true),
            Some(b'f') => Self::Boolean(false),
            Some(b'"') => Self::String(serde_json::from_str(json).map_err(|_| "a string")?),
            Some(b'[') => Self::Array,
            Some(b'{') => Self::Object,
            _ => Self::Number(json),
        })
    }

    /// Returns the text from which a number or a boolean is parsed, which is empty for a value that has none.
    fn numeral(&self, family: Family) -> &str {
        match self {
            Self::Number(text) => text,
            Self::String(text) => text.trim_ascii(),
            // In MySQL, booleans are numbers.
            Self::Boolean(true) if family == Family::MySql => "1",
            Self::Boolean(false) if family == Family::MySql => "0",
            _ => "",
        }
    }
}

/// Converts JSON text for a parameter of the type `kind`, or returns what was expected instead.
pub(super) fn coerce(json: &str, kind: ValueType, family: Family) -> Result<Bound, &'static str> {
    if json == "null" {
        return Ok(Bound::Null);
    }
    let json = replace_lone_surrogates(json);
    let input = Input::parse(&json)?;
    match (kind, input) {
        (ValueType::Json, input) => to_json(&input, &json, family),
        (ValueType::Text, input) => to_text(input, &json, family),
        (ValueType::Float, input) => to_float(&input, family),
        (ValueType::Decimal, input) => to_decimal(&input, family),
        (ValueType::Integer, input) => to_integer(&input, family),
        (ValueType::Boolean, Input::Boolean(value)) => Ok(Bound::Boolean(value)),
        (ValueType::Boolean, input) => match input.numeral(family).to_ascii_lowercase().as_str() {
            "true" | "t" | "yes" | "y" | "on" | "1" => Ok(Bound::Boolean(true)),
            "false" | "f" | "no" | "n" | "off" | "0" => Ok(Bound::Boolean(false)),
            _ => Err("true or false"),
        },
        (ValueType::Bytes, Input::Bytes(bytes)) => Ok(Bound::Bytes(bytes)),
        // That is how serde writes a `Vec<u8>`.
        (ValueType::Bytes, Input::Array) => serde_json::from_str(&json).map(Bound::Bytes).map_err(|_| "bytes"),
        (ValueType::Bytes, _) => convert(&json, kind).map_err(|_| "bytes, or a string in base64"),
        (ValueType::Date | ValueType::Timestamp, Input::String(text)) => to_temporal(text.trim_ascii(), kind, family),
        (ValueType::Date | ValueType::Timestamp, _) => Err("a Date, or a string such as \"2027-01-31T12:00:00Z\""),
        (ValueType::Uuid, _) => convert(&json, kind),
    }
}

/// Replaces each half of a surrogate pair that lacks the other with U+FFFD, as Node.js does when it encodes a string.
fn replace_lone_surrogates(json: &str) -> String {
    const ESCAPE_BYTES: usize = r"\ud800".len();

    let mut replaced = String::with_capacity(json.len());
    let mut rest = json;
    while let Some(start) = rest.find('\\') {
        replaced.push_str(&rest[..start]);
        rest = &rest[start..];
        let (kept, bytes) = match (code_unit(rest), rest.get(ESCAPE_BYTES..).and_then(code_unit)) {
            (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => (&rest[..2 * ESCAPE_BYTES], 2 * ESCAPE_BYTES),
            (Some(0xd800..=0xdfff), _) => ("\u{fffd}", ESCAPE_BYTES),
            // The second character may be another backslash, which begins no escape.
            _ if rest.starts_with(r"\\") => (r"\\", 2),
            _ => (r"\", 1),
        };
        replaced.push_str(kept);
        rest = &rest[bytes..];
    }
    replaced.push_str(rest);
    replaced
}

/// Returns the code unit of the `\u` escape with which `text` begins.
fn code_unit(text: &str) -> Option<u16> {
    u16::from_str_radix(text.strip_prefix(r"\u")?.get(..4)?, 16).ok()
}

fn to_json(input: &Input<'_>, json: &str, family: Family) -> Result<Bound, &'static str> {
    match input {
        // A string that is itself JSON is ambiguous: a Node.js driver would store the document in it, whereas the host
        // would store the string.
        Input::String(text) if serde_json::from_str::<&RawValue>(text).is_ok() => Err(match family {
            Family::Postgres => {
                "the value itself, not JSON text: leave out `JSON.stringify`. For text, write `:name::text::jsonb` to \
                 parse it, or `to_jsonb(:name::text)` to keep it a string"
            }
            Family::MySql => {
                "the value itself, not JSON text: leave out `JSON.stringify`, or declare it as `text` to have it parsed"
            }
        }),
        Input::Bytes(_) => Err("a value that JSON can hold: encode bytes, as in base64"),
        Input::Inexact(_) => Err("a value that JSON can hold: pass null for NaN, and a BigInt beyond 2^53"),
        _ => Ok(Bound::Text(json.to_owned())),
    }
}

fn to_text(input: Input<'_>, json: &str, family: Family) -> Result<Bound, &'static str> {
    Ok(Bound::Text(match input {
        Input::String(text) => text,
        Input::Bytes(bytes) => String::from_utf8(bytes).map_err(|_| "text, which these bytes are not in UTF-8")?,
        Input::Boolean(value) if family == Family::MySql => u8::from(value).to_string(),
        Input::Inexact(text) if is_finite(&text) => return Err(MAY_BE_ROUNDED),
        Input::Inexact(text) => text,
        // node-postgres would write `{"a","b"}`, and mysql2 writes JSON.
        Input::Array if family == Family::Postgres => return Err("a string: join the array, or use `JSON.stringify`"),
        Input::Boolean(_) | Input::Number(_) | Input::Array | Input::Object => json.to_owned(),
    }))
}

const MAY_BE_ROUNDED: &str = "a BigInt or a string, because a number beyond 2^53 may have been rounded";

fn is_finite(text: &str) -> bool {
    text.parse::<f64>().is_ok_and(f64::is_finite)
}

/// Returns `true` for the spellings that JavaScript and PostgreSQL share.
fn names_non_finite(text: &str) -> bool {
    matches!(text, "NaN" | "Infinity" | "-Infinity")
}

fn to_integer(input: &Input<'_>, family: Family) -> Result<Bound, &'static str> {
    if matches!(input, Input::Inexact(text) if is_finite(text)) {
        return Err(MAY_BE_ROUNDED);
    }
    let text = input.numeral(family);
    // `7.0` is an integer too. A longer number with a point is not accepted, because it may be a rounded double.
    let digits = match text.split_once('.') {
        Some((whole, zeros)) if whole.len() <= EXACT_DIGITS_MAX && zeros.bytes().all(|byte| byte == b'0') => whole,
        _ => text,
    };
    // A string such as "007" is more likely an ID than a number, and would lose its zeros.
    match digits.parse::<i128>() {
        Ok(number) if number.to_string() == digits.trim_start_matches('+') => Ok(Bound::Integer(number)),
        _ => Err("an integer, without a fraction or leading zeros"),
    }
}

fn to_float(input: &Input<'_>, family: Family) -> Result<Bound, &'static str> {
    let (text, is_double) = match input {
        Input::Inexact(text) => (text.as_str(), true),
        other => (other.numeral(family), false),
    };
    let number: f64 = text.parse().map_err(|_| "a number")?;
    let takes_non_finite = family == Family::Postgres && names_non_finite(text);
    if !number.is_finite() && !takes_non_finite {
        return Err("a finite number");
    }
    let digits = text.trim_start_matches(['+', '-', '0']);
    let is_long_integer = digits.len() > EXACT_DIGITS_MAX && digits.bytes().all(|byte| byte.is_ascii_digit());
    if is_long_integer && !is_double && format!("{:.0}", number.abs()) != digits {
        return Err("a number that a double holds, and this integer would be rounded");
    }
    Ok(Bound::Float(number))
}

fn to_decimal(input: &Input<'_>, family: Family) -> Result<Bound, &'static str> {
    let text = match input {
        Input::Inexact(text) if is_finite(text) => return Err(MAY_BE_ROUNDED),
        Input::Inexact(text) => text.as_str(),
        other => other.numeral(family),
    };
    match (family, plain_decimal(text)) {
        (Family::MySql, Some(plain)) => Ok(Bound::Text(plain)),
        // The server expands an exponent, so that an array of them takes no more memory here than its JSON.
        (Family::Postgres, plain) if plain.is_some() || names_non_finite(text) => Ok(Bound::Text(text.to_owned())),
        _ => Err("a number, or a string such as \"12.50\""),
    }
}

/// Writes a number with a digit before its point, and without an exponent or a plus sign.
fn plain_decimal(text: &str) -> Option<String> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let exponent: isize = exponent.parse().ok()?;
    let sign = if mantissa.starts_with('-') { "-" } else { "" };
    let unsigned = mantissa.strip_prefix(['-', '+']).unwrap_or(mantissa);
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    let digits = [whole, fraction].concat();
    let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number || exponent.unsigned_abs() > EXPONENT_MAX {
        return None;
    }
    let point = whole.len().cast_signed() + exponent;
    let places = point.unsigned_abs();
    Some(if point <= 0 {
        format!("{sign}0.{}{digits}", "0".repeat(places))
    } else if places >= digits.len() {
        format!("{sign}{digits}{}", "0".repeat(places - digits.len()))
    } else {
        format!("{sign}{}.{}", &digits[..places], &digits[places..])
    })
}

/// Converts a date or a time in ISO 8601. A time without an offset is in UTC, and a date is the one that is written.
fn to_temporal(text: &str, kind: ValueType, family: Family) -> Result<Bound, &'static str> {
    const EXPECTED: &str = "a Date, or a string such as \"2027-01-31T12:00:00Z\", without a leap second";

    // jiff would turn a leap second into the one before it, and PostgreSQL into the next.
    if text.contains(":60") {
        return Err(EXPECTED);
    }
    if family == Family::Postgres
        && let Some(text) = with_distant_year(text)
    {
        return Ok(Bound::Text(text));
    }
    let pieces = Pieces::parse(text).map_err(|_| EXPECTED)?;
    // Neither family reads such a year in this form.
    if pieces.date().year() < 0 {
        return Err(EXPECTED);
    }
    if kind == ValueType::Date {
        return Ok(Bound::Text(pieces.date().to_string()));
    }
    let offset_seconds = match pieces.to_numeric_offset() {
        Some(offset) => offset.seconds(),
        None if pieces.time_zone_annotation().is_some() => return Err(EXPECTED),
        None => 0,
    };
    let local = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    let time = local.checked_sub(jiff::SignedDuration::from_secs(offset_seconds.into())).map_err(|_| EXPECTED)?;
    // The column decides what becomes of nanoseconds.
    let digits = if time.subsec_nanosecond() % 1_000 == 0 { 6 } else { 9 };
    Ok(Bound::Timestamp(format!("{time:.digits$}").replace('T', " ")))
}

/// Returns PostgreSQL's spelling of a date, or a time in UTC, whose year in ISO 8601 is 0 or has a sign.
fn with_distant_year(text: &str) -> Option<String> {
    let year_bytes = if text.starts_with(['+', '-']) { "+010000".len() } else { "0000".len() };
    let (year, rest) = text.split_at_checked(year_bytes)?;
    if !rest.starts_with('-') || !(rest.ends_with('Z') || rest.len() == "-01-31".len()) {
        return None;
    }
    match year.parse::<i32>().ok()? {
        1..=9_999 => None,
        // ISO 8601 has a year 0, which is 1 BC.
        year @ ..=0 => Some(format!("{:04}{rest} BC", 1 - year)),
        year => Some(format!("{year}{rest}")),
    }
}

/// Returns `true` if a JSON document has a number that neither a 64-bit integer nor a double holds. MySQL would
/// silently round such a number in a JSON column.
pub(super) fn has_long_number(json: &str) -> bool {
    // Without escapes, every other part between quotation marks is outside a string.
    let unescaped = json.replace(r"\\", "").replace("\\\"", "");
    let outside = unescaped.split('"').step_by(2);
    let mut tokens = outside.flat_map(|part| part.split([',', ':', '[', ']', '{', '}'])).map(str::trim_ascii);
    tokens.any(|token| {
        let is_integer = token.parse::<i64>().is_ok() || token.parse::<u64>().is_ok();
        !is_integer
            && token.parse::<f64>().is_ok_and(|number| significand(&format!("{number:e}")) != significand(token))
    })
}

/// Returns the significant digits of a number.
fn significand(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    mantissa.replace(['-', '.'], "").trim_matches('0').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lone_surrogates_are_replaced() {
        for (json, expected) in [
            (r#""a\ud83d""#, "\"a\u{fffd}\""),
            (r#""\ude00\ud83d\ud83d\ude00""#, "\"\u{fffd}\u{fffd}\\ud83d\\ude00\""),
            (r#""\\ud83d\né\\""#, r#""\\ud83d\né\\""#),
        ] {
            assert_eq!(replace_lone_surrogates(json), expected);
        }
    }

    #[test]
    fn exponents_are_expanded_exactly() {
        for (text, expected) in [("6e-7", "0.0000006"), ("-1.50E+1", "-15.0"), ("+.5", "0.5"), ("12e2", "1200")] {
            assert_eq!(plain_decimal(text).as_deref(), Some(expected));
        }
        for text in ["", ".", "e1", "1e", "--1", "1.2.3", "1e401", "1e-9223372036854775808", "0x10", "NaN"] {
            assert_eq!(plain_decimal(text), None, "{text}");
        }
    }

    #[test]
    fn long_numbers_are_found_outside_strings() {
        let exact =
            r#"{"a": [0.1, 1.50, -0.0, 1e+21, 18446744073709551615, true, null], "\\": "\",0.12345678901234567890"}"#;
        assert!(!has_long_number(exact));
        for json in ["0.12345678901234567890", r#"{"\\": [18446744073709551617]}"#, "[1e400]", "[1e-400]"] {
            assert!(has_long_number(json), "{json}");
        }
    }
}
