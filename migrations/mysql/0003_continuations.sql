-- Records the order in which runs have continued, for paging through them.
-- ../sqlite/0003_continuations.sql explains the columns.
--
-- Databases record the checksum of this file, so nothing in it may change, not even a comment.

-- This is left over if a dump from before this migration has been loaded into a database that has had it.
DROP TABLE IF EXISTS continuation;

CREATE TABLE continuation (
    ordinal         BIGINT NOT NULL PRIMARY KEY /*T![clustered_index] NONCLUSTERED */,
    event_id        BINARY(16) NOT NULL,
    successor_event BINARY(16) NOT NULL,
    stripe          BIGINT NOT NULL,
    number          BIGINT NOT NULL,
    KEY continuation_by_successor (successor_event),
    KEY continuation_by_commit (stripe, number)
) ENGINE = InnoDB COLLATE = utf8mb4_bin;
