//! One attempt at an outgoing HTTP request: the request, the redirects that follow, and the final response.
//!
//! The publisher uses this for messages and the steps of runs, and the executor for reads, so that all obey the rules
//! of [`forebay_core::http`]. The caller supplies the connection and the body of each hop. The response is *masked*,
//! which means that copies of the credential are overwritten with asterisks before a guest can see them.
//!
//! An `Access` has one tenant's base URL and credential for the destination. The window of a `br` or `zstd` decoder
//! takes megabytes, so the tenants share a limited amount of such memory.
//!
//! Invariants:
//! - Only a hop below the base URL carries the credential, or can invalidate it. The same holds for the destination's
//!   headers and response rules.
//! - A response is decoded and then masked before the caller sees any of it.
//! - A decoder with a large window runs only while it holds a permit for that memory.

mod copy;
mod parts;

use std::borrow::Cow;
use std::fmt;

use bytes::{Bytes, BytesMut};
use forebay_core::http::{Hop, RedirectError, Redirects, Scope, Verdict};
use forebay_core::model::destination::HttpTarget;
use forebay_core::model::message::fold_header;
use forebay_core::model::response_rule::{PREFIX_BYTES_MAX, ResponseMeaning, ResponseRule};
use forebay_core::model::time::Timestamp;
use forebay_core::model::url::{self, HostPattern};
use forebay_platform::outbound::{BodyError, DecodedBody, USER_AGENT};
use forebay_platform::semaphore::FairPermit;
use forebay_store::StreamWriter;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};

use self::copy::{BodyCopy, End};
pub use self::parts::BodyParts;
use crate::access::{Access, Masking};

/// A request of a guest or an application, without its body.
pub struct Exchange<'a> {
    /// HTTP method.
    pub method: Method,
    /// An absolute URL, or the path and query to append to the base URL.
    pub target: Cow<'a, str>,
    /// The sender's own headers. A placeholder for the credential is replaced.
    pub headers: HeaderMap,
    /// Hosts outside the base URL that may be called.
    pub hosts: &'a [HostPattern],
    /// The redirects to follow.
    pub redirects: Redirects,
}

/// The final response of an [`Exchange`].
pub struct Reply<'a> {
    /// Status code.
    pub status: StatusCode,
    /// Response headers, masked.
    pub headers: HeaderMap,
    /// Response body, of which nothing has been read.
    pub body: ReplyBody<'a>,
    /// The request that it answers.
    pub hop: Hop,
    /// The target of the last redirect, as a guest may see it: a path below the base URL, or else an absolute URL.
    pub redirected_to: Option<String>,
    /// Set if the response is a redirect that could not be followed.
    pub unfollowed: Option<RedirectError>,
    /// The destination's rules, or none if the response is exempt from them.
    rules: &'a [ResponseRule],
}

/// What a [`Reply`] means.
#[derive(Debug, Clone, Copy)]
pub struct Judgement {
    /// Whether and when to repeat the request.
    pub verdict: Verdict,
    /// The destination's rule that has decided, or `None` if the status and headers have.
    pub rule: Option<MatchedRule>,
    /// Whether the response has rejected an access token, which the next request will replace.
    pub renews_token: bool,
}

/// One of a destination's `response_rules`, as an error message names it.
#[derive(Debug, Clone, Copy)]
pub struct MatchedRule {
    /// Its position among them.
    pub index: usize,
    /// What the rule says of the response.
    pub means: ResponseMeaning,
}

impl fmt::Display for MatchedRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`response_rules[{}]`, which means `{}`", self.index, self.means)
    }
}

/// Reason why an [`Exchange`] has no response.
#[derive(Debug)]
pub enum ExchangeError<E> {
    /// The request can never be sent. The message says why.
    Invalid(String),
    /// The caller failed to send a hop.
    Send(E),
}

impl Exchange<'_> {
    /// Calls `send` with each hop and its headers, until a response is final.
    ///
    /// `send` adds the body unless the hop [is a retrieval](Hop::is_retrieval). For a hop that [is
    /// outside](Hop::is_outside), it must add nothing else, and must use the address guard of tenants' URLs.
    /// Its last change to any hop is [`Access::sign`], and it builds the request with [`Access::request`].
    ///
    /// # Errors
    ///
    /// [`ExchangeError::Invalid`] if the target is not allowed or a required binding is gone. Nothing was sent then.
    /// [`ExchangeError::Send`] if `send` fails, in which case that hop or an earlier one may have taken effect.
    pub async fn run<'a, F, E>(
        mut self,
        destination: &'a HttpTarget,
        access: &'a Access,
        send: impl Fn(Hop, HeaderMap) -> F,
    ) -> Result<Reply<'a>, ExchangeError<E>>
    where
        F: Future<Output = Result<Response<DecodedBody>, E>>,
    {
        let scope = Scope {
            base: access.base_url(destination),
            hosts: self.hosts,
            redirect_hosts: &destination.redirect_hosts,
            redirects: self.redirects,
        };
        // An internal header can say that a message may be sent only while its tenant has a binding. This removes that
        // header, and fails if the binding is gone.
        access.check_binding(&mut self.headers).map_err(|error| ExchangeError::Invalid(error.to_string()))?;
        self.headers.entry(header::USER_AGENT).or_insert(USER_AGENT);
        // A credential may have added a secret to the path of the base URL. An absolute target from a guest lacks that
        // part or has it masked, and would count as outside, so it is converted to a relative one.
        if let Some(path) = access.below_template(&self.target) {
            self.target = path.into();
        }
        let mut hop =
            scope.first(self.method, &self.target).map_err(|error| ExchangeError::Invalid(error.to_string()))?;
        let (response, unfollowed) = loop {
            let headers = headers_for(&hop, &self.headers, destination, access);
            let response = send(hop.clone(), headers).await.map_err(ExchangeError::Send)?;
            // The operator has declared these statuses final failures, so neither redirects nor response rules apply.
            if destination.permanent_statuses.contains(&response.status().as_u16()) {
                break (response, None);
            }
            match scope.follow(&hop, response.status(), response.headers()) {
                // The server has copied a secret into the new URL, so following it would give that to another server.
                Ok(Some(next)) if next.is_outside && access.is_disclosed_by(&next.url) => {
                    break (response, Some(RedirectError::Disclosure));
                }
                Ok(Some(next)) => hop = next,
                Ok(None) => break (response, None),
                Err(error) => break (response, Some(error)),
            }
        };
        let (mut head, source) = response.into_parts();
        let is_withheld = access.must_withhold_headers(&head.headers);
        let masking = access.for_response(head.status);
        // A flow that follows a redirect itself needs the path in its `location`.
        let for_headers = if head.status.is_redirection() { access } else { &*masking };
        for_headers.mask_headers(&mut head.headers);
        let is_exempt = hop.is_outside || destination.permanent_statuses.contains(&head.status.as_u16());
        Ok(Reply {
            status: head.status,
            headers: head.headers,
            body: ReplyBody {
                source,
                window: None,
                access: masking,
                buffer: BytesMut::new(),
                is_complete: false,
                is_withheld,
                error: None,
                copy: None,
            },
            redirected_to: (hop.redirects > 0).then(|| visible_target(&hop, scope, access)),
            unfollowed,
            rules: if is_exempt { &[] } else { &destination.response_rules },
            hop,
        })
    }
}

impl Reply<'_> {
    /// Returns `true` if [`Self::judge`] needs the start of the body. The caller reads it, within its own timeout.
    pub fn needs_prefix(&self) -> bool {
        self.applicable_rules().any(|(_, rule)| rule.needs_body())
    }

    /// Buffers as much of the body as a rule can see.
    ///
    /// # Errors
    ///
    /// Fails like [`ReplyBody::fill`].
    pub async fn read_prefix(&mut self) -> Result<(), BodyError> {
        self.body.fill(PREFIX_BYTES_MAX as u64).await.map(drop)
    }

    /// Decides what the response means, and stops the use of an access token that it rejects.
    pub fn judge(&self, now: Timestamp) -> Judgement {
        let (rule, verdict) = match self.first_matching_rule(now) {
            Some((rule, verdict)) => (Some(rule), verdict),
            None => (None, Verdict::of(self.status, &self.headers, now)),
        };
        let renews_token = !self.hop.is_outside && self.body.access.report(verdict);
        Judgement { verdict, rule, renews_token }
    }

    /// Returns the first of the destination's rules that matches the response, and its verdict.
    fn first_matching_rule(&self, now: Timestamp) -> Option<(MatchedRule, Verdict)> {
        for (index, rule) in self.applicable_rules() {
            if let Some(verdict) = rule.judge(&self.headers, &self.body.buffer, now) {
                return Some((MatchedRule { index, means: rule.means }, verdict));
            }
        }
        None
    }

    fn applicable_rules(&self) -> impl Iterator<Item = (usize, &ResponseRule)> {
        self.rules.iter().enumerate().filter(|(_, rule)| rule.applies_to(&self.hop.method, self.status))
    }
}

/// Returns the headers of one hop. The sender's `own` headers lose their secrets if a redirect has *diverted* the
/// request, by leaving the base URL or origin that they were meant for. They lose their `content-*` headers if a
/// redirect has made it a *retrieval*, a `GET` without the body. Only a hop below the base URL gets the credential.
fn headers_for(hop: &Hop, own: &HeaderMap, destination: &HttpTarget, access: &Access) -> HeaderMap {
    let mut headers = own.clone();
    if hop.is_retrieval || hop.is_diverted {
        for name in own.keys() {
            // Some servers treat `_` and `.` in a name like `-`, so names are compared in that form.
            let folded = fold_header(name.as_str());
            let is_secret = matches!(&*folded, "authorization" | "cookie") || access.is_credential_header(name);
            if hop.is_diverted && is_secret || hop.is_retrieval && folded.starts_with("content-") {
                headers.remove(name);
            }
        }
    }
    if !hop.is_outside {
        for (name, value) in &destination.headers {
            headers.entry(name).or_insert_with(|| value.clone());
        }
        access.authenticate(&mut headers);
    }
    // These are the defaults of Node.js, without which some firewalls refuse a request. `br` would need a large window.
    headers.entry(header::ACCEPT).or_insert(HeaderValue::from_static("*/*"));
    // A range, and the length that `HEAD` reports, would be those of the compressed body.
    let codings =
        if hop.method == Method::HEAD || headers.contains_key(header::RANGE) { "identity" } else { "gzip, deflate" };
    headers.entry(header::ACCEPT_ENCODING).or_insert(HeaderValue::from_static(codings));
    headers
}

/// Returns the URL of `hop` without the base URL's path and query, which may hold a token.
fn visible_target(hop: &Hop, scope: Scope<'_>, access: &Access) -> String {
    let target = url::relative_to(scope.base, &hop.url).unwrap_or_else(|| {
        let url = hop.url.to_string();
        let path = scope.base.path().trim_end_matches('/');
        // The URL is outside, but may repeat the base URL's path. A short path is left in, like any short text that
        // would also match ordinary data.
        if path.len() < Access::MASKED_BYTES_MIN { url } else { url.replace(path, "/*") }
    });
    String::from_utf8_lossy(&access.mask(target.into())).into_owned()
}

/// A decoded and masked response body, which can be buffered up to a limit and then streamed.
pub struct ReplyBody<'a> {
    source: DecodedBody,
    /// The memory for the decoder of `source`.
    window: Option<FairPermit>,
    access: Masking<'a>,
    /// Bytes that have been read but not returned. They are masked on their way out.
    buffer: BytesMut,
    is_complete: bool,
    /// Whether the response is known to contain a secret that the tenant has chosen for an operator's destination. That
    /// can be any text, so masking it would let the tenant edit the response. Reading the body fails instead.
    is_withheld: bool,
    /// Every later read repeats this error, because `source` would report the end of the body instead.
    error: Option<BodyError>,
    /// Set while the body is being copied to a run's feed.
    copy: Option<Box<BodyCopy>>,
}

impl ReplyBody<'_> {
    /// Reserves the memory for decoding the body, if it needs any. Returns `false` if reading would have to wait for
    /// it.
    pub fn try_reserve(&mut self) -> bool {
        let bytes = self.source.window_bytes();
        if bytes == 0 || self.window.is_some() || self.is_complete {
            return true;
        }
        let Some((windows, tenant)) = &self.access.windows else { return true };
        self.window = windows.try_acquire(Some(tenant), bytes);
        self.window.is_some()
    }

    /// Waits for the memory for decoding the body. The first read does so too, but then the wait looks like a slow
    /// server.
    pub async fn reserve(&mut self) {
        if !self.try_reserve()
            && let Some((windows, tenant)) = &self.access.windows
        {
            self.window = Some(windows.acquire(Some(tenant), self.source.window_bytes()).await);
        }
    }

    /// Buffers the body until it ends or exceeds `bytes_max`, and returns `true` if all of it fits.
    ///
    /// What has been read stays in the buffer, also after an error or if the future is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the body cannot be received or decoded, or is withheld. Every later read returns the same error.
    pub async fn fill(&mut self, bytes_max: u64) -> Result<bool, BodyError> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        self.reserve().await;
        while !self.is_complete && self.buffer.len() as u64 <= bytes_max {
            match self.source.chunk().await {
                Ok(Some(chunk)) => {
                    self.buffer.extend_from_slice(&chunk);
                    if let Some(copy) = &mut self.copy {
                        copy.text.extend(&chunk);
                    }
                }
                Ok(None) => {
                    self.is_complete = true;
                    self.window = None;
                }
                Err(error) => {
                    self.error = Some(error.clone());
                    return Err(error);
                }
            }
        }
        if self.is_complete {
            self.check_buffer().await?;
        }
        Ok(self.buffer.len() as u64 <= bytes_max)
    }

    /// Copies the body, of which nothing may have been read, to a stream. See [`Self::flush_copy`].
    pub fn copy_to(&mut self, stream: StreamWriter) {
        self.copy = (!self.is_withheld).then(|| Box::new(BodyCopy::new(stream)));
    }

    /// Returns `true` if the caller must call [`Self::flush_copy`] after each read.
    pub fn has_copy(&self) -> bool {
        self.copy.is_some()
    }

    /// Passes what has been read on to the stream. This may wait for the store, which is not the server's fault, and
    /// so is not a part of [`Self::fill`].
    pub async fn flush_copy(&mut self) {
        if let Some(copy) = self.copy.take() {
            self.copy = copy.flush(&self.access, if self.is_complete { End::Reached } else { End::Open }).await;
        }
    }

    /// Fails if the response is withheld. This precedes every return of the buffered bytes, except as an excerpt.
    async fn check_buffer(&mut self) -> Result<(), BodyError> {
        let access = &self.access;
        if access.has_tenant_secrets && !self.is_withheld {
            let buffer = &self.buffer;
            self.is_withheld = access.offload_masking(buffer.len(), || access.must_withhold(buffer)).await;
        }
        if self.is_withheld { Err(BodyError::Withheld) } else { Ok(()) }
    }

    /// Returns the size of what has been read but not returned.
    pub fn buffered_bytes(&self) -> u64 {
        self.buffer.len() as u64
    }

    /// Returns the size of the buffered and the unread part together, if the server has announced it.
    pub fn remaining_bytes(&self) -> Option<u64> {
        self.source.remaining_bytes()?.checked_add(self.buffer.len() as u64)
    }

    /// Returns the whole body, once [`Self::fill`] has returned `true`.
    pub async fn into_bytes(self) -> Bytes {
        assert!(self.is_complete, "a partial body may end in a partial secret");
        let Self { access, buffer, .. } = self;
        access.offload_masking(buffer.len(), || access.mask(buffer.freeze())).await
    }

    /// Returns the size that the buffer must exceed before [`Self::chunk`] returns a part.
    ///
    /// The last bytes of each part are kept back, and searched again with the next part. Waiting for at least as many
    /// new bytes keeps the total cost of searching linear.
    pub fn lookahead_bytes(&self) -> u64 {
        2 * self.access.held_bytes() as u64
    }

    /// Returns the next part of the body, starting with the buffered one, or `None` at the end.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::fill`].
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, BodyError> {
        // A secret that begins in the last bytes may continue in the next chunk.
        let held_bytes = self.access.held_bytes();
        self.fill(self.lookahead_bytes()).await?;
        self.check_buffer().await?;
        let mask = if self.is_complete { Access::mask_end } else { Access::mask_start };
        let access: &Access = &self.access;
        let buffer = &mut self.buffer;
        let mut masked = access.offload_masking(buffer.len(), || mask(access, buffer.split().freeze())).await;
        if !self.is_complete {
            self.buffer.extend_from_slice(&masked.split_off(masked.len() - held_bytes));
        }
        Ok(if masked.is_empty() { None } else { Some(masked) })
    }

    /// Returns the start of the buffered bytes, for an operator.
    ///
    /// It is cut after masking, and only whole copies are masked. Masking a secret's start at the cut would confirm the
    /// guesses of a sender whose input the server quotes, byte by byte.
    pub fn excerpt(&self, bytes_max: usize) -> Bytes {
        // Masking looks this far beyond the cut, so that it finds a secret which begins before the cut.
        let held_bytes = self.access.held_bytes().max(self.access.held_word_bytes());
        let window = &self.buffer[..self.buffer.len().min(bytes_max + held_bytes)];
        let is_whole = self.is_complete && window.len() == self.buffer.len();
        let safe_bytes = if is_whole { window.len() } else { window.len().saturating_sub(held_bytes) };
        let mask = if is_whole { Access::mask_end } else { Access::mask_start };
        self.access.mask_words(mask(&self.access, Bytes::copy_from_slice(window))).slice(..safe_bytes.min(bytes_max))
    }
}
