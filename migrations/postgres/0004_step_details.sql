-- Lets a step keep a request that exceeds its row, and a failure that its status does not show.
-- ../sqlite/0004_step_details.sql explains the columns.
--
-- Databases record the checksum of this file, so nothing in it may change, not even a comment.

ALTER TABLE step ADD COLUMN parts_bytes BIGINT;

ALTER TABLE step ADD COLUMN counts_as BIGINT;
