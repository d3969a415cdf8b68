-- Converts a database of format 0 to the schema of 0001_schema.sql. ../sqlite/0001_from_format_0.sql explains the steps.
--
-- Databases record the checksum of this file while it is applied, so nothing in it may change, not even a comment.
--
-- No table is created again, because it would lose its privileges.

INSERT INTO mark (name, value)
VALUES ('clock_jumps', 0), ('format_0_until', floor(extract(epoch FROM clock_timestamp()) * 1000));

CREATE TABLE clock_jump (
    number        BIGINT NOT NULL PRIMARY KEY,
    jump_ms       BIGINT NOT NULL,
    accepted_at   BIGINT NOT NULL,
    moves_from    BIGINT NOT NULL,
    includes_host BIGINT NOT NULL
);

ALTER TABLE tenant ADD COLUMN current_accounts TEXT;
ALTER TABLE pack_record ADD COLUMN accounts TEXT;
ALTER TABLE signal_event ADD COLUMN accounts TEXT;
ALTER TABLE message_payload ADD COLUMN accounts TEXT;

ALTER TABLE generation ADD COLUMN statements TEXT NOT NULL DEFAULT '{"approved":[],"unapproved":[]}';
ALTER TABLE generation ALTER COLUMN statements DROP DEFAULT;

CREATE INDEX event_by_chain_route ON event (chain_route, id) WHERE chain_route IS NOT NULL;
-- This has to be the table's newest index, as 0001_schema.sql explains.
ALTER TABLE event DROP CONSTRAINT event_webhook;
ALTER TABLE event ADD CONSTRAINT event_webhook UNIQUE (dedup_key, tenant, route);

ALTER TABLE work_item
    ADD COLUMN accounts TEXT,
    ADD COLUMN superseded_by BYTEA,
    ADD COLUMN is_skipped BIGINT NOT NULL DEFAULT 0,
    ADD COLUMN stuck_steps BIGINT NOT NULL DEFAULT 0,
    ADD COLUMN chain_cancellation BIGINT NOT NULL DEFAULT 0,
    ADD COLUMN progress BYTEA;

UPDATE work_item SET superseded_by = decode(substr(note, 19), 'hex')
WHERE state = 4 AND conclusion = 1 AND attempt = 0 AND note ~ '^superseded by run_[0-9a-f]{32}$';
CREATE INDEX work_item_superseded ON work_item (superseded_by) WHERE superseded_by IS NOT NULL;

UPDATE work_item SET chain_cancellation = 1
WHERE id IN (SELECT coalesce(chain_id, id) FROM work_item WHERE cancellation <> 0 AND ancestry IS NULL);
UPDATE work_item SET chain_cancellation = 1 WHERE id IN (SELECT work_item_id FROM wind_down WHERE cause = 5);
UPDATE work_item SET chain_cancellation = 2 WHERE id IN (SELECT work_item_id FROM wind_down WHERE cause = 6);

ALTER TABLE step ADD COLUMN admitted_epoch BIGINT, ADD COLUMN turn_age_ms BIGINT;
UPDATE step SET admitted_epoch = 0 WHERE shard IS NOT NULL;

ALTER TABLE message
    ADD COLUMN admitted_epoch BIGINT NOT NULL DEFAULT 0,
    ADD COLUMN unfinished_writes BIGINT NOT NULL DEFAULT 0,
    ADD COLUMN is_read BIGINT NOT NULL DEFAULT 0,
    ADD COLUMN delayed_at BIGINT,
    ADD COLUMN rejected_with BIGINT;
CREATE INDEX message_rejected ON message (shard, rejected_with) WHERE rejected_with IS NOT NULL;

UPDATE message SET is_read = 1 FROM message_payload
WHERE message_payload.ordinal = message.ordinal AND state IN (0, 1, 2, 3, 7) AND step IS NOT NULL
    AND method IN ('GET', 'HEAD', 'OPTIONS', 'TRACE');

ALTER TABLE timer
    ADD COLUMN ancestry BYTEA,
    ADD COLUMN shielded_depth BIGINT NOT NULL DEFAULT 0,
    ADD COLUMN run_depth BIGINT NOT NULL DEFAULT 0;
ALTER TABLE timer ALTER COLUMN shielded_depth DROP DEFAULT, ALTER COLUMN run_depth DROP DEFAULT;
UPDATE timer SET
    ancestry = coalesce(setter.ancestry, '') || coalesce(setter.chain_id, setter.id),
    shielded_depth = CASE WHEN setter.cancellation = 2 THEN coalesce(length(setter.ancestry), 0) / 16 + 1
        ELSE setter.shielded_depth END,
    run_depth = least(16, coalesce(length(setter.ancestry), 0) / 16 + CASE WHEN setter.action IS NULL THEN 1 ELSE 0 END)
FROM message JOIN work_item AS setter ON setter.id = message.work_item_id
WHERE message.id = timer.message_id AND message.state IN (0, 1, 2, 3, 7);
CREATE INDEX timer_ancestry ON timer (ancestry) WHERE ancestry IS NOT NULL;

DELETE FROM service_window;
ALTER TABLE service_window
    DROP CONSTRAINT service_window_pkey,
    DROP COLUMN message_kib,
    ADD COLUMN steps_per_second BIGINT NOT NULL,
    ADD COLUMN kib_per_second BIGINT NOT NULL,
    ADD COLUMN lanes_per_tenant BIGINT NOT NULL,
    ADD COLUMN latency_ms BIGINT NOT NULL,
    ADD COLUMN permits_per_tenant BIGINT NOT NULL,
    ADD PRIMARY KEY (shard, started_at, tenant);

ALTER TABLE host RENAME COLUMN clock_step_ms TO clock_jump_ms;
ALTER TABLE host
    ADD COLUMN steady_since BIGINT NOT NULL DEFAULT 0,
    ADD COLUMN is_leaving BIGINT NOT NULL DEFAULT 0,
    ADD COLUMN live_epochs TEXT;

ALTER TABLE destination_gate RENAME COLUMN gone TO origin;

UPDATE resource SET document = '{"fixed":[],"values":' || document || '}' WHERE kind = 'settings';

-- The `CASE` keeps other documents from being parsed, which fails for one that has a NUL character.
INSERT INTO resource (kind, tenant, name, document, id, version, removed, created_at, changed_at)
SELECT 'statements', tenant, resource.name, document::jsonb ->> 'statements',
    id + mark.value, version + mark.value, 0, created_at, changed_at
FROM resource JOIN mark ON mark.name = 'resources'
WHERE CASE WHEN kind = 'destination' AND document LIKE '%"statements"%' THEN document::jsonb -> 'statements' IS NOT NULL END;
UPDATE mark SET value = greatest(value, (SELECT coalesce(max(version), 0) FROM resource)) WHERE name = 'resources';
UPDATE resource SET document = (document::jsonb - 'statements')::text
WHERE CASE WHEN kind = 'destination' AND document LIKE '%"statements"%' THEN document::jsonb -> 'statements' IS NOT NULL END;

DELETE FROM incident WHERE kind IN ('forebay.run.failed', 'forebay.run.stuck');
