//! Serves the callback of an opened link, which a browser may request several times: by a double click, or a reload.
//!
//! One request at a time makes an attempt, and the others wait for its end. Once an attempt has stored a grant, every
//! request of that browser gets its result, and nothing is sent to the provider again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_platform::env;
use http::request::Parts;
use http::{Method, Response};

use super::{Link, LinkError, Linked, Stage, identify, is_same_secret, links_key, pages};
use crate::TenantError;
use crate::credentials::oauth::PendingAuthorization;
use crate::credentials::placement::Stored;
use crate::credentials::{CredentialId, Credentials};

/// Time after which an attempt counts as abandoned, which ends its link.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which a link repeats that it has connected.
const RESULT_LIFETIME: Duration = Duration::from_secs(600);
/// A request looks this often, and this many times, whether another one's attempt has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLLS_MAX: u32 = 200;

/// A request for a callback.
#[derive(Clone)]
pub(super) struct Visit {
    /// The credential that `segment` and `state` claim to belong to.
    pub(super) id: CredentialId,
    pub(super) segment: String,
    pub(super) state: String,
    pub(super) cookies: Vec<String>,
    pub(super) method: Method,
    pub(super) query: BTreeMap<String, String>,
    pub(super) body: Bytes,
}

impl Visit {
    /// Returns the index of the link that this browser has opened, with its authorization and its cookie.
    fn find(&self, links: &[Link]) -> Result<(usize, PendingAuthorization, String), LinkError> {
        for (index, link) in links.iter().enumerate() {
            if let Stage::Opened { pending, cookie }
            | Stage::Trying { pending, cookie, .. }
            | Stage::Connected { pending, cookie, .. } = &link.stage
                && link.provider.segment == self.segment
                && is_same_secret(&pending.state, &self.state)
            {
                let expected = pages::cookie_pair(pending, cookie);
                if !self.cookies.iter().any(|sent| is_same_secret(&expected, sent)) {
                    return Err(LinkError::WrongBrowser);
                }
                return Ok((index, pending.clone(), cookie.clone()));
            }
        }
        Err(LinkError::InvalidState)
    }
}

impl Link {
    /// Returns `true` if the attempt that has had this `result` is to be followed by the form again.
    pub(super) fn allows_retry(&self, result: &Result<Linked, LinkError>) -> bool {
        self.attempts_left > 0
            && matches!(result, Err(LinkError::Form(_) | LinkError::Refused(_) | LinkError::Unavailable(_)))
    }

    /// An app without a consent page asks for a key, and the callback is the URL of its form.
    fn is_form(&self) -> bool {
        self.provider.authorize_url.is_none()
    }
}

impl Credentials {
    pub(super) async fn serve_callback(
        self: &Arc<Self>,
        segment: &str,
        request: &Parts,
        body: Bytes,
    ) -> Result<Response<Bytes>, LinkError> {
        let query = form_urlencoded::parse(request.uri.query().unwrap_or_default().as_bytes());
        let query: BTreeMap<String, String> = query.into_owned().collect();
        let state = query.get("state").ok_or(LinkError::InvalidState)?.clone();
        let visit = Visit {
            id: identify(segment, &state).ok_or(LinkError::InvalidState)?,
            segment: segment.to_owned(),
            state,
            cookies: pages::cookies(&request.headers).into_iter().map(str::to_owned).collect(),
            method: request.method.clone(),
            query,
            body,
        };
        self.serve_visit(&visit).await
    }

    /// Responds to a visit, once no other request is making an attempt.
    async fn serve_visit(self: &Arc<Self>, visit: &Visit) -> Result<Response<Bytes>, LinkError> {
        for _ in 0..POLLS_MAX {
            match self.try_visit(visit).await {
                Err(LinkError::InProgress) => env::sleep(POLL_INTERVAL).await,
                result => return result,
            }
        }
        Err(LinkError::InProgress)
    }

    async fn try_visit(self: &Arc<Self>, visit: &Visit) -> Result<Response<Bytes>, LinkError> {
        // Another host may have changed the link, so this host's cache has to catch up first.
        self.resources.sync().await.map_err(TenantError::from)?;
        let links = self.unexpired_links(self.resources.get(&links_key(&visit.id)).as_deref());
        let (index, pending, _) = visit.find(&links)?;
        let link = &links[index];
        let is_post = visit.method == Method::POST;
        match &link.stage {
            Stage::Trying { .. } => Err(LinkError::InProgress),
            Stage::Connected { name, id, .. } => {
                let credential = CredentialId { connection: name.clone(), ..visit.id.clone() };
                let result = self.present_result(Stored { credential, connection: id.clone() }).await;
                Ok(pages::conclude(&visit.id, link, &pending, &result))
            }
            _ if link.is_form() && !is_post => self.show_form(&visit.id, link),
            _ if !link.is_form() && is_post => Err(LinkError::NotNavigation),
            _ => {
                // The attempt goes on if the browser disconnects, as it does at the second click.
                let this = Arc::clone(self);
                let visit = visit.clone();
                let link = link.clone();
                let task = self.tasks.track_future(async move {
                    if link.is_form() { this.submit_form(&link, &visit).await } else { this.redeem_code(&visit).await }
                });
                let result = env::spawn("link callback", task).await;
                result.unwrap_or_else(|error| Err(LinkError::Unavailable(error.to_string())))
            }
        }
    }

    /// Returns what has become of a grant that a link has stored. Its flows may have ended since.
    async fn present_result(&self, stored: Stored) -> Result<Linked, LinkError> {
        self.entry(&stored.credential).map_err(|_| LinkError::InvalidState)?;
        let progress = self.wait_until_connected(&stored.credential).await.map_err(LinkError::Refused)?;
        Ok(Linked { progress, stored })
    }

    async fn redeem_code(&self, visit: &Visit) -> Result<Response<Bytes>, LinkError> {
        let (link, pending) = self.take_link(visit).await?;
        let result = self.finish_link(&visit.id, &link, &pending, &visit.query).await;
        self.settle_link(visit, &result).await;
        Ok(pages::conclude(&visit.id, &link, &pending, &result))
    }

    /// Uses up an attempt of the link that this browser has opened.
    ///
    /// Providers revoke a grant whose code is used twice, so this precedes the exchange.
    pub(super) async fn take_link(&self, visit: &Visit) -> Result<(Link, PendingAuthorization), LinkError> {
        self.change_links(&visit.id, |links| {
            let (index, pending, cookie) = visit.find(links)?;
            let link = &mut links[index];
            if !matches!(link.stage, Stage::Opened { .. }) {
                return Err(LinkError::InProgress);
            }
            let until = (self.env.now() + ATTEMPT_TIMEOUT).as_millis();
            link.stage = Stage::Trying { pending: pending.clone(), cookie, until };
            link.attempts_left -= 1;
            Ok((link.clone(), pending))
        })
        .await
    }

    /// Reports and records the result of the attempt that [`Self::take_link`] has begun.
    pub(super) async fn settle_link(&self, visit: &Visit, result: &Result<Linked, LinkError>) {
        pages::report(&visit.id, result);
        let settle = |links: &mut Vec<Link>| {
            let (index, pending, cookie) = visit.find(links)?;
            let link = &mut links[index];
            match result {
                Ok(Linked { stored, .. }) => {
                    let name = stored.credential.connection.clone();
                    let id = stored.connection.clone();
                    link.stage = Stage::Connected { pending, cookie, name, id };
                    link.expires_at = (self.env.now() + RESULT_LIFETIME).as_millis();
                }
                Err(_) if link.allows_retry(result) => link.stage = Stage::Opened { pending, cookie },
                Err(_) => drop(links.remove(index)),
            }
            Ok::<_, LinkError>(())
        };
        // If the store fails, the link expires.
        _ = self.change_links(&visit.id, settle).await;
    }
}
