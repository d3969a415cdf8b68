//! The components of a host that handlers work with.
//!
//! The server builds an [`AdminDeps`] at startup, and it becomes the state of the axum router. The admin listener also
//! answers while the host is starting or stopping, so the components that exist only in between are apart in
//! [`Services`].

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_admission::{RejectionLog, SendAdmission};
use forebay_core::health::Finding;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::retention::DAY;
use forebay_platform::env::Env;
use forebay_publisher::Publisher;
use forebay_publisher::blobs::Blobs;
use forebay_publisher::destinations::DestinationRegistry;
use forebay_store::{RowId, Store};
use forebay_supervisor::{RetentionTask, Supervisor};
use forebay_tenants::{ResourceCache, Tenants};
use forebay_timeline::Timeline;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::sync::watch;

use crate::error::ApiError;
use crate::error_codes as codes;
use crate::feed_limits::Feeds;
use crate::intake_routes::IntakeRoutes;

/// Dependencies shared by all handlers.
#[derive(Clone)]
pub struct AdminDeps {
    /// Database handle.
    pub store: Store,
    /// Handle for rendering Prometheus metrics.
    pub metrics: PrometheusHandle,
    /// Requests that intake recently rejected.
    pub rejections: RejectionLog,
    /// Current lifecycle stage of the host.
    pub stage: watch::Receiver<Stage>,
    /// Clock and source of randomness.
    pub env: Env,
    /// Retention task, queried for its policy and progress.
    pub retention: RetentionTask,
}

/// Lifecycle stage of a host.
#[derive(Clone)]
pub enum Stage {
    /// Components are still starting.
    Starting,
    /// All components are running.
    Serving(Arc<Services>),
    /// The host is shutting down and accepts no new work.
    Stopping,
}

/// The components that exist only while a host is serving.
pub struct Services {
    /// Runs packs and processes events.
    pub supervisor: Supervisor,
    /// Keeps messages until they are due.
    pub timeline: Timeline,
    /// Delivers messages to destinations.
    pub publisher: Publisher,
    /// The response bodies that are kept in the object store. Only their health check needs this.
    pub blobs: Arc<Blobs>,
    /// The latest findings of each check that runs in the background.
    pub repeated_checks: watch::Receiver<BTreeMap<&'static str, Vec<Finding>>>,
    /// Where webhooks are received.
    pub intake: IntakeRoutes,
    /// Registry of known destinations.
    pub destinations: DestinationRegistry,
    /// Admits requests to the send API.
    pub sends: Arc<SendAdmission>,
    /// Limits the readers of runs' feeds.
    pub feeds: Arc<Feeds>,
}

impl AdminDeps {
    /// Returns the running components, or fails while the host is starting or stopping.
    pub(crate) fn services(&self) -> Result<Arc<Services>, ApiError> {
        match &*self.stage.borrow() {
            Stage::Serving(services) => Ok(Arc::clone(services)),
            Stage::Starting | Stage::Stopping => Err(ApiError::NotServing),
        }
    }

    /// Like [`Self::services`], but first catches up with the changes that other hosts have made to the cached
    /// configuration, such as tenants, credentials and destinations.
    pub(crate) async fn synced_services(&self) -> Result<Arc<Services>, ApiError> {
        let services = self.services()?;
        services.resources().sync().await?;
        Ok(services)
    }

    /// Fails for a pack that was never installed, since an empty result could be mistaken for success.
    pub(crate) async fn check_installed(&self, pack: &PackName) -> Result<(), ApiError> {
        match self.store.packs().list_generations(Some(pack)).await?.is_empty() {
            true => Err(ApiError::NotFound(format!("pack `{pack}`"))),
            false => Ok(()),
        }
    }

    /// Fails if `tenant` is disabled.
    pub(crate) fn check_enabled(&self, tenant: &TenantName) -> Result<(), ApiError> {
        if self.store.tenants().directory().is_disabled(tenant) { Err(ApiError::TenantDisabled) } else { Ok(()) }
    }

    /// Returns the error for a missing row, which retention may have deleted.
    pub(crate) fn not_found(&self, row: RowId) -> ApiError {
        let policy = self.retention.policy();
        let (resource, period, key) = match row {
            RowId::Event(id) => (format!("event {id}"), policy.events, "retention.events_days"),
            // A run's rows are kept for as long as events are.
            RowId::WorkItem(id) => (format!("run {id}"), policy.events, "retention.events_days"),
            RowId::Message(id) => (format!("message {id}"), policy.messages, "retention.messages_days"),
        };
        let days = period.as_secs() / DAY.as_secs();
        let reason =
            format!("it never existed, was erased or was deleted after the retention period of {days} days ({key})");
        ApiError::new(codes::NOT_FOUND, format!("{resource} not found: {reason}"))
    }
}

impl Services {
    pub(crate) fn tenants(&self) -> &Tenants {
        self.destinations.tenants()
    }

    /// Returns this host's cache of the configuration that is stored in the database.
    pub(crate) fn resources(&self) -> &ResourceCache {
        self.tenants().resources()
    }

    /// Fails unless the tenant exists and is not being deleted.
    pub(crate) fn check_tenant(&self, tenant: &TenantName) -> Result<(), ApiError> {
        if self.supervisor.serves(tenant) { Ok(()) } else { Err(ApiError::NotFound(format!("tenant `{tenant}`"))) }
    }
}
