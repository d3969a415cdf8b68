//! Differential test: runs the same seeded history on SQLite and a server, and compares them after every step.
//!
//! Steps refer to rows by list index, so any subsequence of a history is also valid. A failing history is shrunk before
//! it is printed.
//!
//! `FOREBAY_DIFFERENTIAL_HISTORIES`, `FOREBAY_DIFFERENTIAL_STEPS` and `FOREBAY_DIFFERENTIAL_SEED` set the number of
//! histories, their length and the first seed.

mod runner;
mod step;

use rand::SeedableRng;
use rand::rngs::StdRng;

use self::runner::Runner;
use self::step::Step;
use super::*;

/// Clock advance between steps. With multiple writers, the order of rows from the same millisecond is undefined.
const TICK: Duration = Duration::from_millis(1);
/// Steps between full state comparisons. The most common queries are compared after every step.
const FULL_COMPARE_INTERVAL: usize = 40;
/// Maximum number of candidate histories to try while shrinking.
const SHRINK_TRIES_MAX: usize = 200;

/// A mismatch between the engines.
#[derive(Debug)]
struct Difference {
    /// Number of steps executed, including the one that diverged.
    steps: usize,
    description: String,
}

/// Runs `history` on both engines and stops at the first difference.
async fn run_history(history: &[Step]) -> Result<(), Difference> {
    let mut sqlite = Runner::new(Fixture::new().await).await;
    let mut server = Runner::new(Fixture::on_server().await).await;
    let mut result = Ok(());
    for (index, step) in history.iter().enumerate() {
        let (left, right) = (sqlite.apply(step).await, server.apply(step).await);
        result = compare(index, "the outcome", &left, &right);
        if result.is_ok() {
            let full = index % FULL_COMPARE_INTERVAL == FULL_COMPARE_INTERVAL - 1 || index + 1 == history.len();
            let (left, right) = (sqlite.snapshot(full).await, server.snapshot(full).await);
            assert_eq!(left.len(), right.len());
            let mut views = left.iter().zip(&right);
            result = views.try_for_each(|((label, left), (_, right))| compare(index, label, left, right));
        }
        if result.is_err() {
            break;
        }
        sqlite.fixture.advance(TICK);
        server.fixture.advance(TICK);
    }
    for runner in [sqlite, server] {
        runner.fixture.assert_counters_match().await;
        runner.fixture.store.close().await;
    }
    result
}

fn compare(index: usize, label: &str, left: &str, right: &str) -> Result<(), Difference> {
    if left == right {
        return Ok(());
    }
    Err(Difference { steps: index + 1, description: format!("{label}:\n  SQLite:  {left}\n  server:  {right}") })
}

/// Returns the shortest failing history found and its difference.
async fn shrink(mut history: Vec<Step>, mut difference: Difference) -> (Vec<Step>, Difference) {
    history.truncate(difference.steps);
    let (mut tries, mut chunk_len) = (0, history.len() / 2);
    while chunk_len > 0 {
        let mut first = 0;
        while first < history.len() && tries < SHRINK_TRIES_MAX {
            let mut shorter = history.clone();
            shorter.drain(first..(first + chunk_len).min(history.len()));
            tries += 1;
            match run_history(&shorter).await {
                Ok(()) => first += chunk_len,
                Err(found) => {
                    shorter.truncate(found.steps);
                    (history, difference) = (shorter, found);
                }
            }
        }
        chunk_len /= 2;
    }
    (history, difference)
}

fn env_u64(name: &str, default: u64) -> u64 {
    let Ok(value) = std::env::var(name) else { return default };
    value.parse().unwrap_or_else(|_| panic!("{name} is not a number: {value}"))
}

#[apply(only_postgres)]
#[tokio::test]
async fn engines_agree_on_a_short_history() {
    check_history(1, 120).await;
}

async fn check_history(seed: u64, steps: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let history: Vec<Step> = (0..steps).map(|_| Step::random(&mut rng)).collect();
    if let Err(difference) = run_history(&history).await {
        let (history, difference) = shrink(history, difference).await;
        let steps: Vec<String> = history.iter().map(|step| format!("  {step:?}")).collect();
        panic!("seed {seed}: after\n{}\nthe engines differ in {}", steps.join("\n"), difference.description);
    }
}

/// Fragments of `Debug` output that generated histories must produce for the comparison to be meaningful.
const OUTCOMES: [&str; 24] = [
    "Stored",
    "Duplicate",
    "anomalies: [0, 1",
    "Applied",
    "NotRecorded",
    "Continued",
    "reclaimed: true",
    "replay: true",
    "NotFinished",
    "Replayed",
    "Already",
    "Admitted",
    "Stale",
    "Fenced",
    "TooLate",
    "Cancelled",
    "Rescheduled",
    "Redriven",
    "NotDead",
    "Resolved",
    "NotUncertain",
    "Conflict { active",
    "DrainOutcome",
    "Purged DeletedRows { events: 1,",
];
/// Step budget for reaching all of [`OUTCOMES`].
const STEPS_MAX: usize = 20_000;
const OUTCOME_CHECK_INTERVAL: usize = 1_000;

mod extended {
    use super::*;

    #[tokio::test]
    async fn histories_cover_every_outcome() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut runner = Runner::new(Fixture::new().await).await;
        let mut outcomes = String::new();
        let mut missing = OUTCOMES.to_vec();
        for index in 1..=STEPS_MAX {
            let step = Step::random(&mut rng);
            outcomes += &runner.apply(&step).await;
            runner.fixture.advance(TICK);
            if index % OUTCOME_CHECK_INTERVAL == 0 {
                missing.retain(|outcome| !outcomes.contains(outcome));
                outcomes.clear();
                if missing.is_empty() {
                    break;
                }
            }
        }
        assert!(
            missing.is_empty(),
            "no step produced {missing:?}: {:?}",
            runner.fixture.store.queries().stats().await.unwrap()
        );
    }

    #[apply(server_dialects)]
    #[tokio::test]
    async fn engines_agree_after_every_step() {
        // A history is slow, so only one server gets a second one by default.
        let is_reference = matches!(Backend::current(), Backend::MariaDb);
        let histories = env_u64("FOREBAY_DIFFERENTIAL_HISTORIES", if is_reference { 2 } else { 1 });
        let steps = env_u64("FOREBAY_DIFFERENTIAL_STEPS", 300);
        let first = env_u64("FOREBAY_DIFFERENTIAL_SEED", 1);
        for seed in first..first + histories {
            check_history(seed, steps).await;
        }
    }
}
