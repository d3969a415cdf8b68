-- Stores the feeds of runs: the values that flows emit, and the responses that they stream.
-- ../sqlite/0006_run_feeds.sql explains the columns.
--
-- Databases record the checksum of this file, so nothing in it may change, not even a comment.

CREATE TABLE run_feed (
    chain_id     BYTEA NOT NULL,
    number       BIGINT NOT NULL,
    work_item_id BYTEA NOT NULL,
    name         TEXT COLLATE "C",
    digest       BYTEA,
    document     BYTEA,
    step_number  BIGINT,
    attempt      BIGINT NOT NULL DEFAULT 0,
    opened_at    BIGINT NOT NULL DEFAULT 0,
    bytes        BIGINT NOT NULL DEFAULT 0,
    is_complete  BIGINT NOT NULL DEFAULT 0,
    PRIMARY KEY (chain_id, number)
);

CREATE INDEX run_feed_by_step ON run_feed (work_item_id, step_number);
CREATE INDEX run_feed_by_digest ON run_feed (digest);

CREATE TABLE run_feed_chunk (
    work_item_id BYTEA NOT NULL,
    step_number  BIGINT NOT NULL,
    end_offset   BIGINT NOT NULL,
    opened_at    BIGINT NOT NULL,
    content      BYTEA NOT NULL,
    PRIMARY KEY (work_item_id, step_number, end_offset)
);
