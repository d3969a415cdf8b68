//! Tests that one tenant cannot take the DNS lookup threads or the pooled connections of others. In this file, *host*
//! means the remote server.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use futures_util::FutureExt;
use http_body_util::Full;

use super::*;
use crate::outbound::resolver::Resolver;
use crate::outbound::testing::{Sink, SinkResponse};
use crate::outbound::{SsrfGuard, client_config};

mod http2;

type TestPool = Pool<Full<Bytes>>;

/// Returns a pool in which `look_up` is called for every name, which then resolves to the loopback address.
fn pool(look_up: impl Fn(&str) + Send + Sync + 'static) -> TestPool {
    let mut dialer = Dialer::new(SsrfGuard::new(&["127.0.0.0/8".to_owned()], &[]).unwrap(), None);
    dialer.resolver = Resolver::new(move |name| -> io::Result<_> {
        look_up(name);
        Ok(vec![SocketAddr::from(([127, 0, 0, 1], 0))])
    });
    Pool::new(
        dialer,
        client_config("", None).unwrap(),
        PoolLimits { connection_lifetime: Duration::from_secs(3_600), ..PoolLimits::DEFAULT },
    )
}

async fn get(pool: &TestPool, sink: &Sink, tenant: &str, name: &str) {
    let request = Request::get(format!("http://{name}:{}/", sink.address.port())).body(Full::default()).unwrap();
    pool.request(tenant.parse().ok().as_ref(), request).0.await.unwrap();
}

/// A DNS lookup counts against its tenant until it ends, even if its request was cancelled. Lookups that get no answer
/// delay neither the lookups of other tenants nor any other work.
#[test]
fn abandoned_lookups_hold_only_their_tenants_share_of_threads() {
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).enable_all().build().unwrap();
    let ((started, lookups), name_server) = (mpsc::channel(), Arc::new(Mutex::new(())));
    let (server, outage) = (Arc::clone(&name_server), name_server.lock());
    let pool = pool(move |name| {
        if name.starts_with("dead") {
            started.send(()).unwrap();
            drop(server.lock());
        }
    });
    runtime.block_on(async {
        let sink = Sink::start(|_| SinkResponse::status(200)).await;
        for tenant in ["a", "b", "c", "d", "e"] {
            for number in (0..200).flat_map(|number| [number; 2]) {
                assert!(get(&pool, &sink, tenant, &format!("dead-{tenant}-{number}.example")).now_or_never().is_none());
            }
        }
        get(&pool, &sink, "quiet", "quiet.example").await;
        crate::env::spawn_blocking(|| {}).await.unwrap();
    });
    drop((outage, pool, runtime));
    assert_eq!(lookups.iter().count(), 64 + 16 + 10 + 8 + 6);
}

#[tokio::test]
async fn many_hosts_of_one_tenant_do_not_close_the_connections_of_others() {
    let (started, lookups) = mpsc::channel();
    let pool = pool(move |name| started.send(name.to_owned()).unwrap()).with_connections_max(15);
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    for round in 0..2 {
        for number in 0..5 {
            get(&pool, &sink, &format!("t{number}"), &format!("quiet-{number}.example")).await;
        }
        for number in 0..15 {
            get(&pool, &sink, "noisy", &format!("noisy-{round}-{number}.example")).await;
        }
    }
    assert_eq!(lookups.try_iter().filter(|name| name.starts_with("quiet")).count(), 5, "one connection each");
    assert_eq!(pool.hosts.lock().pools.len(), 10);
}
