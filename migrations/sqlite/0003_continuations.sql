-- Records the order in which runs have continued, for paging through them. Runs that have continued before this
-- migration need no row, because they precede every cursor.
--
-- Databases record the checksum of this file, so nothing in it may change, not even a comment.

CREATE TABLE continuation (
    -- The WorkItem that has continued, its Event, and the Event of its successor.
    ordinal         INTEGER PRIMARY KEY,
    event_id        BLOB NOT NULL,
    successor_event BLOB NOT NULL,
    -- The commit that has stored it. The row `continuations_STRIPE` of `mark` has the last number of each stripe.
    stripe          INTEGER NOT NULL,
    number          INTEGER NOT NULL
) STRICT;

CREATE INDEX continuation_by_successor ON continuation (successor_event);
CREATE INDEX continuation_by_commit ON continuation (stripe, number);
