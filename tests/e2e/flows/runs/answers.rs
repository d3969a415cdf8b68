//! Routes that answer a webhook with a constant or with their flow's response, and with a fallback if that is late.

use forebay_testkit::http::HttpResponse;
use futures_util::future::try_join_all;
use serde_json::json;

use super::{Host, ROUTES, TestEnv, call, id, wait};

#[track_caller]
fn assert_fallback(response: &HttpResponse) {
    assert!(response.status == 299 && response.body == "fallback", "{response:?}");
}

pub(super) async fn flow_answers_and_goes_on(host: &Host) -> anyhow::Result<()> {
    let respond = json!({"respond": {"status": 201, "headers": {"x-hook-secret": "yes"}, "body": "hello"}});
    let question = json!({"ops": [call("/answer/before"), respond, wait("answered"), call("/answer/after")]});
    // Duplicates arrive before the response, while the flow goes on, and after its end.
    let mut responses = try_join_all((0..2).map(|_| host.webhook("answering", &question))).await?;
    responses.push(host.webhook("answering", &question).await?);
    host.signal("answered", 1).await?;
    host.env.await_requests("/api/answer/after", 1).await?;
    responses.push(host.webhook("answering", &question).await?);
    for response in responses {
        assert!(
            response.status == 201 && response.headers["x-hook-secret"] == "yes" && response.body == "hello",
            "{response:?}"
        );
    }
    assert_eq!(host.env.count("/answer/"), (2, 2));
    Ok(())
}

async fn constant_does_not_wait_for_the_flow(host: &Host) -> anyhow::Result<()> {
    let response = host.webhook("constant", &json!({"ops": [wait("constant"), call("/constant")]})).await?;
    assert!(response.status == 200 && response.headers["content-type"] == "text/xml" && response.body == "<Response/>");
    host.signal("constant", 1).await?;
    host.env.await_requests("/api/constant", 1).await
}

async fn no_response_can_act_on_the_origin(host: &Host) -> anyhow::Result<()> {
    let page = |headers| json!({"ops": [{"respond": {"headers": headers, "body": "<script>alert(1)</script>"}}]});
    for (route, question, content_type) in [
        ("answering", page(json!({})), "text/plain; charset=utf-8"),
        ("answering", page(json!({"content-type": "text/html"})), "text/html"),
        ("answering", json!({"ops": [{"log": "no response"}]}), "text/plain; charset=utf-8"),
        ("constant", json!({"ops": [{"log": "constant"}]}), "text/xml"),
    ] {
        let headers = host.webhook(route, &question).await?.headers;
        let header = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let actual = ["content-type", "x-content-type-options", "cache-control"].map(header);
        assert_eq!(actual, [content_type, "nosniff", "no-store"], "{question}");
        assert!(header("content-security-policy").starts_with("sandbox;"), "{question}");
    }
    Ok(())
}

async fn late_response_is_kept_for_a_duplicate(host: &Host) -> anyhow::Result<()> {
    let question = json!({"ops": [wait("impatient"), {"respond": {"body": "late"}}]});
    assert_fallback(&host.webhook("impatient", &question).await?);
    host.signal("impatient", 1).await?;
    let ask = async || host.webhook("impatient", &question).await;
    wait::until("a duplicate gets the response", ask, |response| response.body == "late").await.map(drop)
}

async fn run_without_a_valid_response_causes_the_fallback(host: &Host) -> anyhow::Result<()> {
    assert_fallback(&host.webhook("answering", &json!({"ops": []})).await?);
    let invalid = [
        (json!({"headers": {"x-a": "1\r\nset-cookie: a=b"}}), "line break"),
        (json!({"headers": {"x a": "1"}}), "invalid header name"),
        (json!({"headers": {"content-length": "0"}}), "only the server may set"),
        (json!({"headers": {"Set-Cookie": "a=b"}}), "only the server may set"),
        (json!({"headers": {"x-accel-redirect": "/internal"}}), "only the server may set"),
        (json!({"status": 302, "headers": {"location": "https://evil.example"}}), "only the server may set"),
        (json!({"headers": {"content-type": "Multipart/x-mixed-replace; boundary=a"}}), "multipart"),
        (json!({"status": 101}), "status 101"),
    ];
    for (response, explanation) in invalid {
        assert_fallback(&host.webhook("answering", &json!({"ops": [{"respond": response}]})).await?);
        // The fallback shows that the run has ended, so it is the newest that has failed.
        let failed = host.env.harness.admin().get("/api/v1/events?route=answering&status=failed").await?;
        let run = host.show(&id(&failed["items"][0]["run_ids"][0])?).await?;
        assert!(run["failure"]["message"].to_string().contains(explanation), "{explanation}: {run}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_callers_hold_no_admission_permit() -> anyhow::Result<()> {
    const CALLERS: u32 = 12;
    let host = &Host::launch(TestEnv::prepare(ROUTES, "[intake]\nrequests_max = 4\n").await?, "scripted").await?;
    let waiting = async |count: u32| {
        let stats = async || host.env.harness.admin().stats().await;
        wait::until("the callers' runs wait", stats, |stats| stats["runs"]["waiting"].as_u64() >= Some(count.into()))
            .await
    };
    let ask = async |n: u32| {
        // One at a time, because admission itself needs a permit.
        waiting(n).await?;
        let question = json!({"ops": [wait(&n.to_string()), {"respond": {"body": n.to_string()}}]});
        assert_eq!(host.webhook("answering", &question).await?.body, n.to_string());
        anyhow::Ok(())
    };
    let release = async {
        waiting(CALLERS).await?;
        for n in 0..CALLERS {
            host.signal(&n.to_string(), 0).await?;
        }
        Ok(())
    };
    tokio::try_join!(try_join_all((0..CALLERS).map(ask)), release).map(drop)
}

mod smoke {
    use super::*;

    /// An answer cannot affect the host's web origin, other tenants or a proxy. It has a content type and protective
    /// headers, and can set only headers that affect nothing but that answer.
    #[tokio::test(flavor = "multi_thread")]
    async fn routes_answer_or_fall_back() -> anyhow::Result<()> {
        let host = &Host::start().await?;
        tokio::try_join!(
            flow_answers_and_goes_on(host),
            constant_does_not_wait_for_the_flow(host),
            late_response_is_kept_for_a_duplicate(host),
            run_without_a_valid_response_causes_the_fallback(host),
            no_response_can_act_on_the_origin(host),
        )?;
        Ok(())
    }
}
