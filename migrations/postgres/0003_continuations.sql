-- Records the order in which runs have continued, for paging through them.
-- ../sqlite/0003_continuations.sql explains the columns.
--
-- Databases record the checksum of this file, so nothing in it may change, not even a comment.

CREATE TABLE continuation (
    ordinal         BIGINT PRIMARY KEY,
    event_id        BYTEA NOT NULL,
    successor_event BYTEA NOT NULL,
    stripe          BIGINT NOT NULL,
    number          BIGINT NOT NULL
);

CREATE INDEX continuation_by_successor ON continuation (successor_event);
CREATE INDEX continuation_by_commit ON continuation (stripe, number);
