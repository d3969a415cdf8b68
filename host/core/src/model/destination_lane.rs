//! Identity, ordering and gate of a Destination Lane, which is a queue of one tenant's messages to one destination.
//!
//! A message can have an *ordering key*, which its sender chooses. A destination's [`Ordering`] maps each message to an
//! [`OrderingDomain`] by that key, and the host keeps one lane for each [`EndpointName`] and domain. A lane that is
//! blocked delays no other. Its [`Gate`] says whether it is open, paused or closed.

use std::fmt;
use std::hash::{Hash, Hasher};

use macro_rules_attribute::apply;

use super::connection::ConnectionNumber;
use super::hash::fnv1a;
use super::names::{DestinationName, TenantName};
use super::queue::QueueClass;
use crate::named_enum;

/// Ordering guarantee of a destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ordering {
    /// No ordering: due messages are sent concurrently.
    None,
    /// Messages with the same ordering key are sent in order. Each key has its own lane.
    Exact,
    /// Messages with the same ordering key are sent in order. Keys are hashed onto a fixed number of lanes.
    Hashed {
        /// Number of lanes; at least 1.
        domains: u16,
    },
}

/// The subset of a destination's messages that belongs to one lane.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum OrderingDomain {
    /// Messages without an ordering guarantee.
    Unordered,
    /// The unordered messages and requests of runs with the priority `bulk`. They have a lane of their own, so that
    /// their backlog does not delay the others.
    Bulk,
    /// Messages with this ordering key, sent in order.
    Key(LaneKey),
    /// Messages whose ordering key hashes to this bucket, sent in order.
    Hash(u16),
    /// Messages of all ordering keys that have no lane of their own, because lanes take memory and a tenant may have
    /// only so many. Each key is in order, independently of the others.
    Overflow,
}

/// The ordering key of a lane, which is identified by its fingerprint alone.
///
/// A key can be personal data, such as an email address, which must be erasable on request. The index keeps deleted
/// values in its log, its files and its checkpoints. So only the fingerprint is stored there.
#[derive(Debug, Clone, Default)]
pub struct LaneKey {
    /// See [`OrderingDomain::fingerprint`].
    pub fingerprint: i64,
    /// The key, for display. A lane that has been read from an index lacks it until it gets another message.
    pub text: Option<String>,
}

impl From<&str> for LaneKey {
    fn from(key: &str) -> Self {
        Self { fingerprint: OrderingDomain::fingerprint(key), text: Some(key.to_owned()) }
    }
}

impl PartialEq for LaneKey {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint
    }
}

impl Eq for LaneKey {}

impl Hash for LaneKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.fingerprint.hash(state);
    }
}

/// Tells the two unordered lanes of an endpoint apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LaneClass {
    /// The lane for everything but bulk runs.
    Regular,
    /// The lane for bulk runs.
    Bulk,
}

impl Ordering {
    /// Returns the domain for an ordering key. Messages without a key are unordered.
    pub fn domain(self, key: Option<&str>) -> OrderingDomain {
        match (self, key) {
            (Ordering::None, _) | (_, None) => OrderingDomain::Unordered,
            (Ordering::Exact, Some(key)) => OrderingDomain::Key(key.into()),
            (Ordering::Hashed { domains }, Some(key)) => OrderingDomain::hashed(key, domains),
        }
    }
}

impl OrderingDomain {
    /// Hashes `key` into one of `domains` buckets.
    pub fn hashed(key: &str, domains: u16) -> Self {
        let bucket = fnv1a(key.bytes()) % u64::from(domains.max(1));
        OrderingDomain::Hash(u16::try_from(bucket).expect("a remainder is smaller than its divisor"))
    }

    /// Returns the fingerprint by which an index knows a key.
    ///
    /// Two keys with the same fingerprint would be ordered as one, which is safe.
    pub fn fingerprint(key: &str) -> i64 {
        fnv1a(key.bytes()).cast_signed()
    }

    /// Returns the domain for a message of a run in `class`. An ordered message keeps its place, whatever its class.
    pub fn for_class(self, class: QueueClass) -> Self {
        if self == Self::Unordered && class == QueueClass::Bulk { Self::Bulk } else { self }
    }

    /// Returns the class of an unordered lane, or `None` for an ordered one.
    pub fn class(&self) -> Option<LaneClass> {
        match self {
            OrderingDomain::Unordered => Some(LaneClass::Regular),
            OrderingDomain::Bulk => Some(LaneClass::Bulk),
            OrderingDomain::Key(_) | OrderingDomain::Hash(_) | OrderingDomain::Overflow => None,
        }
    }

    /// Returns `true` if a message waits for the earlier ones with its ordering key.
    pub fn is_ordered(&self) -> bool {
        self.class().is_none()
    }

    /// Returns `true` if only the head of the lane may be sent. The overflow lane is ordered but not serial, because it
    /// may send the first message of each of its keys.
    pub fn is_serial(&self) -> bool {
        match self {
            OrderingDomain::Unordered | OrderingDomain::Bulk | OrderingDomain::Overflow => false,
            OrderingDomain::Key(_) | OrderingDomain::Hash(_) => true,
        }
    }
}

/// Identifies an *endpoint*: one destination as a tenant uses it through one connection.
///
/// Its lanes share a circuit, backoffs and limits, so that one connection delays no other. Gates and shares
/// of the host do not depend on the connection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EndpointName {
    /// Owning tenant.
    pub tenant: TenantName,
    /// Target destination.
    pub destination: DestinationName,
    /// See [`NewMessage::connection`](super::message::NewMessage::connection).
    pub connection: ConnectionNumber,
}

impl EndpointName {
    /// Returns the endpoint of the first connection, which is the only one of a destination that has no app.
    pub fn first(tenant: TenantName, destination: DestinationName) -> Self {
        Self { tenant, destination, connection: ConnectionNumber::FIRST }
    }

    /// Parses what [`Display`](fmt::Display) writes.
    pub fn parse(text: &str) -> Option<Self> {
        let (names, number) = text.split_once('@').unwrap_or((text, "1"));
        let (tenant, destination) = names.split_once('/')?;
        let connection = ConnectionNumber(number.parse().ok()?);
        Some(Self { tenant: tenant.parse().ok()?, destination: destination.parse().ok()?, connection })
    }
}

impl fmt::Display for EndpointName {
    /// Formats as `acme/sink` for the first connection, and as `acme/sink@2` for another. Stored IDs contain this.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.tenant, self.destination)?;
        match self.connection {
            ConnectionNumber::FIRST => Ok(()),
            ConnectionNumber(number) => write!(formatter, "@{number}"),
        }
    }
}

/// Identity of a Destination Lane: its [endpoint](EndpointName) and ordering domain.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct LaneName {
    /// Owning tenant.
    pub tenant: TenantName,
    /// Target destination, which also determines the adapter.
    pub destination: DestinationName,
    /// See [`EndpointName::connection`].
    pub connection: ConnectionNumber,
    /// Ordering domain within the endpoint.
    pub ordering: OrderingDomain,
}

impl LaneName {
    /// Names a lane of `endpoint`.
    pub fn new(endpoint: EndpointName, ordering: OrderingDomain) -> Self {
        let EndpointName { tenant, destination, connection } = endpoint;
        Self { tenant, destination, connection, ordering }
    }

    /// Returns its endpoint.
    pub fn endpoint(&self) -> EndpointName {
        EndpointName { tenant: self.tenant.clone(), destination: self.destination.clone(), connection: self.connection }
    }
}

impl fmt::Display for LaneName {
    /// Formats as `acme/sink` (unordered), `acme/sink#bulk`, `acme/sink#7` (hashed), `acme/sink:key` (exact),
    /// `acme/sink~FINGERPRINT` (exact, if the key is not known) or `acme/sink#*` (overflow).
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.endpoint())?;
        match &self.ordering {
            OrderingDomain::Unordered => Ok(()),
            OrderingDomain::Bulk => formatter.write_str("#bulk"),
            OrderingDomain::Hash(bucket) => write!(formatter, "#{bucket}"),
            OrderingDomain::Overflow => formatter.write_str("#*"),
            OrderingDomain::Key(LaneKey { text: Some(key), .. }) => write!(formatter, ":{key}"),
            OrderingDomain::Key(LaneKey { fingerprint, text: None }) => write!(formatter, "~{fingerprint:016x}"),
        }
    }
}

/// Controls whether a lane is scheduled. Variants are ordered from least to most restrictive.
#[apply(named_enum!)]
pub enum Gate {
    /// The lane is scheduled normally.
    Open,
    /// Paused by an operator, or by the tenant that owns the destination.
    Paused,
    /// Closed by an operator.
    Closed,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_connection_shows_in_a_name() {
        for (number, expected) in [(1, "acme/sink"), (2, "acme/sink@2")] {
            let endpoint = EndpointName::parse(expected).unwrap();
            assert_eq!(endpoint.connection, ConnectionNumber(number));
            assert_eq!(LaneName::new(endpoint, OrderingDomain::Key("k".into())).to_string(), format!("{expected}:k"));
        }
    }

    /// A Destination Lane groups messages by tenant, destination and connection and, if the destination is ordered, by
    /// ordering key or key domain.
    #[test]
    fn ordering_keys_map_to_stable_domains() {
        assert_eq!(Ordering::None.domain(Some("k")), OrderingDomain::Unordered);
        assert_eq!(Ordering::Exact.domain(None), OrderingDomain::Unordered);
        assert_eq!(Ordering::Exact.domain(Some("k")), OrderingDomain::Key("k".into()));
        let hashed = Ordering::Hashed { domains: 4 };
        let domains: std::collections::HashSet<_> =
            (0..100).map(|key| hashed.domain(Some(&format!("key-{key}")))).collect();
        assert_eq!(domains, (0..4).map(OrderingDomain::Hash).collect());
        assert_eq!(hashed.domain(Some("octo/hello")), hashed.domain(Some("octo/hello")));
    }
}
