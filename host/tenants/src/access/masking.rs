//! Keeps the secrets of an [`Access`] out of the responses that flows and operators see.
//!
//! To *mask* a response is to overwrite every copy of a secret with asterisks. [`Exchange`](crate::Exchange) does that
//! to the headers, and to the body as it arrives.

use std::ops::Deref;

use bytes::Bytes;
use forebay_core::model::url::decode_fully;
use forebay_platform::offload;
use http::{HeaderMap, HeaderValue, StatusCode, Uri};
use memchr::memmem;

use super::Access;
use crate::credentials::MASKED_WORD_BYTES_MIN;

/// Size from which a segment of a base URL's path is taken for a token.
const PATH_TOKEN_BYTES_MIN: usize = 20;

/// The [`Access`] that masks one response. Unlike a `Cow`, it adds little to the size of every attempt's future.
pub(crate) struct Masking<'a> {
    access: &'a Access,
    /// A copy with further secrets, if the response needs one.
    extended: Option<Box<Access>>,
}

impl Deref for Masking<'_> {
    type Target = Access;

    fn deref(&self) -> &Access {
        self.extended.as_deref().unwrap_or(self.access)
    }
}

impl Access {
    /// Shorter secrets are masked only as whole words, because they would also match parts of ordinary data.
    pub const MASKED_BYTES_MIN: usize = 12;

    /// Also masks `secret` in the response.
    pub fn hide(&mut self, secret: String) {
        self.route_secrets.push(secret);
    }

    /// Returns the access that masks a response with this `status`.
    ///
    /// A long random segment of the base URL's path may be a token, as in a chat's incoming webhook, and error pages
    /// quote the path. It may also be an account's ID, so a successful response keeps it.
    pub(crate) fn for_response(&self, status: StatusCode) -> Masking<'_> {
        let mut extended: Option<Box<Self>> = None;
        if !status.is_success() {
            for segment in self.url.iter().flat_map(|url| url.path().split('/')).filter(|part| may_be_token(part)) {
                extended.get_or_insert_with(|| Box::new(self.clone())).hide(segment.to_owned());
            }
        }
        Masking { access: self, extended }
    }

    /// Returns `true` if `url` contains a secret, whether or not it is percent-encoded. A redirect that would take such
    /// a URL outside the base URL is not followed.
    pub(crate) fn is_disclosed_by(&self, url: &Uri) -> bool {
        let decoded = decode_fully(&url.to_string());
        self.secrets().any(|secret| memmem::find(&decoded, &decode_fully(secret)).is_some())
    }

    /// Calls `work`, which masks `bytes` of a body. Long work is offloaded, and counts against the tenant's share.
    pub(crate) async fn offload_masking<T>(&self, bytes: usize, work: impl FnOnce() -> T) -> T {
        let tenant = self.windows.as_ref().map(|(_, tenant)| tenant);
        offload::compute(tenant, bytes * self.secrets().chain(self.short_secrets()).count(), work).await
    }

    /// Returns how many bytes at the end of an incomplete body may belong to a secret that is not masked yet.
    pub(crate) fn held_bytes(&self) -> usize {
        // `mask_start` ends its search for route secrets early by `partial_bytes_max`, which doubles the unsafe part.
        if self.route_secrets.is_empty() { self.partial_bytes_max() } else { 2 * self.partial_bytes_max() }
    }

    /// Returns the length of the longest secret that is masked.
    pub(crate) fn secret_bytes_max(&self) -> usize {
        self.secrets().chain(self.short_secrets()).map(str::len).max().unwrap_or(0)
    }

    /// Returns `true` if a secret that is masked contains `byte`.
    pub(crate) fn is_in_a_secret(&self, byte: u8) -> bool {
        self.secrets().chain(self.short_secrets()).any(|secret| secret.as_bytes().contains(&byte))
    }

    /// Returns the length of the longest incomplete copy of a secret.
    fn partial_bytes_max(&self) -> usize {
        self.secrets().map(|secret| secret.len() - 1).max().unwrap_or(0)
    }

    /// Overwrites verbatim copies of the credential, and of the base URL's query parameters, with asterisks.
    pub(crate) fn mask(&self, body: Bytes) -> Bytes {
        self.mask_words(self.mask_end(body))
    }

    /// Masks the short secrets. This is not applied to the chunks of a stream, because a chunk can end inside a word.
    pub(crate) fn mask_words(&self, mut body: Bytes) -> Bytes {
        for secret in self.short_secrets() {
            let mut masked = None;
            for start in find_words(&body, secret) {
                masked.get_or_insert_with(|| body.to_vec())[start..][..secret.len()].fill(b'*');
            }
            body = masked.map_or(body, Bytes::from);
        }
        body
    }

    /// Like [`Self::held_bytes`], for [`Self::mask_words`].
    pub(crate) fn held_word_bytes(&self) -> usize {
        self.short_secrets().map(str::len).max().unwrap_or(0)
    }

    /// Returns `true` if a flow must not get a response that contains `text`.
    ///
    /// A tenant can choose any text as a secret, such as `payouts_blocked`. Masking that would let it edit what a
    /// shared destination tells the operator's flow, and showing it would break the rule that no guest sees a
    /// credential.
    pub(crate) fn must_withhold(&self, text: &[u8]) -> bool {
        self.has_tenant_secrets && self.own_secrets().any(|secret| contains_secret(text, secret))
    }

    /// Like [`Self::must_withhold`], for response headers.
    pub(crate) fn must_withhold_headers(&self, headers: &HeaderMap) -> bool {
        if !self.has_tenant_secrets {
            return false;
        }
        self.own_secrets().any(|secret| is_in_header_name(headers, secret))
            || headers.values().any(|value| self.must_withhold(value.as_bytes()))
    }

    /// Masks the last chunk of a stream.
    pub(crate) fn mask_end(&self, body: Bytes) -> Bytes {
        let end = body.len();
        overwrite(body, end, self.secrets())
    }

    /// Like [`Self::mask_end`], for the start of a body. Its last [`Self::held_bytes`] are not safe to show yet.
    pub(crate) fn mask_start(&self, body: Bytes) -> Bytes {
        let end = body.len();
        let masked = overwrite(body, end, self.credential_secrets());
        // A copy of the credential may begin in the last bytes, and must still be found once it is complete.
        overwrite(masked, end.saturating_sub(self.partial_bytes_max()), self.route_secrets())
    }

    /// Returns the long secrets in the order in which they are masked.
    ///
    /// Those that a tenant can choose come last. Otherwise, one that overlaps a copy of an operator's secret would hide
    /// that copy from the search, and the asterisks would confirm a guess at the first bytes of the operator's secret.
    fn secrets(&self) -> impl Iterator<Item = &str> {
        self.credential_secrets().chain(self.route_secrets())
    }

    /// Returns the credential, and each `name=value` of the base URL's query. A bare value is not masked,
    /// because it often holds an account ID that responses rightly contain. For the path, see [`Self::for_response`].
    fn credential_secrets(&self) -> impl Iterator<Item = &str> {
        let parameters = self.url.iter().filter_map(Uri::query).flat_map(|query| query.split('&'));
        parameters.chain(self.own_secrets()).filter(|secret| secret.len() >= Self::MASKED_BYTES_MIN)
    }

    /// Returns the secrets of the credential itself, of any length.
    fn own_secrets(&self) -> impl Iterator<Item = &str> {
        let secrets = self.credential.iter().flat_map(|credential| &credential.rendered.secrets);
        let of_signer = self.signer.iter().flat_map(|signer| signer.secrets());
        secrets.chain(of_signer).chain(&self.retired_secrets).map(String::as_str)
    }

    fn short_secrets(&self) -> impl Iterator<Item = &str> {
        let secrets = self.own_secrets().chain(self.route_secrets.iter().map(String::as_str));
        secrets.filter(|secret| (MASKED_WORD_BYTES_MIN..Self::MASKED_BYTES_MIN).contains(&secret.len()))
    }

    fn route_secrets(&self) -> impl Iterator<Item = &str> {
        self.route_secrets.iter().map(String::as_str).filter(|secret| secret.len() >= Self::MASKED_BYTES_MIN)
    }

    /// Like [`Access::mask`], for response headers. One with a secret in its name is removed.
    pub(crate) fn mask_headers(&self, headers: &mut HeaderMap) {
        // Names have been converted to lowercase.
        for secret in self.secrets().map(str::to_ascii_lowercase) {
            for name in Vec::from_iter(headers.keys().filter(|name| name.as_str().contains(&secret)).cloned()) {
                headers.remove(name);
            }
        }
        if self.secrets().chain(self.short_secrets()).next().is_some() {
            for value in headers.values_mut() {
                let masked = self.mask(Bytes::copy_from_slice(value.as_bytes()));
                *value = HeaderValue::from_maybe_shared(masked).unwrap_or(HeaderValue::from_static("*"));
            }
        }
    }
}

/// Returns `true` if a segment of a path is long, and more than lowercase words.
fn may_be_token(segment: &str) -> bool {
    segment.len() >= PATH_TOKEN_BYTES_MIN
        && segment.bytes().any(|byte| byte.is_ascii_digit() || byte.is_ascii_uppercase())
}

/// Replaces the copies of `secrets` in the first `end` bytes of `body` with asterisks.
fn overwrite<'a>(mut body: Bytes, end: usize, secrets: impl Iterator<Item = &'a str>) -> Bytes {
    for secret in secrets.filter(|secret| secret.len() <= end) {
        // The search takes linear time, even if the server chooses both the token and the body.
        let mut masked = None;
        for start in memmem::find_iter(&body[..end], secret) {
            masked.get_or_insert_with(|| body.to_vec())[start..][..secret.len()].fill(b'*');
        }
        body = masked.map_or(body, Bytes::from);
    }
    body
}

/// Finds the copies of `secret` that are not a part of a longer word. One may follow an escape, such as `%20` or `\n`.
fn find_words(body: &[u8], secret: &str) -> Vec<usize> {
    memmem::find_iter(body, secret).filter(|start| is_whole_word(body, *start, secret.len())).collect()
}

/// Returns `true` if the `length` bytes of `body` at `start` neither continue a word nor are continued by one.
fn is_whole_word(body: &[u8], start: usize, length: usize) -> bool {
    let is_in_word = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let before = &body[..start];
    let follows_escape = matches!(before, [.., b'%', _, _] | [.., b'\\', _]);
    let begins_word = follows_escape || !before.last().is_some_and(is_in_word);
    begins_word && !body.get(start + length).is_some_and(is_in_word)
}

/// Returns `true` if masking would find a copy of `secret` in `text`.
fn contains_secret(text: &[u8], secret: &str) -> bool {
    if secret.len() >= Access::MASKED_BYTES_MIN {
        return memmem::find(text, secret.as_bytes()).is_some();
    }
    secret.len() >= MASKED_WORD_BYTES_MIN && !find_words(text, secret).is_empty()
}

fn is_in_header_name(headers: &HeaderMap, secret: &str) -> bool {
    let lowercase = secret.to_ascii_lowercase();
    secret.len() >= Access::MASKED_BYTES_MIN && headers.keys().any(|name| name.as_str().contains(&lowercase))
}
