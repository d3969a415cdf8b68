-- Lets a run collect the events of its source, and skip or replace an earlier run.
--
-- Databases record the checksum of this file, so nothing in it may change, not even a comment.

-- The run's `collect` and `when_running` as JSON, until it starts.
ALTER TABLE work_item ADD COLUMN source_rules TEXT;

-- 1 if the run that `superseded_by` names has taken this item's Event into its batch.
ALTER TABLE work_item ADD COLUMN is_collected INTEGER;

-- 1 if the Event has arrived under `collect`, so that its run may have a batch.
ALTER TABLE event ADD COLUMN may_collect INTEGER;
