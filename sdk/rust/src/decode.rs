//! Decodes the text and JSON of events, responses and records. Nothing is replaced silently, and errors never quote the
//! input, which is untrusted and may be confidential.
//!
//! Valid UTF-8 is UTF-8 whatever its label, because servers often declare a default charset that they do not use.
//! Otherwise a byte order mark applies, or else the declared charset.

use std::borrow::Cow;

use serde::de::DeserializeOwned;

use crate::Failure;
use crate::host::decode_text;

const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";
const NAME_CHARSET: &str =
    "have the sender name the charset in the content type, as in `charset=windows-1252`, or decode the bytes yourself";

/// Returns the `charset` parameter of a content type.
pub(crate) fn charset(content_type: &str) -> Option<&str> {
    let mut parameters = content_type.split(';').skip(1).filter_map(|parameter| parameter.split_once('='));
    let (_, value) = parameters.find(|(name, _)| name.trim_ascii().eq_ignore_ascii_case("charset"))?;
    let value = value.trim_ascii();
    Some(value.strip_prefix('"').and_then(|value| value.strip_suffix('"')).unwrap_or(value))
}

/// Decodes text, without its byte order mark. `label` names the input in the error message.
pub(crate) fn read_text<'a>(label: &str, charset: Option<&str>, bytes: &'a [u8]) -> Result<Cow<'a, str>, Failure> {
    read_text_with_remedy(label, charset, bytes, NAME_CHARSET)
}

/// Like [`read_text`], for an input that has another way to name its charset. `remedy` ends the error message.
pub(crate) fn read_text_with_remedy<'a>(
    label: &str,
    charset: Option<&str>,
    bytes: &'a [u8],
    remedy: &str,
) -> Result<Cow<'a, str>, Failure> {
    let (charset, bytes) = match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => (None, rest),
        [0xff, 0xfe, rest @ ..] => return transcode(label, "utf-16le", rest, remedy).map(Cow::Owned),
        [0xfe, 0xff, rest @ ..] => return transcode(label, "utf-16be", rest, remedy).map(Cow::Owned),
        _ => (charset, bytes),
    };
    match (std::str::from_utf8(bytes), charset) {
        (Ok(text), _) if !charset.is_some_and(|charset| only_resembles_utf8(charset, bytes)) => Ok(Cow::Borrowed(text)),
        (_, Some(charset)) => transcode(label, charset, bytes, remedy).map(Cow::Owned),
        (_, None) => Err(Failure::InvalidInput(format!("invalid UTF-8 in {label}: {remedy}"))),
    }
}

/// Recognizes UTF-16 and ISO-2022-JP, which are often valid UTF-8 too, by their control characters.
fn only_resembles_utf8(charset: &str, bytes: &[u8]) -> bool {
    let is = |prefix: &str| charset.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix));
    (is("utf-16") && bytes.contains(&0)) || (is("iso-2022") && bytes.contains(&0x1b))
}

fn transcode(label: &str, charset: &str, bytes: &[u8], remedy: &str) -> Result<String, Failure> {
    match decode_text(charset, bytes) {
        Some(decoded) if !decoded.is_lossy => Ok(decoded.text),
        Some(decoded) => Err(Failure::InvalidInput(format!("invalid {} in {label}: {remedy}", decoded.encoding))),
        None => Err(Failure::InvalidInput(format!("invalid UTF-8 in {label}, whose charset is unknown: {remedy}"))),
    }
}

/// Deserializes JSON in UTF-8. `label` names the input in the error message.
pub(crate) fn read_json<T: DeserializeOwned>(label: &str, bytes: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(bytes).map_err(|error| invalid_json(label, bytes, &error))
}

/// Deserializes a JSON body in any charset. UTF-8 is tried first, and needs neither `content_type` nor a second pass.
pub(crate) fn read_json_body<'a, T: DeserializeOwned>(
    label: &str,
    content_type: impl FnOnce() -> Option<&'a str>,
    bytes: &[u8],
) -> Result<T, Failure> {
    read_json(label, bytes.strip_prefix(UTF8_BOM).unwrap_or(bytes)).or_else(|failure| {
        match read_text(label, content_type().and_then(charset), bytes)? {
            // The body was UTF-8 after all, so the first error stands.
            Cow::Borrowed(_) => Err(failure),
            Cow::Owned(text) => read_json(label, text.as_bytes()),
        }
    })
}

/// Describes a JSON error without the input values that serde would quote.
fn invalid_json(label: &str, json: &[u8], error: &serde_json::Error) -> Failure {
    let mut text = error.to_string();
    // That message quotes only a field of the Rust type, so it can stay.
    if !text.starts_with("missing field") {
        let kind = match error.classify() {
            _ if text.contains(" hex escape") => "half of a surrogate pair",
            serde_json::error::Category::Io => "I/O error",
            serde_json::error::Category::Syntax => "syntax error",
            serde_json::error::Category::Data => "unexpected type or value",
            serde_json::error::Category::Eof => "unexpected end of input",
        };
        text = format!("{kind} at line {} column {}", error.line(), error.column());
    }
    let mut place = String::new();
    if error.is_data() {
        let lines = json.split_inclusive(|byte| *byte == b'\n').take(error.line().saturating_sub(1));
        let offset = lines.map(<[u8]>::len).sum::<usize>() + error.column();
        place = path_after(&json[..offset.min(json.len())]);
    }
    if !place.is_empty() {
        place = format!("`{}` of ", place.trim_start_matches('.'));
    }
    Failure::InvalidInput(format!("invalid JSON in {place}{label}: {text}"))
}

/// Takes a JSON document that is cut off at an error, and returns the path of the value there, such as `.items[2].id`.
///
/// Tracking it while deserializing would slow every call down, and add code for each type.
fn path_after(json: &[u8]) -> String {
    enum Part<'a> {
        Index(usize),
        /// `None` before the key.
        Key(Option<&'a [u8]>),
    }

    // An error in a tagged enum has no position of its own, and is reported after the comma that follows.
    let json = json.trim_ascii_end().strip_suffix(b",").unwrap_or(json);
    let mut parts = Vec::new();
    let mut bytes = json.iter().enumerate();
    while let Some((start, byte)) = bytes.next() {
        match (byte, parts.last_mut()) {
            (b'[', _) => parts.push(Part::Index(0)),
            (b'{', _) => parts.push(Part::Key(None)),
            (b']' | b'}', _) => _ = parts.pop(),
            (b',', Some(Part::Index(index))) => *index += 1,
            (b',', Some(Part::Key(key))) => *key = None,
            (b'"', part) => {
                let mut end = json.len();
                while let Some((position, byte)) = bytes.next() {
                    if *byte == b'\\' {
                        bytes.next();
                    } else if *byte == b'"' {
                        end = position;
                        break;
                    }
                }
                if let Some(Part::Key(key @ None)) = part {
                    *key = Some(&json[start + 1..end]);
                }
            }
            _ => {}
        }
    }
    let describe = |part| match part {
        Part::Index(index) => format!("[{index}]"),
        Part::Key(Some(key)) if is_field_name(key) => format!(".{}", String::from_utf8_lossy(key)),
        // The key of a map may be data, such as an address or a token.
        Part::Key(Some(_)) => ".*".to_owned(),
        Part::Key(None) => String::new(),
    };
    parts.into_iter().map(describe).collect()
}

/// Recognizes short names in snake, kebab or camel case, which IDs and tokens rarely are.
fn is_field_name(key: &[u8]) -> bool {
    // One final digit is allowed, as in `address2`.
    let ([name @ .., b'0'..=b'9'] | name) = key;
    let is_snake_case = name.iter().all(|byte| matches!(byte, b'a'..=b'z' | b'_' | b'-'));
    let is_camel_case = name.iter().all(u8::is_ascii_alphabetic)
        && !name.windows(3).any(|letters| letters.iter().all(u8::is_ascii_uppercase));
    (1..=32).contains(&name.len()) && (is_snake_case || is_camel_case)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use serde_json::value::RawValue;

    use super::*;

    #[test]
    fn text_and_json_follow_the_same_charset_rules() {
        let cases: [(&str, &[u8], Option<&str>); 11] = [
            ("text/plain; charset=iso-8859-1", "\"é\"".as_bytes(), Some("é")),
            ("text/plain; a=b;Charset=\"ISO-8859-1\"", b"\"\xe9\x80\"", Some("é€")),
            ("text/plain; charset=shift_jis", b"\"\x95\x5c\"", Some("表")),
            ("text/plain; charset=iso-2022-jp", b"\"\x1b$BF|\x1b(B\"", Some("日")),
            ("text/plain; charset=UTF-16BE", b"\0\"\0a\0\"", Some("a")),
            ("text/plain; charset=utf-16", b"\"a\"", Some("a")),
            ("text/plain; charset=iso-8859-1", b"\xff\xfe\"\0\xe9\0\"\0", Some("é")),
            ("", b"\xef\xbb\xbf\"a\"", Some("a")),
            ("", b"\"\xe9\"", None),
            ("text/plain; charset=utf-8", b"\"\xe9\"", None),
            ("text/plain; charset=unheard-of", b"\"\xe9\"", None),
        ];
        for (content_type, bytes, expected) in cases {
            let text = read_text("body", charset(content_type), bytes).ok();
            assert_eq!(text.as_deref().map(|text| &text[1..text.len() - 1]), expected, "{content_type}");
            let json = read_json_body::<String>("body", || Some(content_type), bytes).ok();
            assert_eq!(json.as_deref(), expected, "{content_type}");
        }
    }

    #[test]
    fn undecodable_text_names_the_cause_and_the_remedy() {
        let cases: [(&str, &[u8], &str); 4] = [
            ("text/plain", b"\"\xe9\"", "invalid UTF-8 in body: "),
            ("text/plain; charset=unheard-of", b"\"\xe9\"", "invalid UTF-8 in body, whose charset is unknown: "),
            ("text/plain; charset=shift_jis", b"\"\x95\"", "invalid shift_jis in body: "),
            ("text/plain", b"\xff\xfe\"\0a", "invalid utf-16le in body: "),
        ];
        for (content_type, bytes, cause) in cases {
            let text = read_text("body", charset(content_type), bytes).unwrap_err().to_string();
            assert!(text.starts_with(cause) && text.contains("charset=windows-1252"), "{text}");
            let json = read_json_body::<String>("body", || Some(content_type), bytes).unwrap_err().to_string();
            assert_eq!(json, text);
        }
    }

    #[test]
    fn error_names_the_field_but_no_key_that_may_be_data() {
        #[derive(Debug, serde::Deserialize)]
        struct Item {
            #[serde(rename = "id")]
            _id: u32,
        }

        let cases = [
            (r#"{"items":[{"id":1,"x":"\"],"},{"id":"7"}]}"#, "`items[1].id`"),
            ("{\"items\": [\n  {\"id\": -1},\n  {\"id\": 2}]}", "`items[0].id`"),
            (r#"{"items":[{"id":1},{}]}"#, "`items[1]`"),
            (r#"{"items":[{"id":[1]}]}"#, "`items[0].id`"),
            (r#"{"items":[{"id":null,"x":1}]}"#, "`items[0].id`"),
            (r#"{"sk_live_abcDEF":[1]}"#, "`*[0]`"),
            (r#"{"ada@example.com":[1.5,2]}"#, "`*[0]`"),
        ];
        for (json, path) in cases {
            let failure =
                read_json::<std::collections::BTreeMap<String, Vec<Item>>>("body", json.as_bytes()).unwrap_err();
            assert!(failure.to_string().starts_with(&format!("invalid JSON in {path} of body")), "{failure}");
        }
    }

    #[test]
    fn error_in_a_tagged_enum_does_not_blame_the_next_element() {
        #[derive(Debug, serde::Deserialize)]
        #[serde(tag = "type")]
        enum Shape {
            Line { _length: u32 },
        }

        let failure =
            read_json::<Vec<Shape>>("body", br#"[{"type":"Line"}, {"type":"Line","_length":1}]"#).unwrap_err();
        assert!(failure.to_string().contains("`[0]`"), "{failure}");
    }

    #[test]
    fn numbers_survive_a_round_trip() {
        let json = "[8202522731445525542,-9007199254740993,19.99,51.248178375505404,-93.31137037688033]";
        assert_eq!(read_json::<Value>("body", json.as_bytes()).unwrap().to_string(), json);
        let json = "[340282366920938463463374607431768211455,0.100000000000000000010]";
        let exact: (u128, Box<RawValue>) = read_json("body", json.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&exact).unwrap(), json);
    }
}
