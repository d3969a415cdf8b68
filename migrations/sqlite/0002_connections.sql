-- Gives each connection an ID, and makes it a part of the keys of what it owns. This file explains the steps for all
-- engines.
--
-- Databases record the checksum of this file, so nothing in it may change, not even a comment.

-- Dedup keys are unique per scope. SQLite cannot change a constraint, so the table is copied.
CREATE TABLE event_copy (
    ordinal        INTEGER PRIMARY KEY,
    id             BLOB NOT NULL,
    receipt        INTEGER NOT NULL,
    tenant         TEXT NOT NULL,
    pack_name      TEXT NOT NULL DEFAULT '',
    route          TEXT NOT NULL,
    dedup_key      TEXT NOT NULL,
    source_key     TEXT,
    event_type     TEXT,
    anomalies      INTEGER NOT NULL DEFAULT 0,
    replayed_at    INTEGER,
    payload_digest BLOB NOT NULL,
    identity_hash  BLOB NOT NULL,
    chain_route    TEXT,
    body_bytes     INTEGER NOT NULL,
    header_bytes   INTEGER NOT NULL DEFAULT 0,
    -- The scope of `dedup_key`.
    key_scope      TEXT NOT NULL DEFAULT '',
    -- If it belongs to a connection: `tenant/ID`, for searches, and a stamp with only that owner, for a run that is
    -- created later than the Event.
    owner_key      TEXT,
    owner_stamp    TEXT,
    UNIQUE (id),
    UNIQUE (dedup_key, tenant, route, key_scope)
) STRICT;

INSERT INTO event_copy (ordinal, id, receipt, tenant, pack_name, route, dedup_key, source_key, event_type, anomalies,
    replayed_at, payload_digest, identity_hash, chain_route, body_bytes, header_bytes)
SELECT ordinal, id, receipt, tenant, pack_name, route, dedup_key, source_key, event_type, anomalies,
    replayed_at, payload_digest, identity_hash, chain_route, body_bytes, header_bytes
FROM event;

DROP TABLE event;
ALTER TABLE event_copy RENAME TO event;

CREATE INDEX event_by_receipt ON event (receipt);
CREATE INDEX event_by_tenant ON event (tenant, id);
CREATE INDEX event_by_pack ON event (pack_name, id);
CREATE INDEX event_by_route ON event (route, id);
CREATE INDEX event_by_chain_route ON event (chain_route, id) WHERE chain_route IS NOT NULL;
CREATE INDEX event_by_source ON event (source_key, id) WHERE source_key IS NOT NULL;
CREATE INDEX event_by_type ON event (event_type, id) WHERE event_type IS NOT NULL;
CREATE INDEX event_by_owner ON event (owner_key, id) WHERE owner_key IS NOT NULL;

-- So are ordering lanes.
CREATE TABLE lane_copy (
    id           INTEGER PRIMARY KEY,
    tenant       TEXT NOT NULL,
    pack         TEXT NOT NULL,
    kind         INTEGER NOT NULL,
    key          TEXT NOT NULL,
    head         INTEGER,
    last_ordinal INTEGER NOT NULL,
    lane_scope   TEXT NOT NULL DEFAULT '',
    UNIQUE (tenant, pack, kind, key, lane_scope)
) STRICT;

INSERT INTO lane_copy (id, tenant, pack, kind, key, head, last_ordinal)
SELECT id, tenant, pack, kind, key, head, last_ordinal FROM lane;

DROP TABLE lane;
ALTER TABLE lane_copy RENAME TO lane;

-- The `lane_scope` of the Event's lanes.
ALTER TABLE legacy_event ADD COLUMN ordering_scope TEXT NOT NULL DEFAULT '';

-- The owner in `accounts`, as `tenant/ID`, and its grant. `live_owner` is set while the item is unfinished or blocks a
-- lane.
ALTER TABLE work_item ADD COLUMN run_owner TEXT;
ALTER TABLE work_item ADD COLUMN owner_grant INTEGER;
ALTER TABLE work_item ADD COLUMN live_owner TEXT AS (
    CASE WHEN state < 4 OR (state = 5 AND coalesce(source_lane_id, route_lane_id) IS NOT NULL) THEN run_owner END
) VIRTUAL;

CREATE INDEX work_item_owner ON work_item (live_owner, owner_grant) WHERE live_owner IS NOT NULL;

-- The signals and waits of an address are queued by the app of their owner, which is empty for the tenant's, and by its
-- ID.
ALTER TABLE signal_event ADD COLUMN sender_app TEXT NOT NULL DEFAULT '';
ALTER TABLE signal_event ADD COLUMN sender_id TEXT;
ALTER TABLE signal_wait ADD COLUMN waiter_app TEXT NOT NULL DEFAULT '';
ALTER TABLE signal_wait ADD COLUMN waiter_id TEXT;

DROP INDEX signal_event_queue;
DROP INDEX signal_wait_queue;

CREATE INDEX signal_event_by_app ON signal_event (address, sender_app, is_consumed, expire_at, ordinal);
CREATE INDEX signal_event_by_owner ON signal_event (sender_id, address, is_consumed, expire_at, ordinal)
WHERE sender_id IS NOT NULL;
CREATE INDEX signal_wait_by_app ON signal_wait (address, waiter_app, started_at, work_item_id, number);
CREATE INDEX signal_wait_by_owner ON signal_wait (waiter_id, address, started_at, work_item_id, number)
WHERE waiter_id IS NOT NULL;

-- The connection that a message is sent with, at the app of its destination. 1 if there is no such app.
ALTER TABLE message ADD COLUMN connection_number INTEGER NOT NULL DEFAULT 1;

-- The same for a direct attempt. NULL stands for 1.
ALTER TABLE step ADD COLUMN call_connection INTEGER;

-- Pauses that destinations have asked for, which all shards observe.
CREATE TABLE endpoint_backoff (
    tenant            TEXT NOT NULL,
    destination       TEXT NOT NULL,
    connection_number INTEGER NOT NULL,
    started_at        INTEGER NOT NULL,
    ends_at           INTEGER NOT NULL,
    PRIMARY KEY (tenant, destination, connection_number)
) STRICT, WITHOUT ROWID;

INSERT INTO endpoint_backoff (tenant, destination, connection_number, started_at, ends_at)
SELECT tenant, destination, 1, started_at, ends_at FROM lane_backoff;

DROP TABLE lane_backoff;

-- The last tick that was handled, of each schedule in each tenant and connection.
CREATE TABLE schedule_cursor (
    tenant    TEXT NOT NULL,
    key_scope TEXT NOT NULL DEFAULT '',
    pack      TEXT NOT NULL,
    name      TEXT NOT NULL,
    tick      INTEGER NOT NULL,
    -- The interval or cron expression that produced the tick.
    cadence   TEXT NOT NULL,
    PRIMARY KEY (tenant, key_scope, pack, name)
) STRICT, WITHOUT ROWID;

INSERT INTO schedule_cursor (tenant, key_scope, pack, name, tick, cadence)
SELECT tenant, '', pack, name, tick, cadence FROM schedule_tick;

DROP TABLE schedule_tick;

-- What a pack remembers for a tenant, or for one of its connections.
CREATE TABLE scoped_record (
    tenant        TEXT NOT NULL,
    pack          TEXT NOT NULL,
    -- The ID of a connection, or empty for the tenant.
    scope         TEXT NOT NULL DEFAULT '',
    -- 0 shared, 1 the state of the source with this key, 2 the tombstone of a shared record.
    kind          INTEGER NOT NULL,
    record_key    TEXT NOT NULL,
    version       INTEGER NOT NULL,
    updated_at    INTEGER NOT NULL,
    expire_at     INTEGER,
    -- Orders the states that one source has in several scopes.
    state_number  INTEGER,
    -- The positions in the feed of its last change and of its first. They are NULL for a state, as are the next three.
    change_number INTEGER,
    first_number  INTEGER,
    -- The `change_number` in another scope whose value its last change has only repeated.
    repeats       INTEGER,
    -- The round in which it was last written.
    seen_round    INTEGER,
    -- The SHA-256 of `document`.
    digest        BLOB,
    document      BLOB NOT NULL,
    PRIMARY KEY (tenant, pack, scope, kind, record_key)
) STRICT;

CREATE INDEX scoped_record_expiry ON scoped_record (expire_at) WHERE expire_at IS NOT NULL;
CREATE INDEX scoped_record_feed ON scoped_record (tenant, pack, scope, change_number) WHERE change_number IS NOT NULL;

-- The counters of a pack's records in one scope.
CREATE TABLE scoped_feed (
    tenant        TEXT NOT NULL,
    scope         TEXT NOT NULL DEFAULT '',
    pack          TEXT NOT NULL,
    -- Tells the feed from that of an earlier tenant, connection or pack of the same name.
    created_at    INTEGER NOT NULL,
    last_number   INTEGER NOT NULL,
    -- The highest number of a tombstone that has been removed.
    pruned_number INTEGER NOT NULL,
    last_round    INTEGER NOT NULL,
    -- If it comes from a row of `record_feed` whose cursors are still valid, the number of rows that come from that.
    split_into    INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (tenant, scope, pack)
) STRICT, WITHOUT ROWID;

-- The tenants whose rows a host has yet to convert, before it does anything else. It also empties `pack_record` and
-- `record_feed`, which have no other use from here on.
CREATE TABLE unconverted_tenant (
    name         TEXT NOT NULL PRIMARY KEY,
    -- What `tenant.current_accounts` was.
    old_accounts TEXT,
    -- How far its conversion has come, as JSON. NULL until that begins.
    reached      TEXT
) STRICT, WITHOUT ROWID;

INSERT INTO unconverted_tenant (name, old_accounts)
SELECT name, current_accounts FROM tenant
WHERE current_accounts IS NOT NULL OR EXISTS (SELECT 1 FROM pack_record WHERE pack_record.tenant = tenant.name)
    OR EXISTS (SELECT 1 FROM record_feed WHERE record_feed.tenant = tenant.name);

-- The work of a tenant without accounts can name an app, but belongs to no connection.
UPDATE work_item SET accounts = NULL
WHERE accounts IS NOT NULL AND NOT EXISTS (
    SELECT 1 FROM tenant WHERE tenant.name = work_item.tenant AND current_accounts IS NOT NULL);
UPDATE message_payload SET accounts = NULL
WHERE accounts IS NOT NULL AND NOT EXISTS (
    SELECT 1 FROM message JOIN tenant ON tenant.name = message.tenant
    WHERE message.ordinal = message_payload.ordinal AND current_accounts IS NOT NULL);
UPDATE signal_event SET accounts = NULL
WHERE accounts IS NOT NULL AND NOT EXISTS (
    SELECT 1 FROM event JOIN tenant ON tenant.name = event.tenant
    WHERE event.id = signal_event.event_id AND current_accounts IS NOT NULL);

-- From here on, this column has what new work needs to know of the tenant's connections.
UPDATE tenant SET current_accounts = NULL WHERE current_accounts IS NOT NULL;

-- The resources up to this version are from before the migration. Only a host can convert those that are encrypted.
INSERT INTO mark (name, value) SELECT 'format_1_resources', value FROM mark WHERE name = 'resources';
