//! A publisher with in-process destinations, so that benchmarks can measure the timeline without network I/O.

use std::sync::Arc;

use forebay_core::model::destination::Destinations;
use forebay_platform::env::Env;
use forebay_platform::outbound::{ClientOptions, PoolLimits};
use forebay_store::{Payload, Store};
use forebay_tenants::Access;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::adapter::Adapter;
use super::attempt_result::{AttemptReport, AttemptResult};
use super::permits::ConnectionPermit;
use super::{ClaimedMessage, PublishOptions, Publisher, SendDeadline};

/// Stands in for all destinations. Resolves to whether the message was accepted.
pub type StubDestination = Arc<dyn Fn(&ClaimedMessage) -> BoxFuture<'static, bool> + Send + Sync>;

/// Returns options that allow calls to loopback addresses.
pub fn options(in_flight_max: usize) -> PublishOptions {
    PublishOptions {
        in_flight_max,
        in_flight_bytes_max: 64 << 20,
        response_bytes_max: 64 << 20,
        outbound: ClientOptions {
            allow_networks: vec!["127.0.0.0/8".to_owned()],
            ca_file: None,
            deny_addresses: Vec::new(),
            pool: PoolLimits::DEFAULT,
            proxy: None,
        },
        tenant_networks: Vec::new(),
        tenant_connections_max: 256,
        blobs: None,
        stand_in: None,
        host_key: 0,
    }
}

/// Starts a publisher that invokes `stub` instead of sending requests.
pub fn start(
    in_flight_max: usize,
    destinations: &Destinations,
    store: Store,
    stub: StubDestination,
    env: Env,
) -> Publisher {
    // Payloads are never loaded, so bytes need no limit.
    let options = PublishOptions { in_flight_bytes_max: u64::MAX, ..options(in_flight_max) };
    Publisher::with_adapter(options, destinations, store, Default::default(), env, move |_, _| Box::new(stub.clone()))
        .expect("the options are valid")
}

impl Adapter for StubDestination {
    fn needs_payload(&self) -> bool {
        false
    }

    fn attempt<'a>(
        &'a self,
        message: &'a ClaimedMessage,
        _: &'a Access,
        _: Option<ConnectionPermit>,
        _: Option<Payload>,
        _: &'a SendDeadline,
    ) -> BoxFuture<'a, AttemptReport> {
        let result =
            |accepted| if accepted { AttemptResult::Accepted(None) } else { AttemptResult::not_sent("refused") };
        self(message).map(move |accepted| result(accepted).into()).boxed()
    }
}
