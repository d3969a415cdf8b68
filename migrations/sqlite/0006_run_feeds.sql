-- Stores the feeds of runs: the values that flows emit, and the responses that they stream.
--
-- Databases record the checksum of this file, so nothing in it may change, not even a comment.

-- An entry of a feed, which is an emitted value or a stream.
CREATE TABLE run_feed (
    -- The run, and the entry's place in its feed.
    chain_id     BLOB NOT NULL,
    number       INTEGER NOT NULL,
    -- The WorkItem that has added it, and whose `input_bytes` include it.
    work_item_id BLOB NOT NULL,
    -- NULL for a stream whose step has been stored again, with a later entry.
    name         TEXT,
    -- Of a value: what makes another one its duplicate, and its JSON.
    digest       BLOB,
    document     BLOB,
    -- Of a stream: its step, and the latest attempt with its start, the size of its text and whether that is whole.
    step_number  INTEGER,
    attempt      INTEGER NOT NULL DEFAULT 0,
    opened_at    INTEGER NOT NULL DEFAULT 0,
    bytes        INTEGER NOT NULL DEFAULT 0,
    is_complete  INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (chain_id, number)
) STRICT;

CREATE INDEX run_feed_by_step ON run_feed (work_item_id, step_number);
CREATE INDEX run_feed_by_digest ON run_feed (digest);

-- A part of the text of a stream's latest attempt.
CREATE TABLE run_feed_chunk (
    work_item_id BLOB NOT NULL,
    step_number  INTEGER NOT NULL,
    end_offset   INTEGER NOT NULL,
    opened_at    INTEGER NOT NULL,
    content      BLOB NOT NULL,
    PRIMARY KEY (work_item_id, step_number, end_offset)
) STRICT;
