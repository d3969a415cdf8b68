-- The schema for MySQL, MariaDB and TiDB. ../sqlite/0001_schema.sql documents the tables.
--
-- Databases record the checksum of this file, so nothing in it may change, not even a comment.
--
-- - A statement ends with a semicolon at the end of a line. Statements are applied and recorded one at a time.
-- - A partial index is emulated with a generated column that is NULL for excluded rows.
-- - Columns that are updated for every event are not TEXT or BLOB, for which MariaDB creates an on-disk temporary
--   table in each batched update. The host truncates their values to the declared lengths.
-- - Arbitrary text that is compared or sorted is VARBINARY or BLOB. `utf8mb4_bin` pads the shorter operand with spaces,
--   and the servers have no NO PAD collation in common. Names cannot contain spaces or control characters.
-- - Nothing relies on CHECK constraints, which TiDB ignores by default.
-- - Only TiDB reads the comments that start with `T!`. They scatter the rows of tables with a rising primary key over
--   16 regions, where they would otherwise all be written to the last one.

CREATE TABLE tenant (
    name            VARCHAR(63) NOT NULL PRIMARY KEY,
    created_at      BIGINT NOT NULL,
    deleted_at      BIGINT,
    erased_events   BIGINT NOT NULL DEFAULT 0,
    erased_messages BIGINT NOT NULL DEFAULT 0
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE pack (
    name              VARCHAR(63) NOT NULL PRIMARY KEY,
    active_generation BIGINT NOT NULL,
    moves_runs        BIGINT NOT NULL DEFAULT 0,
    last_generation   BIGINT NOT NULL DEFAULT 0,
    removed_at        BIGINT
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE generation (
    pack             VARCHAR(63) NOT NULL,
    number           BIGINT NOT NULL,
    digest           BINARY(32) NOT NULL,
    installed_at     BIGINT NOT NULL,
    manifest         MEDIUMTEXT NOT NULL,
    entry_points     MEDIUMTEXT NOT NULL,
    component_digest BINARY(32) NOT NULL,
    component_bytes  BIGINT NOT NULL,
    activated_at     BIGINT,
    used_at          BIGINT NOT NULL DEFAULT 0,
    closed_at        BIGINT,
    PRIMARY KEY (pack, number),
    UNIQUE KEY generation_digest (pack, digest)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE startup_file (
    pack   VARCHAR(63) NOT NULL,
    digest BINARY(32) NOT NULL,
    number BIGINT NOT NULL,
    PRIMARY KEY (pack, digest)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE component_chunk (
    digest    BINARY(32) NOT NULL,
    position  BIGINT NOT NULL,
    stored_at BIGINT NOT NULL,
    bytes     LONGBLOB NOT NULL,
    PRIMARY KEY (digest, position)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE sequence (
    name VARCHAR(63) NOT NULL PRIMARY KEY,
    last BIGINT NOT NULL
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

INSERT INTO sequence (name, last) VALUES ('receipt', 0), ('event', 0), ('lane', 0), ('message', 0), ('replay', 0);

CREATE TABLE mark (
    name  VARCHAR(63) NOT NULL PRIMARY KEY,
    value BIGINT NOT NULL
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

INSERT INTO mark (name, value)
VALUES ('coverage', 0), ('gates', 0), ('incident_report', 0), ('parked', 0), ('resources', 0), ('rewinds', 0),
    ('request_ms', 30000);

CREATE TABLE receipt (
    ordinal       BIGINT NOT NULL PRIMARY KEY /*T![clustered_index] NONCLUSTERED */,
    id            BINARY(16) NOT NULL,
    pack          VARCHAR(63) NOT NULL,
    generation    BIGINT NOT NULL,
    received_at   BIGINT NOT NULL,
    in_route_lane BIGINT NOT NULL DEFAULT 0,
    traceparent   VARCHAR(55),
    content_type  TEXT NOT NULL,
    headers       MEDIUMBLOB NOT NULL
) ENGINE = InnoDB COLLATE = utf8mb4_bin /*T! SHARD_ROW_ID_BITS = 4 PRE_SPLIT_REGIONS = 4 */;

CREATE TABLE event (
    ordinal        BIGINT NOT NULL PRIMARY KEY /*T![clustered_index] NONCLUSTERED */,
    id             BINARY(16) NOT NULL,
    receipt        BIGINT NOT NULL,
    tenant         VARCHAR(63) NOT NULL,
    pack_name      VARCHAR(63) NOT NULL DEFAULT '',
    route          VARCHAR(63) NOT NULL,
    dedup_key      VARBINARY(512) NOT NULL,
    source_key     VARBINARY(512),
    event_type     VARBINARY(128),
    anomalies      BIGINT NOT NULL DEFAULT 0,
    replayed_at    BIGINT,
    payload_digest BINARY(32) NOT NULL,
    identity_hash  BINARY(32) NOT NULL,
    chain_route    VARCHAR(63),
    body_bytes     BIGINT NOT NULL,
    header_bytes   BIGINT NOT NULL DEFAULT 0,
    UNIQUE KEY event_id (id),
    UNIQUE KEY event_webhook (dedup_key, tenant, route),
    KEY event_by_receipt (receipt),
    KEY event_by_tenant (tenant, id),
    KEY event_by_pack (pack_name, id),
    KEY event_by_route (route, id),
    KEY event_by_source (source_key, id),
    KEY event_by_type (event_type, id)
) ENGINE = InnoDB COLLATE = utf8mb4_bin /*T! SHARD_ROW_ID_BITS = 4 PRE_SPLIT_REGIONS = 4 */;

CREATE TABLE event_duplicate (
    ordinal     BIGINT NOT NULL,
    fingerprint BINARY(32) NOT NULL,
    part        BIGINT NOT NULL,
    count       BIGINT NOT NULL,
    received_at BIGINT NOT NULL,
    event_type  VARBINARY(128),
    body_bytes  BIGINT NOT NULL,
    codec       BIGINT,
    bytes       LONGBLOB,
    PRIMARY KEY (ordinal, fingerprint, part)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE erased_event (
    key_hash     BINARY(32) NOT NULL,
    payload_hash BINARY(32) NOT NULL,
    source_hash  BINARY(32) NOT NULL,
    id           BINARY(16) NOT NULL,
    receipt_id   BINARY(16) NOT NULL,
    tenant       VARCHAR(63) NOT NULL,
    pack         VARCHAR(63) NOT NULL,
    generation   BIGINT NOT NULL,
    parent_id    BINARY(16),
    erased_at    BIGINT NOT NULL,
    PRIMARY KEY (key_hash),
    KEY erased_event_id (id),
    KEY erased_event_tenant (tenant),
    KEY erased_event_age (erased_at)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE erasure (
    chain_id BINARY(16) NOT NULL,
    tenant   VARCHAR(63) NOT NULL,
    ancestry VARBINARY(2048),
    PRIMARY KEY (chain_id)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE event_body (
    id    BIGINT NOT NULL PRIMARY KEY /*T![clustered_index] NONCLUSTERED */,
    codec BIGINT NOT NULL,
    bytes LONGBLOB NOT NULL
) ENGINE = InnoDB COLLATE = utf8mb4_bin /*T! SHARD_ROW_ID_BITS = 4 PRE_SPLIT_REGIONS = 4 */;

CREATE TABLE parked_event (
    ordinal      BIGINT NOT NULL PRIMARY KEY,
    app          VARCHAR(63) NOT NULL,
    account      VARBINARY(512) NOT NULL,
    route        VARCHAR(63) NOT NULL,
    tenant       VARCHAR(63) NOT NULL,
    fingerprint  BINARY(32) NOT NULL,
    received_at  BIGINT NOT NULL,
    dedup_key    VARBINARY(512) NOT NULL,
    anomalies    BIGINT NOT NULL,
    body_bytes   BIGINT NOT NULL,
    stored_bytes BIGINT NOT NULL,
    content_type TEXT NOT NULL,
    headers      MEDIUMBLOB NOT NULL,
    UNIQUE KEY parked_fingerprint (fingerprint),
    KEY parked_by_account (app, account, route, ordinal),
    KEY parked_by_tenant (tenant, received_at)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE parked_body (
    id    BIGINT NOT NULL PRIMARY KEY,
    codec BIGINT NOT NULL,
    bytes LONGBLOB NOT NULL
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE parked_account (
    app          VARCHAR(63) NOT NULL,
    account      VARBINARY(512) NOT NULL,
    route        VARCHAR(63) NOT NULL,
    id           BIGINT NOT NULL,
    event_count  BIGINT NOT NULL,
    stored_bytes BIGINT NOT NULL,
    last_at      BIGINT NOT NULL,
    PRIMARY KEY (app, account, route),
    KEY parked_account_id (id)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE parked_app (
    app          VARCHAR(63) NOT NULL PRIMARY KEY,
    event_count  BIGINT NOT NULL,
    stored_bytes BIGINT NOT NULL
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE used_signature (
    digest  BINARY(32) NOT NULL PRIMARY KEY,
    account BINARY(32) NOT NULL,
    used_at BIGINT NOT NULL,
    KEY used_signature_age (used_at)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE lane (
    id           BIGINT NOT NULL PRIMARY KEY,
    tenant       VARCHAR(63) NOT NULL,
    pack         VARCHAR(63) NOT NULL,
    kind         BIGINT NOT NULL,
    `key`        VARBINARY(576) NOT NULL,
    head         BIGINT,
    last_ordinal BIGINT NOT NULL,
    UNIQUE KEY lane_key (tenant, pack, kind, `key`)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE work_item (
    ordinal               BIGINT NOT NULL PRIMARY KEY /*T![clustered_index] NONCLUSTERED */,
    id                    BINARY(16) NOT NULL,
    event_id              BINARY(16) NOT NULL,
    work_type             BIGINT NOT NULL,
    tenant                VARCHAR(63) NOT NULL,
    pack                  VARCHAR(63) NOT NULL,
    generation            BIGINT NOT NULL,
    state                 BIGINT NOT NULL,
    queue_class           BIGINT NOT NULL DEFAULT 1,
    sort_key              BIGINT NOT NULL,
    source_lane_id        BIGINT,
    route_lane_id         BIGINT,
    lane_ordinal          BIGINT NOT NULL,
    blockers              BIGINT NOT NULL DEFAULT 0,
    run_after             BIGINT NOT NULL,
    lease_token           BINARY(16),
    epoch                 BIGINT NOT NULL DEFAULT 0,
    attempt               BIGINT NOT NULL DEFAULT 0,
    failures              BIGINT NOT NULL DEFAULT 0,
    crashes               BIGINT NOT NULL DEFAULT 0,
    origin                BIGINT NOT NULL DEFAULT 0,
    seed_key              BIGINT NOT NULL DEFAULT 1,
    created_at            BIGINT NOT NULL,
    began_at              BIGINT,
    finished_at           BIGINT,
    conclusion            BIGINT NOT NULL DEFAULT 0,
    mirror                BIGINT NOT NULL DEFAULT 0,
    note                  VARCHAR(2048),
    failure_class         VARCHAR(63),
    failure_message       VARCHAR(2048),
    output_digest         BINARY(32),
    guest_usage           BINARY(32),
    replayed_at           BIGINT,
    replay_of             BINARY(16),
    replay_event          BIGINT,
    coalesces             VARCHAR(63),
    projection_key        VARBINARY(512),
    projection_active_key VARBINARY(512),
    action                BIGINT,
    journal_bytes         BIGINT NOT NULL DEFAULT 0,
    journal_pruned        BIGINT NOT NULL DEFAULT 0,
    input_bytes           BIGINT NOT NULL DEFAULT 0,
    woken                 BIGINT NOT NULL DEFAULT 0,
    wake_at               BIGINT,
    cancellation          BIGINT NOT NULL DEFAULT 0,
    has_timers            BIGINT NOT NULL DEFAULT 0,
    allows_repeats        BIGINT NOT NULL DEFAULT 0,
    same_writes_below     BIGINT NOT NULL DEFAULT 0,
    inherited_steps       BIGINT NOT NULL DEFAULT 0,
    uncopied_step         BIGINT,
    response_step         BIGINT,
    parent_id             BINARY(16),
    parent_step           BIGINT,
    lineage               BLOB,
    ancestry              VARBINARY(2048),
    shielded_depth        BIGINT NOT NULL DEFAULT 0,
    blob_group_id         BINARY(16),
    family_size           BIGINT NOT NULL DEFAULT 0,
    live_descendants      BIGINT NOT NULL DEFAULT 0,
    chain_id              BINARY(16),
    is_continued          BIGINT NOT NULL DEFAULT 0,
    tags                  VARBINARY(2064),
    result                LONGBLOB,
    ready_tenant          VARCHAR(63) AS (CASE WHEN state = 1 THEN tenant ELSE '' END) STORED,
    waiting_source        BIGINT AS (CASE WHEN state = 0 THEN source_lane_id END) VIRTUAL,
    waiting_route         BIGINT AS (CASE WHEN state = 0 THEN route_lane_id END) VIRTUAL,
    handoff_action        BIGINT AS (CASE WHEN replay_of IS NULL THEN action END) VIRTUAL,
    live_ancestry         VARBINARY(2048) AS (CASE WHEN state < 4 THEN ancestry END) VIRTUAL,
    status_key            BIGINT AS (
        CASE WHEN replayed_at IS NOT NULL THEN 6 WHEN state = 5 THEN 5
        WHEN state = 2 AND cancellation = 0 AND sort_key < 250000000000000 THEN 3
        WHEN work_type <> 1 OR conclusion = 3 THEN NULL WHEN state = 4 THEN 7 + conclusion
        WHEN cancellation <> 0 THEN 4 WHEN state = 3 THEN 1 WHEN state = -1 THEN 2 ELSE 0 END
    ) VIRTUAL,
    journal_key           BIGINT AS (
        CASE WHEN state = 4 AND conclusion = 0 AND journal_bytes > 0 AND journal_pruned = 0 AND replayed_at IS NULL
        THEN finished_at END
    ) VIRTUAL,
    active_projection     BIGINT AS (CASE WHEN projection_active_key IS NOT NULL THEN source_lane_id END) VIRTUAL,
    retention_key         BIGINT AS (
        CASE WHEN ordinal < 0 THEN NULL WHEN state = 4 OR (state = 5 AND replayed_at IS NOT NULL) THEN finished_at
        WHEN state = 5 THEN -finished_at END
    ) VIRTUAL,
    UNIQUE KEY work_item_id (id),
    KEY work_item_claim (pack, work_type, generation, state, queue_class, ready_tenant, sort_key, run_after, created_at, id),
    KEY work_item_waiting_source (waiting_source, lane_ordinal),
    KEY work_item_waiting_route (waiting_route, lane_ordinal),
    UNIQUE KEY work_item_child (replay_of),
    UNIQUE KEY work_item_active_projection (active_projection),
    UNIQUE KEY work_item_action (handoff_action),
    KEY work_item_replays (replay_event),
    KEY work_item_blob_group (blob_group_id),
    KEY work_item_descendants (live_ancestry, cancellation, shielded_depth),
    KEY work_item_wake (wake_at),
    KEY work_item_chain (chain_id, is_continued),
    KEY work_item_retention (retention_key),
    KEY work_item_journal (journal_key, ordinal),
    KEY work_item_status (status_key, event_id),
    KEY work_item_failure (failure_class, event_id),
    KEY work_item_parent (parent_id, event_id),
    KEY work_item_ancestry (ancestry)
) ENGINE = InnoDB COLLATE = utf8mb4_bin /*T! SHARD_ROW_ID_BITS = 4 PRE_SPLIT_REGIONS = 4 */;

CREATE TABLE run_tag (
    tag          VARBINARY(128) NOT NULL,
    event_id     BINARY(16) NOT NULL,
    work_item_id BINARY(16) NOT NULL,
    PRIMARY KEY (work_item_id, tag),
    KEY run_tag_event (tag, event_id)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE work_item_read (
    ordinal BIGINT NOT NULL PRIMARY KEY /*T![clustered_index] NONCLUSTERED */,
    total   BIGINT NOT NULL,
    bytes   BIGINT NOT NULL,
    records LONGBLOB NOT NULL
) ENGINE = InnoDB COLLATE = utf8mb4_bin /*T! SHARD_ROW_ID_BITS = 4 PRE_SPLIT_REGIONS = 4 */;

CREATE TABLE step (
    work_item_id     BINARY(16) NOT NULL,
    number           BIGINT NOT NULL,
    started_after    BIGINT NOT NULL,
    completion       BIGINT,
    received_at      BIGINT,
    elapsed_ms       BIGINT,
    digest           BINARY(32) NOT NULL,
    message_id       BINARY(16) NOT NULL,
    idempotency_key  BINARY(16) NOT NULL,
    retries          BIGINT NOT NULL,
    inherited        BIGINT NOT NULL,
    kind             BIGINT NOT NULL,
    is_write         BIGINT NOT NULL,
    is_shielded      BIGINT NOT NULL,
    is_aborted       BIGINT NOT NULL DEFAULT 0,
    started_at       BIGINT NOT NULL,
    target           VARCHAR(63) NOT NULL,
    method           TEXT,
    path             TEXT,
    delay_ms         BIGINT,
    due_at           BIGINT,
    answer_status    BIGINT,
    signal_id        BINARY(16),
    report_uncertain BIGINT NOT NULL,
    request_options  MEDIUMTEXT,
    is_direct        BIGINT NOT NULL,
    changed_epoch    BIGINT,
    shard            BIGINT,
    expire_at        BIGINT,
    response_max     BIGINT,
    blob_max         BIGINT,
    call_options     MEDIUMTEXT,
    traceparent      TEXT,
    finished_at      BIGINT,
    sent_at          BIGINT,
    outcome_bytes    BIGINT NOT NULL,
    error_kind       VARCHAR(63),
    error            TEXT,
    status           BIGINT,
    blob_id          BINARY(16),
    blob_bytes       BIGINT,
    redirected_to    MEDIUMTEXT,
    content_type     TEXT NOT NULL,
    request_headers  LONGBLOB NOT NULL,
    request_body     LONGBLOB NOT NULL,
    response_headers LONGBLOB,
    response_body    LONGBLOB,
    PRIMARY KEY (work_item_id, number) /*T![clustered_index] NONCLUSTERED */,
    KEY step_changes (work_item_id, changed_epoch),
    KEY step_attempt (shard, message_id)
) ENGINE = InnoDB COLLATE = utf8mb4_bin /*T! SHARD_ROW_ID_BITS = 4 PRE_SPLIT_REGIONS = 4 */;

CREATE TABLE stored_blob (
    id              BINARY(16) NOT NULL PRIMARY KEY,
    tenant          VARCHAR(63) NOT NULL,
    pack            VARCHAR(63) NOT NULL,
    blob_group_id   BINARY(16) NOT NULL,
    work_item_id    BINARY(16) NOT NULL,
    step            BIGINT NOT NULL,
    message_id      BINARY(16) NOT NULL,
    failed_attempts BIGINT NOT NULL,
    state           BIGINT NOT NULL,
    bytes           BIGINT NOT NULL,
    upload_id       TEXT,
    KEY stored_blob_message (message_id),
    KEY stored_blob_tenant (tenant, state),
    KEY stored_blob_discarded (state, id),
    KEY stored_blob_run (work_item_id)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE blob_reference (
    holder_id BINARY(16) NOT NULL,
    blob_id   BINARY(16) NOT NULL,
    PRIMARY KEY (holder_id, blob_id),
    KEY blob_reference_blob (blob_id)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE deleted_journal (
    work_item_id BINARY(16) NOT NULL,
    kept_step    BIGINT NOT NULL DEFAULT -1,
    PRIMARY KEY (work_item_id)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE flow_input (
    work_item_id BINARY(16) NOT NULL,
    started_at   BIGINT NOT NULL,
    settings     LONGBLOB,
    deferrals    MEDIUMTEXT,
    start_times  MEDIUMTEXT,
    document     LONGBLOB,
    PRIMARY KEY (work_item_id) /*T![clustered_index] NONCLUSTERED */
) ENGINE = InnoDB COLLATE = utf8mb4_bin /*T! SHARD_ROW_ID_BITS = 4 PRE_SPLIT_REGIONS = 4 */;

CREATE TABLE run_log (
    work_item_id BINARY(16) NOT NULL,
    segment      BIGINT NOT NULL,
    logged_at    BIGINT NOT NULL,
    bytes        BIGINT NOT NULL,
    entries      BLOB NOT NULL,
    PRIMARY KEY (work_item_id, segment) /*T![clustered_index] NONCLUSTERED */
) ENGINE = InnoDB COLLATE = utf8mb4_bin /*T! SHARD_ROW_ID_BITS = 4 PRE_SPLIT_REGIONS = 4 */;

CREATE TABLE pack_record (
    tenant        VARCHAR(63) NOT NULL,
    pack          VARCHAR(63) NOT NULL,
    kind          BIGINT NOT NULL,
    record_key    VARBINARY(512) NOT NULL,
    version       BIGINT NOT NULL,
    updated_at    BIGINT NOT NULL,
    expire_at     BIGINT,
    change_number BIGINT,
    first_number  BIGINT,
    seen_round    BIGINT,
    digest        BINARY(32),
    document      LONGBLOB NOT NULL,
    PRIMARY KEY (tenant, pack, kind, record_key),
    KEY pack_record_expiry (expire_at),
    KEY pack_record_feed (tenant, pack, change_number)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE record_feed (
    tenant        VARCHAR(63) NOT NULL,
    pack          VARCHAR(63) NOT NULL,
    created_at    BIGINT NOT NULL,
    last_number   BIGINT NOT NULL,
    pruned_number BIGINT NOT NULL,
    last_round    BIGINT NOT NULL,
    PRIMARY KEY (tenant, pack)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE timer (
    id         BINARY(32) NOT NULL,
    message_id BINARY(16) NOT NULL,
    PRIMARY KEY (id),
    KEY timer_message (message_id)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE signal_event (
    event_id    BINARY(16) NOT NULL,
    ordinal     BIGINT NOT NULL,
    name        VARCHAR(63) NOT NULL,
    address     BINARY(32) NOT NULL,
    expire_at   BIGINT NOT NULL,
    is_consumed BIGINT NOT NULL,
    consumed_by BINARY(16),
    sent_by     BINARY(16),
    PRIMARY KEY (event_id),
    KEY signal_event_queue (address, is_consumed, expire_at, ordinal),
    KEY signal_event_state (is_consumed, event_id),
    KEY signal_event_receiver (consumed_by),
    KEY signal_event_sender (sent_by)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE signal_wait (
    work_item_id BINARY(16) NOT NULL,
    number       BIGINT NOT NULL,
    address      BINARY(32) NOT NULL,
    started_at   BIGINT NOT NULL,
    due_at       BIGINT NOT NULL,
    bytes_max    BIGINT NOT NULL,
    PRIMARY KEY (work_item_id, number),
    KEY signal_wait_queue (address, started_at, work_item_id, number)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE signal_lock (
    stripe BIGINT NOT NULL,
    uses   BIGINT NOT NULL,
    PRIMARY KEY (stripe)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE wind_down (
    work_item_id BINARY(16) NOT NULL,
    cause        BIGINT NOT NULL,
    next_step    BIGINT NOT NULL,
    end_step     BIGINT NOT NULL,
    has_skipped  BIGINT NOT NULL,
    due_at       BIGINT NOT NULL,
    PRIMARY KEY (work_item_id, cause, end_step),
    KEY wind_down_due (due_at)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE schedule_tick (
    tenant  VARCHAR(63) NOT NULL,
    pack    VARCHAR(63) NOT NULL,
    name    VARCHAR(63) NOT NULL,
    tick    BIGINT NOT NULL,
    cadence TEXT NOT NULL,
    PRIMARY KEY (tenant, pack, name)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE work_item_counter (
    pack       VARCHAR(63) NOT NULL,
    work_type  BIGINT NOT NULL,
    generation BIGINT NOT NULL,
    state      BIGINT NOT NULL,
    conclusion BIGINT NOT NULL DEFAULT 0,
    stripe     BIGINT NOT NULL,
    count      BIGINT NOT NULL,
    PRIMARY KEY (pack, work_type, generation, state, conclusion, stripe),
    KEY work_item_counter_state (state)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE claim_budget (
    pack   VARCHAR(63) NOT NULL PRIMARY KEY,
    claims BIGINT NOT NULL
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE message (
    ordinal             BIGINT NOT NULL PRIMARY KEY /*T![clustered_index] NONCLUSTERED */,
    id                  BINARY(16) NOT NULL,
    shard               BIGINT NOT NULL,
    seq                 BIGINT NOT NULL,
    lane_seq            BIGINT,
    event_id            BINARY(16),
    work_item_id        BINARY(16),
    event_type          VARBINARY(128),
    tenant              VARCHAR(63) NOT NULL,
    destination         VARCHAR(127) NOT NULL,
    ordering_key        VARBINARY(1024),
    state               BIGINT NOT NULL,
    generation          BIGINT NOT NULL,
    attempt             BIGINT NOT NULL,
    due_at              BIGINT NOT NULL,
    eligible_at         BIGINT NOT NULL,
    expire_at           BIGINT,
    bytes               BIGINT NOT NULL,
    created_at          BIGINT NOT NULL,
    admitted_at         BIGINT,
    finished_at         BIGINT,
    status              BIGINT,
    error               VARCHAR(2048),
    failed_attempts     BIGINT NOT NULL DEFAULT 0,
    logged_attempts     BIGINT NOT NULL DEFAULT 0,
    uncertain_attempts  BIGINT NOT NULL DEFAULT 0,
    success_duration_ms BIGINT,
    success_response    VARBINARY(1024),
    action              TEXT,
    action_pack         VARCHAR(63),
    action_generation   BIGINT,
    queue_class         BIGINT NOT NULL DEFAULT 1,
    head_start_ms       BIGINT NOT NULL DEFAULT 0,
    step                BIGINT,
    queued_at           BIGINT,
    failing_since       BIGINT,
    uncertain_since     BIGINT,
    open_action         BIGINT AS (CASE WHEN state < 4 THEN action_generation END) VIRTUAL,
    kind_key            BIGINT AS (
        CASE WHEN step IS NULL THEN 0 WHEN (step & 4) = 0 THEN 1 ELSE 2 END
    ) VIRTUAL,
    failure_key         BIGINT AS (
        CASE WHEN status >= 300 THEN status DIV 100 WHEN status IS NULL AND error IS NOT NULL THEN 0 END
    ) VIRTUAL,
    failing_event       BINARY(16) AS (
        CASE WHEN failing_since IS NOT NULL AND (step & 4) = 0 THEN event_id END
    ) VIRTUAL,
    open_seq            BIGINT AS (CASE WHEN state < 4 THEN seq END) VIRTUAL,
    retention_key       BIGINT AS (
        CASE WHEN state IN (4, 5, 6, 8) THEN finished_at WHEN state = 7 THEN -finished_at END
    ) VIRTUAL,
    UNIQUE KEY message_id (id),
    UNIQUE KEY message_seq (shard, seq),
    KEY message_open (shard, open_seq),
    KEY message_publishing (shard, state, id),
    KEY message_failing (failing_since),
    KEY message_uncertain (uncertain_since),
    KEY message_actions (action_pack, open_action),
    KEY message_retention (retention_key),
    KEY message_timers (action_pack, action_generation),
    KEY message_by_event (event_id, created_at, ordinal),
    KEY message_by_kind (kind_key, created_at, ordinal),
    KEY message_by_state (state, created_at, ordinal),
    KEY message_by_tenant (tenant, created_at, ordinal),
    KEY message_by_destination (destination, created_at, ordinal),
    KEY message_by_type (event_type, created_at, ordinal),
    KEY message_by_ordering (ordering_key, created_at, ordinal),
    KEY message_by_failure (failure_key, created_at, ordinal),
    KEY message_failing_event (failing_event, work_item_id)
) ENGINE = InnoDB COLLATE = utf8mb4_bin /*T! SHARD_ROW_ID_BITS = 4 PRE_SPLIT_REGIONS = 4 */;

CREATE TABLE message_attempt (
    ordinal     BIGINT NOT NULL,
    slot        BIGINT NOT NULL,
    number      BIGINT NOT NULL,
    started_at  BIGINT NOT NULL,
    duration_ms BIGINT,
    status      BIGINT,
    error       TEXT,
    response    BLOB,
    PRIMARY KEY (ordinal, slot)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE message_payload (
    ordinal         BIGINT NOT NULL PRIMARY KEY /*T![clustered_index] NONCLUSTERED */,
    idempotency_key BLOB NOT NULL,
    method          TEXT,
    path            TEXT,
    response_max    BIGINT,
    blob_max        BIGINT,
    request_options MEDIUMTEXT,
    traceparent     VARCHAR(55),
    content_type    TEXT NOT NULL,
    headers         MEDIUMBLOB NOT NULL,
    body_bytes      BIGINT NOT NULL,
    codec           BIGINT NOT NULL,
    body            LONGBLOB NOT NULL,
    KEY message_payload_key (idempotency_key(128))
) ENGINE = InnoDB COLLATE = utf8mb4_bin /*T! SHARD_ROW_ID_BITS = 4 PRE_SPLIT_REGIONS = 4 */;

CREATE TABLE message_body (
    id    BIGINT NOT NULL PRIMARY KEY /*T![clustered_index] NONCLUSTERED */,
    codec BIGINT NOT NULL,
    bytes LONGBLOB NOT NULL
) ENGINE = InnoDB COLLATE = utf8mb4_bin /*T! SHARD_ROW_ID_BITS = 4 PRE_SPLIT_REGIONS = 4 */;

CREATE TABLE message_key (
    ordinal     BIGINT NOT NULL PRIMARY KEY /*T![clustered_index] NONCLUSTERED */,
    id          BINARY(32) NOT NULL,
    number      BIGINT NOT NULL,
    fingerprint BINARY(32) NOT NULL,
    UNIQUE KEY message_key_id (id, number)
) ENGINE = InnoDB COLLATE = utf8mb4_bin /*T! SHARD_ROW_ID_BITS = 4 PRE_SPLIT_REGIONS = 4 */;

CREATE TABLE message_counter (
    state  BIGINT NOT NULL,
    kind   BIGINT NOT NULL DEFAULT 0,
    stripe BIGINT NOT NULL,
    count  BIGINT NOT NULL,
    PRIMARY KEY (state, kind, stripe)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE usage_counter (
    tenant       VARCHAR(63) NOT NULL,
    stripe       BIGINT NOT NULL,
    stored_rows  BIGINT NOT NULL,
    stored_bytes BIGINT NOT NULL,
    backlog      BIGINT NOT NULL,
    blob_bytes   BIGINT NOT NULL,
    PRIMARY KEY (tenant, stripe)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE work_hold (
    tenant    VARCHAR(63) NOT NULL,
    pack      VARCHAR(63) NOT NULL,
    origin    BIGINT NOT NULL,
    claims    BIGINT NOT NULL,
    PRIMARY KEY (tenant, pack, origin)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE shard (
    id          BIGINT NOT NULL PRIMARY KEY,
    last_seq    BIGINT NOT NULL,
    owner       BINARY(16),
    epoch       BIGINT NOT NULL,
    lease_until BIGINT NOT NULL
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

-- Ids must increase across all sessions, which on TiDB requires AUTO_ID_CACHE = 1.
CREATE TABLE message_outbox (
    id         BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY,
    shard      BIGINT NOT NULL,
    ordinal    BIGINT NOT NULL,
    generation BIGINT NOT NULL,
    KEY message_outbox_shard (shard, id, ordinal, generation)
) ENGINE = InnoDB COLLATE = utf8mb4_bin /*T![auto_id_cache] AUTO_ID_CACHE = 1 */;

CREATE TABLE shard_layout (
    id         BIGINT NOT NULL PRIMARY KEY,
    shards     BIGINT NOT NULL,
    resizing   BIGINT NOT NULL,
    moved_from BINARY(16),
    mover      BIGINT
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE service_window (
    shard               BIGINT NOT NULL,
    started_at          BIGINT NOT NULL,
    ended_at            BIGINT NOT NULL,
    claims              BIGINT NOT NULL,
    gap_max_ms          BIGINT NOT NULL,
    discovery_max_ms    BIGINT NOT NULL,
    tenant              VARCHAR(63) NOT NULL,
    destination         VARCHAR(127) NOT NULL,
    lanes               BIGINT NOT NULL,
    tenants             BIGINT NOT NULL,
    messages_per_second BIGINT NOT NULL,
    message_kib         BIGINT NOT NULL,
    cores               BIGINT NOT NULL,
    PRIMARY KEY (shard, started_at),
    KEY service_window_by_tenant (tenant)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE traffic_history (
    step_seconds BIGINT NOT NULL,
    started_at   BIGINT NOT NULL,
    series       VARCHAR(63) NOT NULL,
    total        BIGINT NOT NULL,
    PRIMARY KEY (step_seconds, started_at, series)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE shard_trim (
    shard BIGINT NOT NULL PRIMARY KEY,
    seq   BIGINT NOT NULL
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE shard_checkpoint (
    shard      BIGINT NOT NULL,
    epoch      BIGINT NOT NULL,
    number     BIGINT NOT NULL,
    applied    BIGINT NOT NULL,
    bytes      BIGINT NOT NULL,
    digest     BINARY(32) NOT NULL,
    created_at BIGINT NOT NULL,
    PRIMARY KEY (shard, epoch, number)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE shard_withdrawal (
    shard      BIGINT NOT NULL,
    host       BINARY(16) NOT NULL,
    until_time BIGINT NOT NULL,
    reason     TEXT NOT NULL,
    PRIMARY KEY (shard, host)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE host (
    id            BINARY(16) NOT NULL PRIMARY KEY,
    live_until    BIGINT NOT NULL,
    clock_step_ms BIGINT NOT NULL DEFAULT 0,
    blocked_lanes TEXT
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE writer (
    id      BIGINT NOT NULL PRIMARY KEY,
    beat    BIGINT NOT NULL,
    seen_at BIGINT NOT NULL
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE commit_witness (
    writer BIGINT NOT NULL,
    slot   BIGINT NOT NULL,
    latest BIGINT NOT NULL,
    -- Number of commits that changed more than leases and heartbeats.
    change_count BIGINT NOT NULL DEFAULT 0,
    PRIMARY KEY (writer, slot)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE store_identity (
    id          BINARY(16) NOT NULL PRIMARY KEY,
    original_id BINARY(16)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

INSERT INTO store_identity (id) VALUES (UNHEX(REPLACE(UUID(), '-', '')));

CREATE TABLE resource (
    kind       VARCHAR(63) NOT NULL,
    tenant     VARCHAR(63) NOT NULL,
    name       VARCHAR(63) NOT NULL,
    document   MEDIUMTEXT NOT NULL,
    unique_key VARCHAR(64),
    id         BIGINT NOT NULL,
    version    BIGINT NOT NULL,
    removed    BIGINT NOT NULL,
    created_at BIGINT NOT NULL,
    changed_at BIGINT NOT NULL,
    PRIMARY KEY (kind, tenant, name),
    KEY resource_by_version (version),
    KEY resource_by_tenant (tenant),
    UNIQUE KEY resource_by_unique_key (unique_key)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE resource_purge (
    version     BIGINT NOT NULL PRIMARY KEY,
    resource_id BIGINT NOT NULL
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE rate_bucket (
    id         VARCHAR(191) NOT NULL PRIMARY KEY,
    debt       BIGINT NOT NULL,
    updated_at BIGINT NOT NULL
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE incident (
    tenant      VARCHAR(63) NOT NULL,
    kind        VARCHAR(63) NOT NULL,
    subject     VARCHAR(127) NOT NULL,
    count       BIGINT NOT NULL,
    since       BIGINT NOT NULL,
    example     TEXT,
    quiet_until BIGINT NOT NULL,
    PRIMARY KEY (tenant, kind, subject)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE destination_gate (
    destination VARCHAR(127) NOT NULL,
    tenant      VARCHAR(63) NOT NULL,
    gate        BIGINT NOT NULL,
    reason      TEXT,
    gone        BIGINT NOT NULL DEFAULT 0,
    changed_at  BIGINT NOT NULL,
    PRIMARY KEY (destination, tenant)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE lane_backoff (
    tenant      VARCHAR(63) NOT NULL,
    destination VARCHAR(127) NOT NULL,
    started_at  BIGINT NOT NULL,
    ends_at     BIGINT NOT NULL,
    PRIMARY KEY (tenant, destination)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE cutover (
    pack     VARCHAR(63) NOT NULL PRIMARY KEY,
    mode     VARCHAR(16) NOT NULL,
    lease_ms BIGINT NOT NULL
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE legacy_event (
    ordinal         BIGINT NOT NULL PRIMARY KEY,
    id              VARCHAR(36) NOT NULL,
    pack            VARCHAR(63) NOT NULL,
    tenant          VARCHAR(63) NOT NULL,
    route           VARCHAR(63) NOT NULL,
    dedup_key       VARCHAR(512) NOT NULL,
    source_key      VARBINARY(512),
    event_type      VARCHAR(128),
    received_at     BIGINT NOT NULL,
    status          VARCHAR(16) NOT NULL DEFAULT 'pending',
    attempts        BIGINT NOT NULL DEFAULT 0,
    retry_at        BIGINT NOT NULL DEFAULT 0,
    claimed_by      VARCHAR(255),
    claimed_at      BIGINT,
    error           MEDIUMTEXT,
    execution_owner VARCHAR(16) NOT NULL DEFAULT 'event',
    mirror          VARCHAR(16) NOT NULL,
    queue_class     BIGINT NOT NULL,
    in_route_lane   BIGINT NOT NULL,
    coalesces       VARCHAR(63),
    projection_lane VARBINARY(576),
    content_type    MEDIUMTEXT NOT NULL,
    headers         MEDIUMTEXT NOT NULL,
    body            LONGBLOB NOT NULL,
    KEY legacy_event_poll (pack, status, received_at, ordinal, mirror, execution_owner),
    KEY legacy_event_mirror (mirror, pack, received_at, ordinal),
    KEY legacy_event_source (source_key, status, received_at),
    CONSTRAINT legacy_event_status
        CHECK (status IN ('pending', 'processing', 'failed', 'processed', 'skipped', 'dead')),
    CONSTRAINT legacy_event_fence CHECK (execution_owner = 'event' OR status = 'skipped')
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE scheduler_lease (
    pack        VARCHAR(63) NOT NULL PRIMARY KEY,
    owner       BINARY(16) NOT NULL,
    fence       BIGINT NOT NULL,
    lease_until BIGINT NOT NULL
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE audit_entry (
    id         BINARY(16) NOT NULL PRIMARY KEY,
    created_at BIGINT NOT NULL,
    actor      VARBINARY(255) NOT NULL,
    address    VARCHAR(255) NOT NULL,
    operation  VARBINARY(255) NOT NULL,
    path       MEDIUMTEXT NOT NULL,
    tenant     VARCHAR(63),
    details    MEDIUMTEXT NOT NULL,
    status     BIGINT,
    charged_to BIGINT,
    bytes      BIGINT NOT NULL DEFAULT 0,
    KEY audit_by_tenant (tenant, id),
    KEY audit_by_actor (actor, id),
    KEY audit_by_operation (operation, id)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;
