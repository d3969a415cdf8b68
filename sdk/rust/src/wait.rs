//! Sleeps, signals and callback URLs.
//!
//! A *signal* is an event that starts no flow, but ends one wait with the same name and key. A *callback URL* accepts
//! one request, which a flow waits for in the same way. Each wait is a *step*, which the host records, so it survives a
//! restart. Dropping its future *withdraws* it: the host then no longer delivers anything to it.

use std::borrow::Cow;
use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{self, Poll};
use std::time::Duration;

use futures_util::future::FusedFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::bindings::forebay::connector::steps::{Address, Response};
use crate::decode::{charset, read_json_body, read_text};
use crate::event::{find_header, read_query};
use crate::step::{Step, StepFuture, UnreadWait};
use crate::{Context, Due, Failure, Form, Header, StepErrorKind, Timestamp, clock};

/// Bounds how often a wait yields to those with earlier signals, which the flow may not be polling at all.
const YIELDS_MAX: usize = 32;

impl Context {
    /// Waits for `duration`, counted from when the future is first awaited. The run needs no memory meanwhile.
    pub fn sleep(&self, duration: Duration) -> Sleep<'_> {
        Sleep(StepFuture::new(&self.steps, duration.into()))
    }

    /// Waits until `time`. It never ends early.
    pub fn sleep_until(&self, time: Timestamp) -> Sleep<'_> {
        Sleep(StepFuture::new(&self.steps, time.into()))
    }

    /// Waits for a signal with this name and key, and consumes it. The signal may have arrived earlier.
    ///
    /// Signals come from a route with `signal = "NAME"`, from the API, or from [`Self::signal`].
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use forebay_sdk::{Context, Failure};
    /// # async fn flow(ctx: &Context) -> Result<(), Failure> {
    /// match ctx.wait_for("decision", "expense-7").timeout(Duration::from_secs(86_400)).await? {
    ///     Some(signal) => ctx.set_result(&signal.json::<bool>()?),
    ///     None => Err(Failure::reject("nobody decided within a day")),
    /// }
    /// # }
    /// ```
    pub fn wait_for(&self, name: &str, key: impl Into<String>) -> Wait<'_> {
        Wait::new(self, Origin::Signal { name: name.to_owned(), key: key.into() })
    }

    /// Creates an unguessable URL that accepts one request. The host needs `intake.public_url`.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use forebay_sdk::{Context, Failure};
    /// # use serde_json::json;
    /// # async fn flow(ctx: &Context) -> Result<(), Failure> {
    /// let callback = ctx.callback().await?;
    /// ctx.destination("video").post("/renders").json(&json!({ "notify": callback.url() })).await?;
    /// let rendered = callback.wait().timeout(Duration::from_secs(3_600)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn callback(&self) -> Result<Callback<'_>, Failure> {
        let mut step = StepFuture::new(&self.steps, ());
        let (_, response) = poll_fn(|cx| step.poll(cx, |()| (Step::CreateCallback, "callback".to_owned()))).await?;
        Ok(Callback { ctx: self, url: read_text("the callback URL", None, &response.body)?.into_owned() })
    }

    /// Sends a signal with a JSON body to whichever run of this tenant and pack waits for it, now or within seven days.
    pub fn signal(&self, name: &str, key: impl Into<String>, body: &impl Serialize) -> SendSignal<'_> {
        let mut step = StepFuture::new(&self.steps, (Address { name: name.to_owned(), key: key.into() }, Vec::new()));
        step.draft().1 = step.serialize(body);
        SendSignal(step)
    }
}

/// A signal, or the request to a callback URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Signal {
    /// The `content-type`, and the headers that the route's `keep_headers` retains.
    pub headers: Vec<Header>,
    /// Raw body.
    pub body: Vec<u8>,
}

impl Signal {
    /// Returns the first header with the given name, or `None` if it is missing or not UTF-8.
    pub fn header(&self, name: &str) -> Option<&str> {
        find_header(&self.headers, name)
    }

    /// Deserializes the body, like [`Event::json`](crate::Event::json).
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        read_json_body("the signal", || self.header("content-type"), &self.body)
    }

    /// Returns the body as text, like [`Event::text`](crate::Event::text).
    pub fn text(&self) -> Result<Cow<'_, str>, Failure> {
        read_text("the signal", self.header("content-type").and_then(charset), &self.body)
    }

    /// Parses the body as a form, like [`Event::form`](crate::Event::form).
    pub fn form(&self) -> Result<Form, Failure> {
        Form::parse("the signal", self.header("content-type").unwrap_or_default(), &self.body)
    }

    /// Parses the query of the request, like [`Event::query`](crate::Event::query).
    pub fn query(&self) -> Result<Form, Failure> {
        read_query(&self.headers)
    }

    fn from_step((_, Response { headers, body, .. }): (u32, Response)) -> Self {
        Self { headers: headers.into_iter().map(Header::from).collect(), body }
    }
}

/// A URL that accepts one request. Created by [`Context::callback`].
pub struct Callback<'a> {
    ctx: &'a Context,
    url: String,
}

impl<'a> Callback<'a> {
    /// Returns the URL. Anyone who knows it can answer, so do not log it.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Waits for the request, which may have arrived earlier. After a timeout, it can be awaited again.
    pub fn wait(&self) -> Wait<'a> {
        Wait::new(self.ctx, Origin::Callback { url: self.url.clone() })
    }
}

/// The future of [`Context::sleep`] and [`Context::sleep_until`]. Dropping it withdraws the sleep.
#[must_use = "a sleep does nothing unless it is awaited"]
pub struct Sleep<'a>(StepFuture<'a, Due>);

impl Future for Sleep<'_> {
    type Output = Result<(), Failure>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Self::Output> {
        self.0.poll(cx, |due| (Step::Sleep(due.into()), "sleep".to_owned())).map_ok(drop)
    }
}

impl FusedFuture for Sleep<'_> {
    fn is_terminated(&self) -> bool {
        self.0.is_terminated()
    }
}

/// Where a wait's signal comes from.
#[derive(Clone, PartialEq, Eq)]
enum Origin {
    Signal { name: String, key: String },
    Callback { url: String },
}

impl Origin {
    /// Returns the step that waits for this, and the label by which a failure names that step.
    fn to_step(&self, timeout: Option<Due>) -> (Step, String) {
        match self.clone() {
            Self::Signal { name, key } => {
                let label = format!("wait for `{name}`");
                (Step::Wait((Address { name, key }, timeout.map(Into::into))), label)
            }
            Self::Callback { url } => {
                (Step::WaitCallback((url, timeout.map(Into::into))), "wait for a callback".to_owned())
            }
        }
    }
}

/// Signals that the host has delivered to waits which were dropped before they returned them.
///
/// This happens if a signal arrives together with a timeout, or before the executor has noticed that its wait is no
/// longer polled. It is then too late to withdraw the wait.
#[derive(Default)]
pub(crate) struct UnreadSignals(RefCell<Vec<UnreadSignal>>);

struct UnreadSignal {
    origin: Origin,
    wait: UnreadWait,
}

impl UnreadSignals {
    /// Removes and returns the earliest wait that has a signal from `origin`.
    fn take(&self, origin: &Origin) -> Option<UnreadWait> {
        let mut signals = self.0.borrow_mut();
        let matching = signals.iter().enumerate().filter(|(_, signal)| signal.origin == *origin);
        let (index, _) = matching.min_by_key(|(_, signal)| signal.wait.handle)?;
        Some(signals.swap_remove(index).wait)
    }
}

/// The future of [`Context::wait_for`] and [`Callback::wait`].
///
/// Without a [timeout](Self::timeout), it fails with [`StepErrorKind::TimedOut`] at the flow's maximum age.
///
/// It consumes a signal only while it is awaited, so one that loses a race leaves its signal available. If the flow keeps
/// the future and awaits it again later, the wait continues with its original deadline.
#[must_use = "a wait does nothing unless it is awaited"]
pub struct Wait<'a> {
    unread: &'a UnreadSignals,
    origin: Origin,
    step: StepFuture<'a, Option<Due>>,
    /// The time of its timeout, from the first poll on.
    deadline: Option<Timestamp>,
    /// The number of earlier signals that were *unread* at the last poll: the host had delivered them to other waits of
    /// this flow, which had not returned them yet.
    rank: usize,
    /// How often it has yielded since that number changed.
    yields: usize,
}

impl<'a> Wait<'a> {
    fn new(ctx: &'a Context, origin: Origin) -> Self {
        let step = StepFuture::new(&ctx.steps, None);
        Self { unread: &ctx.unread_signals, origin, step, deadline: None, rank: 0, yields: 0 }
    }

    /// Gives up after a [`Duration`] or at a [`Timestamp`], and then returns `None`. A later signal stays available.
    pub fn timeout(mut self, due: impl Into<Due>) -> Timeout<'a> {
        *self.step.draft() = Some(due.into());
        Timeout(self)
    }
}

impl Future for Wait<'_> {
    type Output = Result<Signal, Failure>;

    fn poll(self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Self::Output> {
        let Self { unread, origin, step, deadline, rank, yields } = self.get_mut();
        if step.is_discarded() {
            step.restart(deadline.map(Due::At));
        } else if step.is_draft() {
            *deadline = step.draft().map(|due| match due {
                Due::Now => clock::now(),
                Due::After(delay) => clock::now() + delay,
                Due::At(time) => time,
            });
        }
        // An earlier wait of this run may have received the signal and been dropped. The host will not deliver it
        // again.
        if step.is_draft()
            && let Some(wait) = unread.take(origin)
        {
            step.adopt(wait);
        }
        // If several waits in a race already have their signals, the earliest signal must win, whichever wait is polled
        // first. So a wait yields once for each earlier signal that is still unread.
        if let Some((_, earlier)) = step.unread_rank() {
            if *rank != earlier {
                *rank = earlier;
                *yields = 0;
            }
            if *yields < earlier.min(YIELDS_MAX) {
                *yields += 1;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
        step.poll(cx, |timeout| origin.to_step(timeout)).map_ok(Signal::from_step)
    }
}

impl FusedFuture for Wait<'_> {
    fn is_terminated(&self) -> bool {
        self.step.is_terminated()
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        if let Some(wait) = self.step.take_unread() {
            self.unread.0.borrow_mut().push(UnreadSignal { origin: self.origin.clone(), wait });
        }
    }
}

/// A [`Wait`] that returns `None` if no signal arrives in time.
#[must_use = "a wait does nothing unless it is awaited"]
pub struct Timeout<'a>(Wait<'a>);

impl Future for Timeout<'_> {
    type Output = Result<Option<Signal>, Failure>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx).map(|result| match result {
            Err(Failure::Step { kind: StepErrorKind::TimedOut, .. }) => Ok(None),
            result => result.map(Some),
        })
    }
}

impl FusedFuture for Timeout<'_> {
    fn is_terminated(&self) -> bool {
        self.0.is_terminated()
    }
}

/// The future of [`Context::signal`].
#[must_use = "a signal is not sent unless it is awaited"]
pub struct SendSignal<'a>(StepFuture<'a, (Address, Vec<u8>)>);

impl Future for SendSignal<'_> {
    type Output = Result<(), Failure>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Self::Output> {
        let build = |(address, body): (Address, Vec<u8>)| {
            let label = format!("signal `{}`", address.name);
            (Step::Signal((address, body)), label)
        };
        self.0.poll(cx, build).map_ok(drop)
    }
}

impl FusedFuture for SendSignal<'_> {
    fn is_terminated(&self) -> bool {
        self.0.is_terminated()
    }
}
