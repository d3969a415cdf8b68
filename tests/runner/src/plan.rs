//! Reads `tests/plan.toml`, which documents its own keys, and divides its parts into jobs.
//!
//! Invariants:
//! - Every test belongs to exactly one part, so `make test-all` runs them all.
//! - Every pattern selects a test, so renaming a test cannot silently move it to another tier.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;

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
        self.validate(binaries)?;
        let mut jobs = Vec::new();
        for part in &self.parts {
            let commands = part.commands.iter().filter(|command| command.contains(filter));
            jobs.extend(commands.map(|command| Job { part, work: Work::Command(command) }));
            for binary in binaries {
                let is_selected = |id: String| id.contains(filter) && self.runs(part, &id);
                let names: Vec<&str> =
                    binary.tests.iter().map(String::as_str).filter(|name| is_selected(binary.id(name))).collect();
                let batches = names.chunks(part.batch.map_or(1, NonZeroUsize::get));
                jobs.extend(batches.map(|names| Job { part, work: Work::Tests { binary, names: names.to_vec() } }));
            }
        }
        Ok(jobs)
    }

    fn runs(&self, part: &Part, id: &str) -> bool {
        let is_repeated = matches_any(&part.repeats, id) && !matches_any(&part.skips, id);
        is_repeated || self.owner(id).is_some_and(|owner| owner.name == part.name)
    }

    fn owner(&self, id: &str) -> Option<&Part> {
        self.parts.iter().find(|part| matches_any(&part.tests, id))
    }

    fn validate(&self, binaries: &[Binary]) -> anyhow::Result<()> {
        let ids: Vec<String> =
            binaries.iter().flat_map(|binary| binary.tests.iter().map(|name| binary.id(name))).collect();
        for id in &ids {
            ensure!(self.owner(id).is_some_and(|part| part.tier < Tier::Campaign), "no tier runs the test `{id}`");
        }
        for part in &self.parts {
            for pattern in part.tests.iter().chain(&part.repeats) {
                let is_used = ids.iter().any(|id| matches(pattern, id) && self.runs(part, id));
                ensure!(is_used, "the pattern `{pattern}` of the part `{}` selects no test", part.name);
            }
        }
        Ok(())
    }
}

fn matches_any(patterns: &[String], id: &str) -> bool {
    patterns.iter().any(|pattern| matches(pattern, id))
}

/// Returns whether all of `id` matches `pattern`, in which `*` stands for any text.
fn matches(pattern: &str, id: &str) -> bool {
    let Some((prefix, pattern)) = pattern.split_once('*') else { return pattern == id };
    let Some(id) = id.strip_prefix(prefix) else { return false };
    (0..=id.len()).filter_map(|start| id.get(start..)).any(|rest| matches(pattern, rest))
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
    fn lost_tests_and_useless_patterns_are_refused() {
        let error = |parts| jobs(parts).unwrap_err().to_string();
        assert_eq!(error(&["tests = ['it::a::*', 'it::b']", "repeats = ['it::c']"]), "no tier runs the test `it::c`");
        assert!(error(&["tests = ['it::a']", "tests = ['*']"]).contains("`it::a` of the part `0` selects no test"));
        assert!(error(&["tests = ['*']", "tests = ['it::b']"]).contains("`it::b` of the part `1` selects no test"));
    }
}
