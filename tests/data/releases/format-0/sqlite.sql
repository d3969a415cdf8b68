-- The schema for SQLite. This file documents the tables for all engines.
--
-- Ids are 16 bytes, digests are 32 bytes and timestamps are Unix milliseconds. `ordinal` is the insertion order. There
-- are no foreign keys: the store keeps related rows consistent itself.
--
-- Databases record the checksum of this file, so nothing in it may change, not even a comment.

-- ASCII "Fbay". Identifies the file as a Forebay database.
PRAGMA application_id = 1180852601;

CREATE TABLE tenant (
    name            TEXT NOT NULL PRIMARY KEY,
    created_at      INTEGER NOT NULL,
    -- Set while the tenant is being erased. The counts are its progress.
    deleted_at      INTEGER,
    erased_events   INTEGER NOT NULL DEFAULT 0,
    erased_messages INTEGER NOT NULL DEFAULT 0
) STRICT, WITHOUT ROWID;

CREATE TABLE pack (
    name              TEXT NOT NULL PRIMARY KEY,
    -- 0 if no generation is active.
    active_generation INTEGER NOT NULL,
    -- 1 if runs that have not started move to the active generation.
    moves_runs        INTEGER NOT NULL DEFAULT 0,
    -- The highest number that a generation has had.
    last_generation   INTEGER NOT NULL DEFAULT 0,
    -- Set from the removal of the pack until it is installed or activated again.
    removed_at        INTEGER
) STRICT, WITHOUT ROWID;

-- An installed version of a pack. Its component is stored before this row.
CREATE TABLE generation (
    pack             TEXT NOT NULL,
    number           INTEGER NOT NULL,
    digest           BLOB NOT NULL,
    installed_at     INTEGER NOT NULL,
    manifest         TEXT NOT NULL,
    -- The `EntryPoints` of the manifest, as JSON.
    entry_points     TEXT NOT NULL,
    component_digest BLOB NOT NULL,
    component_bytes  INTEGER NOT NULL,
    -- Time of the last activation, or NULL if the generation was never active.
    activated_at     INTEGER,
    -- When it was last installed, deactivated or chosen as the target of a drain.
    used_at          INTEGER NOT NULL DEFAULT 0,
    -- Set while it takes no new work, which precedes its deletion.
    closed_at        INTEGER,
    PRIMARY KEY (pack, number),
    UNIQUE (pack, digest)
) STRICT;

-- The pack files that hosts have been started with. They are not installed again once their generations are deleted.
CREATE TABLE startup_file (
    pack   TEXT NOT NULL,
    digest BLOB NOT NULL,
    number INTEGER NOT NULL,
    PRIMARY KEY (pack, digest)
) STRICT, WITHOUT ROWID;

-- Components in chunks, keyed by the SHA-256 of the whole component.
CREATE TABLE component_chunk (
    digest    BLOB NOT NULL,
    position  INTEGER NOT NULL,
    stored_at INTEGER NOT NULL,
    bytes     BLOB NOT NULL,
    PRIMARY KEY (digest, position)
) STRICT;

-- The last ordinal of the most recent block reserved by any host. SQLite reserves no blocks, and only records here
-- the ordinals in use before a deletion.
CREATE TABLE sequence (
    name TEXT NOT NULL PRIMARY KEY,
    last INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

INSERT INTO sequence (name, last) VALUES ('receipt', 0), ('event', 0), ('lane', 0), ('message', 0), ('replay', 0);

-- Numbers that all hosts share. Each row is locked on its own.
-- - coverage: every Event below this ordinal is known to have a WorkItem. The check resumes here after a restart.
-- - gates: counts the changes to gates, so that hosts need not poll all of them.
-- - incident_report: the time at which any host last reported incidents.
-- - parked: the ordinal of the latest parked event. Every change to parked events locks it first.
-- - request_ms: the longest time that any host has allowed a webhook, from its first byte to its response.
-- - resources: the version of the latest change to a resource.
-- - rewinds: counts the times that the database is known to have gone back in time.
CREATE TABLE mark (
    name  TEXT NOT NULL PRIMARY KEY,
    value INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

INSERT INTO mark (name, value)
VALUES ('coverage', 0), ('gates', 0), ('incident_report', 0), ('parked', 0), ('resources', 0), ('rewinds', 0),
    ('request_ms', 30000);

-- Request metadata shared by all Events of one webhook.
CREATE TABLE receipt (
    ordinal       INTEGER PRIMARY KEY,
    id            BLOB NOT NULL,
    pack          TEXT NOT NULL,
    generation    INTEGER NOT NULL,
    received_at   INTEGER NOT NULL,
    -- Whether the Events are ordered in their route's route lane.
    in_route_lane INTEGER NOT NULL DEFAULT 0 CHECK (in_route_lane IN (0, 1)),
    -- The W3C trace context, if there is one.
    traceparent   TEXT,
    content_type  TEXT NOT NULL,
    headers       BLOB NOT NULL
) STRICT;

CREATE TABLE event (
    ordinal        INTEGER PRIMARY KEY,
    id             BLOB NOT NULL,
    receipt        INTEGER NOT NULL,
    tenant         TEXT NOT NULL,
    -- The receipt's pack, for searches.
    pack_name      TEXT NOT NULL DEFAULT '',
    route          TEXT NOT NULL,
    dedup_key      TEXT NOT NULL,
    source_key     TEXT,
    event_type     TEXT,
    anomalies      INTEGER NOT NULL DEFAULT 0,
    -- Only set by the legacy protocol. Read as a fence against replaying again.
    replayed_at    INTEGER,
    payload_digest BLOB NOT NULL,
    -- A digest of what makes it this Event, even if it is stored again. The seeds of its runs derive from it.
    identity_hash  BLOB NOT NULL,
    -- For a successor: the route, schedule or flow of its chain's first run, whose ordering applies.
    chain_route    TEXT,
    body_bytes     INTEGER NOT NULL,
    -- Size of the headers in the receipt.
    header_bytes   INTEGER NOT NULL DEFAULT 0,
    UNIQUE (id),
    UNIQUE (dedup_key, tenant, route)
) STRICT;

-- Used to delete a receipt together with its last Event.
CREATE INDEX event_by_receipt ON event (receipt);

-- For searches. An id starts with its time, so each lists the newest Events with a value first.
CREATE INDEX event_by_tenant ON event (tenant, id);
CREATE INDEX event_by_pack ON event (pack_name, id);
CREATE INDEX event_by_route ON event (route, id);
CREATE INDEX event_by_source ON event (source_key, id) WHERE source_key IS NOT NULL;
CREATE INDEX event_by_type ON event (event_type, id) WHERE event_type IS NOT NULL;

-- Duplicates of the Event `ordinal`, grouped by content. Exact duplicates have a fingerprint of zeros.
CREATE TABLE event_duplicate (
    ordinal     INTEGER NOT NULL,
    fingerprint BLOB NOT NULL,
    -- A large body continues in further rows, whose count is 0.
    part        INTEGER NOT NULL,
    count       INTEGER NOT NULL,
    received_at INTEGER NOT NULL,
    event_type  TEXT,
    body_bytes  INTEGER NOT NULL,
    -- As in event_body, or NULL if the body equals the Event's.
    codec       INTEGER,
    bytes       BLOB,
    PRIMARY KEY (ordinal, fingerprint, part)
) STRICT;

-- What deduplication needs of an erased Event. The hashes are keyed with a secret that the database does not reveal.
CREATE TABLE erased_event (
    -- Of the tenant, route and dedup key.
    key_hash     BLOB NOT NULL,
    payload_hash BLOB NOT NULL,
    source_hash  BLOB NOT NULL,
    id           BLOB NOT NULL,
    receipt_id   BLOB NOT NULL,
    tenant       TEXT NOT NULL,
    pack         TEXT NOT NULL,
    generation   INTEGER NOT NULL,
    -- The row is kept as long as this run, whose replay would otherwise start the child again.
    parent_id    BLOB,
    erased_at    INTEGER NOT NULL,
    PRIMARY KEY (key_hash)
) STRICT, WITHOUT ROWID;

CREATE INDEX erased_event_id ON erased_event (id);
CREATE INDEX erased_event_tenant ON erased_event (tenant);
CREATE INDEX erased_event_age ON erased_event (erased_at);

-- The chains that are being erased, each with its descendants.
CREATE TABLE erasure (
    chain_id BLOB NOT NULL,
    tenant   TEXT NOT NULL,
    -- As in `work_item`.
    ancestry BLOB,
    PRIMARY KEY (chain_id)
) STRICT, WITHOUT ROWID;

-- Bodies in parts of 1 MiB. `id` is the Event's ordinal times 4096, plus the position of the part.
CREATE TABLE event_body (
    id    INTEGER PRIMARY KEY,
    -- 0 verbatim, 1 zstd.
    codec INTEGER NOT NULL,
    bytes BLOB NOT NULL
) STRICT;

-- An event of an app that no tenant could take when it arrived. `ordinal` is the order of the commits.
CREATE TABLE parked_event (
    ordinal      INTEGER PRIMARY KEY,
    app          TEXT NOT NULL,
    -- Empty if the event names none.
    account      TEXT NOT NULL,
    route        TEXT NOT NULL,
    -- The tenant whose erasure deletes the event, or empty if the account was unknown. Only then does it expire.
    tenant       TEXT NOT NULL,
    -- Equal for duplicates.
    fingerprint  BLOB NOT NULL,
    received_at  INTEGER NOT NULL,
    dedup_key    TEXT NOT NULL,
    anomalies    INTEGER NOT NULL,
    body_bytes   INTEGER NOT NULL,
    -- Size of the body and the headers.
    stored_bytes INTEGER NOT NULL,
    content_type TEXT NOT NULL,
    headers      BLOB NOT NULL,
    UNIQUE (fingerprint)
) STRICT;

CREATE INDEX parked_by_account ON parked_event (app, account, route, ordinal);
CREATE INDEX parked_by_tenant ON parked_event (tenant, received_at);

-- As event_body.
CREATE TABLE parked_body (
    id    INTEGER PRIMARY KEY,
    codec INTEGER NOT NULL,
    bytes BLOB NOT NULL
) STRICT;

-- Totals of parked_event. A row exists only while it has events. `id` is the ordinal of the event that created it.
CREATE TABLE parked_account (
    app          TEXT NOT NULL,
    account      TEXT NOT NULL,
    route        TEXT NOT NULL,
    id           INTEGER NOT NULL,
    event_count  INTEGER NOT NULL,
    stored_bytes INTEGER NOT NULL,
    last_at      INTEGER NOT NULL,
    PRIMARY KEY (app, account, route)
) STRICT, WITHOUT ROWID;

CREATE INDEX parked_account_id ON parked_account (id);

CREATE TABLE parked_app (
    app          TEXT NOT NULL PRIMARY KEY,
    event_count  INTEGER NOT NULL,
    stored_bytes INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- The account for which a signed message has counted, if its signature does not cover the account. Both are digests.
CREATE TABLE used_signature (
    digest  BLOB NOT NULL PRIMARY KEY,
    account BLOB NOT NULL,
    used_at INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

CREATE INDEX used_signature_age ON used_signature (used_at);

-- A FIFO queue of WorkItems. Both enqueue and completion update this row.
CREATE TABLE lane (
    id           INTEGER PRIMARY KEY,
    tenant       TEXT NOT NULL,
    pack         TEXT NOT NULL,
    -- 1 source, 2 route, 3 projection (keyed by `route:source`).
    kind         INTEGER NOT NULL,
    key          TEXT NOT NULL,
    -- Ordinal of the claimable WorkItem, or NULL if the lane is empty.
    head         INTEGER,
    -- The last position allocated.
    last_ordinal INTEGER NOT NULL,
    UNIQUE (tenant, pack, kind, key)
) STRICT;

CREATE TABLE work_item (
    -- The Event's ordinal * 16 + the work type, which makes that pair unique and keeps an Event's items contiguous.
    -- Replays and actions have -16 * n + the work type, with n from the `replay` sequence.
    ordinal               INTEGER PRIMARY KEY,
    id                    BLOB NOT NULL,
    event_id              BLOB NOT NULL,
    -- 1 connector_event, 2 workflow_action_apply.
    work_type             INTEGER NOT NULL CHECK (work_type = ordinal & 15),
    tenant                TEXT NOT NULL,
    pack                  TEXT NOT NULL,
    generation            INTEGER NOT NULL,
    -- -1 waiting, 0 blocked, 1 ready, 2 delayed, 3 processing, 4 done, 5 dead.
    state                 INTEGER NOT NULL CHECK (state BETWEEN -1 AND 5),
    -- 0 interactive, 1 default, 2 bulk.
    queue_class           INTEGER NOT NULL DEFAULT 1 CHECK (queue_class BETWEEN 0 AND 2),
    -- Orders the claimable items of one state: the time in milliseconds at which a delay or lease expires if the item
    -- is delayed or processing, and `lane_ordinal` otherwise.
    sort_key              INTEGER NOT NULL,
    -- An item can be in two lanes, at the same position in each. It is blocked until it is the head of both.
    source_lane_id        INTEGER,
    route_lane_id         INTEGER,
    lane_ordinal          INTEGER NOT NULL,
    blockers              INTEGER NOT NULL DEFAULT 0 CHECK (blockers BETWEEN 0 AND 2),
    run_after             INTEGER NOT NULL,
    lease_token           BLOB,
    epoch                 INTEGER NOT NULL DEFAULT 0,
    attempt               INTEGER NOT NULL DEFAULT 0,
    failures              INTEGER NOT NULL DEFAULT 0,
    -- Number of consecutive executions that ended with an expired lease.
    crashes               INTEGER NOT NULL DEFAULT 0,
    -- 0 route, 1 app, 2 API, 3 schedule, 4 timer, 5 child, 6 successor, 7 connection, 8 replay.
    origin                INTEGER NOT NULL DEFAULT 0,
    -- Number of the key from which its seed derives.
    seed_key              INTEGER NOT NULL DEFAULT 1,
    created_at            INTEGER NOT NULL,
    -- The guest's clock in its first segment.
    began_at              INTEGER,
    finished_at           INTEGER,
    -- Why the item is done: 0 its flow has returned, or it is not done, 1 ignored, 2 cancelled, 3 it is a signal's.
    conclusion            INTEGER NOT NULL DEFAULT 0,
    -- 1 if the Event has a row in `legacy_event`, which then decides whether this item may run.
    mirror                INTEGER NOT NULL DEFAULT 0,
    note                  TEXT,
    failure_class         TEXT,
    failure_message       TEXT,
    -- Hash of the successful run's output.
    output_digest         BLOB,
    -- The encoded `GuestUsage` of the latest execution.
    guest_usage           BLOB,
    -- Time at which the item's replay was created.
    replayed_at           INTEGER,
    -- For a replay, the parent's id and the Event's ordinal.
    replay_of             BLOB,
    replay_event          INTEGER,
    -- While the item waits, a later one from the same source and this route supersedes it.
    coalesces             TEXT,
    -- The source key, if the item is a generation of a projection.
    projection_key        TEXT,
    -- Equal to `projection_key` from activation until the item releases its lane. NULL for a queued successor.
    projection_active_key TEXT,
    -- Ordinal of the action message that the item applies.
    action                INTEGER,
    -- Size of the item's steps, or 0 if it has none.
    journal_bytes         INTEGER NOT NULL DEFAULT 0,
    -- 1 if retention has deleted its steps, apart from `response_step`.
    journal_pruned        INTEGER NOT NULL DEFAULT 0,
    -- Size of its `flow_input`, result and log, and of the reads that `journal_bytes` does not include.
    input_bytes           INTEGER NOT NULL DEFAULT 0,
    -- 1 if a step finished while the item was processing, so that it must not start to wait.
    woken                 INTEGER NOT NULL DEFAULT 0,
    -- Time at which the timer of a waiting item may have run out.
    wake_at               INTEGER,
    -- 0 none, 1 requested, 2 completed.
    cancellation          INTEGER NOT NULL DEFAULT 0,
    -- 1 once the flow has started a step that has a timer.
    has_timers            INTEGER NOT NULL DEFAULT 0,
    -- 1 if the item is a replay that may repeat successful writes.
    allows_repeats        INTEGER NOT NULL DEFAULT 0,
    -- A write below this number matches its stored step even if its content differs, as an operator has decided.
    same_writes_below     INTEGER NOT NULL DEFAULT 0,
    -- For a replay, it began with its parent's steps below this number.
    inherited_steps       INTEGER NOT NULL DEFAULT 0,
    -- The first of those that has yet to be copied, if any.
    uncopied_step         INTEGER,
    -- The step that answers the Event's request.
    response_step         INTEGER,
    -- For a child: the run that started it, the step that awaits it, if any, and its encoded `Lineage`.
    parent_id             BLOB,
    parent_step           INTEGER,
    lineage               BLOB,
    -- For a child: the ids of its ancestors' chains, from the root down, and the length of that list for the nearest
    -- one among itself and its ancestors that was started as a compensation.
    ancestry              BLOB,
    shielded_depth        INTEGER NOT NULL DEFAULT 0,
    -- The group of runs with which it shares blobs, unless that has the id of its Event. They are kept while the group
    -- has a member.
    blob_group_id         BLOB,
    -- Number of children that the item and its descendants have started, if it has no parent itself.
    family_size           INTEGER NOT NULL DEFAULT 0,
    -- For the first run of a family: an upper bound of the family's unfinished descendants.
    live_descendants      INTEGER NOT NULL DEFAULT 0,
    -- For a successor, or the replay of a dead item: the first run of its chain.
    chain_id              BLOB,
    -- 1 if the item has a successor.
    is_continued          INTEGER NOT NULL DEFAULT 0,
    -- Its tags, one per line. `run_tag` is their index.
    tags                  BLOB,
    -- The flow's result, as JSON.
    result                BLOB,
    -- Groups ready rows by tenant in the claim index. Delayed and processing rows stay in time order.
    ready_tenant          TEXT AS (CASE WHEN state = 1 THEN tenant ELSE '' END) VIRTUAL,
    waiting_source        INTEGER AS (CASE WHEN state = 0 THEN source_lane_id END) VIRTUAL,
    waiting_route         INTEGER AS (CASE WHEN state = 0 THEN route_lane_id END) VIRTUAL,
    handoff_action        INTEGER AS (CASE WHEN replay_of IS NULL THEN action END) VIRTUAL,
    live_ancestry         BLOB AS (CASE WHEN state < 4 THEN ancestry END) VIRTUAL,
    -- The status under which searches find the item's Event: 0 queued, 1 running, 2 waiting, 3 retrying, 4 cancelling,
    -- 5 failed, 6 replayed, 7 succeeded, 8 ignored, 9 cancelled. A timer's run counts only if it retries or has failed.
    status_key            INTEGER AS (
        CASE WHEN replayed_at IS NOT NULL THEN 6 WHEN state = 5 THEN 5
        WHEN state = 2 AND cancellation = 0 AND sort_key < 250000000000000 THEN 3
        WHEN work_type <> 1 OR conclusion = 3 THEN NULL WHEN state = 4 THEN 7 + conclusion
        WHEN cancellation <> 0 THEN 4 WHEN state = 3 THEN 1 WHEN state = -1 THEN 2 ELSE 0 END
    ) VIRTUAL,
    -- The finish time of a successful run that still has its journal. A replay may need the steps of its parent.
    journal_key           INTEGER AS (
        CASE WHEN state = 4 AND conclusion = 0 AND journal_bytes > 0 AND journal_pruned = 0 AND replayed_at IS NULL
        THEN finished_at END
    ) VIRTUAL,
    -- The finish time, negated for unhandled failures. Replays and actions are found through their Event.
    retention_key         INTEGER AS (
        CASE WHEN ordinal < 0 THEN NULL WHEN state = 4 OR (state = 5 AND replayed_at IS NOT NULL) THEN finished_at
        WHEN state = 5 THEN -finished_at END
    ) VIRTUAL,
    UNIQUE (id)
) STRICT;

-- Items that are claimable now or once a delay or lease expires. Of a lane, this only contains the head.
CREATE INDEX work_item_claim
ON work_item (pack, work_type, generation, state, queue_class, ready_tenant, sort_key, run_after, created_at, id)
WHERE state IN (1, 2, 3);

-- Items that wait for steps, for the watchdog.
CREATE INDEX work_item_suspended ON work_item (pack, work_type, generation, queue_class, ready_tenant, sort_key)
WHERE state = -1;

-- Blocked items by lane. The first one is the head's successor.
CREATE UNIQUE INDEX work_item_waiting_source ON work_item (waiting_source, lane_ordinal)
WHERE waiting_source IS NOT NULL;
CREATE UNIQUE INDEX work_item_waiting_route ON work_item (waiting_route, lane_ordinal)
WHERE waiting_route IS NOT NULL;

-- At most one replay per item, one active generation per projection and one handoff per action.
CREATE UNIQUE INDEX work_item_child ON work_item (replay_of) WHERE replay_of IS NOT NULL;
CREATE UNIQUE INDEX work_item_active_projection ON work_item (source_lane_id) WHERE projection_active_key IS NOT NULL;
CREATE UNIQUE INDEX work_item_action ON work_item (handoff_action) WHERE handoff_action IS NOT NULL;

-- For listings and retention.
CREATE INDEX work_item_replays ON work_item (replay_event) WHERE replay_event IS NOT NULL;
CREATE INDEX work_item_blob_group ON work_item (blob_group_id) WHERE blob_group_id IS NOT NULL;
CREATE INDEX work_item_descendants ON work_item (live_ancestry, cancellation, shielded_depth)
WHERE live_ancestry IS NOT NULL;
CREATE INDEX work_item_wake ON work_item (wake_at) WHERE wake_at IS NOT NULL;
CREATE INDEX work_item_chain ON work_item (chain_id, is_continued) WHERE chain_id IS NOT NULL;
CREATE INDEX work_item_retention ON work_item (retention_key) WHERE retention_key IS NOT NULL;
CREATE INDEX work_item_journal ON work_item (journal_key) WHERE journal_key IS NOT NULL;
CREATE INDEX work_item_status ON work_item (status_key, event_id) WHERE status_key IS NOT NULL;
CREATE INDEX work_item_failure ON work_item (failure_class, event_id) WHERE failure_class IS NOT NULL;
CREATE INDEX work_item_parent ON work_item (parent_id, event_id) WHERE parent_id IS NOT NULL;
CREATE INDEX work_item_ancestry ON work_item (ancestry) WHERE ancestry IS NOT NULL;

-- Finds Events by the tags of their runs.
CREATE TABLE run_tag (
    tag          TEXT NOT NULL,
    event_id     BLOB NOT NULL,
    work_item_id BLOB NOT NULL,
    PRIMARY KEY (work_item_id, tag)
) STRICT, WITHOUT ROWID;

CREATE INDEX run_tag_event ON run_tag (tag, event_id);

-- Reads of a run, keyed by the WorkItem's ordinal, so that it can be re-executed. Runs without reads have no row.
CREATE TABLE work_item_read (
    ordinal INTEGER PRIMARY KEY,
    -- Number of requested keys and total size of their records.
    total   INTEGER NOT NULL,
    bytes   INTEGER NOT NULL,
    -- In the order in which the run received them. Empty if too large to retain.
    records BLOB NOT NULL
) STRICT;

-- The journal: the operations that a WorkItem's flow has started, and their outcomes.
CREATE TABLE step (
    work_item_id     BLOB NOT NULL,
    number           INTEGER NOT NULL,
    -- Number of completions that the flow had received when it started this step.
    started_after    INTEGER NOT NULL,
    -- Order in which the flow received the outcome. NULL until something that depends on it is stored.
    completion       INTEGER,
    -- Stored with `completion`: the guest's clock afterwards, and how long its timer had run.
    received_at      INTEGER,
    elapsed_ms       INTEGER,
    digest           BLOB NOT NULL,
    message_id       BLOB NOT NULL,
    idempotency_key  BLOB NOT NULL,
    retries          INTEGER NOT NULL,
    inherited        INTEGER NOT NULL,
    -- 0 request, 1 sleep, 2 wait, 3 callback, 4 start, 5 call, 6 signal, 7 respond, 8 records, 9 timer, 10 continue.
    kind             INTEGER NOT NULL,
    -- 1 if a replay must not repeat the step once it has succeeded.
    is_write         INTEGER NOT NULL,
    -- 1 if the step is carried out even if its run is cancelled.
    is_shielded      INTEGER NOT NULL,
    -- 1 if the flow has given up the request while it was outstanding.
    is_aborted       INTEGER NOT NULL DEFAULT 0,
    started_at       INTEGER NOT NULL,
    -- Name of the destination, signal or flow, or empty.
    target           TEXT NOT NULL,
    method           TEXT,
    -- Path and query of a request, key of a signal or source key of a child.
    path             TEXT,
    -- The end of a sleep or the timeout of a wait, as the flow gave it.
    delay_ms         INTEGER,
    due_at           INTEGER,
    -- Status of the response that the step gives.
    answer_status    INTEGER,
    -- The signal that a wait has consumed.
    signal_id        BLOB,
    report_uncertain INTEGER NOT NULL,
    -- The other options of a request as JSON, unless they are the default.
    request_options  TEXT,
    -- 1 if the step has no message, because this row is the record of its only attempt.
    is_direct        INTEGER NOT NULL,
    -- The run's epoch at the latest change of this row, if it is beyond the first page or was sent again.
    changed_epoch    INTEGER,
    -- Only set while that attempt has no outcome: the shard that has admitted it, and what its message would need.
    shard            INTEGER,
    expire_at        INTEGER,
    response_max     INTEGER,
    blob_max         INTEGER,
    call_options     TEXT,
    traceparent      TEXT,
    -- NULL while the step is outstanding. Afterwards it has either an error or a response.
    finished_at      INTEGER,
    -- Start of the last attempt of a request.
    sent_at          INTEGER,
    outcome_bytes    INTEGER NOT NULL,
    error_kind       TEXT,
    error            TEXT,
    status           INTEGER,
    -- The blob that holds the body of the response.
    blob_id          BLOB,
    blob_bytes       INTEGER,
    redirected_to    TEXT,
    content_type     TEXT NOT NULL,
    request_headers  BLOB NOT NULL,
    request_body     BLOB NOT NULL,
    response_headers BLOB,
    response_body    BLOB,
    PRIMARY KEY (work_item_id, number)
) STRICT;

-- Finds the direct attempts that a crashed owner has left without an outcome.
CREATE INDEX step_attempt ON step (shard, message_id) WHERE shard IS NOT NULL;

-- Finds what a resident run with many open steps has to read again.
CREATE INDEX step_changes ON step (work_item_id, changed_epoch) WHERE changed_epoch IS NOT NULL;

-- Response bodies in the object store.
CREATE TABLE stored_blob (
    id              BLOB NOT NULL PRIMARY KEY,
    tenant          TEXT NOT NULL,
    pack            TEXT NOT NULL,
    -- The group of its run.
    blob_group_id   BLOB NOT NULL,
    -- The step, and the attempt of its message, whose response this is.
    work_item_id    BLOB NOT NULL,
    step            INTEGER NOT NULL,
    message_id      BLOB NOT NULL,
    failed_attempts INTEGER NOT NULL,
    -- 0 writing, 1 stored, 2 discarded.
    state           INTEGER NOT NULL,
    -- Its size, or the size that is reserved while it is being written.
    bytes           INTEGER NOT NULL,
    -- Its multipart upload, if it is written to a bucket in parts.
    upload_id       TEXT
) STRICT, WITHOUT ROWID;

CREATE INDEX stored_blob_message ON stored_blob (message_id);
CREATE INDEX stored_blob_tenant ON stored_blob (tenant, state);
CREATE INDEX stored_blob_discarded ON stored_blob (state, id) WHERE state = 2;
CREATE INDEX stored_blob_run ON stored_blob (work_item_id);

-- Blobs that one run has passed to another. The holder is the receiver's Event, or the action of its timer.
CREATE TABLE blob_reference (
    holder_id BLOB NOT NULL,
    blob_id   BLOB NOT NULL,
    PRIMARY KEY (holder_id, blob_id)
) STRICT, WITHOUT ROWID;

CREATE INDEX blob_reference_blob ON blob_reference (blob_id);

-- Journals that have too many steps for one transaction, and are being deleted in pages.
CREATE TABLE deleted_journal (
    work_item_id BLOB NOT NULL PRIMARY KEY,
    -- The step that stays, or -1.
    kept_step    INTEGER NOT NULL DEFAULT -1
) STRICT, WITHOUT ROWID;

-- The source state and settings that a WorkItem's flow saw.
CREATE TABLE flow_input (
    work_item_id BLOB NOT NULL,
    started_at   INTEGER NOT NULL,
    settings     BLOB,
    -- The `DeferredSteps` of a replay and the `StartTimes` of a drained run, as JSON.
    deferrals    TEXT,
    start_times  TEXT,
    document     BLOB,
    PRIMARY KEY (work_item_id)
) STRICT;

-- What a WorkItem's flow has logged. Only its latest segments are kept.
CREATE TABLE run_log (
    work_item_id BLOB NOT NULL,
    -- Number of completions that the flow had received.
    segment      INTEGER NOT NULL,
    logged_at    INTEGER NOT NULL,
    -- The size that `work_item.input_bytes` includes.
    bytes        INTEGER NOT NULL,
    entries      BLOB NOT NULL,
    PRIMARY KEY (work_item_id, segment)
) STRICT;

-- What a pack remembers for a tenant.
CREATE TABLE pack_record (
    tenant        TEXT NOT NULL,
    pack          TEXT NOT NULL,
    -- 0 shared, 1 the state of the source with this key, 2 the tombstone of a shared record.
    kind          INTEGER NOT NULL,
    record_key    TEXT NOT NULL,
    version       INTEGER NOT NULL,
    updated_at    INTEGER NOT NULL,
    expire_at     INTEGER,
    -- The positions in the feed of its last change and of its first. They are NULL for a state, as are the next two.
    change_number INTEGER,
    first_number  INTEGER,
    -- The round in which it was last written.
    seen_round    INTEGER,
    -- The SHA-256 of `document`.
    digest        BLOB,
    document      BLOB NOT NULL,
    PRIMARY KEY (tenant, pack, kind, record_key)
) STRICT;

CREATE INDEX pack_record_expiry ON pack_record (expire_at) WHERE expire_at IS NOT NULL;
CREATE INDEX pack_record_feed ON pack_record (tenant, pack, change_number) WHERE change_number IS NOT NULL;

-- The counters of a tenant's and pack's records.
CREATE TABLE record_feed (
    tenant        TEXT NOT NULL,
    pack          TEXT NOT NULL,
    -- Tells the feed from that of an earlier tenant or pack of the same name.
    created_at    INTEGER NOT NULL,
    last_number   INTEGER NOT NULL,
    -- The highest number of a tombstone that has been removed.
    pruned_number INTEGER NOT NULL,
    last_round    INTEGER NOT NULL,
    PRIMARY KEY (tenant, pack)
) STRICT, WITHOUT ROWID;

-- The action that a timer currently stands for. `id` is a digest of its source and name.
CREATE TABLE timer (
    id         BLOB NOT NULL,
    message_id BLOB NOT NULL,
    PRIMARY KEY (id)
) STRICT, WITHOUT ROWID;

CREATE INDEX timer_message ON timer (message_id);

-- The Events that are signals. `address` is a digest of the tenant, pack, name and key.
CREATE TABLE signal_event (
    event_id    BLOB NOT NULL,
    ordinal     INTEGER NOT NULL,
    name        TEXT NOT NULL,
    address     BLOB NOT NULL,
    expire_at   INTEGER NOT NULL,
    is_consumed INTEGER NOT NULL,
    -- The run that has consumed it.
    consumed_by BLOB,
    -- The run that has sent it.
    sent_by     BLOB,
    PRIMARY KEY (event_id)
) STRICT, WITHOUT ROWID;

CREATE INDEX signal_event_queue ON signal_event (address, is_consumed, expire_at, ordinal);
CREATE INDEX signal_event_state ON signal_event (is_consumed, event_id);
CREATE INDEX signal_event_receiver ON signal_event (consumed_by) WHERE consumed_by IS NOT NULL;
CREATE INDEX signal_event_sender ON signal_event (sent_by) WHERE sent_by IS NOT NULL;

-- The steps that wait for a signal.
CREATE TABLE signal_wait (
    work_item_id BLOB NOT NULL,
    number       INTEGER NOT NULL,
    address      BLOB NOT NULL,
    started_at   INTEGER NOT NULL,
    due_at       INTEGER NOT NULL,
    bytes_max    INTEGER NOT NULL,
    PRIMARY KEY (work_item_id, number)
) STRICT, WITHOUT ROWID;

CREATE INDEX signal_wait_queue ON signal_wait (address, started_at, work_item_id, number);

-- Rows that serialize the signals and waits of an address, by a hash of its name and key. Empty on SQLite.
CREATE TABLE signal_lock (
    stripe INTEGER NOT NULL,
    uses   INTEGER NOT NULL,
    PRIMARY KEY (stripe)
) STRICT, WITHOUT ROWID;

-- Runs whose outstanding steps are being ended, one page at a time.
CREATE TABLE wind_down (
    work_item_id BLOB NOT NULL,
    -- 0 the step before `end_step` was aborted, 1 ended, 2 dead-lettered, 3 cancelled, 4 cancelled by force.
    -- With 5 and 6, the descendants of the chain that the run began are being cancelled in those two ways.
    cause        INTEGER NOT NULL,
    next_step    INTEGER NOT NULL,
    end_step     INTEGER NOT NULL,
    -- 1 if a step before `next_step` could not be ended yet.
    has_skipped  INTEGER NOT NULL,
    due_at       INTEGER NOT NULL,
    PRIMARY KEY (work_item_id, cause, end_step)
) STRICT, WITHOUT ROWID;

CREATE INDEX wind_down_due ON wind_down (due_at);

-- The last tick of each schedule.
CREATE TABLE schedule_tick (
    tenant  TEXT NOT NULL,
    pack    TEXT NOT NULL,
    name    TEXT NOT NULL,
    tick    INTEGER NOT NULL,
    -- The interval or cron expression that produced the tick.
    cadence TEXT NOT NULL,
    PRIMARY KEY (tenant, pack, name)
) STRICT, WITHOUT ROWID;

-- Row counts by state, updated by every transaction that changes a state. A count is the sum over all stripes, so
-- that concurrent writers update different rows.
CREATE TABLE work_item_counter (
    pack       TEXT NOT NULL,
    work_type  INTEGER NOT NULL,
    generation INTEGER NOT NULL,
    state      INTEGER NOT NULL,
    conclusion INTEGER NOT NULL DEFAULT 0,
    stripe     INTEGER NOT NULL,
    count      INTEGER NOT NULL,
    PRIMARY KEY (pack, work_type, generation, state, conclusion, stripe)
) STRICT, WITHOUT ROWID;

-- Finds the generations that have work without reading the counters of finished runs.
CREATE INDEX work_item_counter_state ON work_item_counter (state);

-- Every claim of a pack with `max_processing_rows` updates this row before it counts. Other packs have no row.
CREATE TABLE claim_budget (
    pack   TEXT NOT NULL PRIMARY KEY,
    claims INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- An outbound message, or an action: a message to the pack's own flow, handed off as a WorkItem when it is due.
CREATE TABLE message (
    ordinal             INTEGER PRIMARY KEY,
    id                  BLOB NOT NULL,
    shard               INTEGER NOT NULL,
    -- Position in the shard's feed.
    seq                 INTEGER NOT NULL,
    -- Position in an ordered lane, if different from `seq`. A resolved head gets a new `seq` but remains the head.
    lane_seq            INTEGER,
    -- Both NULL unless a flow emitted the message.
    event_id            BLOB,
    work_item_id        BLOB,
    -- The message's own type, if it has one.
    event_type          TEXT,
    tenant              TEXT NOT NULL,
    -- A destination name, or `timer:<pack>`.
    destination         TEXT NOT NULL,
    ordering_key        TEXT,
    -- 0 scheduled, 1 publishing, 2 retry_wait, 3 uncertain, 4 published, 5 cancelled, 6 expired, 7 dead, 8 handed off.
    state               INTEGER NOT NULL CHECK (state BETWEEN 0 AND 8),
    generation          INTEGER NOT NULL,
    attempt             INTEGER NOT NULL,
    due_at              INTEGER NOT NULL,
    eligible_at         INTEGER NOT NULL,
    expire_at           INTEGER,
    bytes               INTEGER NOT NULL,
    created_at          INTEGER NOT NULL,
    admitted_at         INTEGER,
    finished_at         INTEGER,
    status              INTEGER,
    error               TEXT,
    -- Number of unsuccessful attempts, across all generations of the message.
    failed_attempts     INTEGER NOT NULL DEFAULT 0,
    -- Number of those that were written to message_attempt.
    logged_attempts     INTEGER NOT NULL DEFAULT 0,
    -- Number of attempts with an unknown outcome, across all generations of the message.
    uncertain_attempts  INTEGER NOT NULL DEFAULT 0,
    -- Log entry of the attempt that succeeded.
    success_duration_ms INTEGER,
    success_response    BLOB,
    -- For an action: its name, and the pack and generation of the WorkItem that emitted it.
    action              TEXT,
    action_pack         TEXT,
    action_generation   INTEGER,
    -- The class of the WorkItem that emitted the message. Bulk work has a lane of its own.
    queue_class         INTEGER NOT NULL DEFAULT 1,
    -- For a step: the milliseconds by which its first attempt ranks ahead of its due time.
    head_start_ms       INTEGER NOT NULL DEFAULT 0,
    -- For a step: its number * 8, plus 1 if it reports uncertainty, 2 if it throttles its lane and 4 if it is a timer.
    step                INTEGER,
    -- Start of the present wait, unless the sender chose the due time. A value in the future reveals a wrong clock.
    queued_at           INTEGER,
    -- Start of the first failed attempt, and of the first with an unknown outcome. NULL once the message is terminal.
    failing_since       INTEGER,
    uncertain_since     INTEGER,
    -- The generation that the action keeps in use until it is terminal.
    open_action         INTEGER AS (CASE WHEN state < 4 THEN action_generation END) VIRTUAL,
    -- As `message_counter.kind`.
    kind_key            INTEGER AS (
        CASE WHEN step IS NULL THEN 0 WHEN (step & 4) = 0 THEN 1 ELSE 2 END
    ) VIRTUAL,
    -- The first digit of the status with which the last attempt failed, or 0 if it had no response.
    failure_key         INTEGER AS (
        CASE WHEN status >= 300 THEN status / 100 WHEN status IS NULL AND error IS NOT NULL THEN 0 END
    ) VIRTUAL,
    -- The Event of a run that waits for this request to be retried.
    failing_event       BLOB AS (
        CASE WHEN failing_since IS NOT NULL AND (step & 4) = 0 THEN event_id END
    ) VIRTUAL,
    -- The finish time, negated for dead messages.
    retention_key       INTEGER AS (
        CASE WHEN state IN (4, 5, 6, 8) THEN finished_at WHEN state = 7 THEN -finished_at END
    ) VIRTUAL,
    UNIQUE (id),
    UNIQUE (shard, seq)
) STRICT;

-- Keeps the cost of an index rebuild independent of the publishing history.
CREATE INDEX message_open ON message (shard, seq) WHERE state < 4;

-- Finds messages that a crashed owner admitted without recording an outcome.
CREATE INDEX message_publishing ON message (shard, id) WHERE state = 1;

-- For rollouts, statistics and retention.
CREATE INDEX message_actions ON message (action_pack, open_action) WHERE open_action IS NOT NULL;
CREATE INDEX message_failing ON message (failing_since) WHERE failing_since IS NOT NULL;
CREATE INDEX message_uncertain ON message (uncertain_since) WHERE uncertain_since IS NOT NULL;
CREATE INDEX message_retention ON message (retention_key) WHERE retention_key IS NOT NULL;
CREATE INDEX message_timers ON message (action_pack, action_generation) WHERE action_pack IS NOT NULL;

-- For searches. A message's id has the time of its Event, so these are ordered by `created_at` and then by ordinal.
CREATE INDEX message_by_event ON message (event_id, created_at) WHERE event_id IS NOT NULL;
CREATE INDEX message_by_kind ON message (kind_key, created_at);
CREATE INDEX message_by_state ON message (state, created_at);
CREATE INDEX message_by_tenant ON message (tenant, created_at);
CREATE INDEX message_by_destination ON message (destination, created_at);
CREATE INDEX message_by_type ON message (event_type, created_at) WHERE event_type IS NOT NULL;
CREATE INDEX message_by_ordering ON message (ordering_key, created_at) WHERE ordering_key IS NOT NULL;
CREATE INDEX message_by_failure ON message (failure_key, created_at) WHERE failure_key IS NOT NULL;
CREATE INDEX message_failing_event ON message (failing_event, work_item_id) WHERE failing_event IS NOT NULL;

-- Log of unsuccessful attempts, by message ordinal. Slots are reused, which bounds the rows per message.
CREATE TABLE message_attempt (
    ordinal     INTEGER NOT NULL,
    slot        INTEGER NOT NULL,
    number      INTEGER NOT NULL,
    started_at  INTEGER NOT NULL,
    duration_ms INTEGER,
    status      INTEGER,
    error       TEXT,
    response    BLOB,
    PRIMARY KEY (ordinal, slot)
) STRICT;

-- Keyed by the message's ordinal. Stored separately so that state changes do not rewrite the body.
CREATE TABLE message_payload (
    ordinal         INTEGER PRIMARY KEY,
    idempotency_key TEXT NOT NULL,
    -- Only set for steps.
    method          TEXT,
    path            TEXT,
    response_max    INTEGER,
    blob_max        INTEGER,
    request_options TEXT,
    -- The W3C trace context, if there is one.
    traceparent     TEXT,
    content_type    TEXT NOT NULL,
    headers         BLOB NOT NULL,
    body_bytes      INTEGER NOT NULL,
    -- The first part of the body.
    codec           INTEGER NOT NULL,
    body            BLOB NOT NULL
) STRICT;

CREATE INDEX message_payload_key ON message_payload (idempotency_key);

-- The parts of a message's body after the first, laid out like `event_body`.
CREATE TABLE message_body (
    id    INTEGER PRIMARY KEY,
    codec INTEGER NOT NULL,
    bytes BLOB NOT NULL
) STRICT;

-- Idempotency keys of messages that were sent directly, by message ordinal. A row is deleted with its message.
CREATE TABLE message_key (
    ordinal     INTEGER PRIMARY KEY,
    -- Digest of the tenant and the key.
    id          BLOB NOT NULL,
    -- Distinguishes the copies of a message that went to several destinations.
    number      INTEGER NOT NULL,
    -- Digest of the content that the key was first used with.
    fingerprint BLOB NOT NULL,
    UNIQUE (id, number)
) STRICT;

-- Like work_item_counter.
CREATE TABLE message_counter (
    state  INTEGER NOT NULL,
    -- 0 a message, 1 the request of a step, 2 the timer of a step.
    kind   INTEGER NOT NULL DEFAULT 0,
    stripe INTEGER NOT NULL,
    count  INTEGER NOT NULL,
    PRIMARY KEY (state, kind, stripe)
) STRICT, WITHOUT ROWID;

-- What each tenant stores, summed over stripes. `backlog` counts the unfinished messages that no flow emitted.
CREATE TABLE usage_counter (
    tenant       TEXT NOT NULL,
    stripe       INTEGER NOT NULL,
    stored_rows  INTEGER NOT NULL,
    stored_bytes INTEGER NOT NULL,
    backlog      INTEGER NOT NULL,
    -- The part of `stored_bytes` that is in blobs.
    blob_bytes   INTEGER NOT NULL,
    PRIMARY KEY (tenant, stripe)
) STRICT, WITHOUT ROWID;

-- The tenants that may have WorkItems which are held back until the tenant is enabled again.
CREATE TABLE work_hold (
    tenant    TEXT NOT NULL,
    pack      TEXT NOT NULL,
    origin    INTEGER NOT NULL,
    -- Counts the claims that held some, each of which locks this row.
    claims    INTEGER NOT NULL,
    PRIMARY KEY (tenant, pack, origin)
) STRICT, WITHOUT ROWID;

-- A Delay Shard's feed position and lease. `epoch` fences former owners.
CREATE TABLE shard (
    id          INTEGER PRIMARY KEY,
    last_seq    INTEGER NOT NULL,
    owner       BLOB,
    epoch       INTEGER NOT NULL,
    lease_until INTEGER NOT NULL
) STRICT;

-- Messages and commands that await their place in the feed. Always empty on SQLite, which assigns it at once.
CREATE TABLE message_outbox (
    id         INTEGER PRIMARY KEY,
    shard      INTEGER NOT NULL,
    ordinal    INTEGER NOT NULL,
    generation INTEGER NOT NULL
) STRICT;

CREATE INDEX message_outbox_shard ON message_outbox (shard, id);

-- One row with the number of shards. While `resizing` is 1, messages are being moved and no host may run.
CREATE TABLE shard_layout (
    id         INTEGER NOT NULL PRIMARY KEY,
    shards     INTEGER NOT NULL,
    resizing   INTEGER NOT NULL,
    -- On a server, the original id of the SQLite store that was moved here.
    moved_from BLOB,
    -- The random number of the move that is copying it, during which no host may run. Then 0, until a host starts.
    mover      INTEGER
) STRICT, WITHOUT ROWID;

-- About a minute of a shard's claims, and the lane that waited longest for one.
CREATE TABLE service_window (
    shard               INTEGER NOT NULL,
    started_at          INTEGER NOT NULL,
    ended_at            INTEGER NOT NULL,
    claims              INTEGER NOT NULL,
    gap_max_ms          INTEGER NOT NULL,
    discovery_max_ms    INTEGER NOT NULL,
    tenant              TEXT NOT NULL,
    destination         TEXT NOT NULL,
    -- The load of the shard's host.
    lanes               INTEGER NOT NULL,
    tenants             INTEGER NOT NULL,
    messages_per_second INTEGER NOT NULL,
    message_kib         INTEGER NOT NULL,
    cores               INTEGER NOT NULL,
    PRIMARY KEY (shard, started_at)
) STRICT, WITHOUT ROWID;

CREATE INDEX service_window_by_tenant ON service_window (tenant);

-- Counts per interval behind the console's charts, summed over all hosts.
CREATE TABLE traffic_history (
    step_seconds INTEGER NOT NULL,
    started_at   INTEGER NOT NULL,
    series       TEXT NOT NULL,
    total        INTEGER NOT NULL,
    PRIMARY KEY (step_seconds, started_at, series)
) STRICT, WITHOUT ROWID;

-- The highest feed sequence number deleted from each shard. A consumer behind it may have missed a terminal state.
CREATE TABLE shard_trim (
    shard INTEGER PRIMARY KEY,
    seq   INTEGER NOT NULL
) STRICT;

-- Valid checkpoints of shard indexes. Objects that are not recorded here are ignored.
CREATE TABLE shard_checkpoint (
    shard      INTEGER NOT NULL,
    epoch      INTEGER NOT NULL,
    -- Counts within the owner's epoch.
    number     INTEGER NOT NULL,
    applied    INTEGER NOT NULL,
    bytes      INTEGER NOT NULL,
    -- Hash of the manifest, which lists the files and their digests.
    digest     BLOB NOT NULL,
    created_at INTEGER NOT NULL,
    PRIMARY KEY (shard, epoch, number)
) STRICT, WITHOUT ROWID;

-- Shards that a host failed to open. Placement skips that host until `until_time`.
CREATE TABLE shard_withdrawal (
    shard      INTEGER NOT NULL,
    host       BLOB NOT NULL,
    until_time INTEGER NOT NULL,
    reason     TEXT NOT NULL,
    PRIMARY KEY (shard, host)
) STRICT, WITHOUT ROWID;

-- Heartbeats of the hosts that run the timeline. Only used for shard placement; leases decide ownership.
CREATE TABLE host (
    id            BLOB NOT NULL PRIMARY KEY,
    live_until    INTEGER NOT NULL,
    -- The step of the database's clock that the host has not accepted, or 0.
    clock_step_ms INTEGER NOT NULL DEFAULT 0,
    -- JSON: the host's lanes that have waited longest, and why.
    blocked_lanes TEXT
) STRICT, WITHOUT ROWID;

-- One row for each time that a host has opened the store. The name must sort last: see `commit_witness`.
CREATE TABLE writer (
    id      INTEGER NOT NULL PRIMARY KEY,
    -- Not above the writer's latest commit. On a server, it is advanced every second.
    beat    INTEGER NOT NULL,
    seen_at INTEGER NOT NULL
) STRICT;

-- The number of the latest commit of each write connection, by which a host notices lost commits. A dump restores
-- tables in the order of their names. Hosts stop writing when this one is replaced, and resume after `writer`.
CREATE TABLE commit_witness (
    writer INTEGER NOT NULL,
    slot   INTEGER NOT NULL,
    latest INTEGER NOT NULL,
    -- Number of commits that changed more than leases and heartbeats.
    change_count INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (writer, slot)
) STRICT, WITHOUT ROWID;

-- Unique id of this store. Prefixes its shard checkpoints in the object store.
CREATE TABLE store_identity (
    id          BLOB NOT NULL PRIMARY KEY,
    -- The id before the first `restore`, if there was one. It goes on prefixing the blobs.
    original_id BLOB
) STRICT, WITHOUT ROWID;

INSERT INTO store_identity (id) VALUES (randomblob(16));

-- Configuration managed at run time, such as tenants, tokens, secrets, destinations and credentials. Hosts ignore the
-- kinds that they do not know.
CREATE TABLE resource (
    kind       TEXT NOT NULL,
    -- Empty if the resource belongs to no tenant.
    tenant     TEXT NOT NULL,
    name       TEXT NOT NULL,
    -- JSON. Secret fields are encrypted.
    document   TEXT NOT NULL,
    -- A digest of something that only one resource may have, such as the account of a connection.
    unique_key TEXT,
    -- The version that created the row.
    id         INTEGER NOT NULL,
    version    INTEGER NOT NULL,
    -- A destination removed while it has pending messages leaves a tombstone, which preserves their ordering.
    removed    INTEGER NOT NULL,
    created_at INTEGER NOT NULL,
    changed_at INTEGER NOT NULL,
    PRIMARY KEY (kind, tenant, name)
) STRICT, WITHOUT ROWID;

CREATE INDEX resource_by_version ON resource (version);
CREATE INDEX resource_by_tenant ON resource (tenant);
CREATE UNIQUE INDEX resource_by_unique_key ON resource (unique_key);

-- Recent deletions of resources. They are logged by ID, so that no name of an erased tenant remains.
CREATE TABLE resource_purge (
    version     INTEGER NOT NULL PRIMARY KEY,
    resource_id INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- Leaky buckets of rate limits.
CREATE TABLE rate_bucket (
    -- `tenant/destination`, or `destination` for the limit over all tenants.
    id         TEXT NOT NULL PRIMARY KEY,
    -- Reserved requests that had not drained at `updated_at`, in billionths.
    debt       INTEGER NOT NULL,
    updated_at INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- Problems to report in operational events.
CREATE TABLE incident (
    -- Empty for a shared credential.
    tenant      TEXT NOT NULL,
    kind        TEXT NOT NULL,
    -- Name of the pack, destination or credential.
    subject     TEXT NOT NULL,
    -- Occurrences that have not been reported yet.
    count       INTEGER NOT NULL,
    since       INTEGER NOT NULL,
    example     TEXT,
    -- A reported row is kept until then, which prevents its condition from being raised again.
    quiet_until INTEGER NOT NULL,
    PRIMARY KEY (tenant, kind, subject)
) STRICT, WITHOUT ROWID;

-- Gates that are paused (1) or closed (2). An empty tenant applies the gate to the whole destination.
CREATE TABLE destination_gate (
    destination TEXT NOT NULL,
    tenant      TEXT NOT NULL,
    gate        INTEGER NOT NULL CHECK (gate BETWEEN 1 AND 2),
    reason      TEXT,
    -- 1 if the destination paused its lanes by returning 410, and 0 if an operator set the gate.
    gone        INTEGER NOT NULL DEFAULT 0,
    changed_at  INTEGER NOT NULL,
    PRIMARY KEY (destination, tenant)
) STRICT, WITHOUT ROWID;

-- Pauses that destinations have asked for, if a tenant's messages to them can be in several shards.
CREATE TABLE lane_backoff (
    tenant      TEXT NOT NULL,
    destination TEXT NOT NULL,
    started_at  INTEGER NOT NULL,
    ends_at     INTEGER NOT NULL,
    PRIMARY KEY (tenant, destination)
) STRICT, WITHOUT ROWID;

-- The next three tables serve cutovers. They are empty unless a pack has had legacy workers.

CREATE TABLE cutover (
    pack     TEXT NOT NULL PRIMARY KEY,
    -- native, legacy, mixed or draining. A pack without a row is native.
    mode     TEXT NOT NULL,
    -- How long a legacy worker's lease lasts after `claimed_at`.
    lease_ms INTEGER NOT NULL
) STRICT;

-- The part of an Event that legacy workers read and write.
CREATE TABLE legacy_event (
    ordinal         INTEGER NOT NULL PRIMARY KEY,
    id              TEXT NOT NULL,
    pack            TEXT NOT NULL,
    tenant          TEXT NOT NULL,
    route           TEXT NOT NULL,
    dedup_key       TEXT NOT NULL,
    source_key      TEXT,
    event_type      TEXT,
    received_at     INTEGER NOT NULL,
    status          TEXT NOT NULL DEFAULT 'pending',
    attempts        INTEGER NOT NULL DEFAULT 0,
    retry_at        INTEGER NOT NULL DEFAULT 0,
    claimed_by      TEXT,
    claimed_at      INTEGER,
    error           TEXT,
    execution_owner TEXT NOT NULL DEFAULT 'event',
    -- The Event's WorkItem: none, open (either side may still run the Event) or closed (transferred or converged).
    mirror          TEXT NOT NULL,
    -- The route's rules at admission. `projection_lane` is a lane key.
    queue_class     INTEGER NOT NULL,
    in_route_lane   INTEGER NOT NULL,
    coalesces       TEXT,
    projection_lane TEXT,
    content_type    TEXT NOT NULL,
    headers         TEXT NOT NULL,
    body            BLOB NOT NULL,
    CONSTRAINT legacy_event_status
        CHECK (status IN ('pending', 'processing', 'failed', 'processed', 'skipped', 'dead')),
    CONSTRAINT legacy_event_fence CHECK (execution_owner = 'event' OR status = 'skipped')
) STRICT;

-- The last two columns let `forebay cutover` count without reading the rows.
CREATE INDEX legacy_event_poll ON legacy_event (pack, status, received_at, ordinal, mirror, execution_owner);
CREATE INDEX legacy_event_mirror ON legacy_event (mirror, pack, received_at, ordinal);
CREATE INDEX legacy_event_source ON legacy_event (source_key, status, received_at);

-- Elects one claimer per pack among custom claim services that do not use distributed claims.
CREATE TABLE scheduler_lease (
    pack        TEXT NOT NULL PRIMARY KEY,
    owner       BLOB NOT NULL,
    fence       INTEGER NOT NULL,
    lease_until INTEGER NOT NULL
) STRICT;

-- The audit log. An id starts with its time, so the key also serves time ranges and retention.
CREATE TABLE audit_entry (
    id         BLOB NOT NULL PRIMARY KEY,
    created_at INTEGER NOT NULL,
    actor      TEXT NOT NULL,
    address    TEXT NOT NULL,
    operation  TEXT NOT NULL,
    path       TEXT NOT NULL,
    tenant     TEXT,
    details    TEXT NOT NULL,
    status     INTEGER,
    -- If the entry counts towards the usage of `tenant`: its `created_at`, which tells it from a later tenant of the same
    -- name, and the size that was counted.
    charged_to INTEGER,
    bytes      INTEGER NOT NULL DEFAULT 0
) STRICT, WITHOUT ROWID;

CREATE INDEX audit_by_tenant ON audit_entry (tenant, id) WHERE tenant IS NOT NULL;
CREATE INDEX audit_by_actor ON audit_entry (actor, id);
CREATE INDEX audit_by_operation ON audit_entry (operation, id);
