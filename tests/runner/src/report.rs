//! Collects the outcomes of a run, and reports its failures and times.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::Duration;

use crate::job::Outcome;
use crate::plan::{Job, Work};

/// Number of tests that the list of the slowest has.
const SLOWEST_MAX: usize = 30;
/// Number of lines that are shown from the end of a failed test's output.
const OUTPUT_LINES_MAX: usize = 150;
/// Starts a line with which a test or a script says what it has not checked.
const NOTICE: &str = "*** ";

#[derive(Default)]
pub(crate) struct Report {
    /// The number of tests and their total time, for each part and binary.
    suites: BTreeMap<String, (usize, Duration)>,
    times: Vec<(Duration, String)>,
    failures: Vec<String>,
    notices: BTreeSet<String>,
}

impl Report {
    /// Adds the outcomes of a job, and prints the output of its failed tests.
    pub(crate) fn add(&mut self, job: &Job<'_>, outcomes: Vec<Outcome>) {
        let part = &job.part.name;
        let suite = match job.work {
            Work::Tests { binary, .. } => format!("{part}: {}", binary.name),
            Work::Command(_) => format!("{part}: commands"),
        };
        let (count, total) = self.suites.entry(suite).or_default();
        for Outcome { id, duration, output, failure } in outcomes {
            *count += 1;
            *total += duration;
            self.notices.extend(output.lines().filter(|line| line.starts_with(NOTICE)).map(str::to_owned));
            if let Some(failure) = failure {
                let lines: Vec<&str> = output.trim().lines().collect();
                let tail = lines[lines.len().saturating_sub(OUTPUT_LINES_MAX)..].join("\n    ");
                println!("\nFAILED {id}\n    {tail}\n");
                self.failures.push(format!("{id} (part {part}): {failure}"));
            }
            self.times.push((duration, id));
        }
    }

    pub(crate) fn finished(&self) -> usize {
        self.times.len()
    }

    pub(crate) fn failed(&self) -> usize {
        self.failures.len()
    }

    /// Returns the time of every suite, and of the slowest tests.
    pub(crate) fn times(&mut self) -> String {
        let mut text =
            "Seconds for each suite. Several tests run at a time, so the sum exceeds the run's time.\n".to_owned();
        for (suite, (count, total)) in &self.suites {
            let _ = writeln!(text, "{:8.1}  {suite} ({count})", total.as_secs_f64());
        }
        text += "\nThe slowest tests\n";
        self.times.sort_by_key(|(duration, _)| Reverse(*duration));
        for (duration, id) in self.times.iter().take(SLOWEST_MAX) {
            let _ = writeln!(text, "{:8.1}  {id}", duration.as_secs_f64());
        }
        text
    }

    /// Prints what was skipped and what has failed.
    pub(crate) fn print_findings(&self) {
        for notice in &self.notices {
            println!("{notice}");
        }
        for failure in &self.failures {
            println!("FAILED {failure}");
        }
    }
}
