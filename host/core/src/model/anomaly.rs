//! Ways in which an authenticated request can differ from what its route expects.
//!
//! The JSON around the event list of a batch is the *companion context*, which each event of the batch gets too.
//!
//! An anomaly is recorded on the Event. It is never a reason to reject the request.

use macro_rules_attribute::apply;

use crate::named_enum;

/// Something unexpected about an Event. The discriminant is its stored bit position, so only append variants.
#[apply(named_enum!)]
pub enum Anomaly {
    /// The route's dedup key is absent, so the event is not deduplicated.
    DedupKeyMissing,
    /// Another Event has the same dedup key, but a different payload or source.
    DedupKeyReused,
    /// The route's source key is absent, so the event joins no source lane.
    SourceKeyMissing,
    /// The route needs a value from the body, which is not JSON.
    BodyNotJson,
    /// The route's event list is absent or empty. The Event holds the whole body.
    EventListMissing,
    /// The event's position in its batch is beyond the route's maximum.
    TooManyEvents,
    /// Only on old Events: it holds an array of the elements after the first 5,000 of a batch.
    BatchRemainder,
    /// Only on old Events: the content type was truncated.
    ContentTypeTruncated,
    /// The request has a `Content-Encoding`. The body is stored without decoding it.
    ContentEncoded,
    /// Only on old Events: the JSON around the event list was not kept.
    CompanionTooLarge,
    /// Only on old Events: some parameters of the query were left out.
    QueryTruncated,
    /// The route of an app finds no account in the event, so it stays parked.
    // The route of an app receives the webhooks of all tenants at one URL, and finds the tenant by the provider's
    // account that an event names. A parked event is stored without a tenant, and starts no run.
    AccountMissing,
    /// Another account has used the request's signature, so the event stays parked.
    // Some providers name the account in a header that the signature does not cover. Anyone who has a signed request
    // could resend it under another account, so only the first account to use a signature gets its events.
    SignatureReused,
}

/// A bit set of anomalies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Anomalies(pub u32);

impl Anomalies {
    /// Returns the anomalies in the set.
    pub fn iter(self) -> impl Iterator<Item = Anomaly> {
        Anomaly::ALL.into_iter().filter(move |anomaly| self.0 & (1 << *anomaly as u32) != 0)
    }
}

impl FromIterator<Anomaly> for Anomalies {
    fn from_iter<I: IntoIterator<Item = Anomaly>>(anomalies: I) -> Self {
        Self(anomalies.into_iter().fold(0, |bits, anomaly| bits | (1 << anomaly as u32)))
    }
}
