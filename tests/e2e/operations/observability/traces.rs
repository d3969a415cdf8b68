//! OTLP export, decoded by the OpenTelemetry project's Python package, and `traceparent` propagation.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use forebay_testkit::apply;
use forebay_testkit::http::Connection;
use forebay_testkit::receiver::Reply;
use forebay_testkit::sink::Sink;
use http::{Request, StatusCode};

use super::*;
use crate::support::tls::{TlsProxy, ca_file};
use crate::support::wait;

const TRACE: &str = "0123456789abcdef0123456789abcdef";
const CALLER: &str = "00000000000000ab";
const SAMPLED: &str = "00-0123456789abcdef0123456789abcdef-00000000000000ab-01";
const SEND_API: &str = "/api/v1/messages?tenant=demo";
/// Stands for provider data.
const PRIVATE: &str = "confidential";

fn export_to(host: &mut Harness, collector: &Sink, variables: &[(&'static str, &str)]) {
    let env = &mut host.deployment.host.env;
    *env = vec![("OTEL_EXPORTER_OTLP_ENDPOINT", format!("http://{}", collector.address()))];
    env.extend(variables.iter().map(|(name, value)| (*name, (*value).to_owned())));
}

async fn post_traced(address: SocketAddr, path: &str, traceparent: &str, body: &Value) -> anyhow::Result<StatusCode> {
    let request = Request::post(path).header("host", address.to_string()).header("content-type", "application/json");
    let request = request.header("traceparent", traceparent).body(body.to_string().into())?;
    Ok(Connection::open(address).await?.send(request).await?.status)
}

/// Sends a message through the API, and returns the `traceparent` with which it arrives.
async fn relay(host: &Harness, traceparent: &str) -> anyhow::Result<Option<String>> {
    let (message, earlier) = (json!({"destination": "sink", "body": PRIVATE}), host.sink.received().len());
    assert_eq!(post_traced(host.deployment.host.admin, SEND_API, traceparent, &message).await?, StatusCode::ACCEPTED);
    let received = wait::until("delivery", async || Ok(host.sink.received()), |all| all.len() > earlier).await?;
    Ok(received[earlier].headers.get("traceparent").map(|value| value.to_str().unwrap().to_owned()))
}

/// Returns the spans that the collector has received, by start time.
async fn decode(python: &Path, collector: &Sink) -> anyhow::Result<Vec<Value>> {
    let bytes: Vec<u8> = collector.received().into_iter().flat_map(|request| request.body).collect();
    assert!(!String::from_utf8_lossy(&bytes).contains(PRIVATE));
    let json = run(Command::new(python).arg(paths::root().join("tests/services/otlp/decode.py")), &bytes).await?;
    Ok(serde_json::from_slice(&json)?)
}

/// Returns the names of a span's ancestors and its own, such as `intake/execute/run`.
fn path(spans: &[Value], span: &Value) -> String {
    let parent = spans.iter().find(|parent| parent["id"] == span["parent"]);
    parent.map(|parent| path(spans, parent) + "/").unwrap_or_default() + span["name"].as_str().unwrap()
}

fn named<'a>(spans: &'a [Value], name: &str) -> Vec<&'a Value> {
    spans.iter().filter(|span| span["name"] == name).collect()
}

mod extended {
    use super::*;

    /// A sampled webhook yields one trace, across restarts and hosts, with a span for each stage. No span contains a
    /// payload or a provider's identifier.
    #[apply(each_schema)]
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs monitoring"]
    async fn one_trace_covers_a_flow_that_another_process_finishes() -> anyhow::Result<()> {
        let python = tool("otlp/bin/python")?;
        let (collector, mut hosts) = (Sink::start().await?, prepare_hosts("").await?);
        let first = &mut hosts[0];
        export_to(first, &collector, &[("OTEL_SERVICE_NAME", "first")]);
        first.sink.set_reply(Reply::Status(StatusCode::TOO_MANY_REQUESTS));
        first.restart().await?;
        let step = json!({"call": {"to": "sink", "path": format!("/{PRIVATE}"), "headers": {"x-a": PRIVATE}}});
        let timer = json!({"set_timer": {"name": PRIVATE, "ms": 1, "ops": [{"reject_unless": PRIVATE}]}});
        let body = json!({"key": PRIVATE, "ops": [step, {"emit": "sink"}, timer]});
        let intake = first.deployment.host.intake;
        assert_eq!(post_traced(intake, "/in/demo/unknown", SAMPLED, &body).await?, StatusCode::NOT_FOUND);
        assert_eq!(post_traced(intake, ROUTE, SAMPLED, &body).await?, StatusCode::ACCEPTED);
        wait::until("the step is refused", async || Ok(first.sink.received().len()), |count| *count > 0).await?;
        first.stop().await?;

        let second = hosts.last_mut().unwrap();
        export_to(second, &collector, &[]);
        second.sink.set_reply(Reply::OK);
        second.restart().await?;
        second.settle_all().await?;
        second.stop().await?;

        let spans = decode(&python, &collector).await?;
        assert!(spans.iter().all(|span| span["trace"] == TRACE && span["start"].as_u64() <= span["end"].as_u64()));
        let mut expected = BTreeSet::new();
        for (parent, stages) in [
            ("intake", "store"),
            ("intake/execute", "prepare run finish"),
            ("intake/execute/publish", "request record"),
        ] {
            expected.extend(stages.split(' ').map(|stage| format!("{parent}/{stage}")).chain([parent.to_owned()]));
        }
        assert_eq!(spans.iter().map(|span| path(&spans, span)).collect::<BTreeSet<_>>(), expected);
        assert!(matches!(named(&spans, "intake")[..], [span] if span["parent"] == CALLER));
        let summary = |span: &Value| json!([span["service.name"], span["forebay.outcome"], span["failed"]]);
        assert_eq!(
            named(&spans, "execute").into_iter().map(summary).collect::<Value>(),
            json!([["first", "suspended", false], ["forebay", "succeeded", false], ["forebay", "failed", true]])
        );
        let (requests, received) = (named(&spans, "request"), second.sink.received());
        assert!(requests[0]["failed"] == true && requests[0]["http.response.status_code"] == 429, "{requests:?}");
        for request in received {
            let header = |span: &&Value| format!("00-{TRACE}-{}-01", span["id"].as_str().unwrap());
            assert!(requests.iter().any(|span| request.headers["traceparent"] == header(span)), "{request:?}");
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs monitoring"]
    async fn spans_of_five_steps_are_nested_and_hold_no_events() -> anyhow::Result<()> {
        let python = tool("otlp/bin/python")?;
        let (collector, mut host) = (Sink::start().await?, Harness::prepare(&["scripted"], "").await?);
        // Every event of the host is then inside some span.
        export_to(&mut host, &collector, &[("FOREBAY_LOG_LEVEL", "trace")]);
        host.restart().await?;
        let step = json!({"call": {"to": "sink", "path": format!("/{PRIVATE}")}});
        post_traced(host.deployment.host.intake, ROUTE, SAMPLED, &json!({"key": PRIVATE, "ops": vec![step; 5]}))
            .await?;
        host.settle_all().await?;
        host.stop().await?;

        let spans = decode(&python, &collector).await?;
        assert!(spans.iter().all(|span| span["trace"] == TRACE && span["events"] == 0), "{spans:?}");
        let requests = named(&spans, "request");
        assert_eq!(
            Vec::from_iter(requests.iter().map(|span| path(&spans, span))),
            ["intake/execute/publish/request"; 5]
        );
        assert_eq!(
            Vec::from_iter(named(&spans, "publish").iter().map(|span| span["forebay.step"].as_u64())),
            [0, 1, 2, 3, 4].map(Some)
        );
        assert!(named(&spans, "execute")[0]["forebay.queue_ms"].is_f64());
        for stage in spans
            .iter()
            .filter(|span| ["store", "run", "finish", "request", "record"].iter().any(|name| span["name"] == *name))
        {
            let parent =
                spans.iter().find(|parent| parent["id"] == stage["parent"]).context("a stage has no parent")?;
            let is_inside =
                parent["start"].as_u64() <= stage["start"].as_u64() && stage["end"].as_u64() <= parent["end"].as_u64();
            assert!(is_inside, "{stage} is not within {parent}");
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs monitoring"]
    async fn children_and_waits_are_part_of_the_trace() -> anyhow::Result<()> {
        let python = tool("otlp/bin/python")?;
        let (collector, mut host) = (Sink::start().await?, Harness::prepare(&["scripted"], "").await?);
        export_to(&mut host, &collector, &[]);
        host.restart().await?;
        let (signal, wait) =
            (json!({"name": PRIVATE, "key": PRIVATE}), json!({"wait": {"name": PRIVATE, "key": PRIVATE}}));
        let body = json!({"key": PRIVATE, "ops": [{"child": {"ops": [{"sleep": 1}, {"signal": signal}]}}, wait]});
        post_traced(host.deployment.host.intake, ROUTE, SAMPLED, &body).await?;
        let succeeded = async || host.admin().get("/api/v1/events?status=succeeded&route=ordered").await;
        wait::until("the parent ends", succeeded, |list| list["items"][0].is_object()).await?;
        host.stop().await?;

        let spans = decode(&python, &collector).await?;
        assert!(spans.iter().all(|span| span["trace"] == TRACE));
        let paths = BTreeSet::from_iter(spans.iter().map(|span| path(&spans, span)));
        for step in ["wait", "call/execute/sleep", "call/execute/signal"] {
            assert!(paths.contains(&format!("intake/execute/{step}")), "{paths:?}");
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs monitoring"]
    async fn send_api_exports_whole_sampled_traces_over_https() -> anyhow::Result<()> {
        let python = tool("otlp/bin/python")?;
        let (collector, mut host) = (Sink::start().await?, Harness::prepare(&[], "").await?);
        let proxy = TlsProxy::start(collector.address()).await?;
        let (url, ca_file) = (format!("https://{}/custom", proxy.address), ca_file());
        let variables = [
            ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", url.as_str()),
            ("OTEL_EXPORTER_OTLP_CERTIFICATE", ca_file.to_str().unwrap()),
            ("OTEL_EXPORTER_OTLP_HEADERS", "x-key=1"),
            ("OTEL_RESOURCE_ATTRIBUTES", "region=north"),
            ("OTEL_TRACES_SAMPLER", "parentbased_traceidratio"),
            ("OTEL_TRACES_SAMPLER_ARG", "0.5"),
        ];
        export_to(&mut host, &collector, &variables);
        host.restart().await?;
        let mut sampled = BTreeSet::new();
        for traceparent in [SAMPLED].into_iter().chain(["malformed"; 32]) {
            let header = relay(&host, traceparent).await?.context("no traceparent")?;
            sampled.extend(header.ends_with("-01").then(|| header[3..35].to_owned()));
        }
        host.stop().await?;
        assert!(sampled.contains(TRACE) && (2..33).contains(&sampled.len()), "{sampled:?}");
        let spans = decode(&python, &collector).await?;
        assert!(
            spans.iter().all(|span| sampled.contains(span["trace"].as_str().unwrap()) && span["region"] == "north")
        );
        assert_eq!(spans.iter().filter(|span| path(&spans, span) == "send/publish/request").count(), sampled.len());
        assert!(
            collector.received().iter().all(|request| request.path == "/custom" && request.headers["x-key"] == "1")
        );
        Ok(())
    }

    /// A failing collector loses only spans.
    #[tokio::test(flavor = "multi_thread")]
    async fn failing_or_hanging_collector_blocks_neither_delivery_nor_shutdown() -> anyhow::Result<()> {
        let (collector, mut host) = (Sink::start().await?, Harness::prepare(&[], "").await?);
        let variables = [
            ("OTEL_BSP_MAX_QUEUE_SIZE", "4"),
            ("OTEL_BSP_SCHEDULE_DELAY", "20"),
            ("OTEL_EXPORTER_OTLP_TIMEOUT", "600000"),
        ];
        export_to(&mut host, &collector, &variables);
        collector.set_reply(Reply::Hangup);
        host.restart().await?;
        relay(&host, SAMPLED).await?;
        host.admin().wait_for_metric(r#"forebay_spans_exported_total{outcome="failed"}"#, 1.0).await?;
        collector.set_reply(Reply::Delayed(Duration::from_secs(600)));
        for _ in 0..10 {
            relay(&host, SAMPLED).await?;
        }
        assert!(tokio::time::timeout(Duration::from_secs(120), host.stop()).await??.success());
        assert_eq!(std::fs::read_to_string(&host.deployment.host.log)?.matches("dropping spans").count(), 1);
        Ok(())
    }

    /// If an authenticated request has a valid `traceparent`, its trace continues in the `traceparent` of its messages
    /// and steps, unless propagation is disabled. An invalid `traceparent` is ignored.
    #[tokio::test(flavor = "multi_thread")]
    async fn host_that_does_not_export_passes_the_context_on() -> anyhow::Result<()> {
        let (collector, mut host) = (Sink::start().await?, Harness::prepare(&[], "").await?);
        export_to(&mut host, &collector, &[("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")]);
        host.restart().await?;
        assert!(std::fs::read_to_string(&host.deployment.host.log)?.contains("PROTOCOL must be `http/protobuf`"));
        assert_eq!(relay(&host, SAMPLED).await?.as_deref(), Some(SAMPLED));
        assert_eq!(relay(&host, "malformed").await?, None);
        host.stop().await?;

        export_to(&mut host, &collector, &[("OTEL_SDK_DISABLED", "true"), ("OTEL_PROPAGATORS", "none")]);
        host.restart().await?;
        assert_eq!(relay(&host, SAMPLED).await?, None);
        host.stop().await?;
        assert!(collector.received().is_empty());
        Ok(())
    }
}
