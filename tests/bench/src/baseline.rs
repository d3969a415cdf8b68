//! A minimal webhook server that serves as the baseline for the intake benchmark.
//!
//! It only verifies an HMAC and group-commits the body to SQLite, with the same durability as the store. The gap to
//! Forebay is the cost of budgets, routing, keys, Events, lanes and WorkItems.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use bytes::Bytes;
use forebay_platform::env;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use sqlx::sqlite::{SqliteConnectOptions, SqliteConnection, SqliteJournalMode, SqliteSynchronous};
use sqlx::{AssertSqlSafe, ConnectOptions, Connection};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};

/// Maximum rows per commit.
const COMMIT_ROWS_MAX: usize = 1_024;
/// Rows per insert. Fixed sizes keep the number of prepared statements small.
const STATEMENT_ROWS: [usize; 4] = [128, 32, 8, 1];
/// Capacity of the writer queue.
const QUEUE_MAX: usize = 4_096;
/// SQLite busy timeout. No other process should hold the lock.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

struct Row {
    delivery: String,
    body: Bytes,
    done: oneshot::Sender<()>,
}

#[derive(Clone)]
struct Intake {
    secret: Arc<[u8]>,
    rows: mpsc::Sender<Row>,
}

/// Prints the listen address to stdout and serves until killed.
pub(super) async fn serve(data: &Path, secret: &[u8]) -> anyhow::Result<()> {
    let connection = open(&data.join("baseline.sqlite")).await?;
    let (rows, queue) = mpsc::channel(QUEUE_MAX);
    let writer = env::spawn("baseline writer", write(connection, queue));
    let app =
        Router::new().route("/in/{tenant}/{route}", post(admit)).with_state(Intake { secret: secret.into(), rows });
    let listener = TcpListener::bind((std::net::Ipv4Addr::LOCALHOST, 0)).await?;
    let mut stdout = std::io::stdout();
    writeln!(stdout, "{}", listener.local_addr()?)?;
    stdout.flush()?;
    tokio::select! {
        result = axum::serve(listener, app).into_future() => result.context("baseline server failed"),
        result = writer => result.context("baseline writer panicked")?,
    }
}

async fn open(file: &Path) -> anyhow::Result<SqliteConnection> {
    let mut connection = SqliteConnectOptions::new()
        .filename(file)
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal)
        .synchronous(SqliteSynchronous::Full)
        .busy_timeout(BUSY_TIMEOUT)
        .connect()
        .await?;
    sqlx::query("create table delivery (id integer primary key, delivery text not null unique, body blob not null)")
        .execute(&mut connection)
        .await?;
    Ok(connection)
}

async fn admit(State(intake): State<Intake>, headers: HeaderMap, body: Bytes) -> (StatusCode, &'static str) {
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if !is_signed(&intake.secret, &body, header("x-hub-signature-256")) {
        return (StatusCode::UNAUTHORIZED, "");
    }
    let (done, committed) = oneshot::channel();
    let row = Row { delivery: header("x-github-delivery").to_owned(), body, done };
    if intake.rows.send(row).await.is_err() || committed.await.is_err() {
        return (StatusCode::SERVICE_UNAVAILABLE, "");
    }
    (StatusCode::ACCEPTED, "{\"duplicate\":false}")
}

fn is_signed(secret: &[u8], body: &[u8], signature: &str) -> bool {
    let Some(Ok(signature)) =
        signature.strip_prefix("sha256=").map(|digits| data_encoding::HEXLOWER.decode(digits.as_bytes()))
    else {
        return false;
    };
    let mut mac = Hmac::<Sha256>::new_from_slice(secret).expect("HMAC accepts keys of any length");
    mac.update(body);
    mac.verify_slice(&signature).is_ok()
}

async fn write(mut connection: SqliteConnection, mut queue: mpsc::Receiver<Row>) -> anyhow::Result<()> {
    let statements = STATEMENT_ROWS.map(|rows| {
        let values = vec!["(?, ?)"; rows].join(", ");
        (rows, format!("insert into delivery (delivery, body) values {values} on conflict do nothing"))
    });
    let mut batch = Vec::with_capacity(COMMIT_ROWS_MAX);
    while queue.recv_many(&mut batch, COMMIT_ROWS_MAX).await > 0 {
        let mut tx = connection.begin_with("begin immediate").await?;
        let mut rest = &batch[..];
        for (rows, statement) in &statements {
            while rest.len() >= *rows {
                let (chunk, tail) = rest.split_at(*rows);
                let mut query = sqlx::query(AssertSqlSafe(statement.as_str()));
                for row in chunk {
                    query = query.bind(&row.delivery).bind(&row.body[..]);
                }
                query.execute(&mut *tx).await?;
                rest = tail;
            }
        }
        tx.commit().await?;
        for row in batch.drain(..) {
            // The client may have disconnected.
            let _ = row.done.send(());
        }
    }
    Ok(())
}
