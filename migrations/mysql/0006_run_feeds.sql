-- Stores the feeds of runs: the values that flows emit, and the responses that they stream.
-- ../sqlite/0006_run_feeds.sql explains the columns.
--
-- Databases record the checksum of this file, so nothing in it may change, not even a comment.

-- These are left over if a dump from before this migration has been loaded into a database that has had it.
DROP TABLE IF EXISTS run_feed;

DROP TABLE IF EXISTS run_feed_chunk;

CREATE TABLE run_feed (
    chain_id     BINARY(16) NOT NULL,
    number       BIGINT NOT NULL,
    work_item_id BINARY(16) NOT NULL,
    name         VARCHAR(63),
    digest       BINARY(32),
    document     BLOB,
    step_number  BIGINT,
    attempt      BIGINT NOT NULL DEFAULT 0,
    opened_at    BIGINT NOT NULL DEFAULT 0,
    bytes        BIGINT NOT NULL DEFAULT 0,
    is_complete  BIGINT NOT NULL DEFAULT 0,
    PRIMARY KEY (chain_id, number) /*T![clustered_index] NONCLUSTERED */,
    KEY run_feed_by_step (work_item_id, step_number),
    KEY run_feed_by_digest (digest)
) ENGINE = InnoDB COLLATE = utf8mb4_bin /*T! SHARD_ROW_ID_BITS = 4 PRE_SPLIT_REGIONS = 4 */;

CREATE TABLE run_feed_chunk (
    work_item_id BINARY(16) NOT NULL,
    step_number  BIGINT NOT NULL,
    end_offset   BIGINT NOT NULL,
    opened_at    BIGINT NOT NULL,
    content      BLOB NOT NULL,
    PRIMARY KEY (work_item_id, step_number, end_offset) /*T![clustered_index] NONCLUSTERED */
) ENGINE = InnoDB COLLATE = utf8mb4_bin /*T! SHARD_ROW_ID_BITS = 4 PRE_SPLIT_REGIONS = 4 */;
