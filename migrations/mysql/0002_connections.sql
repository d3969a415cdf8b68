-- Gives each connection an ID, and makes it a part of the keys of what it owns.
-- ../sqlite/0002_connections.sql explains the steps.
--
-- Databases record the checksum of this file, so nothing in it may change, not even a comment.

-- The grant of a connection is named `APP.NAME`.
ALTER TABLE resource MODIFY name VARCHAR(255) NOT NULL;

ALTER TABLE event ADD COLUMN key_scope VARCHAR(80) NOT NULL DEFAULT '';
ALTER TABLE event ADD COLUMN owner_key VARCHAR(144);
ALTER TABLE event ADD COLUMN owner_stamp VARCHAR(255);
CREATE INDEX event_by_owner ON event (owner_key, id);
DROP INDEX event_webhook ON event;
CREATE UNIQUE INDEX event_webhook ON event (dedup_key, tenant, route, key_scope);

ALTER TABLE lane ADD COLUMN lane_scope VARCHAR(80) NOT NULL DEFAULT '';
DROP INDEX lane_key ON lane;
CREATE UNIQUE INDEX lane_key ON lane (tenant, pack, kind, `key`, lane_scope);

ALTER TABLE legacy_event ADD COLUMN ordering_scope VARCHAR(80) NOT NULL DEFAULT '';

ALTER TABLE work_item ADD COLUMN run_owner VARCHAR(144);
ALTER TABLE work_item ADD COLUMN owner_grant BIGINT;
ALTER TABLE work_item ADD COLUMN live_owner VARCHAR(144) AS (
    CASE WHEN state < 4 OR (state = 5 AND coalesce(source_lane_id, route_lane_id) IS NOT NULL) THEN run_owner END
) VIRTUAL;
CREATE INDEX work_item_owner ON work_item (live_owner, owner_grant);

ALTER TABLE signal_event ADD COLUMN sender_app VARCHAR(63) NOT NULL DEFAULT '';
ALTER TABLE signal_event ADD COLUMN sender_id VARCHAR(80);
ALTER TABLE signal_wait ADD COLUMN waiter_app VARCHAR(63) NOT NULL DEFAULT '';
ALTER TABLE signal_wait ADD COLUMN waiter_id VARCHAR(80);

DROP INDEX signal_event_queue ON signal_event;
DROP INDEX signal_wait_queue ON signal_wait;

CREATE INDEX signal_event_by_app ON signal_event (address, sender_app, is_consumed, expire_at, ordinal);
CREATE INDEX signal_event_by_owner ON signal_event (sender_id, address, is_consumed, expire_at, ordinal);
CREATE INDEX signal_wait_by_app ON signal_wait (address, waiter_app, started_at, work_item_id, number);
CREATE INDEX signal_wait_by_owner ON signal_wait (waiter_id, address, started_at, work_item_id, number);

ALTER TABLE message ADD COLUMN connection_number BIGINT NOT NULL DEFAULT 1;

ALTER TABLE step ADD COLUMN call_connection BIGINT;

-- These are left over if a dump from before this migration has been loaded into a database that has had it.
DROP TABLE IF EXISTS endpoint_backoff, schedule_cursor, scoped_record, scoped_feed, unconverted_tenant;

CREATE TABLE endpoint_backoff (
    tenant            VARCHAR(63) NOT NULL,
    destination       VARCHAR(127) NOT NULL,
    connection_number BIGINT NOT NULL,
    started_at        BIGINT NOT NULL,
    ends_at           BIGINT NOT NULL,
    PRIMARY KEY (tenant, destination, connection_number)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

INSERT INTO endpoint_backoff (tenant, destination, connection_number, started_at, ends_at)
SELECT tenant, destination, 1, started_at, ends_at FROM lane_backoff;

DROP TABLE lane_backoff;

CREATE TABLE schedule_cursor (
    tenant    VARCHAR(63) NOT NULL,
    key_scope VARCHAR(80) NOT NULL DEFAULT '',
    pack      VARCHAR(63) NOT NULL,
    name      VARCHAR(63) NOT NULL,
    tick      BIGINT NOT NULL,
    cadence   TEXT NOT NULL,
    PRIMARY KEY (tenant, key_scope, pack, name)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

INSERT INTO schedule_cursor (tenant, key_scope, pack, name, tick, cadence)
SELECT tenant, '', pack, name, tick, cadence FROM schedule_tick;

DROP TABLE schedule_tick;

CREATE TABLE scoped_record (
    tenant        VARCHAR(63) NOT NULL,
    pack          VARCHAR(63) NOT NULL,
    scope         VARCHAR(80) NOT NULL DEFAULT '',
    kind          BIGINT NOT NULL,
    record_key    VARBINARY(512) NOT NULL,
    version       BIGINT NOT NULL,
    updated_at    BIGINT NOT NULL,
    expire_at     BIGINT,
    state_number  BIGINT,
    change_number BIGINT,
    first_number  BIGINT,
    repeats       BIGINT,
    seen_round    BIGINT,
    digest        BINARY(32),
    document      LONGBLOB NOT NULL,
    PRIMARY KEY (tenant, pack, scope, kind, record_key),
    KEY scoped_record_expiry (expire_at),
    KEY scoped_record_feed (tenant, pack, scope, change_number)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE scoped_feed (
    tenant        VARCHAR(63) NOT NULL,
    scope         VARCHAR(80) NOT NULL DEFAULT '',
    pack          VARCHAR(63) NOT NULL,
    created_at    BIGINT NOT NULL,
    last_number   BIGINT NOT NULL,
    pruned_number BIGINT NOT NULL,
    last_round    BIGINT NOT NULL,
    split_into    BIGINT NOT NULL DEFAULT 0,
    PRIMARY KEY (tenant, scope, pack)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

CREATE TABLE unconverted_tenant (
    name         VARCHAR(63) NOT NULL PRIMARY KEY,
    old_accounts MEDIUMTEXT,
    reached      TEXT
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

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
