//! Write classes, which keep one kind of request from delaying another.
//!
//! Every request to the group-commit writer has a class, which selects its queue. A flood of webhooks therefore cannot
//! delay the renewal of a lease, for example.

use strum::{IntoStaticStr, VariantArray};

/// A kind of write with its own queue and, on a database server, its own connections. Listed by priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum WriteClass {
    /// Leases, heartbeats and gates: what a host needs to keep its work or to stop it.
    Lease,
    /// The outcomes of attempts to send messages, and the expiry of messages.
    Outcome,
    /// Numbering new messages in their shard's feed. Also the reads whose results a host caches. Those run in a write
    /// transaction, so that the host notices if the database loses what was read (`Store::read_witnessed`).
    Feed,
    /// Publish Admission.
    Admission,
    /// The results of executions.
    Finish,
    /// Claims, which take runs from their queue in order to execute them.
    Claim,
    /// Retention, repairs and operator commands.
    Maintenance,
    /// Webhooks and sends. They come last, so that new work never delays existing work.
    Intake,
}

impl WriteClass {
    /// Returns the metric label value.
    pub(crate) fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns the number of transactions that may be in flight on a server.
    ///
    /// Only webhooks and results get the configured number of `writers`. Elsewhere one is enough, because a transaction
    /// takes more requests as the load grows.
    pub(super) fn connections(self, writers: u32) -> u32 {
        if matches!(self, Self::Intake | Self::Finish) { writers.max(1) } else { 1 }
    }

    /// Returns `true` if the class may insert rows that need ordinals.
    pub(super) fn needs_ordinals(self) -> bool {
        !matches!(self, Self::Lease | Self::Feed | Self::Admission)
    }
}

/// Returns the maximum number of write connections to a server, given [`crate::StoreOptions::writers`].
pub(crate) fn connections_max(writers: u32) -> u32 {
    WriteClass::VARIANTS.iter().map(|class| class.connections(writers)).sum()
}
