-- Converts a database of format 0 to the schema of 0001_schema.sql. ../sqlite/0001_from_format_0.sql explains the steps.
--
-- Databases record the checksum of this file while it is applied, so nothing in it may change, not even a comment.

INSERT INTO mark (name, value)
VALUES ('clock_jumps', 0), ('format_0_until', CAST(UNIX_TIMESTAMP(NOW(3)) * 1000 AS SIGNED));

CREATE TABLE clock_jump (
    number        BIGINT NOT NULL PRIMARY KEY,
    jump_ms       BIGINT NOT NULL,
    accepted_at   BIGINT NOT NULL,
    moves_from    BIGINT NOT NULL,
    includes_host BIGINT NOT NULL
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

ALTER TABLE tenant ADD COLUMN current_accounts MEDIUMTEXT;
ALTER TABLE pack_record ADD COLUMN accounts MEDIUMTEXT;
ALTER TABLE signal_event ADD COLUMN accounts MEDIUMTEXT;
ALTER TABLE message_payload ADD COLUMN accounts MEDIUMTEXT;

ALTER TABLE generation ADD COLUMN statements MEDIUMTEXT NOT NULL;
UPDATE generation SET statements = '{"approved":[],"unapproved":[]}';

ALTER TABLE event ADD KEY event_by_chain_route (chain_route, id);

-- The runs of timers have made ancestries longer. TiDB cannot change a column from which another is generated.
ALTER TABLE erasure MODIFY COLUMN ancestry VARBINARY(2320);
ALTER TABLE work_item DROP KEY work_item_descendants;
ALTER TABLE work_item DROP COLUMN live_ancestry;
ALTER TABLE work_item MODIFY COLUMN ancestry VARBINARY(2320);
ALTER TABLE work_item
    ADD COLUMN accounts MEDIUMTEXT,
    ADD COLUMN superseded_by BINARY(16),
    ADD COLUMN is_skipped BIGINT NOT NULL DEFAULT 0,
    ADD COLUMN stuck_steps BIGINT NOT NULL DEFAULT 0,
    ADD COLUMN chain_cancellation BIGINT NOT NULL DEFAULT 0,
    ADD COLUMN progress VARBINARY(1024);
ALTER TABLE work_item ADD COLUMN live_ancestry VARBINARY(2320) AS (CASE WHEN state < 4 THEN ancestry END) VIRTUAL;
ALTER TABLE work_item ADD KEY work_item_descendants (live_ancestry, cancellation, shielded_depth);

UPDATE work_item SET superseded_by = UNHEX(SUBSTR(note, 19))
WHERE state = 4 AND conclusion = 1 AND attempt = 0 AND SUBSTR(note, 1, 18) = 'superseded by run_';
ALTER TABLE work_item ADD KEY work_item_superseded (superseded_by);

UPDATE work_item JOIN (
    SELECT DISTINCT coalesce(chain_id, id) AS first_id FROM work_item WHERE cancellation <> 0 AND ancestry IS NULL
) AS cancelled ON cancelled.first_id = work_item.id
SET chain_cancellation = 1;
UPDATE work_item JOIN wind_down ON wind_down.work_item_id = work_item.id SET chain_cancellation = 1 WHERE cause = 5;
UPDATE work_item JOIN wind_down ON wind_down.work_item_id = work_item.id SET chain_cancellation = 2 WHERE cause = 6;

ALTER TABLE step ADD COLUMN admitted_epoch BIGINT, ADD COLUMN turn_age_ms BIGINT;
UPDATE step SET admitted_epoch = 0 WHERE shard IS NOT NULL;

ALTER TABLE message
    ADD COLUMN admitted_epoch BIGINT NOT NULL DEFAULT 0,
    ADD COLUMN unfinished_writes BIGINT NOT NULL DEFAULT 0,
    ADD COLUMN is_read BIGINT NOT NULL DEFAULT 0,
    ADD COLUMN delayed_at BIGINT,
    ADD COLUMN rejected_with BIGINT;
ALTER TABLE message ADD KEY message_rejected (shard, rejected_with);

UPDATE message JOIN message_payload ON message_payload.ordinal = message.ordinal SET is_read = 1
WHERE state IN (0, 1, 2, 3, 7) AND step IS NOT NULL AND method IN ('GET', 'HEAD', 'OPTIONS', 'TRACE');

ALTER TABLE timer
    ADD COLUMN ancestry VARBINARY(2320),
    ADD COLUMN shielded_depth BIGINT NOT NULL,
    ADD COLUMN run_depth BIGINT NOT NULL;
UPDATE timer JOIN message ON message.id = timer.message_id JOIN work_item AS setter ON setter.id = message.work_item_id
SET timer.ancestry = CONCAT(coalesce(setter.ancestry, x''), coalesce(setter.chain_id, setter.id)),
    timer.shielded_depth = CASE WHEN setter.cancellation = 2 THEN coalesce(length(setter.ancestry), 0) DIV 16 + 1
        ELSE setter.shielded_depth END,
    timer.run_depth =
        least(16, coalesce(length(setter.ancestry), 0) DIV 16 + CASE WHEN setter.action IS NULL THEN 1 ELSE 0 END)
WHERE message.state IN (0, 1, 2, 3, 7);
ALTER TABLE timer ADD KEY timer_ancestry (ancestry);

DROP TABLE service_window;
CREATE TABLE service_window (
    shard               BIGINT NOT NULL,
    started_at          BIGINT NOT NULL,
    tenant              VARCHAR(63) NOT NULL,
    ended_at            BIGINT NOT NULL,
    claims              BIGINT NOT NULL,
    gap_max_ms          BIGINT NOT NULL,
    discovery_max_ms    BIGINT NOT NULL,
    destination         VARCHAR(127) NOT NULL,
    lanes               BIGINT NOT NULL,
    tenants             BIGINT NOT NULL,
    messages_per_second BIGINT NOT NULL,
    steps_per_second    BIGINT NOT NULL,
    kib_per_second      BIGINT NOT NULL,
    cores               BIGINT NOT NULL,
    lanes_per_tenant    BIGINT NOT NULL,
    latency_ms          BIGINT NOT NULL,
    permits_per_tenant  BIGINT NOT NULL,
    PRIMARY KEY (shard, started_at, tenant),
    KEY service_window_by_tenant (tenant)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;

ALTER TABLE host
    ADD COLUMN steady_since BIGINT NOT NULL DEFAULT 0,
    ADD COLUMN is_leaving BIGINT NOT NULL DEFAULT 0,
    ADD COLUMN live_epochs TEXT,
    ADD COLUMN clock_jump_ms BIGINT NOT NULL DEFAULT 0;
UPDATE host SET clock_jump_ms = clock_step_ms;
ALTER TABLE host DROP COLUMN clock_step_ms;

ALTER TABLE destination_gate ADD COLUMN origin BIGINT NOT NULL DEFAULT 0;
UPDATE destination_gate SET origin = gone;
ALTER TABLE destination_gate DROP COLUMN gone;

UPDATE resource SET document = CONCAT('{"fixed":[],"values":', document, '}') WHERE kind = 'settings';

INSERT INTO resource (kind, tenant, name, document, id, version, removed, created_at, changed_at)
SELECT 'statements', tenant, resource.name, JSON_EXTRACT(document, '$.statements'),
    id + mark.value, version + mark.value, 0, created_at, changed_at
FROM resource JOIN mark ON mark.name = 'resources'
WHERE kind = 'destination' AND JSON_EXTRACT(document, '$.statements') IS NOT NULL;
UPDATE mark SET value = greatest(value, (SELECT coalesce(max(version), 0) FROM resource)) WHERE name = 'resources';
UPDATE resource SET document = JSON_REMOVE(document, '$.statements')
WHERE kind = 'destination' AND JSON_EXTRACT(document, '$.statements') IS NOT NULL;

DELETE FROM incident WHERE kind IN ('forebay.run.failed', 'forebay.run.stuck');
