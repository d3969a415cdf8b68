-- Converts a database of format 0 to the schema of 0001_schema.sql. This file explains the steps for all engines.
--
-- Databases record the checksum of this file while it is applied, so nothing in it may change, not even a comment.

-- What only a host can convert, or can only look up, is from before this time.
INSERT INTO mark (name, value) VALUES ('clock_jumps', 0), ('format_0_until', CAST(unixepoch('subsec') * 1000 AS INTEGER));

CREATE TABLE clock_jump (
    number        INTEGER NOT NULL PRIMARY KEY,
    jump_ms       INTEGER NOT NULL,
    accepted_at   INTEGER NOT NULL,
    moves_from    INTEGER NOT NULL,
    includes_host INTEGER NOT NULL
) STRICT;

-- All `accounts` stay NULL, which stands for the first account at each app.
ALTER TABLE tenant ADD COLUMN current_accounts TEXT;
ALTER TABLE pack_record ADD COLUMN accounts TEXT;
ALTER TABLE signal_event ADD COLUMN accounts TEXT;
ALTER TABLE message_payload ADD COLUMN accounts TEXT;

-- Statements belonged to destinations, so no generation has any.
ALTER TABLE generation RENAME TO old_generation;
CREATE TABLE generation (
    pack             TEXT NOT NULL,
    number           INTEGER NOT NULL,
    digest           BLOB NOT NULL,
    installed_at     INTEGER NOT NULL,
    manifest         TEXT NOT NULL,
    entry_points     TEXT NOT NULL,
    statements       TEXT NOT NULL,
    component_digest BLOB NOT NULL,
    component_bytes  INTEGER NOT NULL,
    activated_at     INTEGER,
    used_at          INTEGER NOT NULL DEFAULT 0,
    closed_at        INTEGER,
    PRIMARY KEY (pack, number),
    UNIQUE (pack, digest)
) STRICT;
INSERT INTO generation
SELECT pack, number, digest, installed_at, manifest, entry_points, '{"approved":[],"unapproved":[]}', component_digest,
    component_bytes, activated_at, used_at, closed_at
FROM old_generation;
DROP TABLE old_generation;

CREATE INDEX event_by_chain_route ON event (chain_route, id) WHERE chain_route IS NOT NULL;

ALTER TABLE work_item ADD COLUMN accounts TEXT;
ALTER TABLE work_item ADD COLUMN superseded_by BLOB;
ALTER TABLE work_item ADD COLUMN is_skipped INTEGER NOT NULL DEFAULT 0;
ALTER TABLE work_item ADD COLUMN stuck_steps INTEGER NOT NULL DEFAULT 0;
ALTER TABLE work_item ADD COLUMN chain_cancellation INTEGER NOT NULL DEFAULT 0;
ALTER TABLE work_item ADD COLUMN progress BLOB;

-- Only the note named the later item. An item that has never been claimed cannot have a note from its flow.
UPDATE work_item SET superseded_by = unhex(substr(note, 19))
WHERE state = 4 AND conclusion = 1 AND attempt = 0 AND substr(note, 1, 18) = 'superseded by run_';
CREATE INDEX work_item_superseded ON work_item (superseded_by) WHERE superseded_by IS NOT NULL;

-- A run without ancestors can only have been cancelled directly. A cancellation that is under way names its chain too.
UPDATE work_item SET chain_cancellation = 1
WHERE id IN (SELECT coalesce(chain_id, id) FROM work_item WHERE cancellation <> 0 AND ancestry IS NULL);
UPDATE work_item SET chain_cancellation = 1 WHERE id IN (SELECT work_item_id FROM wind_down WHERE cause = 5);
UPDATE work_item SET chain_cancellation = 2 WHERE id IN (SELECT work_item_id FROM wind_down WHERE cause = 6);

-- No host holds the epoch 0, so the attempts that were in flight are recovered.
ALTER TABLE step ADD COLUMN admitted_epoch INTEGER;
ALTER TABLE step ADD COLUMN turn_age_ms INTEGER;
UPDATE step SET admitted_epoch = 0 WHERE shard IS NOT NULL;

ALTER TABLE message ADD COLUMN admitted_epoch INTEGER NOT NULL DEFAULT 0;
ALTER TABLE message ADD COLUMN unfinished_writes INTEGER NOT NULL DEFAULT 0;
ALTER TABLE message ADD COLUMN is_read INTEGER NOT NULL DEFAULT 0;
ALTER TABLE message ADD COLUMN delayed_at INTEGER;
ALTER TABLE message ADD COLUMN rejected_with INTEGER;
CREATE INDEX message_rejected ON message (shard, rejected_with) WHERE rejected_with IS NOT NULL;

-- A dead request can be sent again, so it counts as unfinished here.
UPDATE message SET is_read = 1
WHERE state IN (0, 1, 2, 3, 7) AND step IS NOT NULL
    AND (SELECT method FROM message_payload WHERE ordinal = message.ordinal) IN ('GET', 'HEAD', 'OPTIONS', 'TRACE');

-- A timer that has yet to fire gets the ancestry of the run that has set it, so that cancelling that run ends it.
ALTER TABLE timer RENAME TO old_timer;
CREATE TABLE timer (
    id             BLOB NOT NULL,
    message_id     BLOB NOT NULL,
    ancestry       BLOB,
    shielded_depth INTEGER NOT NULL,
    run_depth      INTEGER NOT NULL,
    PRIMARY KEY (id)
) STRICT, WITHOUT ROWID;
INSERT INTO timer SELECT id, message_id, NULL, 0, 0 FROM old_timer;
DROP TABLE old_timer;
UPDATE timer SET
    ancestry = unhex(hex(setter.ancestry) || hex(coalesce(setter.chain_id, setter.id))),
    shielded_depth = CASE WHEN setter.cancellation = 2 THEN coalesce(length(setter.ancestry), 0) / 16 + 1
        ELSE setter.shielded_depth END,
    run_depth = min(16, coalesce(length(setter.ancestry), 0) / 16 + CASE WHEN setter.action IS NULL THEN 1 ELSE 0 END)
FROM message JOIN work_item AS setter ON setter.id = message.work_item_id
WHERE message.id = timer.message_id AND message.state IN (0, 1, 2, 3, 7);
CREATE INDEX timer_message ON timer (message_id);
CREATE INDEX timer_ancestry ON timer (ancestry) WHERE ancestry IS NOT NULL;

-- In these two tables, the columns of the key move to the front.
ALTER TABLE run_tag RENAME TO old_run_tag;
CREATE TABLE run_tag (
    work_item_id BLOB NOT NULL,
    tag          TEXT NOT NULL,
    event_id     BLOB NOT NULL,
    PRIMARY KEY (work_item_id, tag)
) STRICT, WITHOUT ROWID;
INSERT INTO run_tag SELECT work_item_id, tag, event_id FROM old_run_tag;
DROP TABLE old_run_tag;
CREATE INDEX run_tag_event ON run_tag (tag, event_id);

ALTER TABLE wind_down RENAME TO old_wind_down;
CREATE TABLE wind_down (
    work_item_id BLOB NOT NULL,
    cause        INTEGER NOT NULL,
    end_step     INTEGER NOT NULL,
    next_step    INTEGER NOT NULL,
    has_skipped  INTEGER NOT NULL,
    due_at       INTEGER NOT NULL,
    PRIMARY KEY (work_item_id, cause, end_step)
) STRICT, WITHOUT ROWID;
INSERT INTO wind_down SELECT work_item_id, cause, end_step, next_step, has_skipped, due_at FROM old_wind_down;
DROP TABLE old_wind_down;
CREATE INDEX wind_down_due ON wind_down (due_at);

-- The old windows measured another interval, and lack the load under which their bound would apply.
DROP TABLE service_window;
CREATE TABLE service_window (
    shard               INTEGER NOT NULL,
    started_at          INTEGER NOT NULL,
    tenant              TEXT NOT NULL,
    ended_at            INTEGER NOT NULL,
    claims              INTEGER NOT NULL,
    gap_max_ms          INTEGER NOT NULL,
    discovery_max_ms    INTEGER NOT NULL,
    destination         TEXT NOT NULL,
    lanes               INTEGER NOT NULL,
    tenants             INTEGER NOT NULL,
    messages_per_second INTEGER NOT NULL,
    steps_per_second    INTEGER NOT NULL,
    kib_per_second      INTEGER NOT NULL,
    cores               INTEGER NOT NULL,
    lanes_per_tenant    INTEGER NOT NULL,
    latency_ms          INTEGER NOT NULL,
    permits_per_tenant  INTEGER NOT NULL,
    PRIMARY KEY (shard, started_at, tenant)
) STRICT, WITHOUT ROWID;
CREATE INDEX service_window_by_tenant ON service_window (tenant);

ALTER TABLE host RENAME COLUMN clock_step_ms TO clock_jump_ms;
ALTER TABLE host ADD COLUMN steady_since INTEGER NOT NULL DEFAULT 0;
ALTER TABLE host ADD COLUMN is_leaving INTEGER NOT NULL DEFAULT 0;
ALTER TABLE host ADD COLUMN live_epochs TEXT;

-- Both of the old values keep their meaning.
ALTER TABLE destination_gate RENAME COLUMN gone TO origin;

-- A tenant could change every override of a pack's settings, so none is fixed.
UPDATE resource SET document = '{"fixed":[],"values":' || document || '}' WHERE kind = 'settings';

-- A destination can no longer have statements. They are kept as a resource that no host reads, for the operator to copy.
INSERT INTO resource (kind, tenant, name, document, id, version, removed, created_at, changed_at)
SELECT 'statements', tenant, resource.name, json_extract(document, '$.statements'),
    id + mark.value, version + mark.value, 0, created_at, changed_at
FROM resource JOIN mark ON mark.name = 'resources'
WHERE kind = 'destination' AND json_extract(document, '$.statements') IS NOT NULL;
UPDATE mark SET value = max(value, (SELECT coalesce(max(version), 0) FROM resource)) WHERE name = 'resources';
UPDATE resource SET document = json_remove(document, '$.statements')
WHERE kind = 'destination' AND json_extract(document, '$.statements') IS NOT NULL;

-- Notifications have replaced the operational events of these kinds.
DELETE FROM incident WHERE kind IN ('forebay.run.failed', 'forebay.run.stuck');
