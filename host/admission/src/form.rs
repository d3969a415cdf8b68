//! Reads fields of URL-encoded forms.
//!
//! Names and values are bytes, because replacing invalid UTF-8 would make distinct ones equal. `Content-Type` does not
//! decide whether a body is a form, because providers do not sign it.

use std::borrow::Cow;

use encoding_rs::{Encoding, ISO_2022_JP, UTF_8, UTF_16BE, UTF_16LE};
use percent_encoding::percent_decode;

/// Returns the decoded value if `body` is a form whose only field is `payload`.
///
/// Some providers, such as Gitea, can wrap their JSON in such a form, and then sign only the JSON.
pub fn payload(body: &[u8]) -> Option<Vec<u8>> {
    let value = body.strip_prefix(b"payload=")?;
    if value.contains(&b'&') { None } else { Some(unescape(value).into_owned()) }
}

/// Returns the first value of the field `name`.
pub(super) fn field<'a>(body: &'a [u8], name: &str) -> Option<Cow<'a, [u8]>> {
    // A JSON string can contain `&name=`, and its author need not be the provider.
    if matches!(body.trim_ascii_start().first(), Some(b'{' | b'[')) {
        return None;
    }
    pairs(body).find(|(key, _)| **key == *name.as_bytes()).map(|(_, value)| value)
}

/// Returns all names and values, in order.
pub(super) fn pairs(body: &[u8]) -> impl Iterator<Item = (Cow<'_, [u8]>, Cow<'_, [u8]>)> {
    body.split(|byte| *byte == b'&').filter(|pair| !pair.is_empty()).map(|pair| {
        let mut halves = pair.splitn(2, |byte| *byte == b'=').map(unescape);
        (halves.next().unwrap_or_default(), halves.next().unwrap_or_default())
    })
}

/// Decodes a `value` of the form `body` as the SDKs do, or returns `None` if it is not valid text.
///
/// A byte order mark applies, and valid UTF-8 is taken as such. Otherwise the charset is that of `content_type`, or else
/// the one that a field names.
pub(super) fn text(value: &[u8], body: &[u8], content_type: &str) -> Option<String> {
    let declared = || match charset(content_type) {
        Some(label) => Encoding::for_label_no_replacement(label.as_bytes()),
        None => Encoding::for_label_no_replacement(&field(body, "_charset_").or_else(|| field(body, "charset"))?),
    };
    // UTF-16 and ISO-2022-JP can be valid UTF-8 too, but then have NUL or ESC.
    let encoding = match str::from_utf8(value) {
        Ok(_) if value.contains(&0) => declared().filter(|encoding| [UTF_16LE, UTF_16BE].contains(encoding)),
        Ok(_) if value.contains(&0x1b) => declared().filter(|encoding| *encoding == ISO_2022_JP),
        Ok(_) => None,
        Err(_) => declared(),
    };
    let (text, _, is_malformed) = encoding.unwrap_or(UTF_8).decode(value);
    (!is_malformed).then(|| text.into_owned())
}

fn charset(content_type: &str) -> Option<&str> {
    let mut parameters = content_type.split(';').skip(1).filter_map(|parameter| parameter.split_once('='));
    let (_, value) = parameters.find(|(name, _)| name.trim_ascii().eq_ignore_ascii_case("charset"))?;
    Some(value.trim_ascii().trim_matches('"'))
}

/// Decodes the percent escapes of a name or a value, in which `+` stands for a space.
fn unescape(escaped: &[u8]) -> Cow<'_, [u8]> {
    if !escaped.contains(&b'+') {
        return percent_decode(escaped).into();
    }
    let spaced = Vec::from_iter(escaped.iter().map(|&byte| if byte == b'+' { b' ' } else { byte }));
    Cow::Owned(percent_decode(&spaced).collect())
}
