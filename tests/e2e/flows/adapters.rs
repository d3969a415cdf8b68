//! Checks that each adapter obeys the same rules of isolation. An *adapter* is a way in which the host reaches
//! a destination, such as a version of HTTP or a database's protocol.
//!
//! A rule is one function, which sees only the host's API and what reaches a [`Server`]. It never asks which adapter it
//! runs on. A *cell* is one rule on one adapter.
//!
//! Each tenant has a share of the connections, and no call waits for one after its Publish Admission, so queue classes,
//! pauses and limits decide what reaches the server. An abort or a forced cancellation ends a call at the server. A
//! hostile server costs bounded memory and CPU time, whether it sends without end, in tiny pieces or never.

mod api;
mod database;
#[cfg(target_os = "linux")]
mod hostile;
mod server;

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};

use forebay_core::model::destination::{HttpTarget, Target};
use forebay_publisher::destinations::{InFlightMax, parse_destination};
use forebay_sql::destination::Family;

use self::server::{Gate, Server};
use super::*;
use crate::support::harness::edit_config;
use crate::support::tls::ca_file;

/// The number of calls that a lane may have in flight. It exceeds [`server::WIDTH`].
const LANE_LIMIT: usize = 12;
/// A number of calls that exceeds [`LANE_LIMIT`], and that the default limit of a lane allows.
const BACKLOG: usize = 20;
/// Time allowed for what the host should do at once. No call times out within it.
const PATIENCE: Duration = Duration::from_secs(20);
const TENANTS: [&str; 4] = [TENANT, "other", "third", "fourth"];

/// A way in which the host reaches a destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Adapter {
    Http1,
    Http2,
    Postgres,
    MySql,
}

impl Adapter {
    /// Returns the adapter that the host chooses for a destination with these settings.
    ///
    /// The patterns have no wildcard, so that the host cannot get another adapter without this suite getting it too.
    fn of(mut settings: Value) -> anyhow::Result<Self> {
        let keys = settings.as_object_mut().context("the settings are no object")?;
        keys.retain(|key, _| key != "account" && key != "statements");
        let limits = InFlightMax { messages: 2_048, bytes: 256 << 20 };
        let destination = parse_destination(&"server".parse()?, &settings.to_string(), limits);
        Ok(match destination.map_err(|problems| anyhow::anyhow!("{problems:?}"))?.target {
            // A new field could select another protocol.
            Target::Http(HttpTarget {
                http2,
                url: _,
                secret: _,
                permanent_statuses: _,
                response_rules: _,
                headers: _,
                idempotency_header: _,
                idempotence: _,
                repeats_all: _,
                redirect_hosts: _,
                list_brackets: _,
                direct_calls: _,
            }) => {
                if http2 {
                    Self::Http2
                } else {
                    Self::Http1
                }
            }
            Target::Sql(target) => match Family::of_url(&target.url).context("the URL has no family")? {
                Family::Postgres => Self::Postgres,
                Family::MySql => Self::MySql,
            },
        })
    }
}

/// Makes a cell of a rule for each [`Adapter`].
macro_rules! all_adapters {
    ($(#[$doc:meta])* async fn $rule:ident $($rest:tt)*) => {
        $(#[$doc])*
        async fn $rule $($rest)*

        mod $rule {
            $crate::flows::adapters::all_adapters! { @cells super::$rule =>
                to_http1: Http1 on Sqlite,
                to_http2: Http2 on Sqlite,
                to_postgres: Postgres on Postgres if "needs postgres",
                to_mariadb: MySql on MariaDb if "needs mariadb"
            }

            mod extended {
                $crate::flows::adapters::all_adapters! {
                    @cell super::super::$rule => to_mysql: MySql on MySql if "needs mysql"
                }
                $crate::flows::adapters::all_adapters! {
                    @cell super::super::$rule => to_pgbouncer: Postgres on PgBouncer if "needs postgres pgbouncer"
                }
            }
        }
    };
    (@cells $rule:path => $($cell:ident: $adapter:ident on $backend:ident $(if $needs:literal)?),*) => {
        // This fails to compile until every adapter has a cell.
        const _: fn($crate::flows::adapters::Adapter) = |adapter| match adapter {
            $($crate::flows::adapters::Adapter::$adapter => {})*
        };

        $($crate::flows::adapters::all_adapters! { @cell $rule => $cell: $adapter on $backend $(if $needs)? })*
    };
    (@cell $rule:path => $cell:ident: $adapter:ident on $backend:ident $(if $needs:literal)?) => {
        #[test]
        $(#[ignore = $needs])?
        fn $cell() {
            use $crate::flows::adapters::{Adapter, Backend, run_cell};
            Backend::$backend.run(|| run_cell(Box::pin($rule(Adapter::$adapter))));
        }
    };
}
use all_adapters;

fn run_cell(cell: Pin<Box<dyn Future<Output = anyhow::Result<()>>>>) {
    tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap().block_on(cell).unwrap();
}

/// A host whose pack may call the destinations that a test defines.
struct Host {
    env: TestEnv,
    runs: AtomicUsize,
    /// The statements of the pack, by destination.
    statements: Mutex<Value>,
}

/// A run that has started several calls at once.
struct Run {
    tenant: &'static str,
    is_bulk: bool,
    event: String,
    calls: usize,
}

/// Where the unfinished calls of some runs are.
#[derive(Debug, Default)]
struct Load {
    /// The calls that have had their Publish Admission.
    admitted: usize,
    /// The calls that the server holds.
    arrived: usize,
    /// Whether the host has yet to decide on some call.
    is_changing: bool,
}

impl Host {
    async fn prepare(destinations: &[String]) -> anyhow::Result<Self> {
        let routes = ["bulk", "interactive"].map(|class| {
            format!(
                "[[routes]]\npath = '{class}'\nverify = 'plain'\ndedup_key = 'none'\nqueue_class = '{class}'\n\
                 ordering = 'source'\nsource_key = {{ pointer = '/number' }}\n"
            )
        });
        let mut env = TestEnv::prepare(&format!("blob_mib = 0\n{}", routes.concat()), "").await?;
        env.edit_manifest("\"sink\"", &format!("'sink', '{}'", destinations.join("', '")))?;
        env.edit_manifest("steps = 20", "steps = 1000")?;
        edit_config(&env.harness, |text| text.replace("tenants = [", "tenants = ['third', 'fourth', "))?;
        // On a busy machine, a shorter lease could expire and repeat the calls in flight.
        env.set_env(&[("FOREBAY_TIMELINE_LEASE_SECONDS", "15")]);
        env.set_env(&[("FOREBAY_PUBLISH_CA_FILE", ca_file().to_str().context("the path is not UTF-8")?)]);
        Ok(Self { env, runs: AtomicUsize::new(0), statements: Mutex::default() })
    }

    /// Starts a server, and a host that has it as the destination `server`, with these further `settings`.
    async fn start(adapter: Adapter, settings: Value) -> anyhow::Result<(Self, Server)> {
        let server = Server::start(adapter).await?;
        let mut host = Self::prepare(&["server".to_owned()]).await?;
        host.env.harness.restart().await?;
        host.define("server", server.settings(), settings).await?;
        Ok((host, server))
    }

    /// Creates a destination whose calls do not time out. An `account` in the settings becomes its credential, and
    /// `statements` go into the pack.
    async fn define(&self, name: &str, mut settings: Value, further: Value) -> anyhow::Result<()> {
        let keys = settings.as_object_mut().context("the settings are no object")?;
        keys.insert("deadline_ms".to_owned(), 300_000.into());
        keys.extend(further.as_object().cloned().unwrap_or_default());
        if let Some(account) = keys.remove("account") {
            self.env.api("PUT", &format!("credentials/{name}?shared=true"), account).await?;
            keys.insert("credential".to_owned(), name.into());
        }
        let statements = keys.remove("statements");
        self.env.api("PUT", &format!("destinations/{name}"), settings).await?;
        if let Some(statements) = statements {
            self.statements.lock()[name] = statements;
            let all = self.statements.lock().clone();
            self.env.deploy_statements(all).await?;
        }
        Ok(())
    }

    /// Starts a run of the queue class `route`, and returns its event.
    async fn send(&self, tenant: &str, route: &str, ops: Value) -> anyhow::Result<String> {
        let body = json!({"number": self.runs.fetch_add(1, Ordering::Relaxed), "ops": ops});
        let intake = self.env.harness.deployment.host.intake;
        let response = forebay_testkit::http::post(intake, &format!("/in/{tenant}/{route}"), &body).await?;
        Ok(event_ids(&response)?.remove(0))
    }

    /// Starts a run that makes `call` several times at once.
    async fn burst(&self, tenant: &'static str, route: &str, calls: usize, call: Value) -> anyhow::Result<Run> {
        let event = self.send(tenant, route, json!([burst(calls, call)])).await?;
        Ok(Run { tenant, is_bulk: route == "bulk", event, calls })
    }

    /// Waits until the host admits nothing more for these runs, and all that it has admitted is held at [`Gate::Backlog`].
    ///
    /// If that takes too long, returns the load as it is, and leaves it to each rule to say what is wrong with it.
    async fn settle(&self, server: &Server, runs: &[&Run]) -> anyhow::Result<Load> {
        let load = async || self.load(server, runs).await;
        let is_settled = |load: &Load| !load.is_changing && load.admitted == load.arrived;
        match wait::within(PATIENCE, "the load settles", &load, is_settled).await {
            Ok(load) => Ok(load),
            Err(_) => load().await,
        }
    }

    async fn load(&self, server: &Server, runs: &[&Run]) -> anyhow::Result<Load> {
        let mut load = Load::default();
        for run in runs {
            let steps = self.env.harness.admin().event(&run.event).await?["runs"][0]["steps"].take();
            let calls = steps.as_array().into_iter().flatten().filter(|step| step["target"] == "server");
            let count = |state: &str| calls.clone().filter(|step| step["waiting"]["state"] == state).count();
            load.admitted += count("publishing");
            load.is_changing |= calls.clone().count() < run.calls;
            load.is_changing |= count("scheduled") > 0 && !self.is_blocked(run).await?;
        }
        load.arrived = server.held(Gate::Backlog).await?;
        Ok(load)
    }

    /// Returns `true` if the lane of a run names a reason to wait that does not pass by itself.
    async fn is_blocked(&self, run: &Run) -> anyhow::Result<bool> {
        let path = format!("lanes?destination=server&tenant={}", run.tenant);
        let lanes = self.env.api("GET", &path, Value::Null).await?["items"].take();
        let name = format!("{}/server{}", run.tenant, if run.is_bulk { "#bulk" } else { "" });
        let lane = lanes.as_array().into_iter().flatten().find(|lane| lane["lane"] == name && lane["pending"] != 0);
        Ok(!matches!(lane.and_then(|lane| lane["blocked_by"].as_str()), None | Some("recovering" | "fairness")))
    }

    /// Requires that one write of `tenant` goes through now. The host has then also had time for whatever else is due.
    async fn pass(&self, tenant: &str, destination: &str) -> anyhow::Result<()> {
        let mut call = write(Gate::Open, 0);
        call["to"] = destination.into();
        let event = self.send(tenant, "interactive", json!([{"call": call}])).await?;
        let note = async || Ok(self.env.harness.admin().event(&event).await?["runs"][0]["note"].take());
        let note = wait::within(PATIENCE, &format!("a write of `{tenant}` passes"), note, Value::is_string).await?;
        ensure!(note.as_str().is_some_and(|results| results.starts_with("[\"200")), "{note}");
        Ok(())
    }

    /// Lets the backlog through, and requires that each call of the runs takes effect once.
    async fn drain(&self, server: &Server, runs: &[&Run]) -> anyhow::Result<()> {
        server.open(Gate::Backlog).await?;
        for run in runs {
            assert_eq!(self.env.results(&run.event).await?, [run.calls.to_string()]);
        }
        assert_eq!(server.applied(Gate::Backlog).await?, runs.iter().map(|run| run.calls).sum::<usize>());
        Ok(())
    }

    async fn set_gate(&self, destination: &str, gate: &str) -> anyhow::Result<()> {
        let change = json!({"destination": destination, "tenant": TENANT, "gate": gate});
        self.env.api("POST", "lanes/gate", change).await.map(drop)
    }
}

/// Returns a write with a body of about `bytes`, which the server holds until `gate` opens.
fn write(gate: Gate, bytes: usize) -> Value {
    let body = json!({"padding": "x".repeat(bytes)}).to_string();
    json!({"to": "server", "method": "POST", "path": format!("/{}", gate.name()), "body": body})
}

fn burst(calls: usize, call: Value) -> Value {
    json!({"repeat": {"times": calls, "width": calls, "op": call}})
}

async fn await_held(server: &Server, gate: Gate, expected: usize) -> anyhow::Result<()> {
    let description = format!("the server holds {expected} calls at {gate:?}");
    wait::within(PATIENCE, &description, async || server.held(gate).await, |held| *held == expected).await.map(drop)
}

#[apply(all_adapters)]
async fn tenants_that_hang_leave_a_share_of_the_connections(adapter: Adapter) -> anyhow::Result<()> {
    let (host, server) = Host::start(adapter, json!({})).await?;
    let first = host.burst(TENANT, "interactive", BACKLOG, write(Gate::Backlog, 0)).await?;
    let alone = host.settle(&server, &[&first]).await?;
    host.pass("third", "server").await?;
    let second = host.burst("other", "interactive", BACKLOG, write(Gate::Backlog, 0)).await?;
    let together = host.settle(&server, &[&first, &second]).await?;
    assert!(0 < alone.arrived && alone.arrived < together.arrived, "{alone:?}, and then {together:?}");
    host.pass("third", "server").await?;
    host.drain(&server, &[&first, &second]).await
}

#[apply(all_adapters)]
async fn nothing_queues_after_publish_admission(adapter: Adapter) -> anyhow::Result<()> {
    let (host, server) = Host::start(adapter, json!({})).await?;
    // The first tenant meets the limit of its share, and the last that of all tenants.
    let mut runs = Vec::new();
    for tenant in TENANTS {
        runs.push(host.burst(tenant, "interactive", BACKLOG, write(Gate::Backlog, 0)).await?);
        let load = host.settle(&server, &Vec::from_iter(&runs)).await?;
        assert!(load.arrived > 0 && load.admitted == load.arrived && !load.is_changing, "with `{tenant}`: {load:?}");
    }
    host.drain(&server, &Vec::from_iter(&runs)).await
}

#[apply(all_adapters)]
async fn interactive_call_overtakes_a_bulk_backlog(adapter: Adapter) -> anyhow::Result<()> {
    let (host, server) = Host::start(adapter, json!({"in_flight_messages": LANE_LIMIT})).await?;
    let first = host.burst(TENANT, "bulk", 1, write(Gate::Single, 0)).await?;
    await_held(&server, Gate::Single, 1).await?;
    let backlog = host.burst(TENANT, "bulk", BACKLOG, write(Gate::Backlog, 0)).await?;
    host.settle(&server, &[&backlog]).await?;
    let interactive = host.burst(TENANT, "interactive", 1, write(Gate::Open, 0)).await?;
    let load = async || host.load(&server, &[&interactive]).await;
    wait::until("the interactive call waits", load, |load| !load.is_changing).await?;
    // Only one call ends, so the interactive one passes only if it is the next.
    server.open(Gate::Single).await?;
    let applied = async || server.applied(Gate::Open).await;
    wait::within(PATIENCE, "the interactive call passes", applied, |count| *count == 1).await?;
    assert_eq!(host.env.results(&first.event).await?, ["1"]);
    host.drain(&server, &[&backlog]).await
}

#[apply(all_adapters)]
async fn pause_stops_all_that_has_not_reached_the_server(adapter: Adapter) -> anyhow::Result<()> {
    let (host, server) = Host::start(adapter, json!({"in_flight_messages": LANE_LIMIT})).await?;
    let backlog = host.burst(TENANT, "interactive", BACKLOG, write(Gate::Backlog, 0)).await?;
    wait::until("calls arrive", async || server.held(Gate::Backlog).await, |held| *held > 1).await?;
    host.set_gate("server", "paused").await?;
    let lanes = async || host.env.api("GET", "lanes?destination=server", Value::Null).await;
    wait::until("the lane is paused", lanes, |lanes| lanes["items"][0]["gate"] == "paused").await?;
    let arrived = host.settle(&server, &[&backlog]).await?.arrived;
    server.open(Gate::Backlog).await?;
    let late = host.burst(TENANT, "interactive", 1, write(Gate::Backlog, 0)).await?;
    let load = async || host.load(&server, &[&backlog, &late]).await;
    wait::until("the calls in flight end", load, |load| load.admitted == 0 && !load.is_changing).await?;
    host.pass("other", "server").await?;
    assert_eq!(server.applied(Gate::Backlog).await?, arrived, "calls have reached the server during the pause");
    host.set_gate("server", "open").await?;
    host.drain(&server, &[&backlog, &late]).await
}

/// Requires that exactly `expected` of six calls are in flight, and that the limit is each tenant's own.
async fn fill_lane(adapter: Adapter, settings: Value, call: Value, expected: usize) -> anyhow::Result<()> {
    let (host, server) = Host::start(adapter, settings).await?;
    let backlog = host.burst(TENANT, "interactive", 6, call).await?;
    host.settle(&server, &[&backlog]).await?;
    host.pass("other", "server").await?;
    let load = host.load(&server, &[&backlog]).await?;
    assert_eq!([load.admitted, load.arrived], [expected; 2]);
    host.drain(&server, &[&backlog]).await
}

#[apply(all_adapters)]
async fn limit_on_messages_is_exact(adapter: Adapter) -> anyhow::Result<()> {
    fill_lane(adapter, json!({"in_flight_messages": 2}), write(Gate::Backlog, 0), 2).await
}

#[apply(all_adapters)]
async fn limit_on_bytes_is_exact(adapter: Adapter) -> anyhow::Result<()> {
    fill_lane(adapter, json!({"in_flight_mib": 1}), write(Gate::Backlog, 300_000), 3).await
}

/// Requires that the server is left with no call of an aborted backlog, and that the lane is free again.
async fn await_aborted(host: &Host, server: &Server, backlog: &Run) -> anyhow::Result<()> {
    await_held(server, Gate::Backlog, 0).await?;
    host.env.finished(&backlog.event, 0).await?;
    server.open(Gate::Backlog).await?;
    host.pass(TENANT, "server").await?;
    assert_eq!(server.applied(Gate::Backlog).await?, 0);
    Ok(())
}

#[apply(all_adapters)]
async fn abort_ends_the_calls_at_the_server(adapter: Adapter) -> anyhow::Result<()> {
    let (host, server) = Host::start(adapter, json!({"in_flight_messages": LANE_LIMIT})).await?;
    host.set_gate("sink", "paused").await?;
    // Within a timeout, the branch that loses a race is aborted.
    let race = json!({"race": [burst(BACKLOG, write(Gate::Backlog, 0)), call_sink()]});
    let event = host.send(TENANT, "interactive", json!([{"timeout": {"ms": 600_000, "ops": [race]}}])).await?;
    let backlog = Run { tenant: TENANT, is_bulk: false, event, calls: BACKLOG };
    assert!(host.settle(&server, &[&backlog]).await?.arrived > 0);
    host.set_gate("sink", "open").await?;
    await_aborted(&host, &server, &backlog).await
}

#[apply(all_adapters)]
async fn forced_cancellation_ends_the_calls_at_the_server(adapter: Adapter) -> anyhow::Result<()> {
    let (host, server) = Host::start(adapter, json!({"in_flight_messages": LANE_LIMIT})).await?;
    let backlog = host.burst(TENANT, "interactive", BACKLOG, write(Gate::Backlog, 0)).await?;
    assert!(host.settle(&server, &[&backlog]).await?.arrived > 0);
    let id = host.env.item(&backlog.event, 0, Value::is_object).await?["id"].take();
    host.env.api("POST", "runs/cancel?force=true", json!({"ids": [id]})).await?;
    await_aborted(&host, &server, &backlog).await
}
