//! Splits a request body into its individual events.
//!
//! Invariants:
//! - Elements are never re-serialized. Each is a slice of the body, preserving numbers, member order and whitespace.
//! - No element is dropped. Whatever cannot be split becomes one flagged event (ADM-7).

use std::fmt;

use bytes::Bytes;
use forebay_core::model::anomaly::Anomaly;
use forebay_core::model::pack::EventList;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::keys::Extent;
use super::pointer::{Target, strip_bom};

/// Maximum number of elements that become separate events. Bounds the size of a request's transaction.
const ELEMENTS_MAX: usize = 5_000;

/// Name of the header under which events carry their companion context.
pub(super) const COMPANION_HEADER: &str = "forebay-companion";

/// Maximum size of the companion context, which is loaded with each event of the request.
pub(super) const COMPANION_BYTES_MAX: usize = 16 * 1_024;

/// The contents of a request body.
pub(super) struct Split {
    /// The events, in order. There is always at least one.
    pub(super) parts: Vec<Part>,
    /// The document around the event list, in which the list is empty. `None` if there is nothing around it.
    pub(super) companion: Option<Bytes>,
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
    let mut value: &RawValue = serde_json::from_slice(strip_bom(body)).map_err(|_| Anomaly::BodyNotJson)?;
    let document = value.get();
    let mut target = Target::new(&list.pointer);
    while !target.is_resolved() {
        let child = PointerStep(target).deserialize(&mut serde_json::Deserializer::from_str(value.get()));
        (value, target) = child.ok().flatten().ok_or(Anomaly::EventListMissing)?;
    }
    let array = value.get();
    let elements = Elements.deserialize(&mut serde_json::Deserializer::from_str(array));
    let elements = elements.ok().filter(|elements| !elements.is_empty()).ok_or(Anomaly::EventListMissing)?;
    let part = |(position, element): (usize, &str)| {
        if position == ELEMENTS_MAX {
            let rest = &array[element.as_ptr().addr() - array.as_ptr().addr()..];
            let body = format!("[{rest}").into();
            return Part { body, extent: Extent::Unsplit, anomaly: Some(Anomaly::BatchRemainder) };
        }
        let anomaly = (position >= list.events_max as usize).then_some(Anomaly::TooManyEvents);
        Part { body: body.slice_ref(element.as_bytes()), extent: Extent::Element(position), anomaly }
    };
    let (before, rest) = document.split_at(array.as_ptr().addr() - document.as_ptr().addr());
    let companion = (!before.is_empty()).then(|| format!("{before}[]{}", &rest[array.len()..]).into());
    Ok(Split { parts: elements.into_iter().map(RawValue::get).enumerate().map(part).collect(), companion })
}

/// Follows one pointer token, yielding the child value and the rest of the pointer.
struct PointerStep<'pointer>(Target<'pointer>);

impl<'de, 'pointer> DeserializeSeed<'de> for PointerStep<'pointer> {
    type Value = Option<(&'de RawValue, Target<'pointer>)>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de, 'pointer> Visitor<'de> for PointerStep<'pointer> {
    type Value = Option<(&'de RawValue, Target<'pointer>)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or an array")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut result = None;
        while let Some(name) = map.next_key::<String>()? {
            match self.0.enter_member(&name) {
                // The last duplicate key wins, as in `pointer::find`.
                Some(child) => result = Some((map.next_value()?, child)),
                None => drop(map.next_value::<IgnoredAny>()?),
            }
        }
        Ok(result)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Self::Value, A::Error> {
        let mut result = None;
        for position in 0.. {
            let Some(element) = sequence.next_element()? else { break };
            if let Some(child) = self.0.enter_element(position) {
                result = Some((element, child));
            }
        }
        Ok(result)
    }
}

/// Collects up to [`ELEMENTS_MAX`] array elements, and the first one of the remainder.
struct Elements;

impl<'de> DeserializeSeed<'de> for Elements {
    type Value = Vec<&'de RawValue>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_seq(self)
    }
}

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
        while sequence.next_element::<IgnoredAny>()?.is_some() {}
        Ok(elements)
    }
}

#[cfg(test)]
mod tests;
