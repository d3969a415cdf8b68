//! Tests of the limits on the readers of feeds.

use forebay_core::model::names::TenantName;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::quota::Permit;
use forebay_store::RequestShares;
use forebay_store::testing::Fixture;

use super::CONNECTIONS_MAX;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::feed_limits::Feeds;
use crate::scope::Caller;
use crate::waits::Waits;

fn tenants() -> [TenantName; 2] {
    ["busy", "later"].map(|name| name.parse().unwrap())
}

/// Admits readers until one is refused.
fn fill(admit: impl Fn() -> Result<Permit, ApiError>) -> Vec<Permit> {
    let readers = Vec::from_iter((0..CONNECTIONS_MAX).map_while(|_| admit().ok()));
    assert_eq!(admit().err().map(|error| error.code()), Some(codes::BUSY));
    readers
}

#[test]
fn browsers_of_one_tenant_leave_a_share_to_another() {
    let feeds = Feeds::new(Vec::new(), CONNECTIONS_MAX, TenantDirectory::new(tenants()));
    // The second round shows that closed feeds no longer count.
    for _ in 0..2 {
        let readers = tenants().map(|tenant| fill(|| feeds.admit_browser(&tenant)));
        // Of 56 places, the first gets three quarters, and the second half of its fair share.
        assert_eq!(readers.map(|readers| readers.len()), [42, 14]);
    }
}

#[tokio::test]
async fn api_tokens_of_one_tenant_leave_a_share_to_another_and_to_operators() {
    let fixture = Fixture::new().await;
    let waits = Waits::new(CONNECTIONS_MAX, RequestShares::new(&fixture.store));
    let [busy, later] = tenants().map(|tenant| Caller { tenant: Some(tenant), ..Caller::root() });
    let readers = [busy, later, Caller::root()].map(|caller| fill(|| waits.admit(&caller)));
    // Of 48 places, tenants share 42.
    assert_eq!(readers.map(|readers| readers.len()), [31, 10, 7]);
}
