//! What a lone webhook, step and run cost PostgreSQL, according to its log. A change that raises a count has to say why.
//!
//! Polls are left out, because their number depends on time: the frequent ones by name, and the others because some runs
//! do without them. Heartbeats can only add to a count, so the test takes the lowest of many. The store's test
//! `lone_run_takes_few_statements_and_commits_on_sqlite` has the counts of SQLite.

use std::collections::HashMap;

use anyhow::ensure;
use forebay_testkit::database::{DatabaseServer, Product};
use forebay_testkit::deployment::{TENANT, destination};
use forebay_testkit::http::Connection;
use forebay_testkit::receiver::{Receiver, Reply};
use http::{HeaderMap, Request, StatusCode};
use http_body_util::Full;
use serde_json::json;

use crate::support::harness::{Harness, edit_config};
use crate::support::wait;

const WEBHOOK: Cost = Cost { statements: 20, commits: 1 };
const STEP: Cost = Cost { statements: 11, commits: 1 };
const ONE_STEP_RUN: Cost = Cost { statements: 54, commits: 4 };

/// The test fails if heartbeats and polls seem to have disturbed this many runs in a row.
const RUNS_MAX: usize = 60;

/// Parts of statements that mark a transaction.
const STORES_WEBHOOK: &str = "INSERT INTO receipt";
const STORES_STEP: &str = "INSERT INTO step";
const ENDS_STEP: &str = "SET finished_at = batch";
const WRITES: &str = "UPDATE commit_witness";

/// The start of the guard, which precedes a read outside a transaction.
const GUARD: &str = "SELECT num_nulls( 1 / ";
/// The starts of the reads that a timer repeats several times a second. The last one asks for the time.
const POLLS: [&str; 5] = [
    "SELECT value FROM mark WHERE name = 'gates'",
    "SELECT wake_at FROM work_item",
    "SELECT work_item_id FROM wind_down",
    "SELECT pack, generation, state, total",
    "SELECT (SELECT floor(extract(epoch",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    /// Including `BEGIN` and `COMMIT`.
    statements: usize,
    /// Of transactions that have written.
    commits: usize,
}

impl Cost {
    fn of(transactions: &[Transaction]) -> Self {
        Self {
            statements: transactions.iter().map(|transaction| transaction.0.len()).sum(),
            commits: positions(transactions, WRITES).len(),
        }
    }

    fn is_within(self, limit: Self) -> bool {
        self.statements <= limit.statements && self.commits <= limit.commits
    }
}

/// The statements of a transaction, or a read outside any with its guard.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Transaction(Vec<String>);

impl Transaction {
    fn has(&self, marker: &str) -> bool {
        self.0.iter().any(|statement| statement.contains(marker))
    }
}

/// Returns the transactions in the server's log, in the order in which they have ended, without [`POLLS`].
fn transactions(server: &DatabaseServer) -> anyhow::Result<Vec<Transaction>> {
    let log = server.log()?;
    let mut open = HashMap::<&str, Vec<String>>::new();
    let mut ended = Vec::new();
    for line in log.lines() {
        // TIME [PROCESS] LOG:  execute NAME: STATEMENT
        let Some((prefix, entry)) = line.split_once("] LOG:  ") else { continue };
        let Some((kind, statement)) = entry.split_once(": ") else { continue };
        if kind != "statement" && !kind.starts_with("execute") {
            continue;
        }
        let statements = open.entry(prefix.rsplit('[').next().unwrap_or_default()).or_default();
        let statement = statement.trim_start();
        statements.push(statement.to_owned());
        let is_end = if statements[0].starts_with("BEGIN") {
            ["COMMIT", "END", "ROLLBACK"].iter().any(|end| statement.starts_with(end))
        } else {
            !statement.starts_with(GUARD)
        };
        if !is_end {
            continue;
        }
        let transaction = Transaction(std::mem::take(statements));
        if !POLLS.iter().any(|poll| statement.starts_with(poll)) {
            ended.push(transaction);
        }
    }
    Ok(ended)
}

fn positions(transactions: &[Transaction], marker: &str) -> Vec<usize> {
    (0..transactions.len()).filter(|index| transactions[*index].has(marker)).collect()
}

/// Returns the cheapest stretch from a transaction with `marker` up to the next one, without the reads that another such
/// stretch lacks. On a slow machine, every stretch has one poll or another.
fn cheapest_period(transactions: &[Transaction], marker: &str) -> Option<Vec<Transaction>> {
    let starts = positions(transactions, marker);
    let periods = Vec::from_iter(starts.windows(2).map(|pair| &transactions[pair[0]..pair[1]]));
    let counts = |transaction: &&Transaction| {
        transaction.has(WRITES) || periods.iter().all(|period| period.contains(transaction))
    };
    let counted = periods.iter().map(|period| Vec::from_iter(period.iter().filter(counts).cloned()));
    counted.min_by_key(|period| Cost::of(period))
}

/// Sends a webhook for a new lane and waits until its run has ended, without a query. Returns all transactions so far.
async fn run(host: &Harness, server: &DatabaseServer, steps: usize) -> anyhow::Result<Vec<Transaction>> {
    let earlier = positions(&transactions(server)?, ENDS_STEP).len();
    let id = earlier.to_string();
    let push = json!({"id": id, "key": id, "steps": steps, "after": "", "repository": {"full_name": ""}});
    let request = Request::post(format!("/in/{TENANT}/steps"))
        .header("host", "localhost")
        .header("content-type", "application/json")
        .header("idempotency-key", id)
        .body(Full::from(push.to_string()))?;
    let response = Connection::open(host.deployment.host.intake).await?.send(request).await?;
    ensure!(response.status.is_success(), "{response:?}");
    let ended = async || Ok(positions(&transactions(server)?, ENDS_STEP).len());
    wait::until("the run ends", ended, |ended| *ended >= earlier + steps).await?;
    transactions(server)
}

/// Repeats runs until the period between two transactions with `marker` is within `limit`.
async fn assert_period(
    host: &Harness,
    server: &DatabaseServer,
    steps: usize,
    marker: &str,
    limit: Cost,
) -> anyhow::Result<()> {
    let earlier = transactions(server)?.len();
    for runs in 1.. {
        let transactions = run(host, server, steps).await?;
        let Some(period) = cheapest_period(&transactions[earlier..], marker) else { continue };
        let cost = Cost::of(&period);
        if cost.is_within(limit) {
            ensure!(cost == limit, "{cost:?} is below {limit:?}, so lower that: {period:#?}");
            break;
        }
        ensure!(runs < RUNS_MAX, "{cost:?} exceeds {limit:?}: {period:#?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn lone_run_takes_few_statements_and_commits() -> anyhow::Result<()> {
    let server = DatabaseServer::start(Product::Postgres)?;
    let url = server.create_database()?;
    server.execute("ALTER ROLE forebay SET log_statement = 'all'")?;
    server.execute("ALTER ROLE forebay SET log_parameter_max_length = 0")?;
    let reply = Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body: "{}".into() };
    let api = Receiver::start(move |_| reply.clone()).await?;
    let settings = format!("{}[database]\nurl = '{url}'\n", destination("api", api.address, ""));
    let mut host = Harness::prepare(&["steps"], &settings).await?;
    edit_config(&host, |text| text.replace("lease_seconds = 2\n", "lease_seconds = 30\n"))?;
    host.restart().await?;

    // The first step waits for the shards and the pack.
    run(&host, &server, 2).await?;
    assert_period(&host, &server, 1, STORES_WEBHOOK, ONE_STEP_RUN).await?;
    assert_period(&host, &server, 10, STORES_STEP, STEP).await?;
    let transactions = transactions(&server)?;
    let webhooks = positions(&transactions, STORES_WEBHOOK).into_iter().map(|index| &transactions[index..=index]);
    let webhook = webhooks.min_by_key(|webhook| Cost::of(webhook)).unwrap_or_default();
    ensure!(Cost::of(webhook) == WEBHOOK, "{:?} is not {WEBHOOK:?}: {webhook:#?}", Cost::of(webhook));
    Ok(())
}
