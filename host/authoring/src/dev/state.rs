//! State machine for `forebay dev`.
//!
//! Maps file changes, build results and user input to actions. It performs no I/O.
//!
//! Each successful build is installed on a local host as a new generation, and activated, so that it handles the
//! fixtures that are sent afterwards.
//!
//! ```text
//!            source saved            failure: print the error, keep the previous generation
//!   idle ─────────────────> building ────────────────────────────────────────────────────────> idle
//!    ^                        │  │ source saved: queue a rebuild
//!    └────────────────────────┘<─┘
//!      success: activate, then resend the last fixture
//! ```
//!
//! Invariants:
//! - Each pack has at most one build running. Changes made during a build trigger another one afterwards.
//! - Fixtures are only sent to packs that have an active generation.

/// Index into the list of watched packs.
pub type PackIndex = usize;

/// Identifies a fixture within a pack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FixtureName {
    /// The pack that has the fixture.
    pub pack: PackIndex,
    /// The name of its file, without the suffix.
    pub name: String,
}

/// An action for the caller to perform.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// Build and install the pack.
    Build(PackIndex),
    /// Send the fixture.
    Send(FixtureName),
    /// List the fixtures with their numbers.
    List,
    /// Print the help.
    Help,
    /// Print this text.
    Print(String),
    /// Shut down.
    Stop,
}

/// Build state of one pack.
#[derive(Debug, Clone, Copy, Default)]
struct PackState {
    building: bool,
    /// Whether a source file was saved during the running build.
    dirty: bool,
    /// Whether any build has been activated on the host.
    active: bool,
}

/// The dev loop's state machine.
#[derive(Debug)]
pub struct DevState {
    packs: Vec<PackState>,
    /// The most recently selected fixture, resent after each build of its pack.
    last_fixture: Option<FixtureName>,
}

impl DevState {
    /// Creates the state for `packs` packs. `first` is sent after its pack's initial build.
    pub fn new(packs: usize, first: Option<FixtureName>) -> Self {
        Self { packs: vec![PackState::default(); packs], last_fixture: first }
    }

    /// Starts the initial build of every pack.
    pub fn start(&mut self) -> Vec<Action> {
        (0..self.packs.len()).flat_map(|pack| self.build(pack)).collect()
    }

    /// Returns `true` if one of the pack's builds has been activated.
    pub fn is_active(&self, pack: PackIndex) -> bool {
        self.packs[pack].active
    }

    /// Handles the saving of a fixture's request file.
    pub fn fixture_saved(&mut self, fixture: FixtureName) -> Vec<Action> {
        self.last_fixture = Some(fixture.clone());
        let PackState { building, active, .. } = self.packs[fixture.pack];
        // If a build is running, the fixture is sent when it finishes.
        if active && !building { vec![Action::Send(fixture)] } else { Vec::new() }
    }

    /// Handles a build that has succeeded and was activated.
    pub fn activated(&mut self, pack: PackIndex) -> Vec<Action> {
        self.packs[pack].active = true;
        let rebuild = self.finish_build(pack);
        // This build is already out of date, so the fixture is sent after the next one.
        if !rebuild.is_empty() {
            return rebuild;
        }
        self.last_fixture.iter().filter(|last| last.pack == pack).cloned().map(Action::Send).collect()
    }

    /// Asks for a build, as when a source file of the pack was saved.
    pub fn build(&mut self, index: PackIndex) -> Vec<Action> {
        let pack = &mut self.packs[index];
        if pack.building {
            pack.dirty = true;
            return Vec::new();
        }
        pack.building = true;
        vec![Action::Build(index)]
    }

    /// Ends a build, and starts another if a file was saved meanwhile. The caller uses this directly if the build or
    /// its installation has failed.
    pub fn finish_build(&mut self, index: PackIndex) -> Vec<Action> {
        let pack = &mut self.packs[index];
        pack.building = false;
        if std::mem::take(&mut pack.dirty) { self.build(index) } else { Vec::new() }
    }

    /// Handles a line that the user has entered, given the fixtures that are available now.
    pub fn handle_input(&mut self, line: &str, fixtures: &[FixtureName]) -> Vec<Action> {
        let line = line.trim();
        let number = |line: &str| line.parse::<usize>().ok().and_then(|number| fixtures.get(number.checked_sub(1)?));
        let selected = match line {
            "q" | "quit" => return vec![Action::Stop],
            "l" | "list" => return vec![Action::List],
            "?" | "h" | "help" => return vec![Action::Help],
            "b" | "build" => return self.start(),
            "" => self.last_fixture.clone().or_else(|| fixtures.first().cloned()),
            name => fixtures.iter().find(|fixture| fixture.name == name).or_else(|| number(name)).cloned(),
        };
        let Some(fixture) = selected else {
            return vec![Action::Print(format!("unknown fixture `{line}`")), Action::List];
        };
        self.last_fixture = Some(fixture.clone());
        let PackState { building, active, .. } = self.packs[fixture.pack];
        match (active, building) {
            (true, _) => vec![Action::Send(fixture)],
            (false, true) => vec![Action::Print(format!("{} will be sent after the build", fixture.name))],
            (false, false) => vec![Action::Print("cannot send fixture: the pack failed to build".to_owned())],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fixture(pack: PackIndex, name: &str) -> FixtureName {
        FixtureName { pack, name: name.to_owned() }
    }

    #[test]
    fn save_rebuilds_and_resends_last_fixture() {
        let greeting = fixture(0, "greeting");
        let mut state = DevState::new(1, Some(greeting.clone()));
        assert_eq!(state.start(), [Action::Build(0)]);
        assert_eq!(state.activated(0), [Action::Send(greeting.clone())]);
        assert_eq!(state.build(0), [Action::Build(0)]);
        assert_eq!(state.activated(0), [Action::Send(greeting)]);
    }

    #[test]
    fn saves_during_build_trigger_one_rebuild() {
        let mut state = DevState::new(2, Some(fixture(0, "one")));
        assert_eq!(state.start(), [Action::Build(0), Action::Build(1)]);
        for _ in 0..3 {
            assert_eq!(state.build(0), []);
        }
        // This build is already stale, so no fixture is sent.
        assert_eq!(state.activated(0), [Action::Build(0)]);
        assert_eq!(state.activated(0), [Action::Send(fixture(0, "one"))]);
        assert_eq!(state.activated(1), [], "the fixture belongs to another pack");
    }

    #[test]
    fn failed_build_keeps_active_generation() {
        let mut state = DevState::new(1, None);
        state.start();
        let fixtures = [fixture(0, "one")];
        state.finish_build(0);
        let actions = state.handle_input("one", &fixtures);
        assert!(matches!(&actions[..], [Action::Print(text)] if text.contains("failed to build")), "{actions:?}");
        assert_eq!(state.build(0), [Action::Build(0)]);
        state.activated(0);
        state.build(0);
        state.finish_build(0);
        assert_eq!(state.handle_input("one", &fixtures), [Action::Send(fixture(0, "one"))]);
    }

    #[test]
    fn saved_fixture_waits_for_running_build() {
        let mut state = DevState::new(1, None);
        state.start();
        assert_eq!(state.fixture_saved(fixture(0, "new")), []);
        assert_eq!(state.activated(0), [Action::Send(fixture(0, "new"))]);
        assert_eq!(state.fixture_saved(fixture(0, "old")), [Action::Send(fixture(0, "old"))]);
        assert_eq!(state.handle_input("", &[]), [Action::Send(fixture(0, "old"))]);
    }

    #[test]
    fn selects_fixture_by_name_or_number() {
        let fixtures = [fixture(0, "one"), fixture(1, "two")];
        let mut state = DevState::new(2, None);
        state.start();
        state.activated(0);
        state.activated(1);
        let enter = |state: &mut DevState, line: &str| state.handle_input(line, &fixtures);
        assert_eq!(enter(&mut state, ""), [Action::Send(fixture(0, "one"))]);
        assert_eq!(enter(&mut state, " two "), [Action::Send(fixture(1, "two"))]);
        assert_eq!(enter(&mut state, "1"), [Action::Send(fixture(0, "one"))]);
        for line in ["0", "3", "three", "-1", "99999999999999999999"] {
            assert!(matches!(&enter(&mut state, line)[..], [Action::Print(_), Action::List]), "{line}");
        }
        assert_eq!(enter(&mut state, "q"), [Action::Stop]);
        assert_eq!(enter(&mut state, "?"), [Action::Help]);
        assert_eq!(enter(&mut state, "b"), [Action::Build(0), Action::Build(1)]);
    }
}
