//! Reads `tests/plan.toml`, which documents its own keys, and divides its parts into jobs.
//!
//! Invariants:
//! - Every test belongs to exactly one part, so `make test-all` runs them all.
//! - Every pattern selects a test, so renaming a test cannot silently move it to another tier.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ptr;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde::Deserialize;

use crate::binaries::Binary;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Plan {
    #[serde(rename = "part")]
    pub(crate) parts: Vec<Part>,
}

/// The first make target that runs a part. Each tier includes those before it, and none includes the campaigns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Tier {
    Test,
    Check,
    TestAll,
    Campaign,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Part {
    pub(crate) name: String,
    pub(crate) tier: Tier,
    pub(crate) about: String,
    #[serde(default)]
    pub(crate) needs: Vec<String>,
    pub(crate) prepare: Option<String>,
    #[serde(default)]
    tests: Vec<String>,
    #[serde(default)]
    repeats: Vec<String>,
    #[serde(default)]
    skips: Vec<String>,
    batch: Option<NonZeroUsize>,
    #[serde(default)]
    commands: Vec<String>,
    #[serde(default)]
    pub(crate) env: BTreeMap<String, String>,
    #[serde(default)]
    pub(crate) keeps_time: bool,
}

/// What one process does.
pub(crate) struct Job<'a> {
    pub(crate) part: &'a Part,
    pub(crate) work: Work<'a>,
}

pub(crate) enum Work<'a> {
    /// Tests that run one after another.
    Tests { binary: &'a Binary, names: Vec<&'a str> },
    /// A shell command, which counts as one test.
    Command(&'a str),
}

impl Job<'_> {
    /// Returns the time after which one of this job's tests is taken to hang.
    pub(crate) fn time_limit(&self) -> Duration {
        match (self.part.tier, &self.work) {
            (Tier::Campaign, _) => Duration::MAX,
            // A command may have much to compile.
            (_, Work::Command(_)) => Duration::from_mins(45),
            // This is twice the tests' longest wait, so that a wait that times out can say what it was for.
            (Tier::Test, _) => Duration::from_mins(4),
            (Tier::Check, _) => Duration::from_mins(10),
            // The sync of 100,000 contacts takes a quarter of an hour on a busy machine.
            (Tier::TestAll, _) => Duration::from_mins(30),
        }
    }

    /// Returns the names of this job's tests in the report.
    pub(crate) fn ids(&self) -> Vec<String> {
        match &self.work {
            Work::Tests { binary, names } => names.iter().map(|name| binary.id(name)).collect(),
            Work::Command(command) => vec![(*command).to_owned()],
        }
    }
}

impl Plan {
    pub(crate) fn part(&self, name: &str) -> anyhow::Result<&Part> {
        self.parts.iter().find(|part| part.name == name).with_context(|| {
            let names: Vec<&str> = self.parts.iter().map(|part| part.name.as_str()).collect();
            format!("there is no part or campaign `{name}`: choose from {}", names.join(", "))
        })
    }

    /// Returns the jobs of all parts, in the plan's order, with only the tests whose names contain `filter`.
    pub(crate) fn jobs<'a>(&'a self, binaries: &'a [Binary], filter: &str) -> anyhow::Result<Vec<Job<'a>>> {
        let mut tests = Vec::new();
        for binary in binaries {
            for name in &binary.tests {
                let id = binary.id(name);
                let owner = self.parts.iter().find(|part| matches_any(&part.tests, &id));
                let owner = owner.filter(|part| part.tier < Tier::Campaign);
                let owner = owner.with_context(|| format!("no tier runs the test `{id}`"))?;
                tests.push(Test { id, binary, name, owner });
            }
        }
        let mut jobs = Vec::new();
        for part in &self.parts {
            let commands = part.commands.iter().filter(|command| command.contains(filter));
            jobs.extend(commands.map(|command| Job { part, work: Work::Command(command) }));
            let mut selected = part.select(&tests)?;
            selected.retain(|test| test.id.contains(filter));
            let suites = selected.chunk_by(|a, b| ptr::eq(a.binary, b.binary));
            for batch in suites.flat_map(|suite| suite.chunks(part.batch.map_or(1, NonZeroUsize::get))) {
                let names = batch.iter().map(|test| test.name).collect();
                jobs.push(Job { part, work: Work::Tests { binary: batch[0].binary, names } });
            }
        }
        Ok(jobs)
    }
}

struct Test<'a> {
    id: String,
    binary: &'a Binary,
    name: &'a str,
    owner: &'a Part,
}

impl Part {
    /// Returns the tests that this part owns or repeats. Fails if one of its patterns selects none.
    fn select<'t, 'a>(&self, tests: &'t [Test<'a>]) -> anyhow::Result<Vec<&'t Test<'a>>> {
        let is_repeated = |id| matches_any(&self.repeats, id) && !matches_any(&self.skips, id);
        let selected = Vec::from_iter(tests.iter().filter(|test| ptr::eq(test.owner, self) || is_repeated(&test.id)));
        for pattern in self.tests.iter().chain(&self.repeats) {
            let is_used = selected.iter().any(|test| matches(pattern, &test.id));
            ensure!(is_used, "the pattern `{pattern}` of the part `{}` selects no test", self.name);
        }
        Ok(selected)
    }
}

fn matches_any(patterns: &[String], id: &str) -> bool {
    patterns.iter().any(|pattern| matches(pattern, id))
}

/// Returns whether all of `id` matches `pattern`, in which `*` stands for any text.
fn matches(pattern: &str, id: &str) -> bool {
    let mut pieces = pattern.split('*');
    let Some(rest) = pieces.next().and_then(|first| id.strip_prefix(first)) else { return false };
    let Some(last) = pieces.next_back() else { return rest.is_empty() };
    let after = |rest, piece| str::split_once(rest, piece).map(|(_, after)| after);
    rest.strip_suffix(last).and_then(|middle| pieces.try_fold(middle, after)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a line for each job of a plan whose parts have the given keys.
    fn jobs(parts: &[&str]) -> anyhow::Result<Vec<String>> {
        let table = |(index, keys)| format!("[[part]]\nname = '{index}'\ntier = 'test'\nabout = ''\n{keys}\n");
        let plan: Plan = toml::from_str(&parts.iter().enumerate().map(table).collect::<String>())?;
        let tests = ["a::on_mysql", "a::on_sqlite", "b", "c"].map(str::to_owned).into();
        let binaries = [Binary { name: "it".into(), executable: "".into(), package_dir: "".into(), tests }];
        Ok(plan.jobs(&binaries, "")?.iter().map(|job| format!("{}: {}", job.part.name, job.ids().join(" "))).collect())
    }

    #[test]
    fn test_belongs_to_the_first_part_that_matches() {
        let repeating = "repeats = ['it::a::*']\nskips = ['*mysql']";
        let jobs = jobs(&["tests = ['*::on_mysql']", "tests = ['*']\nbatch = 2", repeating]).unwrap();
        assert_eq!(jobs, ["0: it::a::on_mysql", "1: it::a::on_sqlite it::b", "1: it::c", "2: it::a::on_sqlite"]);
    }

    #[test]
    fn star_stands_for_any_text() {
        for pattern in ["it::a::b", "*", "it::*", "*::b", "it::*::b", "*a*", "it*::*::*b", "it::a::b*"] {
            assert!(matches(pattern, "it::a::b"), "{pattern}");
        }
        for pattern in ["it::a", "a*", "*a", "it::a::*::b", "*b*a*"] {
            assert!(!matches(pattern, "it::a::b"), "{pattern}");
        }
    }

    #[test]
    fn lost_tests_and_useless_patterns_are_refused() {
        let error = |parts| jobs(parts).unwrap_err().to_string();
        assert_eq!(error(&["tests = ['it::a::*', 'it::b']", "repeats = ['it::c']"]), "no tier runs the test `it::c`");
        assert!(error(&["tests = ['it::a']", "tests = ['*']"]).contains("`it::a` of the part `0` selects no test"));
        assert!(error(&["tests = ['*']", "tests = ['it::b']"]).contains("`it::b` of the part `1` selects no test"));
    }
}
