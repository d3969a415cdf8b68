//! Handles the secret of a webhook route while a flow subscribes that route at a provider.
//!
//! A route's secret verifies its webhooks. A flow subscribes the route with a step. The step's `registration.pointer`
//! says where in the response to find a secret that the provider chooses. Without a pointer, the host chooses.
//!
//! The flow must never see the secret. If the host chooses it, [`Registrar::prepare`] puts it into the request in place
//! of a placeholder. If the provider chooses it, [`Registrar::conclude`] stores it and masks it in the response. The
//! HTTP adapter calls the two around the attempt of such a step.
//!
//! Invariants:
//! - A secret of the host's is durable before it is sent, and is the same in every attempt.
//! - A secret of the provider's is durable before the response is recorded, and is not part of that.

use bytes::Bytes;
use forebay_core::model::step::{ROUTE_SECRET_PLACEHOLDER, StepError, StepErrorKind, StepResponse};
use forebay_core::pointer;
use forebay_store::Payload;
use forebay_tenants::{Access, HandshakeWindow, MASKED_WORD_BYTES_MIN, RouteSecret, TenantError, Tenants};

use super::attempt_result::AttemptReport;
use super::store_retry::StoreRetry;

/// What the flow sees in place of the provider's secret.
const MASK: &str = "********";

/// The part of an attempt that concerns its route's secret.
pub(super) struct Registrar<'a> {
    pub(super) tenants: &'a Tenants,
    pub(super) secret: RouteSecret,
    /// Where the response has the secret, if the provider chooses it.
    pub(super) pointer: Option<String>,
    /// Lets the route answer the provider's handshake during the attempt.
    pub(super) window: Option<HandshakeWindow>,
}

impl Registrar<'_> {
    /// Puts the host's secret into the request, unless the provider chooses one.
    pub(super) async fn prepare(&self, payload: &mut Payload, access: &mut Access) -> Result<(), TenantError> {
        let Some(call) = &mut payload.step else { return Ok(()) };
        if self.pointer.is_some() {
            // A large response would go to the object store before the secret could be taken out of it, so that is not
            // allowed.
            call.blob_bytes_max = 0;
            return Ok(());
        }
        let secret = self.tenants.ensure_secret(&self.secret).await?;
        call.path = call.path.replace(ROUTE_SECRET_PLACEHOLDER, &secret);
        for part in payload.headers.iter_mut().map(|header| &mut header.value).chain([&mut payload.body]) {
            *part = replace(part, ROUTE_SECRET_PLACEHOLDER, &secret);
        }
        // The provider may echo the secret, so it must be masked in the response.
        access.hide(secret);
        Ok(())
    }

    /// Takes the provider's secret out of the response, if it has chosen one.
    pub(super) async fn conclude(&self, mut report: AttemptReport) -> AttemptReport {
        let Some(pointer) = &self.pointer else { return report };
        // Drop the excerpt of the body that would go to the attempt log. Even an error can describe the subscription,
        // and the pointer cannot find the secret in a part of the JSON.
        report.response = Bytes::new();
        if let Some(Ok(response)) = &mut report.step_outcome
            && let Err(problem) = self.take_secret(response, pointer).await
        {
            let message = format!("the provider has accepted the subscription, but {problem}");
            report.step_outcome = Some(Err(StepError { kind: StepErrorKind::Uncertain, message }));
        }
        if let Some(window) = self.window {
            // If this fails, the window expires by itself.
            let _ = self.tenants.close_handshake(&self.secret, window).await;
        }
        report
    }

    async fn take_secret(&self, response: &mut StepResponse, pointer: &str) -> Result<(), Problem> {
        let is_success = (200..300).contains(&response.status);
        let literal = pointer::find_raw(&response.body, pointer).unwrap_or_default().to_owned();
        let secret = serde_json::from_str::<String>(&literal).unwrap_or_default();
        if secret.is_empty() {
            // The secret is probably elsewhere in the response, which therefore must not be recorded.
            return if is_success { Err(Problem::Missing(pointer.to_owned())) } else { Ok(()) };
        }
        response.body = replace(&response.body, &literal, &format!("\"{MASK}\""));
        // Mask any further copies too, unless the secret is so short that it protects nothing.
        if secret.len() >= MASKED_WORD_BYTES_MIN {
            for part in response.headers.iter_mut().map(|header| &mut header.value).chain([&mut response.body]) {
                *part = replace(part, &secret, MASK);
            }
        }
        if !is_success {
            return Ok(());
        }
        // A value of asterisks is not a secret. Either the host has already masked one that the tenant has, or the
        // provider hides it. Both are fine as long as a secret is stored.
        if secret.bytes().all(|byte| byte == b'*') {
            return if self.tenants.has_secret(&self.secret) {
                Ok(())
            } else {
                Err(Problem::Missing(pointer.to_owned()))
            };
        }
        // A provider shows its secret only once, so keep trying for as long as the database is away.
        let mut retry = StoreRetry::until_closed(self.tenants.store());
        loop {
            let error = match self.tenants.add_secret(&self.secret, &secret).await {
                Err(TenantError::Store(error)) => error,
                result => return Ok(result?),
            };
            if !retry.wait(&error).await {
                return Err(TenantError::Store(error).into());
            }
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum Problem {
    #[error("its response has no secret at `{0}`: correct the pointer")]
    Missing(String),
    #[error("its secret was not stored: {0}")]
    Unsaved(#[from] TenantError),
}

fn replace(text: &[u8], from: &str, to: &str) -> Bytes {
    let mut replaced = Vec::new();
    let mut copied = 0;
    for start in memchr::memmem::find_iter(text, from) {
        replaced.extend_from_slice(&text[copied..start]);
        replaced.extend_from_slice(to.as_bytes());
        copied = start + from.len();
    }
    replaced.extend_from_slice(&text[copied..]);
    replaced.into()
}
