//! The receipts that hosts of format 0 have left in a destination's database, in the table `forebay_receipt`.
//!
//! They cannot be moved to the present table, because the ID of a business key derives from its values in another way.
//! A write that has no [receipt](super::receipts) therefore looks here before it applies, for as long as the table
//! exists. Nothing adds rows to it, so none has to be locked.
//!
//! | a row for      | its `id` derives from                                  |
//! |----------------|--------------------------------------------------------|
//! | a call         | tenant, idempotency key                                |
//! | a business key | tenant, statement, the values in the order of the names |
//!
//! The two kinds look alike. An expired row loses the rows of its result, and then only counts as a spent business key.

use std::collections::HashMap;

use data_encoding::HEXLOWER;
use forebay_core::model::keys::digest_parts;
use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use serde_json::value::RawValue;

use super::receipts::PURGED_RECEIPTS_MAX;
use super::{Call, CallError, Driver, Family, Output};

/// The `expire_at` of a row that has expired.
const EXPIRED: i64 = i64::MAX;

/// Returns `true` if the table exists, whether or not the login may use it.
pub(super) async fn exists<D: Driver>(driver: &mut D) -> Result<bool, CallError> {
    let select = match D::FAMILY {
        Family::Postgres => "SELECT 1 WHERE pg_catalog.to_regclass('forebay_receipt') IS NOT NULL",
        Family::MySql => {
            "SELECT 1 FROM information_schema.tables WHERE table_schema = DATABASE() AND table_name = 'forebay_receipt'"
        }
    };
    Ok(!driver.select(select).await?.is_empty())
}

/// Returns the result of the call with this idempotency key, if format 0 has applied it.
pub(super) async fn call_result(
    driver: &mut impl Driver,
    tenant: &TenantName,
    key: &str,
) -> Result<Option<String>, CallError> {
    let id = hex_id(["call", tenant.as_str(), key]);
    Ok(results(driver, [id.as_str()], EXPIRED - 1).await?.into_values().next())
}

/// Returns the output of each business key that format 0 has spent, by its index in `keys`.
///
/// A key belonged to its statement. It is also looked up under the statement's scope, so that it survives a new name.
pub(super) async fn spent_keys(
    driver: &mut impl Driver,
    call: &Call<'_>,
    keys: &[(usize, Vec<String>)],
) -> Result<Vec<(usize, Output)>, CallError> {
    let statement = call.statement;
    let mut indexes = HashMap::new();
    for (index, values) in keys {
        let mut named = Vec::from_iter(statement.key.iter().zip(values));
        named.sort_unstable();
        for owner in statement.key_scope.iter().chain([&statement.name]) {
            let values = named.iter().map(|(_, value)| value.as_str());
            indexes.insert(hex_id(["row", call.tenant.as_str(), owner].into_iter().chain(values)), *index);
        }
    }
    let mut spent = Vec::new();
    for (id, result) in results(driver, indexes.keys().map(String::as_str), EXPIRED).await? {
        let edited = || CallError::Misconfigured("a row of `forebay_receipt` has been edited: restore it".to_owned());
        spent.push(indexes.get(&id).copied().zip(parse_output(&result)).ok_or_else(edited)?);
    }
    Ok(spent)
}

/// Removes the rows from up to [`PURGED_RECEIPTS_MAX`] expired results, by the rule of [`Driver::purge`]. Returns `true`
/// if more remain.
pub(super) async fn purge<D: Driver>(driver: &mut D, now: Timestamp) -> Result<bool, CallError> {
    // A result ends with `"count":NUMBER}`.
    let (server_now, count) = match D::FAMILY {
        Family::Postgres => ("(extract(epoch FROM now()) * 1000)::bigint", "substring(result FROM '[0-9]+}$')"),
        Family::MySql => ("UNIX_TIMESTAMP() * 1000", "SUBSTRING_INDEX(result, ':', -1)"),
    };
    let expired = format!("SELECT id FROM forebay_receipt WHERE expire_at < LEAST({}, {server_now})", now.as_millis());
    let update = format!(
        r#"UPDATE forebay_receipt SET expire_at = {EXPIRED}, result = CONCAT('{{"rows":[],"count":', {count})
        WHERE id IN (SELECT id FROM ({expired} ORDER BY expire_at LIMIT {PURGED_RECEIPTS_MAX}) AS page)"#
    );
    driver.script(&update).await?;
    Ok(!driver.select(&format!("SELECT 1 FROM ({expired} LIMIT 1) AS page")).await?.is_empty())
}

fn hex_id<'a>(parts: impl IntoIterator<Item = &'a str>) -> String {
    HEXLOWER.encode(&digest_parts(parts.into_iter().map(str::as_bytes)))
}

/// Returns the results of the rows that have one of the hexadecimal `ids`, and an `expire_at` of at most `expiry_max`.
async fn results<D: Driver>(
    driver: &mut D,
    ids: impl IntoIterator<Item = &str>,
    expiry_max: i64,
) -> Result<HashMap<String, String>, CallError> {
    let (column, literal): (_, fn(&str) -> String) = match D::FAMILY {
        Family::Postgres => ("pg_catalog.encode(id, 'hex')", |id| format!("pg_catalog.decode('{id}', 'hex')")),
        Family::MySql => ("LOWER(HEX(id))", |id| format!("x'{id}'")),
    };
    let ids = Vec::from_iter(ids.into_iter().map(literal)).join(", ");
    if ids.is_empty() {
        return Ok(HashMap::new());
    }
    let select =
        format!("SELECT {column}, result FROM forebay_receipt WHERE id IN ({ids}) AND expire_at <= {expiry_max}");
    let rows = driver.select(&select).await.map_err(CallError::of_receipts)?;
    Ok(rows.into_iter().filter_map(|row| <[String; 2]>::try_from(row).ok()).map(Into::into).collect())
}

fn parse_output(result: &str) -> Option<Output> {
    let members: HashMap<&str, &RawValue> = serde_json::from_str(result).ok()?;
    let rows = members.get("rows")?.get().strip_prefix('[')?.strip_suffix(']')?;
    Some(Output { rows: rows.to_owned(), count: members.get("count")?.get().parse().ok()? })
}
