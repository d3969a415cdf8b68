-- The schema for PostgreSQL. ../sqlite/0001_schema.sql documents the tables.
--
-- Databases record the checksum of this file, so nothing in it may change, not even a comment.
--
-- - Names and keys use the "C" collation: they sort bytewise, and their indexes survive upgrades of the C library.
-- - Tables whose updates change no indexed column have a low fillfactor, so that those updates are heap-only.
-- - Queue tables are vacuumed after 1% of their rows have changed (the default is 20%), always including the indexes,
--   because claims must step over dead index entries. They are not truncated, which takes an exclusive lock.

CREATE TABLE tenant (
    name            TEXT COLLATE "C" NOT NULL PRIMARY KEY,
    created_at      BIGINT NOT NULL,
    deleted_at      BIGINT,
    erased_events   BIGINT NOT NULL DEFAULT 0,
    erased_messages BIGINT NOT NULL DEFAULT 0
);

CREATE TABLE pack (
    name              TEXT COLLATE "C" NOT NULL PRIMARY KEY,
    active_generation BIGINT NOT NULL,
    moves_runs        BIGINT NOT NULL DEFAULT 0,
    last_generation   BIGINT NOT NULL DEFAULT 0,
    removed_at        BIGINT
);

CREATE TABLE generation (
    pack             TEXT COLLATE "C" NOT NULL,
    number           BIGINT NOT NULL,
    digest           BYTEA NOT NULL,
    installed_at     BIGINT NOT NULL,
    manifest         TEXT NOT NULL,
    entry_points     TEXT NOT NULL,
    component_digest BYTEA NOT NULL,
    component_bytes  BIGINT NOT NULL,
    activated_at     BIGINT,
    used_at          BIGINT NOT NULL DEFAULT 0,
    closed_at        BIGINT,
    PRIMARY KEY (pack, number),
    CONSTRAINT generation_digest UNIQUE (pack, digest)
);

CREATE TABLE startup_file (
    pack   TEXT COLLATE "C" NOT NULL,
    digest BYTEA NOT NULL,
    number BIGINT NOT NULL,
    PRIMARY KEY (pack, digest)
);

CREATE TABLE component_chunk (
    digest    BYTEA NOT NULL,
    position  BIGINT NOT NULL,
    stored_at BIGINT NOT NULL,
    bytes     BYTEA NOT NULL,
    PRIMARY KEY (digest, position)
);

CREATE TABLE sequence (
    name TEXT COLLATE "C" NOT NULL PRIMARY KEY,
    last BIGINT NOT NULL
) WITH (fillfactor = 20, vacuum_truncate = off);

INSERT INTO sequence (name, last) VALUES ('receipt', 0), ('event', 0), ('lane', 0), ('message', 0), ('replay', 0);

CREATE TABLE mark (
    name  TEXT COLLATE "C" NOT NULL PRIMARY KEY,
    value BIGINT NOT NULL
) WITH (fillfactor = 20, vacuum_truncate = off);

INSERT INTO mark (name, value)
VALUES ('coverage', 0), ('gates', 0), ('incident_report', 0), ('parked', 0), ('resources', 0), ('rewinds', 0),
    ('request_ms', 30000);

CREATE TABLE receipt (
    ordinal       BIGINT PRIMARY KEY,
    id            BYTEA NOT NULL,
    pack          TEXT COLLATE "C" NOT NULL,
    generation    BIGINT NOT NULL,
    received_at   BIGINT NOT NULL,
    in_route_lane BIGINT NOT NULL DEFAULT 0,
    traceparent   TEXT,
    content_type  TEXT NOT NULL,
    headers       BYTEA NOT NULL
);

CREATE TABLE event (
    ordinal        BIGINT PRIMARY KEY,
    id             BYTEA NOT NULL,
    receipt        BIGINT NOT NULL,
    tenant         TEXT COLLATE "C" NOT NULL,
    pack_name      TEXT COLLATE "C" NOT NULL DEFAULT '',
    route          TEXT COLLATE "C" NOT NULL,
    dedup_key      TEXT COLLATE "C" NOT NULL,
    source_key     TEXT COLLATE "C",
    event_type     TEXT COLLATE "C",
    anomalies      BIGINT NOT NULL DEFAULT 0,
    replayed_at    BIGINT,
    payload_digest BYTEA NOT NULL,
    identity_hash  BYTEA NOT NULL,
    chain_route    TEXT COLLATE "C",
    body_bytes     BIGINT NOT NULL,
    header_bytes   BIGINT NOT NULL DEFAULT 0,
    CONSTRAINT event_id UNIQUE (id),
    CONSTRAINT event_webhook UNIQUE (dedup_key, tenant, route)
);

CREATE INDEX event_by_receipt ON event (receipt);
CREATE INDEX event_by_tenant ON event (tenant, id);
CREATE INDEX event_by_pack ON event (pack_name, id);
CREATE INDEX event_by_route ON event (route, id);
CREATE INDEX event_by_source ON event (source_key, id) WHERE source_key IS NOT NULL;
CREATE INDEX event_by_type ON event (event_type, id) WHERE event_type IS NOT NULL;

CREATE TABLE event_duplicate (
    ordinal     BIGINT NOT NULL,
    fingerprint BYTEA NOT NULL,
    part        BIGINT NOT NULL,
    count       BIGINT NOT NULL,
    received_at BIGINT NOT NULL,
    event_type  TEXT COLLATE "C",
    body_bytes  BIGINT NOT NULL,
    codec       BIGINT,
    bytes       BYTEA,
    PRIMARY KEY (ordinal, fingerprint, part)
);

CREATE TABLE erased_event (
    key_hash     BYTEA NOT NULL,
    payload_hash BYTEA NOT NULL,
    source_hash  BYTEA NOT NULL,
    id           BYTEA NOT NULL,
    receipt_id   BYTEA NOT NULL,
    tenant       TEXT COLLATE "C" NOT NULL,
    pack         TEXT COLLATE "C" NOT NULL,
    generation   BIGINT NOT NULL,
    parent_id    BYTEA,
    erased_at    BIGINT NOT NULL,
    PRIMARY KEY (key_hash)
);

CREATE INDEX erased_event_id ON erased_event (id);
CREATE INDEX erased_event_tenant ON erased_event (tenant);
CREATE INDEX erased_event_age ON erased_event (erased_at);

CREATE TABLE erasure (
    chain_id BYTEA NOT NULL,
    tenant   TEXT COLLATE "C" NOT NULL,
    ancestry BYTEA,
    PRIMARY KEY (chain_id)
);

CREATE TABLE event_body (
    id    BIGINT PRIMARY KEY,
    codec BIGINT NOT NULL,
    bytes BYTEA NOT NULL
) WITH (toast_tuple_target = 8160);

CREATE TABLE parked_event (
    ordinal      BIGINT PRIMARY KEY,
    app          TEXT COLLATE "C" NOT NULL,
    account      TEXT COLLATE "C" NOT NULL,
    route        TEXT COLLATE "C" NOT NULL,
    tenant       TEXT COLLATE "C" NOT NULL,
    fingerprint  BYTEA NOT NULL,
    received_at  BIGINT NOT NULL,
    dedup_key    TEXT COLLATE "C" NOT NULL,
    anomalies    BIGINT NOT NULL,
    body_bytes   BIGINT NOT NULL,
    stored_bytes BIGINT NOT NULL,
    content_type TEXT NOT NULL,
    headers      BYTEA NOT NULL,
    CONSTRAINT parked_fingerprint UNIQUE (fingerprint)
);

CREATE INDEX parked_by_account ON parked_event (app, account, route, ordinal);
CREATE INDEX parked_by_tenant ON parked_event (tenant, received_at);

CREATE TABLE parked_body (
    id    BIGINT PRIMARY KEY,
    codec BIGINT NOT NULL,
    bytes BYTEA NOT NULL
);

CREATE TABLE parked_account (
    app          TEXT COLLATE "C" NOT NULL,
    account      TEXT COLLATE "C" NOT NULL,
    route        TEXT COLLATE "C" NOT NULL,
    id           BIGINT NOT NULL,
    event_count  BIGINT NOT NULL,
    stored_bytes BIGINT NOT NULL,
    last_at      BIGINT NOT NULL,
    PRIMARY KEY (app, account, route)
);

CREATE INDEX parked_account_id ON parked_account (id);

CREATE TABLE parked_app (
    app          TEXT COLLATE "C" NOT NULL PRIMARY KEY,
    event_count  BIGINT NOT NULL,
    stored_bytes BIGINT NOT NULL
);

CREATE TABLE used_signature (
    digest  BYTEA NOT NULL PRIMARY KEY,
    account BYTEA NOT NULL,
    used_at BIGINT NOT NULL
);

CREATE INDEX used_signature_age ON used_signature (used_at);

CREATE TABLE lane (
    id           BIGINT PRIMARY KEY,
    tenant       TEXT COLLATE "C" NOT NULL,
    pack         TEXT COLLATE "C" NOT NULL,
    kind         BIGINT NOT NULL,
    key          TEXT COLLATE "C" NOT NULL,
    head         BIGINT,
    last_ordinal BIGINT NOT NULL,
    CONSTRAINT lane_key UNIQUE (tenant, pack, kind, key)
) WITH (fillfactor = 70, vacuum_truncate = off);

CREATE TABLE work_item (
    ordinal               BIGINT PRIMARY KEY,
    id                    BYTEA NOT NULL,
    event_id              BYTEA NOT NULL,
    work_type             BIGINT NOT NULL,
    tenant                TEXT COLLATE "C" NOT NULL,
    pack                  TEXT COLLATE "C" NOT NULL,
    generation            BIGINT NOT NULL,
    state                 BIGINT NOT NULL,
    queue_class           BIGINT NOT NULL DEFAULT 1,
    sort_key              BIGINT NOT NULL,
    source_lane_id        BIGINT,
    route_lane_id         BIGINT,
    lane_ordinal          BIGINT NOT NULL,
    blockers              BIGINT NOT NULL DEFAULT 0,
    run_after             BIGINT NOT NULL,
    lease_token           BYTEA,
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
    note                  TEXT,
    failure_class         TEXT COLLATE "C",
    failure_message       TEXT,
    output_digest         BYTEA,
    guest_usage           BYTEA,
    replayed_at           BIGINT,
    replay_of             BYTEA,
    replay_event          BIGINT,
    coalesces             TEXT COLLATE "C",
    projection_key        TEXT COLLATE "C",
    projection_active_key TEXT COLLATE "C",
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
    parent_id             BYTEA,
    parent_step           BIGINT,
    lineage               BYTEA,
    ancestry              BYTEA,
    shielded_depth        BIGINT NOT NULL DEFAULT 0,
    blob_group_id         BYTEA,
    family_size           BIGINT NOT NULL DEFAULT 0,
    live_descendants      BIGINT NOT NULL DEFAULT 0,
    chain_id              BYTEA,
    is_continued          BIGINT NOT NULL DEFAULT 0,
    tags                  BYTEA,
    result                BYTEA,
    ready_tenant          TEXT COLLATE "C" GENERATED ALWAYS AS (
        CASE WHEN state = 1 THEN tenant ELSE '' END
    ) STORED,
    waiting_source        BIGINT GENERATED ALWAYS AS (CASE WHEN state = 0 THEN source_lane_id END) STORED,
    waiting_route         BIGINT GENERATED ALWAYS AS (CASE WHEN state = 0 THEN route_lane_id END) STORED,
    handoff_action        BIGINT GENERATED ALWAYS AS (CASE WHEN replay_of IS NULL THEN action END) STORED,
    live_ancestry         BYTEA GENERATED ALWAYS AS (CASE WHEN state < 4 THEN ancestry END) STORED,
    status_key            BIGINT GENERATED ALWAYS AS (
        CASE WHEN replayed_at IS NOT NULL THEN 6 WHEN state = 5 THEN 5
        WHEN state = 2 AND cancellation = 0 AND sort_key < 250000000000000 THEN 3
        WHEN work_type <> 1 OR conclusion = 3 THEN NULL WHEN state = 4 THEN 7 + conclusion
        WHEN cancellation <> 0 THEN 4 WHEN state = 3 THEN 1 WHEN state = -1 THEN 2 ELSE 0 END
    ) STORED,
    journal_key           BIGINT GENERATED ALWAYS AS (
        CASE WHEN state = 4 AND conclusion = 0 AND journal_bytes > 0 AND journal_pruned = 0 AND replayed_at IS NULL
        THEN finished_at END
    ) STORED,
    retention_key         BIGINT GENERATED ALWAYS AS (
        CASE WHEN ordinal < 0 THEN NULL WHEN state = 4 OR (state = 5 AND replayed_at IS NOT NULL) THEN finished_at
        WHEN state = 5 THEN -finished_at END
    ) STORED,
    CONSTRAINT work_item_id UNIQUE (id)
) WITH (autovacuum_vacuum_scale_factor = 0.01, vacuum_index_cleanup = on, vacuum_truncate = off);

-- The condition on `pack` keeps lookups by key and state from scanning this index.
CREATE INDEX work_item_claim
ON work_item (pack, work_type, generation, state, queue_class, ready_tenant, sort_key, run_after, created_at, id)
WHERE state IN (1, 2, 3) AND pack IS NOT NULL;
CREATE INDEX work_item_suspended ON work_item (pack, work_type, generation, queue_class, ready_tenant, sort_key)
WHERE state = -1 AND pack IS NOT NULL;
CREATE INDEX work_item_waiting_source ON work_item (waiting_source, lane_ordinal) WHERE waiting_source IS NOT NULL;
CREATE INDEX work_item_waiting_route ON work_item (waiting_route, lane_ordinal)
WHERE waiting_route IS NOT NULL;
CREATE UNIQUE INDEX work_item_child ON work_item (replay_of) WHERE replay_of IS NOT NULL;
CREATE UNIQUE INDEX work_item_active_projection ON work_item (source_lane_id) WHERE projection_active_key IS NOT NULL;
CREATE UNIQUE INDEX work_item_action ON work_item (handoff_action) WHERE handoff_action IS NOT NULL;
CREATE INDEX work_item_replays ON work_item (replay_event) WHERE replay_event IS NOT NULL;
CREATE INDEX work_item_blob_group ON work_item (blob_group_id) WHERE blob_group_id IS NOT NULL;
CREATE INDEX work_item_descendants ON work_item (live_ancestry, cancellation, shielded_depth)
WHERE live_ancestry IS NOT NULL;
CREATE INDEX work_item_wake ON work_item (wake_at) WHERE wake_at IS NOT NULL;
CREATE INDEX work_item_chain ON work_item (chain_id, is_continued) WHERE chain_id IS NOT NULL;
CREATE INDEX work_item_retention ON work_item (retention_key, ordinal) WHERE retention_key IS NOT NULL;
CREATE INDEX work_item_journal ON work_item (journal_key, ordinal) WHERE journal_key IS NOT NULL;
CREATE INDEX work_item_status ON work_item (status_key, event_id) WHERE status_key IS NOT NULL;
CREATE INDEX work_item_failure ON work_item (failure_class, event_id) WHERE failure_class IS NOT NULL;
CREATE INDEX work_item_parent ON work_item (parent_id, event_id) WHERE parent_id IS NOT NULL;
CREATE INDEX work_item_ancestry ON work_item (ancestry) WHERE ancestry IS NOT NULL;

CREATE TABLE run_tag (
    tag          TEXT COLLATE "C" NOT NULL,
    event_id     BYTEA NOT NULL,
    work_item_id BYTEA NOT NULL,
    PRIMARY KEY (work_item_id, tag)
);

CREATE INDEX run_tag_event ON run_tag (tag, event_id);

CREATE TABLE work_item_read (
    ordinal BIGINT PRIMARY KEY,
    total   BIGINT NOT NULL,
    bytes   BIGINT NOT NULL,
    records BYTEA NOT NULL
);

CREATE TABLE step (
    work_item_id     BYTEA NOT NULL,
    number           BIGINT NOT NULL,
    started_after    BIGINT NOT NULL,
    completion       BIGINT,
    received_at      BIGINT,
    elapsed_ms       BIGINT,
    digest           BYTEA NOT NULL,
    message_id       BYTEA NOT NULL,
    idempotency_key  BYTEA NOT NULL,
    retries          BIGINT NOT NULL,
    inherited        BIGINT NOT NULL,
    kind             BIGINT NOT NULL,
    is_write         BIGINT NOT NULL,
    is_shielded      BIGINT NOT NULL,
    is_aborted       BIGINT NOT NULL DEFAULT 0,
    started_at       BIGINT NOT NULL,
    target           TEXT COLLATE "C" NOT NULL,
    method           TEXT,
    path             TEXT,
    delay_ms         BIGINT,
    due_at           BIGINT,
    answer_status    BIGINT,
    signal_id        BYTEA,
    report_uncertain BIGINT NOT NULL,
    request_options  TEXT,
    is_direct        BIGINT NOT NULL,
    changed_epoch    BIGINT,
    shard            BIGINT,
    expire_at        BIGINT,
    response_max     BIGINT,
    blob_max         BIGINT,
    call_options     TEXT,
    traceparent      TEXT,
    finished_at      BIGINT,
    sent_at          BIGINT,
    outcome_bytes    BIGINT NOT NULL,
    error_kind       TEXT COLLATE "C",
    error            TEXT,
    status           BIGINT,
    blob_id          BYTEA,
    blob_bytes       BIGINT,
    redirected_to    TEXT,
    content_type     TEXT NOT NULL,
    request_headers  BYTEA NOT NULL,
    request_body     BYTEA NOT NULL,
    response_headers BYTEA,
    response_body    BYTEA,
    PRIMARY KEY (work_item_id, number)
);

CREATE INDEX step_attempt ON step (shard, message_id) WHERE shard IS NOT NULL;
CREATE INDEX step_changes ON step (work_item_id, changed_epoch) WHERE changed_epoch IS NOT NULL;

CREATE TABLE stored_blob (
    id              BYTEA NOT NULL PRIMARY KEY,
    tenant          TEXT COLLATE "C" NOT NULL,
    pack            TEXT COLLATE "C" NOT NULL,
    blob_group_id   BYTEA NOT NULL,
    work_item_id    BYTEA NOT NULL,
    step            BIGINT NOT NULL,
    message_id      BYTEA NOT NULL,
    failed_attempts BIGINT NOT NULL,
    state           BIGINT NOT NULL,
    bytes           BIGINT NOT NULL,
    upload_id       TEXT
);

CREATE INDEX stored_blob_message ON stored_blob (message_id);
CREATE INDEX stored_blob_tenant ON stored_blob (tenant, state);
CREATE INDEX stored_blob_discarded ON stored_blob (state, id) WHERE state = 2;
CREATE INDEX stored_blob_run ON stored_blob (work_item_id);

CREATE TABLE blob_reference (
    holder_id BYTEA NOT NULL,
    blob_id   BYTEA NOT NULL,
    PRIMARY KEY (holder_id, blob_id)
);

CREATE INDEX blob_reference_blob ON blob_reference (blob_id);

CREATE TABLE deleted_journal (
    work_item_id BYTEA NOT NULL PRIMARY KEY,
    kept_step    BIGINT NOT NULL DEFAULT -1
);

CREATE TABLE flow_input (
    work_item_id BYTEA NOT NULL,
    started_at   BIGINT NOT NULL,
    settings     BYTEA,
    deferrals    TEXT,
    start_times  TEXT,
    document     BYTEA,
    PRIMARY KEY (work_item_id)
);

CREATE TABLE run_log (
    work_item_id BYTEA NOT NULL,
    segment      BIGINT NOT NULL,
    logged_at    BIGINT NOT NULL,
    bytes        BIGINT NOT NULL,
    entries      BYTEA NOT NULL,
    PRIMARY KEY (work_item_id, segment)
);

CREATE TABLE pack_record (
    tenant        TEXT COLLATE "C" NOT NULL,
    pack          TEXT COLLATE "C" NOT NULL,
    kind          BIGINT NOT NULL,
    record_key    TEXT COLLATE "C" NOT NULL,
    version       BIGINT NOT NULL,
    updated_at    BIGINT NOT NULL,
    expire_at     BIGINT,
    change_number BIGINT,
    first_number  BIGINT,
    seen_round    BIGINT,
    digest        BYTEA,
    document      BYTEA NOT NULL,
    PRIMARY KEY (tenant, pack, kind, record_key)
);

CREATE INDEX pack_record_expiry ON pack_record (expire_at) WHERE expire_at IS NOT NULL;
CREATE INDEX pack_record_feed ON pack_record (tenant, pack, change_number) WHERE change_number IS NOT NULL;

CREATE TABLE record_feed (
    tenant        TEXT COLLATE "C" NOT NULL,
    pack          TEXT COLLATE "C" NOT NULL,
    created_at    BIGINT NOT NULL,
    last_number   BIGINT NOT NULL,
    pruned_number BIGINT NOT NULL,
    last_round    BIGINT NOT NULL,
    PRIMARY KEY (tenant, pack)
);

CREATE TABLE timer (
    id         BYTEA NOT NULL,
    message_id BYTEA NOT NULL,
    PRIMARY KEY (id)
);

CREATE INDEX timer_message ON timer (message_id);

CREATE TABLE signal_event (
    event_id    BYTEA NOT NULL,
    ordinal     BIGINT NOT NULL,
    name        TEXT COLLATE "C" NOT NULL,
    address     BYTEA NOT NULL,
    expire_at   BIGINT NOT NULL,
    is_consumed BIGINT NOT NULL,
    consumed_by BYTEA,
    sent_by     BYTEA,
    PRIMARY KEY (event_id)
);

CREATE INDEX signal_event_queue ON signal_event (address, is_consumed, expire_at, ordinal);
CREATE INDEX signal_event_state ON signal_event (is_consumed, event_id);
CREATE INDEX signal_event_receiver ON signal_event (consumed_by) WHERE consumed_by IS NOT NULL;
CREATE INDEX signal_event_sender ON signal_event (sent_by) WHERE sent_by IS NOT NULL;

CREATE TABLE signal_wait (
    work_item_id BYTEA NOT NULL,
    number       BIGINT NOT NULL,
    address      BYTEA NOT NULL,
    started_at   BIGINT NOT NULL,
    due_at       BIGINT NOT NULL,
    bytes_max    BIGINT NOT NULL,
    PRIMARY KEY (work_item_id, number)
);

CREATE INDEX signal_wait_queue ON signal_wait (address, started_at, work_item_id, number);

CREATE TABLE signal_lock (
    stripe BIGINT NOT NULL,
    uses   BIGINT NOT NULL,
    PRIMARY KEY (stripe)
);

CREATE TABLE wind_down (
    work_item_id BYTEA NOT NULL,
    cause        BIGINT NOT NULL,
    next_step    BIGINT NOT NULL,
    end_step     BIGINT NOT NULL,
    has_skipped  BIGINT NOT NULL,
    due_at       BIGINT NOT NULL,
    PRIMARY KEY (work_item_id, cause, end_step)
);

CREATE INDEX wind_down_due ON wind_down (due_at);

CREATE TABLE schedule_tick (
    tenant  TEXT COLLATE "C" NOT NULL,
    pack    TEXT COLLATE "C" NOT NULL,
    name    TEXT COLLATE "C" NOT NULL,
    tick    BIGINT NOT NULL,
    cadence TEXT NOT NULL,
    PRIMARY KEY (tenant, pack, name)
);

CREATE TABLE work_item_counter (
    pack       TEXT COLLATE "C" NOT NULL,
    work_type  BIGINT NOT NULL,
    generation BIGINT NOT NULL,
    state      BIGINT NOT NULL,
    conclusion BIGINT NOT NULL DEFAULT 0,
    stripe     BIGINT NOT NULL,
    count      BIGINT NOT NULL,
    PRIMARY KEY (pack, work_type, generation, state, conclusion, stripe)
) WITH (fillfactor = 20, vacuum_truncate = off);

CREATE INDEX work_item_counter_state ON work_item_counter (state);

CREATE TABLE claim_budget (
    pack   TEXT COLLATE "C" NOT NULL PRIMARY KEY,
    claims BIGINT NOT NULL
);

CREATE TABLE message (
    ordinal             BIGINT PRIMARY KEY,
    id                  BYTEA NOT NULL,
    shard               BIGINT NOT NULL,
    seq                 BIGINT NOT NULL,
    lane_seq            BIGINT,
    event_id            BYTEA,
    work_item_id        BYTEA,
    event_type          TEXT COLLATE "C",
    tenant              TEXT COLLATE "C" NOT NULL,
    destination         TEXT COLLATE "C" NOT NULL,
    ordering_key        TEXT COLLATE "C",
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
    error               TEXT,
    failed_attempts     BIGINT NOT NULL DEFAULT 0,
    logged_attempts     BIGINT NOT NULL DEFAULT 0,
    uncertain_attempts  BIGINT NOT NULL DEFAULT 0,
    success_duration_ms BIGINT,
    success_response    BYTEA,
    action              TEXT,
    action_pack         TEXT COLLATE "C",
    action_generation   BIGINT,
    queue_class         BIGINT NOT NULL DEFAULT 1,
    head_start_ms       BIGINT NOT NULL DEFAULT 0,
    step                BIGINT,
    queued_at           BIGINT,
    failing_since       BIGINT,
    uncertain_since     BIGINT,
    open_action         BIGINT GENERATED ALWAYS AS (CASE WHEN state < 4 THEN action_generation END) STORED,
    kind_key            BIGINT GENERATED ALWAYS AS (
        CASE WHEN step IS NULL THEN 0 WHEN (step & 4) = 0 THEN 1 ELSE 2 END
    ) STORED,
    failure_key         BIGINT GENERATED ALWAYS AS (
        CASE WHEN status >= 300 THEN status / 100 WHEN status IS NULL AND error IS NOT NULL THEN 0 END
    ) STORED,
    failing_event       BYTEA GENERATED ALWAYS AS (
        CASE WHEN failing_since IS NOT NULL AND (step & 4) = 0 THEN event_id END
    ) STORED,
    retention_key       BIGINT GENERATED ALWAYS AS (
        CASE WHEN state IN (4, 5, 6, 8) THEN finished_at WHEN state = 7 THEN -finished_at END
    ) STORED,
    CONSTRAINT message_id UNIQUE (id),
    CONSTRAINT message_seq UNIQUE (shard, seq)
) WITH (autovacuum_vacuum_scale_factor = 0.01, vacuum_index_cleanup = on, vacuum_truncate = off);

CREATE INDEX message_open ON message (shard, seq) WHERE state < 4;
CREATE INDEX message_publishing ON message (shard, id) WHERE state = 1;
CREATE INDEX message_actions ON message (action_pack, open_action, ordinal) WHERE open_action IS NOT NULL;
CREATE INDEX message_failing ON message (failing_since) WHERE failing_since IS NOT NULL;
CREATE INDEX message_uncertain ON message (uncertain_since) WHERE uncertain_since IS NOT NULL;
CREATE INDEX message_retention ON message (retention_key, ordinal) WHERE retention_key IS NOT NULL;
CREATE INDEX message_timers ON message (action_pack, action_generation) WHERE action_pack IS NOT NULL;
CREATE INDEX message_by_event ON message (event_id, created_at, ordinal) WHERE event_id IS NOT NULL;
CREATE INDEX message_by_kind ON message (kind_key, created_at, ordinal);
CREATE INDEX message_by_state ON message (state, created_at, ordinal);
CREATE INDEX message_by_tenant ON message (tenant, created_at, ordinal);
CREATE INDEX message_by_destination ON message (destination, created_at, ordinal);
CREATE INDEX message_by_type ON message (event_type, created_at, ordinal) WHERE event_type IS NOT NULL;
CREATE INDEX message_by_ordering ON message (ordering_key, created_at, ordinal) WHERE ordering_key IS NOT NULL;
CREATE INDEX message_by_failure ON message (failure_key, created_at, ordinal) WHERE failure_key IS NOT NULL;
CREATE INDEX message_failing_event ON message (failing_event, work_item_id) WHERE failing_event IS NOT NULL;

CREATE TABLE message_attempt (
    ordinal     BIGINT NOT NULL,
    slot        BIGINT NOT NULL,
    number      BIGINT NOT NULL,
    started_at  BIGINT NOT NULL,
    duration_ms BIGINT,
    status      BIGINT,
    error       TEXT,
    response    BYTEA,
    PRIMARY KEY (ordinal, slot)
);

CREATE TABLE message_payload (
    ordinal         BIGINT PRIMARY KEY,
    idempotency_key TEXT COLLATE "C" NOT NULL,
    method          TEXT,
    path            TEXT,
    response_max    BIGINT,
    blob_max        BIGINT,
    request_options TEXT,
    traceparent     TEXT,
    content_type    TEXT NOT NULL,
    headers         BYTEA NOT NULL,
    body_bytes      BIGINT NOT NULL,
    codec           BIGINT NOT NULL,
    body            BYTEA NOT NULL
);

CREATE INDEX message_payload_key ON message_payload (idempotency_key);

CREATE TABLE message_body (
    id    BIGINT PRIMARY KEY,
    codec BIGINT NOT NULL,
    bytes BYTEA NOT NULL
) WITH (toast_tuple_target = 8160);

CREATE TABLE message_key (
    ordinal     BIGINT PRIMARY KEY,
    id          BYTEA NOT NULL,
    number      BIGINT NOT NULL,
    fingerprint BYTEA NOT NULL,
    CONSTRAINT message_key_id UNIQUE (id, number)
);

CREATE TABLE message_counter (
    state  BIGINT NOT NULL,
    kind   BIGINT NOT NULL DEFAULT 0,
    stripe BIGINT NOT NULL,
    count  BIGINT NOT NULL,
    PRIMARY KEY (state, kind, stripe)
) WITH (fillfactor = 20, vacuum_truncate = off);

CREATE TABLE usage_counter (
    tenant       TEXT COLLATE "C" NOT NULL,
    stripe       BIGINT NOT NULL,
    stored_rows  BIGINT NOT NULL,
    stored_bytes BIGINT NOT NULL,
    backlog      BIGINT NOT NULL,
    blob_bytes   BIGINT NOT NULL,
    PRIMARY KEY (tenant, stripe)
) WITH (fillfactor = 20, vacuum_truncate = off);

CREATE TABLE work_hold (
    tenant    TEXT COLLATE "C" NOT NULL,
    pack      TEXT COLLATE "C" NOT NULL,
    origin    BIGINT NOT NULL,
    claims    BIGINT NOT NULL,
    PRIMARY KEY (tenant, pack, origin)
);

CREATE TABLE shard (
    id          BIGINT PRIMARY KEY,
    last_seq    BIGINT NOT NULL,
    owner       BYTEA,
    epoch       BIGINT NOT NULL,
    lease_until BIGINT NOT NULL
) WITH (fillfactor = 20, vacuum_truncate = off);

-- Ids must increase across all sessions, so none may cache them.
CREATE TABLE message_outbox (
    id         BIGINT GENERATED ALWAYS AS IDENTITY (CACHE 1) PRIMARY KEY,
    shard      BIGINT NOT NULL,
    ordinal    BIGINT NOT NULL,
    generation BIGINT NOT NULL
) WITH (vacuum_truncate = off);

CREATE INDEX message_outbox_shard ON message_outbox (shard, id);

CREATE TABLE shard_layout (
    id         BIGINT NOT NULL PRIMARY KEY,
    shards     BIGINT NOT NULL,
    resizing   BIGINT NOT NULL,
    moved_from BYTEA,
    mover      BIGINT
);

CREATE TABLE service_window (
    shard               BIGINT NOT NULL,
    started_at          BIGINT NOT NULL,
    ended_at            BIGINT NOT NULL,
    claims              BIGINT NOT NULL,
    gap_max_ms          BIGINT NOT NULL,
    discovery_max_ms    BIGINT NOT NULL,
    tenant              TEXT COLLATE "C" NOT NULL,
    destination         TEXT COLLATE "C" NOT NULL,
    lanes               BIGINT NOT NULL,
    tenants             BIGINT NOT NULL,
    messages_per_second BIGINT NOT NULL,
    message_kib         BIGINT NOT NULL,
    cores               BIGINT NOT NULL,
    PRIMARY KEY (shard, started_at)
);

CREATE INDEX service_window_by_tenant ON service_window (tenant);

CREATE TABLE traffic_history (
    step_seconds BIGINT NOT NULL,
    started_at   BIGINT NOT NULL,
    series       TEXT COLLATE "C" NOT NULL,
    total        BIGINT NOT NULL,
    PRIMARY KEY (step_seconds, started_at, series)
);

CREATE TABLE shard_trim (
    shard BIGINT PRIMARY KEY,
    seq   BIGINT NOT NULL
);

CREATE TABLE shard_checkpoint (
    shard      BIGINT NOT NULL,
    epoch      BIGINT NOT NULL,
    number     BIGINT NOT NULL,
    applied    BIGINT NOT NULL,
    bytes      BIGINT NOT NULL,
    digest     BYTEA NOT NULL,
    created_at BIGINT NOT NULL,
    PRIMARY KEY (shard, epoch, number)
);

CREATE TABLE shard_withdrawal (
    shard      BIGINT NOT NULL,
    host       BYTEA NOT NULL,
    until_time BIGINT NOT NULL,
    reason     TEXT NOT NULL,
    PRIMARY KEY (shard, host)
);

CREATE TABLE host (
    id            BYTEA NOT NULL PRIMARY KEY,
    live_until    BIGINT NOT NULL,
    clock_step_ms BIGINT NOT NULL DEFAULT 0,
    blocked_lanes TEXT
) WITH (fillfactor = 20, vacuum_truncate = off);

CREATE TABLE writer (
    id      BIGINT NOT NULL PRIMARY KEY,
    beat    BIGINT NOT NULL,
    seen_at BIGINT NOT NULL
) WITH (fillfactor = 50, vacuum_truncate = off);

CREATE TABLE commit_witness (
    writer BIGINT NOT NULL,
    slot   BIGINT NOT NULL,
    latest BIGINT NOT NULL,
    -- Number of commits that changed more than leases and heartbeats.
    change_count BIGINT NOT NULL DEFAULT 0,
    PRIMARY KEY (writer, slot)
) WITH (fillfactor = 20, vacuum_truncate = off);

CREATE TABLE store_identity (
    id          BYTEA NOT NULL PRIMARY KEY,
    original_id BYTEA
);

INSERT INTO store_identity (id) VALUES (uuid_send(gen_random_uuid()));

CREATE TABLE resource (
    kind       TEXT COLLATE "C" NOT NULL,
    tenant     TEXT COLLATE "C" NOT NULL,
    name       TEXT COLLATE "C" NOT NULL,
    document   TEXT NOT NULL,
    unique_key TEXT COLLATE "C",
    id         BIGINT NOT NULL,
    version    BIGINT NOT NULL,
    removed    BIGINT NOT NULL,
    created_at BIGINT NOT NULL,
    changed_at BIGINT NOT NULL,
    PRIMARY KEY (kind, tenant, name)
);

CREATE INDEX resource_by_version ON resource (version);
CREATE INDEX resource_by_tenant ON resource (tenant);
CREATE UNIQUE INDEX resource_by_unique_key ON resource (unique_key);

CREATE TABLE resource_purge (
    version     BIGINT NOT NULL PRIMARY KEY,
    resource_id BIGINT NOT NULL
);

CREATE TABLE rate_bucket (
    id         TEXT COLLATE "C" NOT NULL PRIMARY KEY,
    debt       BIGINT NOT NULL,
    updated_at BIGINT NOT NULL
);

CREATE TABLE incident (
    tenant      TEXT COLLATE "C" NOT NULL,
    kind        TEXT COLLATE "C" NOT NULL,
    subject     TEXT COLLATE "C" NOT NULL,
    count       BIGINT NOT NULL,
    since       BIGINT NOT NULL,
    example     TEXT,
    quiet_until BIGINT NOT NULL,
    PRIMARY KEY (tenant, kind, subject)
);

CREATE TABLE destination_gate (
    destination TEXT COLLATE "C" NOT NULL,
    tenant      TEXT COLLATE "C" NOT NULL,
    gate        BIGINT NOT NULL,
    reason      TEXT,
    gone        BIGINT NOT NULL DEFAULT 0,
    changed_at  BIGINT NOT NULL,
    PRIMARY KEY (destination, tenant)
);

CREATE TABLE lane_backoff (
    tenant      TEXT COLLATE "C" NOT NULL,
    destination TEXT COLLATE "C" NOT NULL,
    started_at  BIGINT NOT NULL,
    ends_at     BIGINT NOT NULL,
    PRIMARY KEY (tenant, destination)
);

CREATE TABLE cutover (
    pack     TEXT COLLATE "C" NOT NULL PRIMARY KEY,
    mode     TEXT COLLATE "C" NOT NULL,
    lease_ms BIGINT NOT NULL
);

CREATE TABLE legacy_event (
    ordinal         BIGINT NOT NULL PRIMARY KEY,
    id              TEXT COLLATE "C" NOT NULL,
    pack            TEXT COLLATE "C" NOT NULL,
    tenant          TEXT COLLATE "C" NOT NULL,
    route           TEXT COLLATE "C" NOT NULL,
    dedup_key       TEXT COLLATE "C" NOT NULL,
    source_key      TEXT COLLATE "C",
    event_type      TEXT COLLATE "C",
    received_at     BIGINT NOT NULL,
    status          TEXT COLLATE "C" NOT NULL DEFAULT 'pending',
    attempts        BIGINT NOT NULL DEFAULT 0,
    retry_at        BIGINT NOT NULL DEFAULT 0,
    claimed_by      TEXT COLLATE "C",
    claimed_at      BIGINT,
    error           TEXT,
    execution_owner TEXT COLLATE "C" NOT NULL DEFAULT 'event',
    mirror          TEXT COLLATE "C" NOT NULL,
    queue_class     BIGINT NOT NULL,
    in_route_lane   BIGINT NOT NULL,
    coalesces       TEXT COLLATE "C",
    projection_lane TEXT COLLATE "C",
    content_type    TEXT NOT NULL,
    headers         TEXT NOT NULL,
    body            BYTEA NOT NULL,
    CONSTRAINT legacy_event_status
        CHECK (status IN ('pending', 'processing', 'failed', 'processed', 'skipped', 'dead')),
    CONSTRAINT legacy_event_fence CHECK (execution_owner = 'event' OR status = 'skipped')
);

CREATE INDEX legacy_event_poll ON legacy_event (pack, status, received_at, ordinal, mirror, execution_owner);
CREATE INDEX legacy_event_mirror ON legacy_event (mirror, pack, received_at, ordinal);
CREATE INDEX legacy_event_source ON legacy_event (source_key, status, received_at);

CREATE TABLE scheduler_lease (
    pack        TEXT COLLATE "C" NOT NULL PRIMARY KEY,
    owner       BYTEA NOT NULL,
    fence       BIGINT NOT NULL,
    lease_until BIGINT NOT NULL
);

CREATE TABLE audit_entry (
    id         BYTEA NOT NULL PRIMARY KEY,
    created_at BIGINT NOT NULL,
    actor      TEXT COLLATE "C" NOT NULL,
    address    TEXT NOT NULL,
    operation  TEXT COLLATE "C" NOT NULL,
    path       TEXT NOT NULL,
    tenant     TEXT COLLATE "C",
    details    TEXT NOT NULL,
    status     BIGINT,
    charged_to BIGINT,
    bytes      BIGINT NOT NULL DEFAULT 0
);

CREATE INDEX audit_by_tenant ON audit_entry (tenant, id) WHERE tenant IS NOT NULL;
CREATE INDEX audit_by_actor ON audit_entry (actor, id);
CREATE INDEX audit_by_operation ON audit_entry (operation, id);
