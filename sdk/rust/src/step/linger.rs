//! What the spawned tasks of a flow may still do after it has returned. `drive` in `step.rs` calls this. The
//! rules are those of the TypeScript SDK.
//!
//! The run stays open for requests, calls of child runs, and compensations (clean-ups after a cancellation). A task
//! that sleeps is harder to judge: it may be about to retry a request, or may never do anything again. To find out, the
//! executor *skips ahead*: it moves the flow's clocks to the end of the sleep or timeout, and polls the task. If that
//! has no effect, the run ends without waiting. Otherwise it *catches up*: the new steps are held back until the
//! skipped time has really passed.
//!
//! A *step* is an operation that the host carries out, and a `Slot` is its state. Once a run is cancelled, its steps
//! fail unless they are *shielded*, as those of a compensation are.

use std::rc::Rc;
use std::time::Duration;

use super::{Class, Due, Executor, Response, Slot, State, Step, StepErrorKind, steps};
use crate::{Failure, Timestamp, clock};

/// The time that may be skipped in total.
const LINGER_MS: u64 = 5 * 60_000;
/// The skips in a row that may have no effect. Beyond that, a task probably sleeps in an endless loop.
const SKIPS_MAX: u32 = 1_000;

/// How far a flow has skipped ahead.
#[derive(Default)]
pub(super) struct Skips {
    total_ms: u64,
    /// The skips whose time has not really passed yet.
    count: u32,
}

impl Executor<'_> {
    /// Lets the tasks of a flow that has returned make progress. Returns `false` if they are to be left behind.
    pub(super) fn linger(&mut self) -> Result<bool, Failure> {
        if self.catch_up()? {
            return Ok(true);
        }
        if self.is_busy() {
            self.flush();
            self.wait()?;
            return Ok(true);
        }
        if self.skip_ahead() {
            return Ok(true);
        }
        if self.is_waiting() {
            crate::log::warn("the flow has ended while a task was sleeping or waiting: await its handle");
        }
        Ok(false)
    }

    /// If skipping ahead has had an effect, waits until the skipped time has passed and returns `true`.
    pub(super) fn catch_up(&mut self) -> Result<bool, Failure> {
        if self.skips.count == 0 || !(self.is_busy() || self.queue.has_new_output.get()) {
            return Ok(false);
        }
        self.skips.count = 0;
        self.flush_withdrawals();
        let mut is_shielded = false;
        for (step, slot) in self.queue.starts.borrow_mut().iter_mut() {
            is_shielded |= slot.is_shielded && slot.is_pending();
            // A sleep that was held back must end at its original time, because part of its delay has been skipped.
            if let Class::Sleep { ends_at } = slot.class {
                *step = Step::Sleep(Due::At(ends_at.as_millis()));
            }
        }

        // The flow's clock shows the time that it has skipped to, so a real sleep until then lets the host catch up.
        let ends_at = clock::now();
        let alarm = Slot::new(Class::Sleep { ends_at }, is_shielded, None);
        // If a compensation's step is held back, a cancellation must not cut this sleep short and start it early.
        self.shield(is_shielded);
        let handle = steps::start(&Step::Sleep(Due::At(ends_at.as_millis())));
        self.outstanding.insert(handle, Rc::clone(&alarm));
        while alarm.is_pending() {
            self.receive(None);
        }
        match alarm.result.take() {
            // The steps that were held back will fail too, so their tasks can compensate. Output that a task produced
            // after a skipped sleep would really have come after the cancellation, so the run must end as cancelled.
            Some(Err((StepErrorKind::Cancelled, _))) if self.queue.is_cancelled.get() => {
                self.queue.has_late_output.update(|is_late| is_late || self.queue.has_new_output.get());
            }
            Some(Err((kind, message))) => {
                let reason = format!("step {handle} (sleep) failed: {message}");
                return Err(Failure::Step { kind, reason, response: None });
            }
            Some(Ok(_)) | None => {}
        }
        Ok(true)
    }

    /// Moves the clocks to the next sleep or timeout, and ends it. Returns `false` if none is within the bounds.
    fn skip_ahead(&mut self) -> bool {
        let now = clock::now();
        let sleep = self.first_sleep();
        let sleep_ms = sleep.as_ref().map(|(ends_at, _)| ends_at.max(&now).as_millis().abs_diff(now.as_millis()));
        // Skip to the first sleep or the first timeout, whichever is earlier.
        let Some(delay) = sleep_ms.into_iter().chain(self.next_timeout()).min() else { return false };
        if delay > LINGER_MS - self.skips.total_ms || self.skips.count == SKIPS_MAX {
            return false;
        }
        self.skips.total_ms += delay;
        self.skips.count += 1;
        self.queue.has_new_output.set(false);
        self.queue.starts.borrow_mut().retain(|(_, slot)| slot.is_pending());
        crate::runtime::skip_to(now + Duration::from_millis(delay));
        self.advance(delay);
        if let Some((_, slot)) = sleep
            && sleep_ms == Some(delay)
        {
            if let State::Started(handle) = slot.state.get() {
                self.queue.withdrawals.borrow_mut().push((handle, slot.class));
            }
            // Only errors name the handle, which a sleep that was held back does not have.
            let slept =
                Response { status: 200, headers: Vec::new(), body: Vec::new(), blob: None, redirected_to: None };
            slot.complete(0, Ok(slept));
        }
        true
    }

    fn first_sleep(&self) -> Option<(Timestamp, Rc<Slot>)> {
        let sleeps = self.pending().into_iter().filter_map(|slot| match slot.class {
            Class::Sleep { ends_at } => Some((ends_at, slot)),
            _ => None,
        });
        sleeps.min_by_key(|(ends_at, _)| *ends_at)
    }

    /// Returns the steps that something waits for, whether or not the host has them yet.
    fn pending(&self) -> Vec<Rc<Slot>> {
        let starts = self.queue.starts.borrow();
        let slots = self.outstanding.values().chain(starts.iter().map(|(_, slot)| slot));
        slots.filter(|slot| slot.is_pending()).cloned().collect()
    }

    /// Returns `true` if the run must stay open however long that takes.
    fn is_busy(&self) -> bool {
        let starts = self.queue.starts.borrow();
        let mut slots = self.outstanding.values().chain(starts.iter().map(|(_, slot)| slot));
        slots.any(|slot| slot.is_pending() && (slot.is_work() || slot.class == Class::Call))
            || (self.queue.compensations.get() > 0 && self.is_waiting())
    }

    fn is_waiting(&self) -> bool {
        !self.pending().is_empty() || self.next_timeout().is_some()
    }
}
