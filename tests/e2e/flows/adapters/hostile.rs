//! Servers that try to exhaust the host's memory or keep its cores busy. On each adapter (a version of HTTP, or a
//! database's protocol), the host must end the attack at a bounded cost, and serve another tenant meanwhile.

mod flood;

use self::flood::Flood;
use super::database::Database;
use super::*;

/// What one attack may add to the host's memory.
const GROWTH_MIB_MAX: u64 = 64;
/// The CPU time that one attack may cost a debug build. It does not depend on the machine's load.
const CPU_SECONDS_MAX: u64 = 10;
/// The unit of the times in `/proc`.
const TICKS_PER_SECOND: u64 = 100;

/// What a server sends in answer to each call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Attack {
    /// Far more than the limit, in large pieces: a body without end, or one row of 32 MB.
    Oversized,
    /// The same in the smallest pieces: gzip with one byte in each chunk or frame, or a million rows.
    Fragments,
    /// Messages that are no part of a result, without end: interim responses, frames of no stream, or notices.
    Chatter,
}

enum HostileServer {
    Api(Flood),
    Database(Database),
}

impl HostileServer {
    async fn start(adapter: Adapter, attack: Attack) -> anyhow::Result<Self> {
        // MySQL would build the hash tables of a larger join for minutes before it sent a row.
        let million_rows = Vec::from_iter((0..6).map(|number| format!("digit d{number}"))).join(", ");
        let sql = match (adapter, attack) {
            (Adapter::Http1, _) => return Ok(Self::Api(Flood::start(&["http/1.1"], attack).await?)),
            (Adapter::Http2, _) => return Ok(Self::Api(Flood::start(&["h2", "http/1.1"], attack).await?)),
            (Adapter::Postgres | Adapter::MySql, Attack::Oversized) => {
                // MySQL limits the size of one value.
                let columns = (0..8).map(|number| format!("repeat(repeat('x', 1000), 4000) AS c{number}"));
                format!("SELECT {}", Vec::from_iter(columns).join(", "))
            }
            (Adapter::Postgres | Adapter::MySql, Attack::Fragments) => format!("SELECT d0.n FROM {million_rows}"),
            (Adapter::Postgres, Attack::Chatter) => "SELECT chatter() AS n".to_owned(),
            // A real server of this family sends nothing but results, so the nearest is rows without any content.
            (Adapter::MySql, Attack::Chatter) => format!("SELECT '' AS n FROM {million_rows}"),
        };
        let mut database = Database::create(adapter).await?;
        database.session.execute("CREATE TABLE digit (n int)").await?;
        database.session.execute("INSERT INTO digit VALUES (0), (1), (2), (3), (4), (5), (6), (7), (8), (9)").await?;
        if adapter == Adapter::Postgres {
            let body = "BEGIN LOOP RAISE WARNING 'chatter'; END LOOP; END";
            // The setting keeps the warnings out of the server's log.
            let function = format!("chatter() RETURNS int LANGUAGE plpgsql SET log_min_messages = panic AS $${body}$$");
            database.session.execute(&format!("ANALYZE digit; CREATE FUNCTION {function}")).await?;
        }
        database.settings["statements"] = json!({"attack": {"sql": sql}});
        Ok(Self::Database(database))
    }

    fn settings(&self) -> Value {
        match self {
            Self::Api(flood) => flood.listener.settings.clone(),
            Self::Database(database) => database.settings.clone(),
        }
    }

    /// Returns the number of connections on which the server still sends, or would if the host read on.
    async fn attacking(&self) -> anyhow::Result<usize> {
        match self {
            Self::Api(flood) => Ok(flood.connections()),
            Self::Database(database) => database.running().await,
        }
    }
}

/// Returns a read from a hostile server, which is not repeated.
fn read(destination: &str) -> Value {
    json!({"to": destination, "path": "/attack", "body": "{}", "attempts": 1})
}

/// What the kernel has counted for the host's process.
#[derive(Debug)]
struct Usage {
    memory_peak_mib: u64,
    cpu_ticks: u64,
}

impl Usage {
    fn read(host: &Host) -> anyhow::Result<Self> {
        let process = process_directory(host)?;
        let status = std::fs::read_to_string(process.join("status"))?;
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("the host has exited")?;
        let memory_peak_mib = peak.trim_end_matches("kB").trim().parse::<u64>()? >> 10;
        let stat = std::fs::read_to_string(process.join("stat"))?;
        let mut cpu_ticks = 0;
        // These fields are `utime` and `stime`.
        for ticks in stat.rsplit_once(')').context("no name")?.1.split_whitespace().skip(11).take(2) {
            cpu_ticks += ticks.parse::<u64>()?;
        }
        Ok(Self { memory_peak_mib, cpu_ticks })
    }

    fn since(self, before: &Self) -> Self {
        Self {
            memory_peak_mib: self.memory_peak_mib.saturating_sub(before.memory_peak_mib),
            cpu_ticks: self.cpu_ticks - before.cpu_ticks,
        }
    }

    fn is_excessive(&self) -> bool {
        self.memory_peak_mib > GROWTH_MIB_MAX || self.cpu_ticks > CPU_SECONDS_MAX * TICKS_PER_SECOND
    }
}

fn process_directory(host: &Host) -> anyhow::Result<PathBuf> {
    Ok(format!("/proc/{}", host.env.harness.host()?.pid()?.as_raw_nonzero()).into())
}

/// Requires that the host ends an attack by itself, at a bounded cost, and serves another tenant meanwhile.
async fn withstand(adapter: Adapter, attack: Attack) -> anyhow::Result<()> {
    const CALLS: usize = 6;
    let server = Server::start(adapter).await?;
    let hostile = HostileServer::start(adapter, attack).await?;
    let mut host = Host::prepare(&["server", "hostile"].map(str::to_owned)).await?;
    host.env.harness.restart().await?;
    host.define("server", server.settings(), json!({})).await?;
    host.define("hostile", hostile.settings(), json!({})).await?;
    // The first call loads the code that all calls need.
    host.pass("other", "server").await?;
    // This discards the peak of the memory during the start.
    std::fs::write(process_directory(&host)?.join("clear_refs"), "5")?;
    let before = Usage::read(&host)?;

    let event = host.send(TENANT, "interactive", json!([{"join": vec![read("hostile"); CALLS]}])).await?;
    host.pass("other", "server").await?;
    let progress = async || {
        let has_ended = host.env.harness.admin().event(&event).await?["runs"][0]["finished_at"].is_string();
        Ok((has_ended, Usage::read(&host)?.since(&before)))
    };
    let (_, cost) =
        wait::until("the host ends the calls", progress, |(has_ended, cost)| *has_ended || cost.is_excessive()).await?;
    println!("the attack has cost {cost:?}");
    assert!(!cost.is_excessive(), "the attack has cost {cost:?}");
    let results = host.env.results(&event).await?;
    let expected = if attack == Attack::Oversized { "error too_large" } else { "error" };
    assert!(results.iter().all(|result| result.starts_with(expected)), "{results:?}");
    wait::within(PATIENCE, "the attack ends", async || hostile.attacking().await, |count| *count == 0).await.map(drop)
}

#[apply(all_adapters)]
async fn oversized_result_is_refused_before_it_is_read(adapter: Adapter) -> anyhow::Result<()> {
    withstand(adapter, Attack::Oversized).await
}

#[apply(all_adapters)]
async fn result_in_tiny_pieces_has_a_bounded_cost(adapter: Adapter) -> anyhow::Result<()> {
    withstand(adapter, Attack::Fragments).await
}

#[apply(all_adapters)]
async fn chatter_without_a_result_has_a_bounded_cost(adapter: Adapter) -> anyhow::Result<()> {
    withstand(adapter, Attack::Chatter).await
}

mod extended {
    use std::cell::Cell;
    use std::collections::BTreeMap;

    use forebay_core::lanes::Envelope;
    use forebay_platform::env;
    use forebay_testkit::cgroup::Cgroup;
    use futures_util::future::try_join_all;

    use super::*;

    const ADAPTERS: [Adapter; 4] = [Adapter::Http1, Adapter::Http2, Adapter::Postgres, Adapter::MySql];
    const ATTACKS: [Attack; 3] = [Attack::Oversized, Attack::Fragments, Attack::Chatter];
    const HOSTILE_TENANTS: [&str; 2] = [TENANT, "other"];
    const CANARY: &str = "third";
    /// The calls that each hostile tenant makes to each hostile server, all at once.
    const CALLS: usize = 8;

    fn hostile_name(adapter: Adapter, attack: Attack) -> String {
        format!("{adapter:?}-{attack:?}").to_lowercase()
    }

    fn healthy_name(adapter: Adapter) -> String {
        format!("{adapter:?}").to_lowercase()
    }

    /// Starts the calls of all hostile tenants to one server, and returns their events.
    async fn start_attack(host: &Host, name: &str, server: &HostileServer) -> anyhow::Result<Vec<String>> {
        let mut events = Vec::new();
        for tenant in HOSTILE_TENANTS {
            events.push(host.send(tenant, "interactive", json!([burst(CALLS, read(name))])).await?);
        }
        // A tenant needs no operator to send messages to a server of its own.
        if let HostileServer::Api(_) = server {
            let own = format!("{TENANT}.{name}");
            host.env.api("PUT", &format!("destinations/{own}"), json!({"url": server.settings()["url"]})).await?;
            host.env.send_messages(TENANT, 4, json!({"destination": own})).await?;
        }
        Ok(events)
    }

    /// Makes one call after another until `stop` is set, and returns the longest time that one has taken.
    async fn canary(host: &Host, adapter: Adapter, stop: &Cell<bool>) -> anyhow::Result<Duration> {
        let mut longest = Duration::ZERO;
        while !stop.get() {
            let start = env::instant();
            host.pass(CANARY, &healthy_name(adapter)).await?;
            longest = longest.max(env::instant() - start);
        }
        Ok(longest)
    }

    /// The calls of other tenants also stay within the envelope's bounds.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs cgroups postgres mariadb"]
    async fn hostile_servers_on_all_adapters_leave_a_host_of_512_mib_serving() -> anyhow::Result<()> {
        let limit = Cgroup::with_memory(512)?;
        let mut healthy = BTreeMap::new();
        let mut hostile = BTreeMap::new();
        for adapter in ADAPTERS {
            healthy.insert(healthy_name(adapter), Server::start(adapter).await?);
            for attack in ATTACKS {
                hostile.insert(hostile_name(adapter, attack), HostileServer::start(adapter, attack).await?);
            }
        }
        let mut host = Host::prepare(&Vec::from_iter(healthy.keys().chain(hostile.keys()).cloned())).await?;
        host.env.harness.allow_loopback_for_tenants();
        limit.apply(&mut host.env.harness.deployment.host);
        host.env.harness.restart().await?;
        for (name, server) in &healthy {
            host.define(name, server.settings(), json!({})).await?;
            host.pass(CANARY, name).await?;
        }
        for (name, server) in &hostile {
            host.define(name, server.settings(), json!({})).await?;
        }

        let stop = Cell::new(false);
        let attacks = async {
            let started = try_join_all(hostile.iter().map(|(name, server)| start_attack(&host, name, server))).await?;
            for event in started.concat() {
                assert_eq!(host.env.results(&event).await?, ["0"], "every call must fail");
            }
            stop.set(true);
            anyhow::Ok(())
        };
        let outcome = tokio::try_join!(attacks, try_join_all(ADAPTERS.map(|adapter| canary(&host, adapter, &stop))));
        let usage = Usage::read(&host);
        let mut process = host.env.harness.take_host()?;
        assert_eq!(process.exit_status()?, None, "the host has died");
        process.kill().await?;
        let ((), longest) = outcome?;
        println!("{:?}, and the canaries took up to {longest:?}", usage?);
        let bound = Duration::from_millis(Envelope::DEFAULT.discovery_ms + Envelope::DEFAULT.service_gap_ms);
        assert!(longest.iter().all(|time| *time <= bound), "the canaries of {ADAPTERS:?} took up to {longest:?}");
        Ok(())
    }
}
