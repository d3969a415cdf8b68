//! Checks `host/deploy/monitoring` with `promtool`, and with a Prometheus server that scrapes two hosts.

use forebay_platform::local_hosts;
use forebay_testkit::http::get;
use forebay_testkit::process::free_address;

use super::*;
use crate::support::tls::ca_file;
use crate::support::wait;

const RULES: &str = include_str!("../../../../host/deploy/monitoring/alerts.yml");
const RULE_TESTS: &str = include_str!("../../../../host/deploy/monitoring/alerts.test.yml");
const DASHBOARD: &str = include_str!("../../../../host/deploy/monitoring/dashboard.json");

/// Returns the series selectors of the alert rules, with their label matchers.
fn rule_selectors() -> impl Iterator<Item = String> {
    RULES.match_indices("forebay_").map(|(start, _)| {
        let text = &RULES[start..];
        let name = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap();
        text[..if text[name..].starts_with('{') { text.find('}').unwrap() + 1 } else { name }].to_owned()
    })
}

/// Returns the dashboard's queries, with values for its variables.
fn dashboard_queries() -> anyhow::Result<Vec<String>> {
    let text = DASHBOARD.replace("$job", "forebay").replace("$instance", ".*").replace("$__rate_interval", "1m");
    let dashboard: Value = serde_json::from_str(&text)?;
    let panels = dashboard["panels"].as_array().context("no panels")?;
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    targets.map(|target| Ok(target["expr"].as_str().context("no query")?.to_owned())).collect()
}

/// These need Prometheus.
mod extended {
    use super::*;

    #[tokio::test]
    #[ignore = "needs monitoring"]
    async fn every_alert_rule_passes_its_test() -> anyhow::Result<()> {
        let names = Vec::from_iter(RULES.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")));
        assert!(!names.is_empty());
        for name in names {
            assert!(RULE_TESTS.contains(&format!("alertname: {name}\n")), "{name} has no test");
        }
        let promtool = tool("usr/bin/promtool")?;
        let directory = paths::root().join("host/deploy/monitoring");
        for arguments in [["check", "rules", "alerts.yml"], ["test", "rules", "alerts.test.yml"]] {
            run(Command::new(&promtool).args(arguments).current_dir(&directory), b"").await?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs monitoring"]
    async fn alerts_and_dashboard_find_their_metrics() -> anyhow::Result<()> {
        let prometheus = tool("usr/bin/prometheus")?;
        let promtool = tool("usr/bin/promtool")?;
        let mut host = Harness::prepare(&["scripted"], "").await?;
        let (intake, admin, address) = (host.deployment.host.intake, host.deployment.host.admin, free_address()?);
        let [cert, key] = ["localhost.pem", "localhost.key"].map(|name| json!(ca_file().with_file_name(name)));
        let with_tls =
            Harness::start_with(&[], &format!("[intake]\ntls_cert_file = {cert}\ntls_key_file = {key}\n")).await?;
        let targets = [admin, with_tls.deployment.host.admin];
        // These hosts share no database, so each has a token of its own.
        let jobs = targets.map(|target| {
            json!({
                "job_name": target,
                "scrape_interval": "1s",
                "authorization": {"credentials_file": format!("{}.token", target.port())},
                "static_configs": [{"targets": [target], "labels": {"job": "forebay"}}],
            })
        });
        std::fs::write(host.deployment.path().join("prometheus.yml"), json!({"scrape_configs": jobs}).to_string())?;
        let _server = Command::new(prometheus)
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", "--log.level=error"])
            .arg(format!("--web.listen-address={address}"))
            .current_dir(host.deployment.path())
            .kill_on_drop(true)
            .spawn()?;
        host.restart().await?;
        for target in targets {
            let token = local_hosts::token(target).context("the host has no token")?;
            std::fs::write(host.deployment.path().join(format!("{}.token", target.port())), token)?;
        }
        start_flow(&host, "a", json!([{"call": {"to": "sink"}}, {"emit": "sink"}])).await?;
        start_flow(&host, "b", json!([{"reject_unless": "never"}])).await?;
        host.admin().post("/api/v1/messages", json!({})).await?;
        host.settle().await?;

        for query in rule_selectors().chain(dashboard_queries()?) {
            let encoded: String = url::form_urlencoded::byte_serialize(query.as_bytes()).collect();
            let evaluate = async || {
                // One panel only shows the rejections that occur.
                get(intake, "/").await?;
                get(address, &format!("/api/v1/query?query={encoded}")).await?.json()
            };
            wait::until(&query, evaluate, |response| response["data"]["result"][0].is_object()).await?;
        }
        run(Command::new(promtool).args(["check", "metrics"]), &get(admin, "/metrics").await?.body).await.map(drop)
    }
}
