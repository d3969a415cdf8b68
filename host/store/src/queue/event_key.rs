//! The key by which Events are deduplicated: the tenant, the scope, the route, and the key that intake has extracted
//! from the request.
//!
//! `keys` looks it up among the stored Events. Erasing an Event removes its personal data, which can include this key.
//! A duplicate must still be recognized, so `erased` keeps a keyed hash of it.

use forebay_core::model::connection::StorageScope;
use forebay_core::model::erasure_key::ErasureKey;
use forebay_core::model::names::{RouteName, TenantName};
use forebay_sql::row_struct;

use super::enqueue::{NewEvent, Webhook};

row_struct! {
    /// Deduplication key of an Event.
    #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub(super) struct EventKey {
        pub(super) tenant: TenantName,
        pub(super) route: RouteName,
        pub(super) dedup_key: String,
        pub(super) key_scope: StorageScope,
    }
}

impl EventKey {
    pub(super) fn new(webhook: &Webhook, event: &NewEvent) -> Self {
        let dedup_key = event.dedup_key.clone();
        Self { tenant: webhook.tenant.clone(), route: webhook.route.clone(), dedup_key, key_scope: webhook.key_scope() }
    }

    /// Returns what stands for the key once its Event has been erased.
    pub(super) fn hash(&self, secret: &ErasureKey) -> [u8; 32] {
        let scope = self.key_scope.connection().map(ToString::to_string);
        let parts = [self.tenant.as_str(), self.route.as_str(), &self.dedup_key];
        secret.hash(parts.into_iter().chain(scope.as_deref()).map(str::as_bytes))
    }
}
