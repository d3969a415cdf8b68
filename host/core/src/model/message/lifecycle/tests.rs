//! Exhaustive model check of the message lifecycle.
//!
//! The model covers a shard takeover, crashes, accepted and rejected attempts, lost responses, repeated outcome writes,
//! operator commands and the passage of time. It uses the production transitions and mirrors how the timeline calls
//! them.
//!
//! To validate the checker, each safeguard is disabled in turn and must produce a violation.

use std::collections::HashSet;

use super::*;
use crate::model::ids::MessageId;
use crate::model::message::{Outcome, UncertainPolicy, after_attempt};
use crate::model::retry::RetryPolicy;

mod model;

use self::model::{Bug, Command, Model, OWNERS, Scenario, Step};

/// Guard against state explosion, far above the size of any scenario.
const STATES_MAX: usize = 4_000_000;

#[derive(Debug, Default)]
struct ExplorationStats {
    states: usize,
    final_states: HashSet<MessageState>,
    /// Number of states in which an eligible message cannot make progress although its shard has an owner.
    stuck: usize,
}

fn explore(scenario: Scenario) -> Result<ExplorationStats, String> {
    let mut stats = ExplorationStats::default();
    let mut visited = HashSet::from([Model::new(scenario)]);
    let mut frontier: Vec<Model> = visited.iter().cloned().collect();
    while let Some(model) = frontier.pop() {
        stats.states += 1;
        assert!(stats.states < STATES_MAX, "state space is too large");
        if model.is_settled() {
            stats.final_states.insert(model.lifecycle.state);
        }
        let steps = model.steps(scenario);
        if !model.is_settled() && steps.iter().all(|step| matches!(step, Step::Crash(_))) {
            let has_owner = (0..OWNERS).any(|owner| model.owns(owner));
            stats.stuck += usize::from(has_owner && model.is_eligible());
        }
        for step in steps {
            let next =
                model.apply(step, scenario).map_err(|violation| format!("{violation}: {step:?} in {model:?}"))?;
            if visited.insert(next.clone()) {
                frontier.push(next);
            }
        }
    }
    Ok(stats)
}

const POLICIES: [UncertainPolicy; 3] = [UncertainPolicy::Retry, UncertainPolicy::Hold, UncertainPolicy::End];
const COMMANDS: [&[Command]; 5] = [
    &[],
    &[Command::Cancel, Command::Reschedule],
    &[Command::Reschedule, Command::Redrive],
    &[Command::Resolve(Resolution::Retry), Command::Cancel],
    &[Command::Resolve(Resolution::Dead), Command::Redrive],
];

#[test]
fn model_check_detects_injected_bugs() {
    let bugs = [
        Bug::SentBeforeAdmission,
        Bug::AdmissionNotFenced,
        Bug::GenerationNotCompared,
        Bug::AttemptNotCompared,
        Bug::SentAfterLease,
        Bug::UncertaintyForgotten,
        Bug::RecoveredAsNotSent,
    ];
    for bug in bugs {
        let mut scenarios = COMMANDS.into_iter().map(|commands| Scenario {
            uncertain: UncertainPolicy::Retry,
            commands,
            expires: false,
            bug: Some(bug),
        });
        assert!(scenarios.any(|scenario| explore(scenario).is_err()), "{bug:?} was not detected");
    }
}

#[test]
fn cancel_requires_pending_and_no_uncertain_attempt() {
    for state in MessageState::ALL {
        let is_pending = matches!(state, MessageState::Scheduled | MessageState::RetryWait);
        let expected = if is_pending { Ok(()) } else { Err(TooLate::NotPending(state)) };
        assert_eq!(check_cancellable(state, 0), expected);
        let uncertain = if is_pending { TooLate::MayHaveArrived(state) } else { TooLate::NotPending(state) };
        assert_eq!(check_cancellable(state, 1), Err(uncertain));
        assert_eq!(is_resolvable(state, 0), state == MessageState::Uncertain);
        assert_eq!(is_resolvable(state, 1), is_pending || state == MessageState::Uncertain);
    }
}

mod extended {
    use super::*;

    #[test]
    fn invariants_hold_in_all_interleavings() {
        let mut final_states = HashSet::new();
        for uncertain in POLICIES {
            for commands in COMMANDS {
                // Combining expiry with commands adds states but no new cases.
                for expires in [false, true].into_iter().take(if commands.is_empty() { 2 } else { 1 }) {
                    let scenario = Scenario { uncertain, commands, expires, bug: None };
                    let stats = explore(scenario)
                        .unwrap_or_else(|violation| panic!("{uncertain:?}, {commands:?}: {violation}"));
                    assert_eq!(stats.stuck, 0, "{uncertain:?}, {commands:?}");
                    assert!(stats.states > 1_000, "{uncertain:?}, {commands:?}: only {} states", stats.states);
                    final_states.extend(stats.final_states);
                }
            }
        }
        let all = MessageState::ALL.into_iter();
        let reachable = all.filter(|state| state.is_terminal() && *state != MessageState::HandedOff);
        assert_eq!(
            final_states,
            reachable.chain([MessageState::Uncertain]).collect(),
            "every final state should be reached"
        );
    }
}
