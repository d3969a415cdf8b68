//! Reads fields of URL-encoded forms. `Content-Type` is ignored, because providers do not sign it.

/// Returns the decoded value if `body` is a form whose only field is `payload`.
///
/// Some providers, such as Gitea, can wrap their JSON in such a form, and then sign only the JSON.
pub fn payload(body: &[u8]) -> Option<Vec<u8>> {
    if body.strip_prefix(b"payload=")?.contains(&b'&') {
        return None;
    }
    field(body, "payload").map(String::into_bytes)
}

/// Returns the first value of the field `name`.
pub(super) fn field(body: &[u8], name: &str) -> Option<String> {
    // A JSON string can contain `&name=`, and its author need not be the provider.
    if matches!(body.trim_ascii_start().first(), Some(b'{' | b'[')) {
        return None;
    }
    form_urlencoded::parse(body).find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}
