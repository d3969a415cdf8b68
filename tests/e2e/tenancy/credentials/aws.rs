//! Requests that the host signs for AWS: against `moto`, which checks signatures, and a server that echoes them.

use forebay_platform::outbound::testing::{Sink, SinkResponse};
use forebay_testkit::http::Connection;
use forebay_testkit::moto;
use serde_json::{Value, json};

use super::{assert_held, cli, results, start_flow};
use crate::support::harness::Harness;
use crate::support::{hubspot, wait};

const SQS_JSON: &str = "application/x-amz-json-1.0";

async fn start_host(packs: &[&str]) -> anyhow::Result<Harness> {
    let mut host = Harness::prepare_without_destinations(packs).await?;
    host.deployment.host.env.push(("FOREBAY_INTAKE_PUBLIC_URL", hubspot::PUBLIC_URL.to_owned()));
    host.deployment.add_secret("hubspot", hubspot::SECRET)?;
    host.restart().await?;
    Ok(host)
}

async fn put_key(host: &Harness, name: &str, key: Value) -> anyhow::Result<()> {
    let path = format!("/api/v1/credentials/{name}?tenant=demo");
    let response = Connection::open(host.deployment.host.admin).await?.call("PUT", &path, &key).await?;
    anyhow::ensure!(response.status.is_success(), "{response:?}");
    Ok(())
}

async fn run(host: &Harness, requests: &[Value]) -> anyhow::Result<Vec<String>> {
    results(host, &start_flow(host, 0, requests).await?).await
}

/// Returns a request as an SDK with a dummy key makes it.
fn sqs(action: &str, body: &Value) -> Value {
    let headers = json!({
        "content-type": SQS_JSON,
        "x-amz-target": format!("AmazonSQS.{action}"),
        "x-amz-date": "19700101T000000Z",
        "x-amz-security-token": "dummy",
        "x-amz-content-sha256": "0".repeat(64),
        "authorization": "AWS4-HMAC-SHA256 Credential=dummy/19700101/us-east-1/sqs/aws4_request",
    });
    json!({"to": "sink", "method": "POST", "path": "/", "headers": headers, "body": body.to_string()})
}

mod smoke {
    use super::*;

    /// With an AWS access key, the host signs each hop of a message, step or read when it sends that hop. Echoes of the
    /// signature and the session token are masked, also in the encodings of AWS's own errors.
    #[tokio::test(flavor = "multi_thread")]
    async fn each_hop_and_read_is_signed_and_echoes_are_masked() -> anyhow::Result<()> {
        const TOKEN: &str = "session/token+of/a/role==";
        let mut api = Sink::start(|request| {
            let token = request.header("x-amz-security-token").unwrap_or_default();
            let hex = Vec::from_iter(token.bytes().map(|byte| format!("{byte:02x}"))).join(" ");
            let signature = request.header("authorization").unwrap_or_default().rsplit('=').next().unwrap_or_default();
            let body = format!("{signature}|{token}|{}|{hex}", token.replace('/', "\\/"));
            let head = if request.request_line.contains("/old") { "307 Moved\r\nlocation: /v1/new" } else { "200 OK" };
            SinkResponse::Raw(format!("HTTP/1.1 {head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
        })
        .await;
        let host = start_host(&["scripted", "hubspot"]).await?;
        let mut key =
            json!({"type": "aws_sigv4", "access_key_id": "ID", "secret_access_key": "s", "session_token": TOKEN});
        put_key(&host, "aws", key.clone()).await?;
        for name in ["api", "hubspot"] {
            cli(&host, &format!("destination set {name} url=http://{}/v1 credential=aws", api.address), "").await?;
        }
        let event = start_flow(&host, 0, &[json!({"method": "POST", "path": "/old", "body": "a"})]).await?;
        assert_held(&[&host], "needs a `service`").await?;
        (key["region"], key["service"]) = (json!("eu-west-1"), json!("execute-api"));
        put_key(&host, "aws", key).await?;
        let answer = results(&host, &event).await?.remove(0);
        assert_eq!(answer.replace('*', ""), "200 |||");

        let (first, second) = (api.next().await, api.next().await);
        assert_ne!(first.header("authorization"), second.header("authorization"));
        let change = hubspot::contact_change(1, 1, 1_700_000_000_000);
        hubspot::deliver_to(host.deployment.host.intake, hubspot::PUBLIC_URL, &[change]).await?;
        for (request, signed) in
            [(first, "forebay-tenant"), (second, "idempotency-key"), (api.next().await, "content-type")]
        {
            let authorization = request.header("authorization").unwrap_or_default();
            assert!(
                authorization.contains("/eu-west-1/execute-api/") && authorization.contains(signed),
                "{authorization}"
            );
            assert_eq!(request.header("x-amz-security-token"), Some(TOKEN));
        }
        Ok(())
    }
}

/// These need `moto`.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs s3"]
    async fn moto_accepts_steps_blobs_and_messages() -> anyhow::Result<()> {
        let moto = moto::Server::start("files").await?;
        let (id, secret) = moto.require_signatures().await?;
        let host = start_host(&["scripted"]).await?;
        let key = |service: &str, secret: &str| {
            json!({
                "type": "aws_sigv4", "access_key_id": id, "secret_access_key": secret,
                "region": "us-east-1", "service": service,
            })
        };
        for (destination, path, service) in [("api", "/files", "s3"), ("sink", "/", "sqs")] {
            put_key(&host, service, key(service, &secret)).await?;
            cli(
                &host,
                &format!("destination set {destination} url={}{path} credential={service}", moto.endpoint()),
                "",
            )
            .await?;
        }
        let queued = json!({"QueueUrl": "jobs", "MessageBody": "from a blob"}).to_string();
        let mut send_blob = sqs("SendMessage", &Value::Null);
        (send_blob["body"], send_blob["blob"]) = (Value::Null, json!({}));
        let requests = [
            sqs("CreateQueue", &json!({"QueueName": "jobs"})),
            json!({"method": "PUT", "path": "/a%20b+c//%C3%A9(1)", "body": queued, "headers": {"x-amz-meta-a": "b   c"}}),
            json!({"path": "/a%20b%2Bc//%c3%a9%281%29", "store": true}),
            json!({"method": "PUT", "path": "/copy", "blob": {}}),
            send_blob,
            json!({"path": "/copy"}),
            json!({"path": "?list-type=2&prefix=a+b"}),
        ];
        let answers = run(&host, &requests).await?;
        assert!(answers.iter().all(|answer| answer.starts_with("200")), "{answers:#?}");
        assert_eq!(answers[5], format!("200 {queued}"));
        assert!(answers[6].contains("<Key>a b+c//é(1)</Key>"), "{}", answers[6]);

        let message = json!({
            "destination": "sink", "content_type": SQS_JSON, "headers": {"x-amz-target": "AmazonSQS.SendMessage"},
            "body": {"QueueUrl": "jobs", "MessageBody": "from a message"},
        });
        assert!(host.admin().post("/api/v1/messages?tenant=demo", message).await?.status.is_success());
        let is_published = |messages: &Vec<Value>| messages.iter().all(|message| message["state"] == "published");
        wait::until("the message is published", async || host.admin().messages().await, is_published).await?;
        let receive = sqs("ReceiveMessage", &json!({"QueueUrl": "jobs", "MaxNumberOfMessages": 10}));
        let received = run(&host, std::slice::from_ref(&receive)).await?.remove(0);
        assert!(received.contains("from a blob") && received.contains("from a message"), "{received}");

        for service in ["s3", "sqs"] {
            put_key(&host, service, key(service, "wrong")).await?;
        }
        for answer in run(&host, &[json!({"path": "/copy"}), receive]).await? {
            assert!(answer.starts_with("403") && answer.contains("SignatureDoesNotMatch"), "{answer}");
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs s3"]
    async fn moto_accepts_the_requests_of_the_aws_sdk_for_rust() -> anyhow::Result<()> {
        let moto = moto::Server::start("files").await?;
        let (id, secret) = moto.require_signatures().await?;
        let host = start_host(&["aws"]).await?;
        let key = json!({
            "type": "aws_sigv4", "access_key_id": id, "secret_access_key": secret, "region": "us-east-1",
            "service": "sqs",
        });
        put_key(&host, "sqs", key).await?;
        cli(&host, &format!("destination set api url={}/ credential=sqs", moto.endpoint()), "").await?;
        let start = json!({"pack": "aws", "flow": "echo", "input": "é", "idempotency_key": "once"});
        let show = async || host.admin().post("/api/v1/runs?tenant=demo&wait_ms=10000", start.clone()).await?.json();
        let run = wait::until("the run ends", show, |run| run["finished_at"].is_string()).await?;
        assert_eq!(run["result"], "é", "{run:#}");
        Ok(())
    }
}
