-- Gives each connection an ID, and makes it a part of the keys of what it owns.
-- ../sqlite/0002_connections.sql explains the steps.
--
-- Databases record the checksum of this file, so nothing in it may change, not even a comment.

ALTER TABLE event
    ADD COLUMN key_scope TEXT COLLATE "C" NOT NULL DEFAULT '',
    ADD COLUMN owner_key TEXT COLLATE "C",
    ADD COLUMN owner_stamp TEXT;

CREATE INDEX event_by_owner ON event (owner_key, id) WHERE owner_key IS NOT NULL;

-- This has to be the table's newest index, as 0001_schema.sql explains.
ALTER TABLE event DROP CONSTRAINT event_webhook;
ALTER TABLE event ADD CONSTRAINT event_webhook UNIQUE (dedup_key, tenant, route, key_scope);

ALTER TABLE lane ADD COLUMN lane_scope TEXT COLLATE "C" NOT NULL DEFAULT '';
ALTER TABLE lane DROP CONSTRAINT lane_key;
ALTER TABLE lane ADD CONSTRAINT lane_key UNIQUE (tenant, pack, kind, key, lane_scope);

ALTER TABLE legacy_event ADD COLUMN ordering_scope TEXT COLLATE "C" NOT NULL DEFAULT '';

ALTER TABLE work_item ADD COLUMN run_owner TEXT COLLATE "C", ADD COLUMN owner_grant BIGINT;
ALTER TABLE work_item ADD COLUMN live_owner TEXT COLLATE "C" GENERATED ALWAYS AS (
    CASE WHEN state < 4 OR (state = 5 AND coalesce(source_lane_id, route_lane_id) IS NOT NULL) THEN run_owner END
) STORED;

CREATE INDEX work_item_owner ON work_item (live_owner, owner_grant) WHERE live_owner IS NOT NULL;

ALTER TABLE signal_event ADD COLUMN sender_app TEXT COLLATE "C" NOT NULL DEFAULT '', ADD COLUMN sender_id TEXT COLLATE "C";
ALTER TABLE signal_wait ADD COLUMN waiter_app TEXT COLLATE "C" NOT NULL DEFAULT '', ADD COLUMN waiter_id TEXT COLLATE "C";

DROP INDEX signal_event_queue;
DROP INDEX signal_wait_queue;

CREATE INDEX signal_event_by_app ON signal_event (address, sender_app, is_consumed, expire_at, ordinal);
CREATE INDEX signal_event_by_owner ON signal_event (sender_id, address, is_consumed, expire_at, ordinal)
WHERE sender_id IS NOT NULL;
CREATE INDEX signal_wait_by_app ON signal_wait (address, waiter_app, started_at, work_item_id, number);
CREATE INDEX signal_wait_by_owner ON signal_wait (waiter_id, address, started_at, work_item_id, number)
WHERE waiter_id IS NOT NULL;

ALTER TABLE message ADD COLUMN connection_number BIGINT NOT NULL DEFAULT 1;

ALTER TABLE step ADD COLUMN call_connection BIGINT;

CREATE TABLE endpoint_backoff (
    tenant            TEXT COLLATE "C" NOT NULL,
    destination       TEXT COLLATE "C" NOT NULL,
    connection_number BIGINT NOT NULL,
    started_at        BIGINT NOT NULL,
    ends_at           BIGINT NOT NULL,
    PRIMARY KEY (tenant, destination, connection_number)
);

INSERT INTO endpoint_backoff (tenant, destination, connection_number, started_at, ends_at)
SELECT tenant, destination, 1, started_at, ends_at FROM lane_backoff;

DROP TABLE lane_backoff;

CREATE TABLE schedule_cursor (
    tenant    TEXT COLLATE "C" NOT NULL,
    key_scope TEXT COLLATE "C" NOT NULL DEFAULT '',
    pack      TEXT COLLATE "C" NOT NULL,
    name      TEXT COLLATE "C" NOT NULL,
    tick      BIGINT NOT NULL,
    cadence   TEXT NOT NULL,
    PRIMARY KEY (tenant, key_scope, pack, name)
);

INSERT INTO schedule_cursor (tenant, key_scope, pack, name, tick, cadence)
SELECT tenant, '', pack, name, tick, cadence FROM schedule_tick;

DROP TABLE schedule_tick;

CREATE TABLE scoped_record (
    tenant        TEXT COLLATE "C" NOT NULL,
    pack          TEXT COLLATE "C" NOT NULL,
    scope         TEXT COLLATE "C" NOT NULL DEFAULT '',
    kind          BIGINT NOT NULL,
    record_key    TEXT COLLATE "C" NOT NULL,
    version       BIGINT NOT NULL,
    updated_at    BIGINT NOT NULL,
    expire_at     BIGINT,
    state_number  BIGINT,
    change_number BIGINT,
    first_number  BIGINT,
    repeats       BIGINT,
    seen_round    BIGINT,
    digest        BYTEA,
    document      BYTEA NOT NULL,
    PRIMARY KEY (tenant, pack, scope, kind, record_key)
);

CREATE INDEX scoped_record_expiry ON scoped_record (expire_at) WHERE expire_at IS NOT NULL;
CREATE INDEX scoped_record_feed ON scoped_record (tenant, pack, scope, change_number) WHERE change_number IS NOT NULL;

CREATE TABLE scoped_feed (
    tenant        TEXT COLLATE "C" NOT NULL,
    scope         TEXT COLLATE "C" NOT NULL DEFAULT '',
    pack          TEXT COLLATE "C" NOT NULL,
    created_at    BIGINT NOT NULL,
    last_number   BIGINT NOT NULL,
    pruned_number BIGINT NOT NULL,
    last_round    BIGINT NOT NULL,
    split_into    BIGINT NOT NULL DEFAULT 0,
    PRIMARY KEY (tenant, scope, pack)
);

CREATE TABLE unconverted_tenant (
    name         TEXT COLLATE "C" NOT NULL PRIMARY KEY,
    old_accounts TEXT,
    reached      TEXT
);

INSERT INTO unconverted_tenant (name, old_accounts)
SELECT name, current_accounts FROM tenant
WHERE current_accounts IS NOT NULL OR EXISTS (SELECT 1 FROM pack_record WHERE pack_record.tenant = tenant.name)
    OR EXISTS (SELECT 1 FROM record_feed WHERE record_feed.tenant = tenant.name);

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

UPDATE tenant SET current_accounts = NULL WHERE current_accounts IS NOT NULL;

INSERT INTO mark (name, value) SELECT 'format_1_resources', value FROM mark WHERE name = 'resources';
