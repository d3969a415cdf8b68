//! Limits the rate at which each tenant's guests write to the host's log.
//!
//! A guest's own budget, `limits.log_kib`, does not suffice, because it is renewed at every await. The log that is
//! stored with a run is bounded separately, and still gets the lines that are left out here.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::names::TenantName;
use forebay_platform::env;
use parking_lot::Mutex;
use tokio::time::Instant;

const BYTES_PER_SECOND: u32 = 64 << 10;
/// How far a tenant may get ahead of its rate. This amounts to 2 MiB.
const BURST: Duration = Duration::from_secs(32);
/// Allowance for the timestamp and the fields of a line.
const LINE_OVERHEAD_BYTES: usize = 256;
/// Allowance for the escape sequence of a control character.
const ESCAPE_BYTES: usize = 6;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The token buckets of the tenants that have logged recently.
#[derive(Default)]
pub(super) struct LogRates(Mutex<HashMap<TenantName, Bucket>>);

struct Bucket {
    /// When the bucket is full again.
    refilled_at: Instant,
    next_warning_at: Instant,
}

/// One tenant's access to the host's log.
pub(super) struct LogShare {
    pub(super) rates: Arc<LogRates>,
    pub(super) tenant: TenantName,
}

impl LogShare {
    /// Returns `true` if `line` may be written, and charges the tenant for it.
    pub(super) fn admit(&self, line: &str) -> bool {
        let bytes = LINE_OVERHEAD_BYTES + line.len() + line.matches(char::is_control).count() * ESCAPE_BYTES;
        let now = env::instant();
        let mut buckets = self.rates.0.lock();
        if buckets.len() == buckets.capacity() && !buckets.contains_key(&self.tenant) {
            // A full bucket is the same as none, so the map grows only with the tenants that are logging.
            buckets.retain(|_, bucket| bucket.refilled_at > now);
        }
        let bucket = buckets.entry(self.tenant.clone()).or_insert(Bucket { refilled_at: now, next_warning_at: now });
        // Each line postpones `refilled_at` by the time that its bytes take at the allowed rate. The bucket is
        // therefore empty once that instant is `BURST` ahead.
        if bucket.refilled_at < now + BURST {
            bucket.refilled_at = bucket.refilled_at.max(now) + Duration::from_secs(bytes as u64) / BYTES_PER_SECOND;
            return true;
        }
        if bucket.next_warning_at <= now {
            bucket.next_warning_at = now + WARNING_INTERVAL;
            drop(buckets);
            tracing::warn!(tenant = %self.tenant, "guest log rate exceeded; see `forebay run show` for omitted lines");
        }
        false
    }
}
