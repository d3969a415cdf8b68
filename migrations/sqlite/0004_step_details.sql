-- Lets a step keep a request that exceeds its row, and a failure that its status does not show.
--
-- Databases record the checksum of this file, so nothing in it may change, not even a comment.

-- The size of the request's body, if that is stored in `component_chunk` instead of `request_body`.
ALTER TABLE step ADD COLUMN parts_bytes INTEGER;

-- The status that a replay goes by, if a response rule has found a request to fail although `status` is below 400.
ALTER TABLE step ADD COLUMN counts_as INTEGER;
