//! URL-encoded forms and queries.
//!
//! [`Form`] parses those of events and signals. `encode` writes those of requests.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, utf8_percent_encode};
use serde::de::{DeserializeOwned, MapAccess, Visitor};
use serde::{Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

use crate::Failure;
use crate::decode::{charset, read_json, read_text_with_remedy};
use crate::encode::write_json;

/// Percent-encodes a value for use as one path segment.
pub fn escape(value: impl Display) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(&value.to_string(), RESERVED).to_string()
}

/// The decoded fields of a form or query, in their original order. It serializes as a map, with a list for a name that
/// is repeated.
///
/// ```
/// # use serde_json::Value;
/// # let event = forebay_sdk::testing::event(&[], "user=U1&payload=%7B%22type%22%3A%22shortcut%22%7D");
/// let form = event.form()?;
/// assert_eq!(form.get("user"), Some("U1"));
/// assert_eq!(form.json::<Value>("payload")?["type"], "shortcut");
/// # Ok::<(), forebay_sdk::Failure>(())
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Form(Vec<(String, String)>);

impl Form {
    /// Returns the first value of a field, and warns in the run's log if there are more. Use
    /// [`get_all`](Self::get_all) for a field that can be repeated.
    pub fn get(&self, name: &str) -> Option<&str> {
        let mut values = self.get_all(name);
        let first = values.next()?;
        if values.next().is_some() {
            crate::log::warn(format!(
                "the field `{name:.40}` is repeated, and only its first value is used: read all with `get_all`"
            ));
        }
        Some(first)
    }

    /// Returns all values of a field.
    pub fn get_all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.iter().filter(move |(other, _)| *other == name).map(|(_, value)| value)
    }

    /// Returns all names and values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Deserializes a field that contains JSON. It reads the field like [`get`](Self::get).
    ///
    /// # Errors
    ///
    /// Returns [`Failure::InvalidInput`] if the field is missing or does not match `T`.
    pub fn json<T: DeserializeOwned>(&self, name: &str) -> Result<T, Failure> {
        let value = self.get(name).ok_or_else(|| Failure::InvalidInput(format!("missing field `{name}`")))?;
        read_json(&format!("the field `{name}`"), value.as_bytes())
    }

    /// Parses a body or a query. Its charset is that of `content_type`, or else that which one of its fields names.
    pub(crate) fn parse(label: &str, content_type: &str, bytes: &[u8]) -> Result<Self, Failure> {
        if content_type.get(..10).is_some_and(|start| start.eq_ignore_ascii_case("multipart/")) {
            return Err(Failure::InvalidInput(format!(
                "{label} is multipart, not URL-encoded; parse its bytes instead"
            )));
        }
        // The fields stay bytes at first, because one of them may name the charset of all.
        let mut fields = Vec::new();
        for field in bytes.split(|&byte| byte == b'&').filter(|field| !field.is_empty()) {
            let mut halves = field.splitn(2, |&byte| byte == b'=').map(unescape);
            fields.push((halves.next().unwrap_or_default(), halves.next().unwrap_or_default()));
        }
        let remedy = match charset(content_type) {
            Some(_) => "have the sender correct the charset in the content type",
            None => "have the sender name the charset in a field `charset`",
        };
        let charset = charset(content_type).or_else(|| {
            let find = |wanted: &[u8]| fields.iter().find(|(name, _)| name == wanted);
            let (_, value) = find(b"_charset_").or_else(|| find(b"charset"))?;
            std::str::from_utf8(value).ok()
        });
        let decode = |bytes| read_text_with_remedy(label, charset, bytes, remedy).map(String::from);
        fields.iter().map(|(name, value)| Ok((decode(name)?, decode(value)?))).collect::<Result<_, _>>().map(Self)
    }
}

/// Decodes the percent escapes of a name or a value, in which `+` stands for a space.
fn unescape(text: &[u8]) -> Vec<u8> {
    let spaced: Vec<u8> = text.iter().map(|&byte| if byte == b'+' { b' ' } else { byte }).collect();
    percent_decode(&spaced).collect()
}

impl Serialize for Form {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        #[serde(untagged)]
        enum Values<'a> {
            One(&'a str),
            Several(Vec<&'a str>),
        }

        let mut fields = BTreeMap::<_, Vec<_>>::new();
        for (name, value) in self.iter() {
            fields.entry(name).or_default().push(value);
        }
        serializer.collect_map(fields.into_iter().map(|(name, values)| match values[..] {
            [value] => (name, Values::One(value)),
            _ => (name, Values::Several(values)),
        }))
    }
}

/// Encodes a struct, a map or a list of pairs, with brackets for nested values: `items[0][price]=7`.
///
/// It goes through JSON text, which keeps the order of fields and the digits of numbers.
pub(crate) fn encode(fields: &impl Serialize) -> Result<String, Failure> {
    encode_json(&write_json(fields)?)
}

fn encode_json(json: &str) -> Result<String, Failure> {
    let fields = if json.starts_with('[') { serde_json::from_str(json) } else { members(json) };
    let fields = fields.map_err(|_| Failure::reject("a form or query must be a struct, a map or a list of pairs"))?;
    let mut pairs = Vec::new();
    for (name, value) in fields {
        flatten(&name, value.get(), &mut pairs)?;
    }
    Ok(pairs.join("&"))
}

/// Appends a `name=value` pair for each scalar in `json`, whose first byte tells its type.
fn flatten(name: &str, json: &str, pairs: &mut Vec<String>) -> serde_json::Result<()> {
    match json.as_bytes().first() {
        Some(b'{') => {
            for (key, value) in members(json)? {
                flatten(&format!("{name}[{key}]"), value.get(), pairs)?;
            }
        }
        Some(b'[') => {
            for (index, value) in serde_json::from_str::<Vec<&RawValue>>(json)?.into_iter().enumerate() {
                flatten(&format!("{name}[{index}]"), value.get(), pairs)?;
            }
        }
        Some(b'"') => pairs.push(format!("{}={}", escape(name), escape(serde_json::from_str::<String>(json)?))),
        // A `null` is omitted.
        Some(b'n') => {}
        _ => pairs.push(format!("{}={}", escape(name), escape(json))),
    }
    Ok(())
}

/// Returns the members of a JSON object in their order.
fn members(json: &str) -> serde_json::Result<Vec<(String, &RawValue)>> {
    struct Members;

    impl<'de> Visitor<'de> for Members {
        type Value = Vec<(String, &'de RawValue)>;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            std::iter::from_fn(|| map.next_entry().transpose()).collect()
        }
    }

    serde_json::Deserializer::from_str(json).deserialize_map(Members)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn repeated_and_empty_fields_are_kept() {
        let form = Form::parse("body", "", b"From=%2B1+555&&flag&From=other&sum=1=1&bad=%zz").unwrap();
        assert_eq!(form.get("From"), Some("+1 555"));
        assert_eq!(json!(form), json!({ "From": ["+1 555", "other"], "flag": "", "sum": "1=1", "bad": "%zz" }));
    }

    #[test]
    fn form_is_never_decoded_lossily() {
        let name = |content_type, bytes| Form::parse("body", content_type, bytes).map(|form| form.0[0].1.clone()).ok();
        assert_eq!(name("x/y; charset=iso-8859-1", b"name=Jos%E9").as_deref(), Some("José"));
        assert_eq!(name("", b"name=Jos%E9&charset=windows-1252").as_deref(), Some("José"));
        assert_eq!(name("", b"name=Jos%E9&charset=koi8-r&_charset_=latin1").as_deref(), Some("José"));
        assert_eq!(name("", b"name=%1B%24BI%3D%1B%28B&charset=iso-2022-jp").as_deref(), Some("表"));
        for form in [&b"name=a%00&charset=utf-16le"[..], b"name=%EF%BB%BFa", b"name=%FF%FEa%00"] {
            assert_eq!(name("", form).as_deref(), Some("a"));
        }
        assert_eq!(name("", b"name=Jos%E9"), None);
        assert_eq!(name("Multipart/form-data; boundary=b", b"--b"), None);
    }

    #[test]
    fn undecodable_query_names_the_field_for_its_charset() {
        let message = Form::parse("the query", "", b"name=Jos%E9").unwrap_err().to_string();
        assert!(message.contains("a field `charset`") && !message.contains("content type"), "{message}");
    }

    #[test]
    fn nested_values_get_brackets() {
        #[derive(Serialize)]
        struct Charge {
            rate: f32,
            id: u128,
            note: Option<String>,
            metadata: serde_json::Value,
        }

        let metadata = json!({ "items": [{ "paid": true }, "a&b"], "order": 7 });
        let encoded = encode(&Charge { rate: 0.1, id: u128::MAX, note: None, metadata }).unwrap();
        let expected = "rate=0.1&id=340282366920938463463374607431768211455\
            &metadata[items][0][paid]=true&metadata[items][1]=a%26b&metadata[order]=7";
        assert_eq!(encoded.replace("%5B", "[").replace("%5D", "]"), expected);
        assert_eq!(encode(&[("to", "a b"), ("to", "")]).unwrap(), "to=a%20b&to=");
        assert!(matches!(encode(&"a=1"), Err(Failure::Reject(_))));
    }
}
