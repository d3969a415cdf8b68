//! Seeds large backlogs with bulk SQL. Enqueueing them through the store would take minutes.

use strum::VariantArray;

use super::*;
use crate::queue::ordinal::WORK_TYPES_PER_EVENT;

/// First ordinal of seeded rows, far above any that the store assigns during a test.
const FIRST_ORDINAL: u32 = 10_000_000;

/// Returns a portable CTE that generates at least `rows` integers, starting at 0.
pub(super) fn numbers(rows: u32) -> String {
    let list = |count: u32| (0..count).map(|n| format!("SELECT {n}")).collect::<Vec<_>>().join(" UNION ALL ");
    format!(
        "WITH low (n) AS ({}), high (n) AS ({}), number (n) AS \
         (SELECT c.n * 10000 + b.n * 100 + a.n FROM high AS c CROSS JOIN low AS b CROSS JOIN low AS a)",
        list(100),
        list(rows.div_ceil(10_000))
    )
}

/// Returns an SQL expression for a 16-byte id made from `n`.
fn id_of_number(engine: Engine) -> &'static str {
    engine.select("CAST(printf('%016d', n) AS BLOB)", "LPAD(n, 16, '0')", "lpad(n::text, 16, '0')::bytea")
}

/// State and lane layout of a backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
pub(super) enum BacklogShape {
    /// All rows are blocked behind the existing head of source `deep`.
    DeepLane,
    /// All rows are delayed beyond the end of the test.
    ManyDelayed,
    /// Each row is the head of its own lane.
    ManyLanes,
    /// All rows are done.
    ManyFinished,
}

impl BacklogShape {
    pub(super) const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();

    fn state(self) -> WorkState {
        match self {
            BacklogShape::DeepLane => WorkState::Blocked,
            BacklogShape::ManyDelayed => WorkState::Delayed,
            BacklogShape::ManyLanes => WorkState::Ready,
            BacklogShape::ManyFinished => WorkState::Done,
        }
    }
}

impl RawConnection {
    /// Inserts `rows` WorkItems (at most one million) as if they had been delivered.
    ///
    /// Their Events are omitted because no queue operation reads them.
    pub(super) async fn add_backlog(&mut self, shape: BacklogShape, rows: u32) {
        self.add_backlog_in("'acme'", shape, rows).await;
    }

    /// Like [`Self::add_backlog`], where `tenant` is an SQL expression of the row number `n`.
    pub(super) async fn add_backlog_in(&mut self, tenant: &str, shape: BacklogShape, rows: u32) {
        // Sort after all rows enqueued at the start of the test.
        let position = format!("{} + n", (START + Duration::from_secs(10)).as_millis() * 1_000);
        let run_after = (START + Duration::from_secs(3_600)).as_millis();
        let (sort_key, lane, blockers) = match shape {
            BacklogShape::DeepLane => (position.clone(), "(SELECT id FROM lane WHERE `key` = 'deep')".to_owned(), 1),
            BacklogShape::ManyDelayed => (run_after.to_string(), "NULL".to_owned(), 0),
            BacklogShape::ManyLanes => (position.clone(), format!("{FIRST_ORDINAL} + n"), 0),
            BacklogShape::ManyFinished => (position.clone(), "NULL".to_owned(), 0),
        };
        let state = shape.state().code();
        let numbers = numbers(rows);
        let engine = self.connection().engine();
        let id = id_of_number(engine);
        let item = format!("({FIRST_ORDINAL} + n) * {WORK_TYPES_PER_EVENT} + 1");
        let mut statements = vec![
            format!(
                "INSERT INTO work_item (ordinal, id, event_id, work_type, tenant, pack, generation, state, sort_key, \
                 source_lane_id, lane_ordinal, run_after, epoch, attempt, failures, created_at, conclusion, \
                 queue_class, blockers) {numbers} \
                 SELECT {item}, {id}, {id}, 1, {tenant}, 'github', 1, {state}, {sort_key}, {lane}, {position}, \
                 0, 0, 0, 0, 0, 0, 1, {blockers} FROM number WHERE n < {rows} ORDER BY n"
            ),
            format!("INSERT INTO work_item_counter VALUES ('github', 1, 1, {state}, 0, 99, {rows})"),
            format!(
                "INSERT INTO usage_counter SELECT tenant, 99, count(*) * {rows_each}, 0, 0, 0 FROM work_item \
                 WHERE ordinal >= {FIRST_ORDINAL} * {WORK_TYPES_PER_EVENT} GROUP BY tenant",
                rows_each = if matches!(shape, BacklogShape::ManyLanes) { 2 } else { 1 },
            ),
        ];
        match shape {
            BacklogShape::DeepLane => {
                statements.push(
                    "UPDATE lane SET last_ordinal = (SELECT max(lane_ordinal) FROM work_item) WHERE `key` = 'deep'"
                        .to_owned(),
                );
            }
            BacklogShape::ManyLanes => statements.push(format!(
                "INSERT INTO lane (id, tenant, pack, kind, `key`, head, last_ordinal) {numbers} \
                 SELECT {FIRST_ORDINAL} + n, {tenant}, 'github', 1, {key}, {item}, {position} FROM number WHERE n < {rows} ORDER BY n",
                key = engine.pick("'backlog-' || n", "CONCAT('backlog-', n)"),
            )),
            BacklogShape::ManyDelayed | BacklogShape::ManyFinished => {}
        }
        let mut connection = self.connection();
        connection.begin();
        for statement in statements {
            connection.modify(Query::unchecked(&statement)).await.unwrap();
        }
        connection.commit().await.unwrap();
    }

    /// Deletes all WorkItems and lanes, and corrects the counters. They must all belong to `acme`, and have no journals.
    pub(super) async fn delete_work_items(&mut self) {
        let rows = self.count("SELECT (SELECT count(*) FROM work_item) + (SELECT count(*) FROM lane)").await;
        self.execute(&format!("INSERT INTO usage_counter VALUES ('acme', 97, -{rows}, 0, 0, 0)")).await;
        for table in ["work_item", "lane", "work_item_counter"] {
            self.execute(&format!("DELETE FROM {table}")).await;
        }
    }

    /// Fills an empty store with `rows` Events, one per millisecond, each with a successful run and a published message.
    pub(super) async fn add_history(&mut self, rows: u32) {
        let start = START.as_millis();
        let numbers = numbers(rows);
        let blob = self.connection().engine().pick("x''", "''");
        let id = self.connection().engine().select(
            "unhex(printf('%012x7fffffffffffffffffff', received_at))",
            "UNHEX(CONCAT(LPAD(HEX(received_at), 12, '0'), '7fffffffffffffffffff'))",
            "decode(lpad(to_hex(received_at), 12, '0') || '7fffffffffffffffffff', 'hex')",
        );
        for statement in [
            format!(
                "INSERT INTO receipt (ordinal, id, pack, generation, received_at, content_type, headers) {numbers} \
                 SELECT n + 1, {blob}, 'github', 1, {start} + n, '', {blob} FROM number WHERE n < {rows} ORDER BY n"
            ),
            format!(
                "INSERT INTO event (ordinal, id, receipt, tenant, route, dedup_key, payload_digest, identity_hash, \
                 body_bytes, pack_name, source_key) \
                 SELECT ordinal, {id}, ordinal, 'acme', 'push', ordinal - 1, {blob}, {blob}, 0, pack, 'repo' FROM receipt"
            ),
            format!(
                "INSERT INTO work_item (ordinal, id, event_id, work_type, tenant, pack, generation, state, sort_key, \
                 lane_ordinal, run_after, epoch, attempt, failures, created_at, conclusion, finished_at) \
                 SELECT ordinal * {WORK_TYPES_PER_EVENT} + 1, id, id, 1, 'acme', 'github', 1, 4, ordinal, ordinal, \
                 0, 0, 0, 0, 0, 0, {start} + ordinal FROM event"
            ),
            format!(
                "INSERT INTO message (ordinal, id, shard, seq, event_id, work_item_id, tenant, destination, state, \
                 generation, attempt, due_at, eligible_at, bytes, created_at) \
                 SELECT ordinal, id, 0, ordinal, id, id, 'acme', 'sink', 4, 1, 1, 0, 0, 2, {start} + ordinal - 1 FROM event"
            ),
            format!(
                "INSERT INTO message_payload (ordinal, idempotency_key, content_type, headers, body_bytes, codec, body) \
                 SELECT ordinal, concat('acme:', ordinal), '', {blob}, 0, 0, {blob} FROM event"
            ),
            "INSERT INTO run_tag (work_item_id, tag, event_id) SELECT id, concat('order:', ordinal), id FROM event"
                .to_owned(),
        ] {
            self.execute(&statement).await;
        }
    }

    /// Sets the finish time of the backlog to about `at`, and inserts `rows` messages published at the same time.
    pub(super) async fn finish_backlog(&mut self, rows: u32, at: Timestamp) {
        let at = at.as_millis();
        let numbers = numbers(rows);
        let engine = self.connection().engine();
        let id = id_of_number(engine);
        let statements = [
            format!("UPDATE work_item SET finished_at = {at} + ordinal % 1000 WHERE ordinal >= {FIRST_ORDINAL} * 16"),
            format!(
                "INSERT INTO message (ordinal, id, shard, seq, event_id, work_item_id, tenant, destination, state, \
                 generation, attempt, due_at, eligible_at, bytes, created_at, finished_at) {numbers} \
                 SELECT {FIRST_ORDINAL} + n, {id}, 0, {FIRST_ORDINAL} + n, {id}, {id}, 'acme', 'sink', 4, 1, 1, 0, 0, 2, 0, {at} + n % 1000 \
                 FROM number WHERE n < {rows} ORDER BY n"
            ),
            format!("INSERT INTO message_counter VALUES (4, 0, 99, {rows})"),
            format!("INSERT INTO usage_counter VALUES ('acme', 98, {rows}, 2 * {rows}, 0, 0)"),
        ];
        let mut connection = self.connection();
        connection.begin();
        for statement in statements {
            connection.modify(Query::unchecked(&statement)).await.unwrap();
        }
        connection.commit().await.unwrap();
    }
}
