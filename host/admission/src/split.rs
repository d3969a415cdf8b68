//! Splits a request body into its individual events.
//!
//! Some providers batch events in a JSON array, which a route names as its *event list*. Each element then becomes an
//! event of its own. The JSON around the array is the *companion*, which every event of the request carries as a
//! header.
//!
//! Invariants:
//! - Elements are never re-serialized. Each is a slice of the body, preserving numbers, member order and whitespace.
//! - No element is dropped. Whatever cannot be split becomes one event, which is flagged with an `Anomaly`, because the
//!   content of an authentic webhook is never a reason to reject it. Only its size is.

use std::fmt;

use bytes::Bytes;
use forebay_core::model::anomaly::Anomaly;
use forebay_core::model::pack::EventList;
use serde::de::{Deserializer as _, IgnoredAny, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::keys::Extent;
use super::pointer::{find_raw, strip_bom};

/// Maximum number of elements. Bounds the memory of a request's events, and the time that storing them takes.
const ELEMENTS_MAX: usize = 50_000;

/// Name of the header under which events carry their companion context.
pub(super) const COMPANION_HEADER: &str = "forebay-companion";

/// Maximum size of the companion context, which is loaded with each event of the request.
const COMPANION_BYTES_MAX: usize = 1 << 20;

/// Maximum size of the companion context of all events together, since each is charged for it and may get a copy.
const COMPANION_COPIES_BYTES_MAX: usize = 256 << 20;

/// The contents of a request body.
pub(super) struct Split {
    /// The events, in order. There is always at least one.
    pub(super) parts: Vec<Part>,
    /// The document around the event list, in which the list is empty. `None` if there is nothing around it.
    pub(super) companion: Option<Bytes>,
}

impl Split {
    /// Returns `true` if the batch exceeds a limit. `parts` may then be incomplete, so the request must be refused.
    pub(super) fn is_too_large(&self) -> bool {
        let companion_bytes = self.companion.as_ref().map_or(0, Bytes::len);
        self.parts.len() > ELEMENTS_MAX
            || companion_bytes > COMPANION_BYTES_MAX
            || companion_bytes * self.parts.len() > COMPANION_COPIES_BYTES_MAX
    }
}

/// The body of one event.
pub(super) struct Part {
    pub(super) body: Bytes,
    pub(super) extent: Extent,
    pub(super) anomaly: Option<Anomaly>,
}

/// Splits `body` at the route's event list, if it has one.
pub(super) fn split(body: Bytes, list: Option<&EventList>) -> Split {
    let whole = |body, extent, anomaly| Split { parts: vec![Part { body, extent, anomaly }], companion: None };
    let Some(list) = list else { return whole(body, Extent::Request, None) };
    split_list(&body, list).unwrap_or_else(|anomaly| whole(body, Extent::Unsplit, Some(anomaly)))
}

fn split_list(body: &Bytes, list: &EventList) -> Result<Split, Anomaly> {
    let document = serde_json::from_slice::<&RawValue>(strip_bom(body)).map_err(|_| Anomaly::BodyNotJson)?.get();
    let array = if list.pointer.is_empty() { Some(document) } else { find_raw(document.as_bytes(), &list.pointer) };
    let array = array.ok_or(Anomaly::EventListMissing)?;
    let elements = serde_json::Deserializer::from_str(array).deserialize_seq(Elements);
    let elements = elements.ok().filter(|elements| !elements.is_empty()).ok_or(Anomaly::EventListMissing)?;
    let mut parts = Vec::with_capacity(elements.len());
    for (position, element) in elements.into_iter().map(RawValue::get).enumerate() {
        // `events_max` is only what the route expects. Further elements still become events, but are flagged.
        let anomaly = if position >= list.events_max as usize { Some(Anomaly::TooManyEvents) } else { None };
        parts.push(Part { body: body.slice_ref(element.as_bytes()), extent: Extent::Element(position), anomaly });
    }
    let (before, rest) = document.split_at(offset_in(document, array));
    let companion = if before.is_empty() { None } else { Some(format!("{before}[]{}", &rest[array.len()..]).into()) };
    Ok(Split { parts, companion })
}

/// Returns the position in `whole` at which `part`, which must be a slice of it, begins.
fn offset_in(whole: &str, part: &str) -> usize {
    part.as_ptr().addr() - whole.as_ptr().addr()
}

/// Collects up to [`ELEMENTS_MAX`] array elements, and one more to show that there are too many.
struct Elements;

impl<'de> Visitor<'de> for Elements {
    type Value = Vec<&'de RawValue>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Self::Value, A::Error> {
        let mut elements = Vec::new();
        while elements.len() <= ELEMENTS_MAX
            && let Some(element) = sequence.next_element::<&RawValue>()?
        {
            elements.push(element);
        }
        // The deserializer fails unless the whole array is consumed.
        while sequence.next_element::<IgnoredAny>()?.is_some() {}
        Ok(elements)
    }
}

#[cfg(test)]
mod tests;
