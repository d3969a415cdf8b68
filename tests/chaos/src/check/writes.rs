//! The checker's rule for writes that are not safe to repeat: an API that ignores idempotency keys sees none twice.
//!
//! These are the steps of [`Feature::Mail`]. The host may send one again only if the API has refused it in a way that
//! rules out an effect, or if the operator has asked for that, which it does only for a write that had no effect. No
//! fault excuses a repetition, except that a database which has lost commits cannot know what they recorded.
//!
//! The rule counts the operator's requests instead of the effects, because a frozen host can still send its attempt
//! after the operator has truthfully said that nothing arrived.

use std::collections::HashMap;

use super::{Checker, EffectId, Violation};
use crate::history::{Effect, Entry, Feature, OperationId, Receipt, Record, Response};

pub(crate) const ANSWERED_WRITES: &str = "held writes resolved with their response";
pub(super) const RETRIED_WRITES: &str = "held writes resolved with a retry";

/// How often each write may still be sent. One that is missing may be sent once.
#[derive(Default)]
pub(super) struct Allowances(HashMap<EffectId, usize>);

impl Allowances {
    fn of(&mut self, Effect { id, cause, .. }: &Effect) -> &mut usize {
        self.0.entry((id.clone(), *cause)).or_insert(1)
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&OperationId) -> bool) {
        self.0.retain(|(id, _), _| keep(id));
    }
}

impl Checker {
    /// Returns the answer of a write that the API has carried out.
    pub(crate) fn answer_to(&self, effect: &Effect) -> Option<u64> {
        self.responses(&effect.id, effect.cause).iter().rev().find_map(|response| match response {
            Response::Accepted(answer) => Some(*answer),
            Response::Refused | Response::Dropped => None,
        })
    }

    pub(super) fn check_write(&mut self, receipt: &Receipt) {
        if !self.is_mail(&receipt.effect) {
            return;
        }
        let Effect { id, cause, .. } = &receipt.effect;
        let allowance = self.allowances.of(&receipt.effect);
        if *allowance == 0 {
            let earlier = self.responses(id, *cause);
            let description = format!("{id} ({cause:?}) is not safe to repeat, but was sent again after {earlier:?}");
            self.report(Violation::UnsafeRepeat, description);
        } else if receipt.response != Response::Refused {
            *allowance -= 1;
        }
    }

    /// Applies the operator's resolution of a held write.
    pub(super) fn resolve_write(&mut self, effect: &Effect, answer: Option<u64>) {
        if answer.is_none() {
            *self.allowances.of(effect) += 1;
        }
        self.count(if answer.is_some() { ANSWERED_WRITES } else { RETRIED_WRITES });
    }

    /// Allows the writes among `lost` once more, because the database may no longer know that they were sent.
    pub(super) fn forget_writes(&mut self, lost: &[Record]) {
        for record in lost {
            if let Entry::Received(Receipt { effect, .. }) = &record.entry
                && self.is_mail(effect)
            {
                let allowance = self.allowances.of(effect);
                *allowance = (*allowance).max(1);
            }
        }
    }

    fn is_mail(&self, Effect { id, cause, .. }: &Effect) -> bool {
        cause.is_step() && self.progress.operations.get(id).is_some_and(|operation| operation.feature == Feature::Mail)
    }
}
