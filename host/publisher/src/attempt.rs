//! The state of one HTTP attempt: how its request is built and signed, and the reports for each way it can end.
//!
//! `http` creates an [`Attempt`] for each try at sending a message or a flow's step, and drives it. An attempt consists
//! of one or more hops, because it may follow redirects. A *retrieval* is a hop that only fetches the result of a write
//! which has already happened, so the attempt must not be repeated for its sake.
//!
//! A flow waits for the response to a step, whereas nobody reads the response to a plain message.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::http::{Hop, Redirects, Verdict};
use forebay_core::model::destination::{Destination, HttpTarget, STEP_TIMEOUT_SETTINGS};
use forebay_core::model::idempotence::Repetition;
use forebay_core::model::message::UncertainPolicy;
use forebay_core::model::query::{QUERY_HEADER, forwarded};
use forebay_core::model::response_rule::PREFIX_BYTES_MAX;
use forebay_core::model::step::StepCall;
use forebay_platform::env::{self, Env};
use forebay_platform::offload;
use forebay_platform::outbound::BodyError;
use forebay_platform::semaphore::{FairPermit, FairSemaphore};
use forebay_store::{AttemptTrace, Payload};
use forebay_tenants::{Access, Exchange, Reply, ReplyBody, SignedBody};
use http::header::LOCATION;
use http::{HeaderMap, Method, StatusCode, Uri};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::time::error::Elapsed;
use tokio::time::timeout_at;

use super::attempt_result::{AttemptReport, AttemptResult};
use super::origins::OriginPermit;
use super::request::{self, Identity, WEBHOOK_SIGNATURE};
use super::send_deadline::SendDeadline;
use super::timer::Timer;
use super::upload::{Incomplete, Interruption, Upload};
use super::waits::{WaitReason, Waits};
use crate::blobs::{AttachError, Blobs, Unavailable};

/// Longest wait for the memory to decode a response.
const WINDOW_WAIT_MAX: Duration = Duration::from_secs(60);
/// The part of a response that may be buffered without a permit. The limit on messages in flight bounds the total.
pub(super) const SMALL_RESPONSE_BYTES: u64 = 64 * 1024;

/// One attempt in progress.
pub(super) struct Attempt<'a> {
    pub(super) destination: &'a Destination,
    pub(super) target: &'a HttpTarget,
    /// Held while the attempt is outside the base URL. It limits the requests to each other server, so that a slow one
    /// cannot take up the destination's whole concurrency.
    pub(super) origin_permit: Mutex<Option<OriginPermit<'a>>>,
    pub(super) timer: Timer,
    /// Whether the request is safe to repeat. A message always is, because its receiver deduplicates.
    pub(super) repetition: Repetition,
    pub(super) blobs: Option<&'a Arc<Blobs>>,
    /// The memory for the large responses of all attempts, and what this one holds of it.
    pub(super) response_memory: &'a Arc<FairSemaphore>,
    pub(super) response_permit: Mutex<Option<FairPermit>>,
    pub(super) waits: &'a Waits,
    pub(super) access: &'a Access,
    pub(super) identity: Identity<'a>,
    pub(super) payload: &'a Payload,
    /// The request's body, if it has attachments.
    pub(super) upload: Option<Upload>,
    pub(super) send_deadline: &'a SendDeadline,
}

impl Attempt<'_> {
    /// Builds the request. A step names its own method and path, and a message is posted to the base URL.
    pub(super) fn exchange(&self) -> Result<Exchange<'_>, AttemptResult> {
        let mut headers = request::sender_headers(self.payload)?;
        if let Some(StepCall { method, path, options, .. }) = &self.payload.step {
            let redirects = if options.manual_redirect { Redirects::Manual } else { Redirects::All };
            return Ok(Exchange {
                method: method.clone(),
                target: path.into(),
                headers,
                hosts: &options.hosts,
                redirects,
            });
        }
        // A step's API client may set a placeholder in this header. A message has no such client, so here it is a
        // mistake.
        if let Some(name) = headers.keys().find(|name| self.access.is_credential_header(name)) {
            return Err(AttemptResult::invalid(format!(
                "header `{name}` is reserved for the destination's credential"
            )));
        }
        let base = self.access.base_url(self.target);
        // A message has no field for a query string, so it carries one in this header, which is not sent.
        let target = headers.remove(QUERY_HEADER).map(|query| forwarded(base, query.as_bytes())).unwrap_or_default();
        Ok(Exchange {
            method: Method::POST,
            target: target.into(),
            headers,
            hosts: &[],
            // A redirect that turned the request into a `GET` would succeed without delivering the message.
            redirects: Redirects::Repeating,
        })
    }

    /// Adds the host's headers to a hop, and then the credential's signature, which covers them.
    pub(super) async fn sign(
        &self,
        hop: &mut Hop,
        headers: &mut HeaderMap,
        upload: Option<&Upload>,
        env: &Env,
    ) -> Result<(), Box<AttemptReport>> {
        let fail = |result: AttemptResult, hop: &Hop| Box::new(AttemptReport::from(result).at(hop));
        let signer = self.identity.add_to(headers, hop, self.payload, env.now());
        let mut signer = signer.map_err(|result| fail(result, hop))?;
        // There can be two kinds of signature: the webhook signatures of `signer`, one per secret, and that of an AWS
        // credential, which covers a digest of the body. S3 does not require the digest, which spares reading the
        // attachments an extra time.
        let is_hashed = if upload.is_some() { self.access.needs_digest(hop) } else { self.access.signs(hop) };
        let mut hasher = is_hashed.then(Sha256::new);
        let signatures = if signer.is_some() { self.identity.secrets.len() } else { 0 };
        let passes = signatures + usize::from(is_hashed);
        let mut update = |part: &[u8]| {
            if let Some(signer) = &mut signer {
                signer.update(part);
            }
            if let Some(hasher) = &mut hasher {
                hasher.update(part);
            }
        };
        // The hashing counts as the tenant's work, because a server can cause it again and again with redirects and
        // failures, without even reading the body.
        let tenant = Some(self.identity.tenant);
        match upload {
            // Nothing needs the body, or the hop has none.
            _ if passes == 0 || hop.is_retrieval => {}
            Some(upload) => {
                let read = Box::pin(offload::run(tenant, upload.read_ahead(update, &self.timer)));
                read.await.map_err(|cause| self.postponed(cause))?;
            }
            None => {
                for part in self.payload.body.chunks(offload::INLINE_BYTES_MAX) {
                    offload::compute(tenant, self.payload.body.len() * passes, || update(part)).await;
                }
            }
        }
        let body = hasher.map_or(SignedBody::Streamed, |hasher| SignedBody::Digest(hasher.finalize().into()));
        if let Some(signer) = signer {
            headers.insert(WEBHOOK_SIGNATURE, signer.finish());
        }
        let signed = self.access.sign(hop, headers, body);
        signed.map_err(|error| fail(AttemptResult::invalid(error.to_string()), hop))
    }

    /// Checks the attachments of a step before anything is sent.
    pub(super) async fn attach(&self, call: &StepCall) -> Result<Upload, Box<AttemptReport>> {
        let invalid = |error: String| Box::new(AttemptResult::invalid(error).into());
        let (Some(blobs), Some(run)) = (self.blobs, self.payload.work_item_id) else {
            return Err(invalid("there are no blobs".into()));
        };
        let _pause = self.timer.pause();
        match blobs.splice(self.identity.tenant, run, self.payload.body.clone(), &call.options.attachments).await {
            Ok(body) => Ok(Upload::new(body)),
            Err(AttachError::Invalid(error)) => Err(invalid(error.to_string())),
            Err(AttachError::Unavailable(cause)) => Err(self.postponed(cause)),
        }
    }

    /// Reads the start of the body for the destination's `response_rules`, which recognize errors that the status does
    /// not show.
    ///
    /// If the body cannot be read, a response with an error status is judged by that status alone. A 2xx status may
    /// hide an error, so the outcome is then unknown.
    pub(super) async fn read_prefix(&self, reply: &mut Reply<'_>) -> Result<(), Box<AttemptReport>> {
        let call = self.payload.step.as_ref();
        let status = reply.status.as_u16();
        let unreadable = |cause: String| {
            let error =
                format!("destination returned HTTP {status}, but its `response_rules` could not be applied: {cause}");
            AttemptReport::from(AttemptResult::Unknown { status: Some(status), error })
        };
        // Decompressing a body needs memory, its *window*. A step waits for that, and a message does not.
        let window = if call.is_some() {
            self.reserve_window(reply).await
        } else if reply.body.try_reserve() {
            Ok(())
        } else {
            Err(Unavailable::Busy)
        };
        let report = match window {
            Ok(()) => match self.fill(&mut reply.body, PREFIX_BYTES_MAX as u64).await {
                // The body is withheld from flows because it contains a secret. It is complete, so the rules can still
                // be applied, and no flow sees the response to a message.
                Ok(Err(BodyError::Withheld)) => return Ok(()),
                Ok(Err(error)) if call.is_none() => unreadable(error.to_string()),
                // A step meets the error again when it reads the rest.
                Ok(_) => return Ok(()),
                Err(_elapsed) => self.timed_out(Some(status)).at(&reply.hop),
            },
            // The host lacks the memory. A read has had no effect, so it can simply be repeated later.
            Err(cause) if call.is_some_and(|call| call.method.is_safe()) && !reply.hop.is_retrieval => {
                *self.postponed(cause)
            }
            Err(cause) => {
                // The request has probably taken effect, so a step is not repeated. The destination is not to blame.
                AttemptReport { is_last: call.is_some(), is_unrelated: true, ..unreadable(cause.to_string()) }
            }
        };
        if reply.status.is_success() { Err(Box::new(report)) } else { Ok(()) }
    }

    /// Waits for the memory to decode a compressed body. The attempt's timer is paused meanwhile.
    ///
    /// This precedes the wait for a buffer to store the body as a blob. In the opposite order, two steps could each
    /// have one kind of memory and wait for the other's.
    pub(super) async fn reserve_window(&self, reply: &mut Reply<'_>) -> Result<(), Unavailable> {
        if reply.body.try_reserve() {
            return Ok(());
        }
        let _pause = self.timer.pause();
        let window = Box::pin(self.waits.observe(WaitReason::Memory, &self.destination.name, reply.body.reserve()));
        timeout_at(env::deadline(WINDOW_WAIT_MAX), window).await.map_err(|_| Unavailable::Busy)
    }

    /// Waits for the memory to buffer up to `bytes_max` of a body, if it has turned out not to be small.
    ///
    /// TCP flow control stalls the server meanwhile, so the attempt's timer is paused. The wait needs no limit, because
    /// every attempt that has such memory either has a running timer or waits for the store.
    pub(super) async fn reserve_response(&self, body: &mut ReplyBody<'_>, bytes_max: u64) {
        if body.buffered_bytes() <= SMALL_RESPONSE_BYTES {
            return;
        }
        let bytes = body.remaining_bytes().unwrap_or(bytes_max).min(bytes_max);
        let _pause = self.timer.pause();
        let memory = self.response_memory.acquire(Some(self.identity.tenant), bytes);
        let permit = Box::pin(self.waits.observe(WaitReason::Memory, &self.destination.name, memory)).await;
        *self.response_permit.lock() = Some(permit);
    }

    /// Returns the report for a failure of the host's storage, after which the request can safely be repeated.
    ///
    /// The attempt is refunded, and so needs a backoff of its own. [`AttemptReport::decide`] caps it.
    pub(super) fn postponed(&self, cause: Unavailable) -> Box<AttemptReport> {
        let delay = Duration::from_secs(2_u32.saturating_pow(self.payload.failed_attempts).into());
        Box::new(AttemptReport { delay: Some(delay), ..AttemptResult::Aborted(cause.to_string()).into() })
    }

    /// Returns the report for an incomplete upload. It is repeated only if that cannot be mistaken for a second write.
    ///
    /// If the host's own storage has failed, the attempt is refunded, provided that nothing was sent or that a repeat
    /// is allowed anyway. Otherwise its outcome is unknown. A server that has already accepted the request may have
    /// acted on a part of it, so that attempt is the last.
    pub(super) fn abandoned(&self, upload: &Incomplete, hop: &Hop, was_sent: bool) -> Box<AttemptReport> {
        let Incomplete { accepted_with: status, cause } = *upload;
        let error = match (status, cause) {
            (Some(status), _) => format!("destination returned HTTP {status}, but the upload is incomplete: {cause}"),
            (None, Interruption::Storage(cause)) if !was_sent || self.uncertain_policy() == UncertainPolicy::Retry => {
                return self.postponed(cause);
            }
            (None, _) => format!("the upload is incomplete: {cause}"),
        };
        Box::new(AttemptReport {
            is_last: status.is_some(),
            is_unrelated: hop.is_outside || matches!(cause, Interruption::Storage(_)),
            ..AttemptResult::Unknown { status, error }.into()
        })
    }

    /// Returns `true` if the flow has asked to receive responses with this status, instead of having them retried.
    pub(super) fn allows(&self, status: StatusCode) -> bool {
        self.payload.step.as_ref().is_some_and(|call| call.options.retries.allow.contains(&status.as_u16()))
    }

    /// Returns `true` if the host has authenticated `hop`, so that an operator can correct a refusal.
    ///
    /// That excludes the requests of the flows that run when a customer connects or disconnects with a key. Nobody can
    /// replace the key until they have ended, so a refusal is their result. It also excludes the children of a
    /// disconnect flow, which may not use the next key.
    pub(super) fn has_authenticated(&self, hop: &Hop) -> bool {
        let is_final = self.payload.work_item_id.is_some_and(|run| self.access.is_tried_by(run))
            || self.access.is_last_grant_for(&self.payload.accounts);
        !hop.is_outside && !is_final && (self.access.has_credential() || !self.identity.secrets.is_empty())
    }

    /// Like [`ReplyBody::fill`], within the timeout. The response to a step may take longer as long as it keeps arriving.
    pub(super) async fn fill(
        &self,
        body: &mut ReplyBody<'_>,
        bytes_max: u64,
    ) -> Result<Result<bool, BodyError>, Elapsed> {
        loop {
            let buffered = body.buffered_bytes();
            let filled = self.timer.limit(body.fill(buffered.min(bytes_max))).await?;
            if self.payload.step.is_some() && body.buffered_bytes() > buffered {
                self.timer.receive(body.buffered_bytes() - buffered);
            }
            if body.has_copy() {
                let _pause = self.timer.pause();
                Box::pin(body.flush_copy()).await;
            }
            if filled != Ok(false) || body.buffered_bytes() > bytes_max {
                return Ok(filled);
            }
        }
    }

    /// Returns what happens to the request if it may have taken effect.
    pub(super) fn uncertain_policy(&self) -> UncertainPolicy {
        match self.repetition {
            _ if self.payload.reports_uncertain() => UncertainPolicy::End,
            Repetition::Unsafe => self.destination.uncertain.without_retry(),
            Repetition::Safe | Repetition::Keyed(_) => self.destination.uncertain,
        }
    }

    /// Returns the report for a response that no flow receives now. What has been read of its body goes to the log.
    pub(super) fn report(&self, reply: &Reply<'_>, verdict: Verdict) -> AttemptReport {
        let status = reply.status.as_u16();
        let (result, excerpt) = match reply.unfollowed {
            None => {
                (AttemptResult::from_response(status, verdict, &self.target.permanent_statuses), self.excerpt(reply))
            }
            Some(error) => {
                let error = format!("destination returned HTTP {status}, which was not followed because {error}");
                // A step fails at once. A message is retried, so that it survives until an operator has corrected the
                // URL.
                let result = match self.payload.step {
                    Some(_) => AttemptResult::Permanent { status: Some(status), error },
                    None => AttemptResult::Failed { status: Some(status), error },
                };
                (result, self.mask_and_cut(describe_location(&reply.headers)))
            }
        };
        AttemptReport { response: excerpt, delay: verdict.delay(), is_unrelated: reply.hop.is_outside, ..result.into() }
    }

    /// Returns the start of what has been read of a response's body, for the attempt log.
    pub(super) fn excerpt(&self, reply: &Reply<'_>) -> Bytes {
        let url = self.access.base_url(self.target);
        // Take enough extra bytes that a copy of the URL which straddles the cut is still found and masked.
        let url_bytes = url.path_and_query().map_or(0, |target| target.as_str().len());
        self.mask_and_cut(reply.body.excerpt(AttemptTrace::RESPONSE_BYTES_MAX + url_bytes))
    }

    /// Masks the base URL in `text` before cutting it, because a cut copy would no longer be found.
    fn mask_and_cut(&self, text: Bytes) -> Bytes {
        let masked = mask_url(text.into(), self.access.base_url(self.target));
        Bytes::copy_from_slice(&masked[..masked.len().min(AttemptTrace::RESPONSE_BYTES_MAX)])
    }

    /// Returns the report for a request that was sent, but whose response did not arrive, or not all of it.
    pub(super) fn timed_out(&self, status: Option<u16>) -> AttemptReport {
        let setting = match self.payload.step {
            None => "the destination's `deadline_ms`",
            Some(_) => STEP_TIMEOUT_SETTINGS,
        };
        let missing = if status.is_some() { "complete response" } else { "response" };
        let error =
            format!("no {missing} within {} ms: if the call is slow, raise {setting}", self.timer.timeout.as_millis());
        self.unfinished(status, error)
    }

    /// Returns the report for a request that has probably been carried out, but has no complete response. See
    /// [`AttemptReport::unfinished`].
    pub(super) fn unfinished(&self, status: Option<u16>, error: String) -> AttemptReport {
        AttemptReport::unfinished(self.payload.step.as_ref(), status, error)
    }
}

/// Describes where a redirect leads, for the attempt log. The error text must not say that, because a tenant can read
/// it, and must learn no address that it did not supply. The query is left out, as it may be a signature.
fn describe_location(headers: &HeaderMap) -> Bytes {
    let location =
        headers.get(LOCATION).into_iter().flat_map(|value| value.as_bytes()).take_while(|byte| **byte != b'?');
    b"location: ".iter().chain(location).copied().collect()
}

/// Overwrites verbatim copies of the URL's path and query, which may hold a token. Error pages often echo them.
pub(super) fn mask_url(mut response: Vec<u8>, url: &Uri) -> Bytes {
    for part in [url.query().unwrap_or_default(), url.path()].into_iter().filter(|part| part.len() > 1) {
        for start in Vec::from_iter(memchr::memmem::find_iter(&response, part)) {
            response[start..start + part.len()].fill(b'*');
        }
    }
    response.into()
}
