-- Lets a run collect the events of its source, and skip or replace an earlier run.
-- ../sqlite/0005_source_rules.sql explains the columns.
--
-- Databases record the checksum of this file, so nothing in it may change, not even a comment.

ALTER TABLE work_item ADD COLUMN source_rules VARCHAR(255);
ALTER TABLE work_item ADD COLUMN is_collected BIGINT;
ALTER TABLE event ADD COLUMN may_collect BIGINT;
