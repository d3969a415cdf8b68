//! Sends its input through an SQS queue with the AWS SDK, and returns it.

use aws_sdk_sqs::config::{BehaviorVersion, IdentityCache, Region, StalledStreamProtectionConfig, retry, timeout};
use aws_sdk_sqs::error::ConnectorError;
use aws_smithy_runtime_api::client::http::{HttpConnector, HttpConnectorFuture, SharedHttpConnector, http_client_fn};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use forebay_sdk::{Client, Connector, Context, Failure};

#[derive(Debug)]
struct Transport(Client);

impl HttpConnector for Transport {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let client = self.0.clone();
        HttpConnectorFuture::new(async move {
            let request = request.try_into_http1x().map_err(|error| ConnectorError::user(error.into()))?;
            let request = request.map(|body| body.bytes().expect("SQS streams no request").to_vec());
            let response = client.send(request).await.map_err(|error| ConnectorError::other(error.into(), None))?;
            HttpResponse::try_from(response.map(|body| Vec::from(body).into()))
                .map_err(|error| ConnectorError::other(error.into(), None))
        })
    }
}

/// The host signs, retries and times out, so the client does none of that and needs no timer.
fn sqs(ctx: &Context) -> aws_sdk_sqs::Client {
    let transport = SharedHttpConnector::new(Transport(ctx.client()));
    let config = aws_sdk_sqs::Config::builder()
        .behavior_version(BehaviorVersion::latest())
        .region(Region::new("us-east-1"))
        .allow_no_auth()
        .http_client(http_client_fn(move |_, _| transport.clone()))
        .identity_cache(IdentityCache::no_cache())
        .retry_config(retry::RetryConfig::disabled())
        .timeout_config(timeout::TimeoutConfig::disabled())
        .stalled_stream_protection(StalledStreamProtectionConfig::disabled());
    aws_sdk_sqs::Client::from_conf(config.build())
}

struct Echo;

forebay_sdk::export!(Echo);

impl Connector for Echo {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let sqs = sqs(ctx);
        let queue = sqs.create_queue().queue_name("echo").send().await?.queue_url;
        sqs.send_message().set_queue_url(queue.clone()).message_body(ctx.event().json::<String>()?).send().await?;
        let received = sqs.receive_message().set_queue_url(queue).send().await?;
        ctx.set_result(&received.messages()[0].body())
    }
}
