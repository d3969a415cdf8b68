//! Connects octocrab and async-stripe to the host, which adds the base URLs, credentials and idempotency keys.

use std::fmt::Display;

use bytes::Bytes;
use forebay_sdk::{Client, Context, Failure, http, spawn};
use octocrab::{AuthState, Octocrab, OctocrabBuilder};
use serde_json::Value;
use stripe_client_core::{CustomizedStripeRequest, StripeClient, StripeClientErr, StripeMethod, VERSION};

pub fn github(ctx: &Context) -> Octocrab {
    let Ok(github) = OctocrabBuilder::new_empty()
        .with_service(ctx.client().destination("github"))
        .with_executor(Box::new(|task| drop(spawn(task))))
        .with_auth(AuthState::None)
        .build();
    github
}

pub struct Stripe(pub Client);

pub enum StripeError {
    /// Stripe's explanation of why the request is invalid.
    Invalid(String),
    Failed(Failure),
}

impl<E: Into<Failure>> From<E> for StripeError {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

impl StripeClientErr for StripeError {
    fn deserialize_err(message: impl Display) -> Self {
        Failure::reject(message.to_string()).into()
    }
}

impl StripeClient for Stripe {
    type Err = StripeError;

    async fn execute(&self, request: CustomizedStripeRequest) -> Result<Bytes, StripeError> {
        let (request, options) = request.into_pieces();
        let method = match request.method {
            StripeMethod::Get => "GET",
            StripeMethod::Post => "POST",
            StripeMethod::Delete => "DELETE",
        };
        let query = request.query.map(|query| format!("?{query}")).unwrap_or_default();
        let mut head = http::Request::builder()
            .method(method)
            .uri(format!("https://api.stripe.com/v1{}{query}", request.path))
            .header("stripe-version", VERSION.as_str())
            .header("content-type", "application/x-www-form-urlencoded");
        if let Some(account) = options.account_id {
            head = head.header("stripe-account", account.as_str());
        }
        let (head, body) = self.0.send(head.body(request.body)?).await?.into_parts();
        match head.status.as_u16() {
            200..300 => Ok(body.into()),
            400 | 404 => {
                let body: Value = serde_json::from_slice(&body.bytes())?;
                Err(StripeError::Invalid(body["error"]["message"].as_str().unwrap_or_default().to_owned()))
            }
            status => Err(Failure::reject(format!("Stripe returned HTTP {status}")).into()),
        }
    }
}
