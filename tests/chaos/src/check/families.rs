//! The checker's rules for the test pack `chains`: its writes arrive in order, with one key each, from the right code.
//!
//! The pack's flow continues from successor to successor, and each of these *rounds* makes a write and starts a child.
//! Every request names the *release* (the version of the pack's code) that made it. A *deploy* activates a release, or
//! drains runs to it.
//!
//! A round starts only after the write of the previous one has arrived. So a release that had been replaced by then
//! must not appear in that round. A child keeps its parent's release unless a drain moves it.

use std::collections::BTreeMap;

use super::{Checker, Violation};
use crate::history::{Deploy, FamilyRequest, Role};

pub(super) const MOVED_ROUNDS: &str = "rounds that had to take a new release";
pub(super) const STAYING_CHILDREN: &str = "children that stayed on an inactive release";
pub(super) const DRAINED_CHILDREN: &str = "children that a drain has moved";

/// The writes that have arrived, by family, round and role.
pub(super) type Writes = BTreeMap<(u64, u64, Role), Write>;

#[derive(Clone)]
pub(super) struct Write {
    /// The line of the history at which its first attempt arrived.
    line: usize,
    key: String,
    release: u64,
    is_accepted: bool,
}

/// All deploys in order. One client makes them, one at a time.
#[derive(Default)]
pub(super) struct Deploys(Vec<(Deploy, Influence)>);

/// For how long a deploy can give its release to runs.
#[derive(Clone, Copy, PartialEq)]
enum Influence {
    /// An attempt has had no response, and may take effect at any time.
    Unbounded,
    UntilNextActivation,
    UntilLine(usize),
}

impl Deploys {
    pub(super) fn begin(&mut self, deploy: Deploy) {
        self.0.push((deploy, Influence::Unbounded));
    }

    pub(super) fn acknowledge(&mut self, line: usize, was_retried: bool) {
        let Some(((deploy, influence), earlier)) = self.0.split_last_mut() else { return };
        let is_activation = deploy.drains.is_none();
        for (_, influence) in earlier {
            if is_activation && *influence == Influence::UntilNextActivation {
                *influence = Influence::UntilLine(line);
            }
        }
        if !was_retried {
            *influence = if is_activation { Influence::UntilNextActivation } else { Influence::UntilLine(line) };
        }
    }

    /// Returns whether a deploy that satisfies `condition` can have had an effect since `line`.
    fn any_since(&self, line: usize, condition: impl Fn(&Deploy) -> bool) -> bool {
        self.0.iter().any(|(deploy, influence)| {
            condition(deploy) && !matches!(*influence, Influence::UntilLine(end) if end < line)
        })
    }
}

impl Checker {
    pub(super) fn receive_from_family(&mut self, request: &FamilyRequest) {
        let &FamilyRequest { family, round, role, release, is_accepted, ref key } = request;
        if role == Role::Read {
            return;
        }
        let writes = &mut self.progress.family_writes;
        if let Some(first) = writes.get_mut(&(family, round, role)) {
            first.is_accepted |= is_accepted;
            if first.key != *key {
                self.report(Violation::Duplicated, format!("{request:?} had another key before"));
            }
            return;
        }
        let is_reused = writes.values().any(|write| write.key == *key);
        writes.insert((family, round, role), Write { line: self.line, key: key.clone(), release, is_accepted });
        let previous = round.checked_sub(1).and_then(|round| writes.get(&(family, round, Role::Round)));
        let since = previous.map_or(0, |write| write.line);
        let cause = if role == Role::Child { writes.get(&(family, round, Role::Round)) } else { previous };
        match (role, cause.filter(|write| write.is_accepted).map(|write| write.release)) {
            _ if is_reused => self.report(Violation::Duplicated, format!("{request:?} has the key of another write")),
            (Role::Round, None) if round == 0 => {}
            (_, None) => self.report(Violation::OutOfOrder, format!("{request:?} arrived before its cause")),
            (Role::Child, Some(parent)) => self.check_child(request, parent, since),
            (_, Some(predecessor)) => self.check_round(request, predecessor, since),
        }
    }

    fn check_round(&mut self, request: &FamilyRequest, predecessor: u64, since: usize) {
        // No operator acknowledges a rewind in this test, so after one, chains may stay on their old release.
        if self.rollbacks > 0 {
            return;
        }
        if !self.deploys.any_since(since, |deploy| deploy.release == request.release) {
            self.report(Violation::WrongCode, format!("{request:?} started after its release had been replaced"));
        } else if !self.deploys.any_since(self.line, |deploy| deploy.release == predecessor) {
            self.count(MOVED_ROUNDS);
        }
    }

    fn check_child(&mut self, request: &FamilyRequest, parent: u64, since: usize) {
        if request.release == parent {
            if !self.deploys.any_since(self.line, |deploy| deploy.release == parent) {
                self.count(STAYING_CHILDREN);
            }
        } else if self.deploys.any_since(since, |deploy| deploy.drains == Some(parent))
            && self.deploys.any_since(since, |deploy| deploy.drains.is_some() && deploy.release == request.release)
        {
            self.count(DRAINED_CHILDREN);
        } else {
            self.report(Violation::WrongCode, format!("{request:?} has left release {parent} without a drain"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Entry, Record};

    fn write(role: Role, round: u64, release: u64, key: &str) -> Vec<Entry> {
        let key = key.to_owned();
        vec![Entry::FamilyRequest(FamilyRequest { family: 0, round, role, release, key, is_accepted: true })]
    }

    fn deploy(release: u64, drains: Option<u64>) -> Vec<Entry> {
        vec![Entry::Deploying(Deploy { release, drains }), Entry::Deployed { was_retried: false }]
    }

    /// Checks what follows the first round on release 0, and the activation of release 1.
    fn violations(rest: &[Vec<Entry>]) -> Vec<Violation> {
        let entries = [deploy(0, None), write(Role::Round, 0, 0, "a"), deploy(1, None), rest.concat()].concat();
        let records = Vec::from_iter(entries.into_iter().map(|entry| Record { at: 0, entry }));
        Checker::default().update(&records).violations()
    }

    #[test]
    fn rounds_have_one_key_each_and_are_in_order() {
        assert_eq!(violations(&[write(Role::Round, 0, 0, "a")]), []);
        assert_eq!(violations(&[write(Role::Round, 0, 0, "b")]), [Violation::Duplicated]);
        assert_eq!(violations(&[write(Role::Round, 1, 1, "a")]), [Violation::Duplicated]);
        assert_eq!(violations(&[write(Role::Round, 2, 1, "b")]), [Violation::OutOfOrder]);
    }

    #[test]
    fn only_one_more_round_may_have_the_old_code() {
        let started = write(Role::Round, 1, 0, "b");
        assert_eq!(violations(&[started.clone(), write(Role::Round, 2, 1, "c")]), []);
        assert_eq!(violations(&[started, write(Role::Round, 2, 0, "c")]), [Violation::WrongCode]);
    }

    #[test]
    fn only_a_drain_moves_a_child() {
        assert_eq!(violations(&[write(Role::Child, 0, 0, "b")]), []);
        assert_eq!(violations(&[write(Role::Child, 0, 1, "b")]), [Violation::WrongCode]);
        assert_eq!(violations(&[deploy(1, Some(0)), write(Role::Child, 0, 1, "b")]), []);
    }
}
