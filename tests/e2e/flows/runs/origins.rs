//! Checks that every rule for runs holds however a run was started. An *origin* is what has caused the run, such as a
//! webhook, a timer or a replay. A *rule* is, for example, that a disabled tenant runs nothing.
//!
//! The function [`cell`] is a table of origins and rules. Each cell is a scenario, names another test that covers it,
//! or says why the rule does not apply. A new [`RunOrigin`] or [`Rule`] does not compile without its cells.
//!
//! Each scenario needs a host of its own, so CI runs only those that reach distinct code: see [`has_own_code`].
//!
//! A SQL statement is a step and not an origin, so the rules of lanes apply to it instead: see
//! `flows::sql::rules_of_destinations_apply`.

mod scenarios;
mod stage;

use forebay_core::model::origin::RunOrigin;

use self::scenarios::Scenario;
use crate::support::paths;

/// How the run under test has come to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    New(RunOrigin),
    /// It is a route's run that a drain has moved to code which repeats its read.
    Drained,
    /// It is a tick that the API has asked for, of a schedule that belongs to a connection by a form.
    Requested,
}

#[derive(Debug, Clone, Copy)]
enum Cell {
    Holds(Scenario),
    /// The file below `tests/e2e`, and the test in it.
    ShownBy(&'static str, &'static str),
    DoesNotApply(#[expect(dead_code, reason = "it is for the reader")] &'static str),
}

/// Declares the rules, and for each a test of its distinct cells and one of all.
macro_rules! rules {
    ($($rule:ident $test:ident,)+) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        enum Rule {
            $($rule,)+
        }

        $(
            #[tokio::test(flavor = "multi_thread")]
            async fn $test() {
                check(Rule::$rule, has_own_code).await;
            }
        )+

        mod extended {
            $(
                #[tokio::test(flavor = "multi_thread")]
                async fn $test() {
                    super::check(super::Rule::$rule, |_, _| true).await;
                }
            )+
        }
    };
}

rules! {
    Suspended suspended_tenant_has_no_effects,
    Disabled disabled_tenant_runs_nothing,
    OverQuota tenant_far_over_its_quota_runs_nothing,
    Erased erasure_removes_the_run,
    LostPack lost_pack_runs_nothing,
    Hold hold_runs_nothing,
    Ordering later_events_wait,
    FailedHead failed_run_blocks_its_route,
    Coalescing later_events_are_coalesced,
    QueueClass queue_class_is_inherited,
    ExecutorQueue run_waits_for_the_budget_in_its_turn,
    Generation unstarted_run_takes_the_active_generation,
    Cancellation cancellation_reaches_the_family,
    Descendants descendants_are_bounded,
    Retention chain_keeps_only_its_first_run,
    Account run_belongs_to_its_account,
    Role causing_a_run_needs_a_role,
    Audit operators_are_audited,
    Metrics run_is_counted_once,
}

fn cell(origin: Origin, rule: Rule) -> Cell {
    use Cell::{DoesNotApply, Holds, ShownBy};
    use Origin::{Drained, New, Requested};
    use RunOrigin::{Api, App, Child, Connection, Replay, Route, Schedule, Successor, Timer};

    const NO_ROUTE: Cell = DoesNotApply("this is a setting of a route, and the run neither has nor continues one");
    const NO_CALLER: Cell = DoesNotApply("the pack causes the run, and no caller does");

    match (rule, origin) {
        (Rule::Role, Requested) => {
            ShownBy("tenancy/access/options.rs", "application_controls_only_what_belongs_to_connections")
        }
        (Rule::Audit, Requested) => cell(New(Api), rule),
        (_, Requested) => cell(New(Schedule), rule),

        (Rule::Suspended, New(Successor)) => Holds(Scenario::HeldBySuspension),
        (Rule::Suspended, New(Route | App | Api | Schedule | Timer | Child | Connection | Replay) | Drained) => {
            Holds(Scenario::StepsHeldBySuspension)
        }

        (Rule::FailedHead, New(Route | App | Timer | Successor | Replay) | Drained) => Holds(Scenario::FailedHead),
        (Rule::FailedHead, New(Api | Schedule | Child | Connection)) => NO_ROUTE,

        (Rule::Coalescing, New(Route | App | Successor) | Drained) => Holds(Scenario::Coalescing),
        (Rule::Coalescing, New(Schedule)) => ShownBy("flows.rs", "one_tick_waits_behind_a_failing_run"),
        (Rule::Coalescing, New(Timer | Replay)) => DoesNotApply("only the first run of an event stands for its source"),
        (Rule::Coalescing, New(Api | Child | Connection)) => NO_ROUTE,

        (Rule::QueueClass, New(Route | App | Timer | Child | Successor | Replay) | Drained) => {
            Holds(Scenario::QueueClass)
        }
        (Rule::QueueClass, New(Api | Schedule | Connection)) => NO_ROUTE,

        (Rule::Generation, New(Route | App | Api | Schedule | Timer | Successor | Connection)) => {
            Holds(Scenario::Moves)
        }
        (Rule::Generation, New(Child | Replay) | Drained) => Holds(Scenario::Stays),

        (Rule::Retention, New(Connection)) => DoesNotApply("the flow of a connection cannot continue"),
        (Rule::Retention, New(Route | App | Api | Schedule | Timer | Child | Successor | Replay) | Drained) => {
            Holds(Scenario::Retention)
        }

        (Rule::Account, New(Connection)) => {
            ShownBy("flows/connections.rs", "children_of_a_connect_flow_belong_to_its_grant")
        }
        (Rule::Account, New(Route | App | Api | Schedule | Timer | Child | Successor | Replay) | Drained) => {
            Holds(Scenario::Account)
        }

        (Rule::Role | Rule::Audit, New(Route | App)) => {
            DoesNotApply("a signature authorizes it, and its event records it")
        }
        (Rule::Role | Rule::Audit, New(Schedule | Timer | Child | Successor)) => NO_CALLER,
        (Rule::Role, New(Api)) => {
            ShownBy("tenancy/access/options.rs", "manifest_says_whether_callers_may_name_a_source")
        }
        (Rule::Role, New(Replay)) => ShownBy("tenancy/access/options.rs", "tenant_repeats_no_write_by_replaying"),
        (Rule::Role, New(Connection) | Drained) => {
            ShownBy("tenancy/access/matrix.rs", "every_operation_refuses_every_wrong_scope")
        }
        (Rule::Audit, New(Api)) => {
            DoesNotApply("like a send, a start is the application's traffic, and its event records it")
        }
        (Rule::Audit, New(Connection)) => Holds(Scenario::Audited("remove_connection")),
        (Rule::Audit, New(Replay)) => Holds(Scenario::Audited("replay_runs")),
        (Rule::Audit, Drained) => Holds(Scenario::Audited("drain_pack")),

        // These apply to any origin, whose scenario `stage` must then be able to set up.
        (Rule::Disabled, New(_) | Drained) => Holds(Scenario::Disabled),
        (Rule::OverQuota, New(_) | Drained) => Holds(Scenario::OverQuota),
        (Rule::Erased, New(_) | Drained) => Holds(Scenario::Erased),
        (Rule::LostPack, New(_) | Drained) => Holds(Scenario::LostPack),
        (Rule::Hold, New(_) | Drained) => Holds(Scenario::Hold),
        (Rule::Ordering, New(_) | Drained) => Holds(Scenario::Ordering),
        (Rule::ExecutorQueue, New(_) | Drained) => Holds(Scenario::ExecutorQueue),
        (Rule::Cancellation, New(_) | Drained) => Holds(Scenario::Cancellation),
        (Rule::Descendants, New(_) | Drained) => Holds(Scenario::Descendants),
        (Rule::Metrics, New(_) | Drained) => Holds(Scenario::Counted),
    }
}

/// Returns whether CI runs this cell: either the host has special code for this origin under this rule, or the origin
/// represents all those that the host treats alike.
fn has_own_code(origin: Origin, rule: Rule) -> bool {
    use Origin::{Drained, New};
    use RunOrigin::{App, Child, Replay, Route, Schedule, Successor, Timer};

    match rule {
        // These check who may cause a run.
        Rule::Role | Rule::Audit => true,
        // `deploys` has the runs of routes, of the API and of timers, as well as successors and drained runs.
        Rule::Generation => matches!(origin, New(App | Schedule | Child | Replay)),
        // `TenantDirectory::postpones_runs` decides these five, and its unit test has every origin.
        Rule::Suspended => matches!(origin, New(Route | Successor)),
        Rule::Disabled => origin == Drained,
        Rule::OverQuota => origin == New(Successor),
        Rule::LostPack => origin == New(Timer),
        Rule::Hold => origin == New(Child),
        // A run that derives from another gets these from that one, and not from a webhook. `ordinary_code` and
        // `deploys` have the order of successors and of drained runs.
        Rule::Ordering => matches!(origin, New(Timer | Child | Replay)),
        Rule::QueueClass => matches!(origin, New(Timer | Child | Successor | Replay)),
        Rule::FailedHead => matches!(origin, New(Timer | Successor | Replay)),
        // `accounts` has the runs of routes, schedules and timers, as well as children and successors.
        Rule::Account => matches!(origin, New(App | Replay)),
        // `chains` has both for children and successors.
        Rule::Cancellation | Rule::Descendants => origin == New(Replay),
        // Only a successor takes the place of another run.
        Rule::Erased | Rule::Coalescing | Rule::ExecutorQueue | Rule::Retention | Rule::Metrics => {
            origin == New(Successor)
        }
    }
}

async fn check(rule: Rule, is_selected: fn(Origin, Rule) -> bool) {
    let mut failures = Vec::new();
    let origins = RunOrigin::ALL.into_iter().map(Origin::New).chain([Origin::Drained, Origin::Requested]);
    for origin in origins.filter(|origin| is_selected(*origin, rule)) {
        match cell(origin, rule) {
            Cell::Holds(scenario) => {
                if let Err(error) = Box::pin(scenario.run(origin)).await {
                    failures.push(format!("{rule:?} for {origin:?}: {error:#}"));
                }
            }
            Cell::ShownBy(file, test) => {
                let source = std::fs::read_to_string(paths::root().join("tests/e2e").join(file)).unwrap();
                assert!(source.contains(&format!("fn {test}(")), "{file} has no test `{test}`");
            }
            Cell::DoesNotApply(_) => {}
        }
    }
    assert!(failures.is_empty(), "{} cells fail:\n{}", failures.len(), failures.join("\n"));
}
