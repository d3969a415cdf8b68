//! The SQL for the table of receipts in a destination's PostgreSQL database.
//!
//! A receipt belongs either to a whole call or, if it has a `key_count`, to the business key of one row, such as an
//! order number. The table also has a permanent mark for each destination, whose absence shows that the table has been
//! emptied.
//!
//! Nothing here depends on the `search_path`, which the application may set.

use super::super::receipts::{NAMES_LISTED_MAX, PURGED_RECEIPTS_MAX};

/// The schema is not called `forebay`, because a login of that name would then have it first in its `search_path`.
pub(super) const TABLE: &str = "forebay_receipts.receipt";

/// Default privileges can give any role access to a new schema or table, so those are revoked before the commit.
pub(super) const CREATE: &str = "
    SET LOCAL search_path = pg_catalog;
    DO $$
    DECLARE revocation text;
    BEGIN
        -- Unlike IF NOT EXISTS, this needs no privilege if the operator has created the schema.
        IF to_regnamespace('forebay_receipts') IS NULL THEN
            CREATE SCHEMA forebay_receipts;
        END IF;
        CREATE TABLE forebay_receipts.receipt (id bytea PRIMARY KEY, expire_at bigint, key_count bigint, result bytea);
        CREATE INDEX receipt_expiry ON forebay_receipts.receipt (expire_at);
        FOR revocation IN
            SELECT DISTINCT format('REVOKE ALL ON %s FROM %s', object, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
            FROM (
                SELECT 'forebay_receipts.receipt', relacl, relowner FROM pg_class
                WHERE oid = 'forebay_receipts.receipt'::regclass
                UNION ALL SELECT 'SCHEMA forebay_receipts', nspacl, nspowner FROM pg_namespace
                WHERE nspname = 'forebay_receipts' AND pg_get_userbyid(nspowner) = current_user
            ) AS created (object, privileges, owner), aclexplode(privileges)
            WHERE grantee <> owner
        LOOP
            EXECUTE revocation;
        END LOOP;
    END $$";

/// Inserts or locks the receipts with the IDs `$1`, and returns them together with the marks `$3`. The update changes
/// nothing, but makes the statement lock and return an existing row.
pub(super) const LOCK: &str = "
    WITH locked AS (
        INSERT INTO forebay_receipts.receipt AS receipt (id, expire_at) SELECT pg_catalog.unnest($1), $2
        ON CONFLICT (id) DO UPDATE SET expire_at = receipt.expire_at RETURNING id, key_count, result)
    SELECT id, key_count, result FROM locked
    UNION ALL SELECT id, NULL, NULL FROM forebay_receipts.receipt WHERE id OPERATOR(pg_catalog.=) ANY ($3)";

/// Fills in the results of the locked receipts, just before the commit.
pub(super) const SET_RESULTS: &str = "
    INSERT INTO forebay_receipts.receipt (id, key_count, result)
    SELECT pg_catalog.unnest($1), pg_catalog.unnest($2), pg_catalog.unnest($3)
    ON CONFLICT (id) DO UPDATE SET key_count = excluded.key_count, result = excluded.result";

pub(super) fn insert_mark(hex: &str) -> String {
    format!("INSERT INTO {TABLE} (id) VALUES (pg_catalog.decode('{hex}', 'hex')) ON CONFLICT DO NOTHING")
}

/// Returns statements that delete the receipts of calls, and the results of business keys, that have expired.
///
/// The row of a business key stays, because that key must never be applied again. Both the host's and the server's
/// clock must have passed the expiry, so that one wrong clock cannot remove a receipt early.
pub(super) fn purge(now_ms: i64) -> String {
    let expired = |kind: &str| {
        format!(
            "id = ANY (ARRAY(
                SELECT id FROM {TABLE}
                WHERE expire_at < least({now_ms}, (extract(epoch FROM now()) * 1000)::bigint) AND key_count {kind}
                ORDER BY expire_at LIMIT {PURGED_RECEIPTS_MAX} FOR UPDATE SKIP LOCKED))"
        )
    };
    format!(
        "SET LOCAL search_path = pg_catalog;
         DELETE FROM {TABLE} WHERE {};
         UPDATE {TABLE} SET expire_at = NULL, result = NULL WHERE {}",
        expired("IS NULL"),
        expired("IS NOT NULL")
    )
}

/// Returns a query for the other roles that can change the receipts or were granted anything on them, and for the
/// publications that have them. Superusers and the members of the login can act as the host anyway.
///
/// Such a role could delete a receipt, and so make a write apply twice. A publication would stop a logical replica that
/// lacks the table. The grantee 0 stands for `PUBLIC`.
pub(super) fn exposure() -> String {
    format!(
        "SET LOCAL search_path = pg_catalog;
         SELECT 'role', rolname FROM pg_roles AS other, pg_class AS receipt JOIN pg_namespace ON pg_namespace.oid = relnamespace
         WHERE receipt.oid = '{TABLE}'::regclass AND NOT rolsuper AND rolname !~ '^pg_'
             AND NOT pg_has_role(other.oid, current_user, 'MEMBER')
             AND (has_table_privilege(other.oid, receipt.oid, 'DELETE, TRUNCATE, TRIGGER')
                 OR has_any_column_privilege(other.oid, receipt.oid, 'INSERT, UPDATE')
                 OR pg_has_role(other.oid, nspowner, 'MEMBER') OR pg_has_role(other.oid, relowner, 'MEMBER')
                 OR EXISTS (SELECT FROM aclexplode(relacl) WHERE grantee IN (other.oid, 0)))
         ORDER BY rolname LIMIT {NAMES_LISTED_MAX};
         SELECT 'publication', pubname FROM pg_publication_tables WHERE schemaname = 'forebay_receipts'
         ORDER BY pubname LIMIT {NAMES_LISTED_MAX}"
    )
}
