//! Writes the lists of a form or query as its API expects them.
//!
//! Most APIs take `to=a&to=b`, but Stripe needs `to[]=a&to[]=b`, also for a single item. A guest does not know its
//! destination's settings. The TypeScript SDK therefore repeats the name, and says which fields are lists. The host adds
//! the brackets when it sends the request, so the journal and the step's digest are the same for any destination.

use std::collections::HashSet;

use bytes::Bytes;

use super::step::StepCall;

/// Names a request's lists, URL-encoded and separated by `&`. Those of the query begin with `?`. It is not sent.
pub const LISTS_HEADER: &str = "forebay-lists";
/// Maximum length of that header.
pub const LISTS_BYTES_MAX: usize = 4_096;

/// Appends `[]` to the names of the lists in a request's query and form.
pub fn add_brackets(call: &mut StepCall, body: &mut Bytes) {
    let Some(lists) = call.options.lists.as_deref() else { return };
    let of_query = HashSet::from_iter(lists.split('&').filter_map(|name| name.strip_prefix('?')).map(str::as_bytes));
    let of_form = HashSet::from_iter(lists.split('&').filter(|name| !name.starts_with('?')).map(str::as_bytes));
    if let Some((path, query)) = call.path.split_once('?') {
        call.path = format!("{path}?{}", String::from_utf8_lossy(&with_brackets(query.as_bytes(), &of_query)));
    }
    // An attachment has a fixed position in the body.
    if !of_form.is_empty() && call.options.attachments.is_empty() {
        *body = with_brackets(body, &of_form).into();
    }
}

fn with_brackets(fields: &[u8], lists: &HashSet<&[u8]>) -> Vec<u8> {
    let mut written = Vec::with_capacity(fields.len());
    for field in fields.split_inclusive(|byte| *byte == b'&') {
        let (name, rest) = field.split_at(field.iter().position(|byte| *byte == b'=').unwrap_or(field.len()));
        written.extend_from_slice(name);
        if lists.contains(name) {
            written.extend_from_slice(b"%5B%5D");
        }
        written.extend_from_slice(rest);
    }
    written
}
