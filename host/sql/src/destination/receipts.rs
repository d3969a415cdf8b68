//! The receipts that make a write to a SQL destination apply only once.
//!
//! A *receipt* is a row in the destination's own database, which commits together with the write and holds its result.
//! A retry finds the receipt and returns that result. There is one for each call, and one for each value of a business
//! key.
//!
//! Receipts are in a schema of their own, and their format must never change, because they outlive releases:
//!
//! | a row for      | its `id` derives from                            | `key_count`   | after `expire_at`      |
//! |----------------|--------------------------------------------------|---------------|------------------------|
//! | a call         | tenant, idempotency key                          | null          | it is deleted          |
//! | a business key | destination, tenant, its creation, scope, values | the row count | it loses its `result`  |
//! | a destination  | its name                                         | null          | it has no expiry       |
//!
//! The row of a destination is its *mark*. If the mark is missing after the destination's first use, the table has been
//! emptied, dropped or left behind in a migration, and no longer shows what has been applied.
//!
//! A `result` is encrypted with a key that derives from the same parts as the ID. So dumps, replicas and other roles
//! cannot read it. A call's idempotency key is known only from its run, so its result is lost for good when that run is
//! erased.
//!
//! The *scope* of a business key names what it identifies, and statements with the same scope share their keys. A
//! destination can be renamed, so a key is also looked up under the [other names](ReceiptTerms::other_names) whose marks
//! are in the table.

use data_encoding::HEXLOWER;
use forebay_core::model::connection::StorageScope;
use forebay_core::model::keys::digest_parts;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::Timestamp;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use super::{CallError, Driver, Output};

/// The first byte of a `result`, which the nonce and the ciphertext follow.
const FORMAT: u8 = 1;

/// Number of expired receipts that one statement deletes or empties.
pub(super) const PURGED_RECEIPTS_MAX: u64 = 1_000;
/// Number of roles, or of publications, that a [`ReceiptProblem`] names.
pub(super) const NAMES_LISTED_MAX: usize = 10;

pub(super) type ReceiptId = [u8; 32];

/// What the receipts of a write depend on, besides its tenant and its values.
#[derive(Clone, Copy)]
pub struct ReceiptTerms<'a> {
    /// The call's idempotency key, which is the same for all of its attempts.
    pub key: &'a str,
    /// When the results may be deleted.
    pub expire_at: Timestamp,
    /// The destination that is called.
    pub destination: &'a DestinationName,
    /// Names under which the statement's business keys may have been spent too, if they have used the same database.
    pub other_names: &'a [DestinationName],
    /// Distinguishes the tenant from deleted ones of the same name. Only a statement with a business key needs it.
    pub tenant_created_at: Option<Timestamp>,
    /// Whether the destination has never had receipts. Otherwise the call is refused if they are gone.
    pub is_first_use: bool,
    /// When the host's database was converted from format 0, if it was. That format's receipts then count too.
    pub format_0_until: Option<Timestamp>,
}

/// Why the receipts of a destination are not safe.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReceiptProblem {
    /// The destination's mark is missing. The text is the statement that would insert it.
    #[error(
        "the destination's receipts are gone, so writes wait instead of applying twice: restore their table, or \
         accept the loss with: {0}"
    )]
    Lost(String),
    /// These other roles have privileges on them.
    #[error("other roles ({}) have access to the receipts, and could make a write apply twice: revoke it", .0.join(", "))]
    Reachable(Vec<String>),
    /// These publications include them.
    #[error(
        "the receipts are published ({}), which stops a subscriber that lacks their table: create it there, or \
         publish only the application's tables",
        .0.join(", ")
    )]
    Published(Vec<String>),
}

/// The identity of a receipt, which is also the key for its result.
pub(super) struct WriteReceipt {
    secret: [u8; 32],
    pub(super) id: ReceiptId,
}

/// A row of the table, without its expiry.
pub(super) struct StoredReceipt {
    pub(super) id: Vec<u8>,
    pub(super) key_count: Option<i64>,
    pub(super) result: Option<Vec<u8>>,
}

/// Returns the scope under which `owner` spends the business keys of a statement's `key_scope`, which has no `@`.
pub(super) fn owned_scope(key_scope: &str, owner: &StorageScope) -> String {
    owner.connection().map_or_else(|| key_scope.to_owned(), |id| format!("{key_scope}@{id}"))
}

impl WriteReceipt {
    /// Returns the receipt of a whole call. Its idempotency key already covers the destination and the tenant's creation.
    pub(super) fn of_call(tenant: &TenantName, key: &str) -> Self {
        Self::derive(["call", tenant.as_str(), key])
    }

    /// Returns the receipt of a business key, given the canonical text of its values.
    pub(super) fn of_key(
        destination: &DestinationName,
        tenant: &TenantName,
        tenant_created_at: Timestamp,
        scope: &str,
        values: &[String],
    ) -> Self {
        let destination = destination.to_string();
        let created_at = tenant_created_at.as_millis().to_string();
        let owner = ["key", destination.as_str(), tenant.as_str(), created_at.as_str(), scope];
        Self::derive(owner.into_iter().chain(values.iter().map(String::as_str)))
    }

    fn derive<'a>(parts: impl IntoIterator<Item = &'a str>) -> Self {
        let secret = digest_parts(parts.into_iter().map(str::as_bytes));
        Self { secret, id: digest_parts([b"id".as_slice(), &secret]) }
    }

    /// Returns the row that records the result of a call.
    pub(super) fn with_result(&self, json: &str) -> StoredReceipt {
        StoredReceipt { id: self.id.to_vec(), key_count: None, result: Some(self.encrypt(json)) }
    }

    /// Returns the row that records a business key as applied.
    pub(super) fn with_output(&self, output: &Output) -> StoredReceipt {
        StoredReceipt {
            key_count: Some(i64::try_from(output.count).unwrap_or(i64::MAX)),
            ..self.with_result(&output.rows)
        }
    }

    /// Returns the result of a call, if `stored` has been committed.
    pub(super) fn result(&self, stored: &StoredReceipt) -> Result<Option<String>, CallError> {
        let Some(encrypted) = &stored.result else { return Ok(None) };
        let edited = || CallError::Misconfigured("a receipt has been edited: restore it from a backup".to_owned());
        self.decrypt(encrypted).map(Some).ok_or_else(edited)
    }

    /// Returns the output of a business key, if `stored` has been committed. It has no rows once they have expired.
    pub(super) fn output(&self, stored: &StoredReceipt) -> Result<Option<Output>, CallError> {
        let Some(count) = stored.key_count else { return Ok(None) };
        Ok(Some(Output { rows: self.result(stored)?.unwrap_or_default(), count: count.unsigned_abs() }))
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &self.secret).expect("the key has the cipher's length"))
    }

    fn encrypt(&self, text: &str) -> Vec<u8> {
        // An attempt that was rolled back may have used the same key for another text, and AES-GCM must not repeat a
        // nonce then. Deriving the nonce from the text rules that out.
        let digest = digest_parts([b"nonce".as_slice(), &self.secret, text.as_bytes()]);
        let nonce: [u8; NONCE_LEN] = std::array::from_fn(|index| digest[index]);
        let mut data = text.as_bytes().to_vec();
        self.cipher()
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut data)
            .expect("results are far below the cipher's size limit");
        [[FORMAT].as_slice(), &nonce, &data].concat()
    }

    fn decrypt(&self, encrypted: &[u8]) -> Option<String> {
        let (nonce, data) = encrypted.strip_prefix(&[FORMAT])?.split_first_chunk::<NONCE_LEN>()?;
        let mut data = data.to_vec();
        let text = self.cipher().open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), &mut data).ok()?;
        String::from_utf8(text.to_vec()).ok()
    }
}

/// Returns the ID of a destination's mark.
fn mark(destination: &DestinationName) -> ReceiptId {
    WriteReceipt::derive(["destination", destination.to_string().as_str()]).id
}

/// Returns the statement that inserts a destination's mark, unless that exists.
pub(super) fn mark_statement(driver: &impl Driver, destination: &DestinationName) -> String {
    driver.insert_mark(&HEXLOWER.encode(&mark(destination)))
}

/// Creates the table of receipts, unless it exists. In that case it needs no privilege to create anything.
pub(super) async fn ensure_table(driver: &mut impl Driver) -> Result<(), CallError> {
    let table = driver.receipts_table();
    let probe = format!("SELECT id, expire_at, key_count, result FROM {table} WHERE 1 = 0");
    match driver.script(&probe).await {
        Err(CallError::Misconfigured(_) | CallError::Denied(_)) => {}
        result => return result,
    }
    // Another connection may be creating it too, so only the second look decides.
    let created = driver.create_receipts().await;
    match driver.script(&probe).await {
        Err(missing @ (CallError::Misconfigured(_) | CallError::Denied(_))) => Err(CallError::Misconfigured(format!(
            "cannot use the table {table} ({}): give the login its schema as docs/reference/sql.md shows, or set \
             `receipt_days=0` to make new writes at-least-once",
            created.err().unwrap_or(missing)
        ))),
        result => result,
    }
}

/// Locks the receipts with these sorted IDs, and returns their rows. Fails if the destination's mark is missing,
/// because the lack of a receipt then no longer proves that a write is new.
pub(super) async fn lock(
    driver: &mut impl Driver,
    terms: &ReceiptTerms<'_>,
    ids: &[ReceiptId],
) -> Result<Vec<StoredReceipt>, CallError> {
    let mark = mark(terms.destination);
    let mut rows = driver.lock_receipts(ids, terms.expire_at, &[mark]).await.map_err(CallError::of_receipts)?;
    match rows.iter().position(|row| row.id == mark) {
        Some(index) => {
            rows.swap_remove(index);
            Ok(rows)
        }
        None => {
            Err(CallError::Misconfigured(ReceiptProblem::Lost(mark_statement(driver, terms.destination)).to_string()))
        }
    }
}

/// Returns those of the destination's other names whose marks are in its database.
pub(super) async fn other_names<'a>(
    driver: &mut impl Driver,
    terms: &ReceiptTerms<'a>,
) -> Result<Vec<&'a DestinationName>, CallError> {
    if terms.other_names.is_empty() {
        return Ok(Vec::new());
    }
    let marks = Vec::from_iter(terms.other_names.iter().map(mark));
    let rows = driver.lock_receipts(&[], terms.expire_at, &marks).await.map_err(CallError::of_receipts)?;
    Ok(terms.other_names.iter().filter(|name| rows.iter().any(|row| row.id == mark(name))).collect())
}

/// Returns what endangers the receipts. They can only be lost if the destination has been `used` with them.
pub(super) async fn inspect(
    driver: &mut impl Driver,
    used: Option<&DestinationName>,
) -> Result<Vec<ReceiptProblem>, CallError> {
    let mut problems = Vec::new();
    if let Some(destination) = used
        && driver.lock_receipts(&[], Timestamp::from_millis(0), &[mark(destination)]).await?.is_empty()
    {
        problems.push(ReceiptProblem::Lost(mark_statement(driver, destination)));
    }
    problems.extend(driver.exposure().await?);
    Ok(problems)
}

#[cfg(test)]
mod tests {
    use forebay_core::testing::assert_parts_matter;

    use super::*;

    fn of_key([destination, tenant, scope, first, second]: [&str; 5], created_ms: i64) -> WriteReceipt {
        let values = [first, second].map(str::to_owned);
        let created_at = Timestamp::from_millis(created_ms);
        WriteReceipt::of_key(&destination.parse().unwrap(), &tenant.parse().unwrap(), created_at, scope, &values)
    }

    #[test]
    fn receipt_depends_on_each_of_its_parts() {
        assert_parts_matter(|[tenant, key]| WriteReceipt::of_call(&tenant.parse().unwrap(), key).id);
        assert_parts_matter(|parts| of_key(parts, 1).id);
        assert_ne!(of_key(["a"; 5], 1).id, of_key(["a"; 5], 2).id);
    }

    #[test]
    fn connections_do_not_share_business_keys() {
        let scope = |id: &str| owned_scope("payment", &StorageScope::of_keys(&id.parse().unwrap()));
        assert_eq!(["mail.1", "mail.2", "mail.3"].map(scope), ["payment", "payment@mail.2", "payment@mail.3"]);
    }

    #[test]
    fn format_never_changes() {
        let call = WriteReceipt::of_call(&"acme".parse().unwrap(), "k");
        let ids = [call.id, of_key(["app", "acme", "payment", "10", "0"], 1).id, mark(&"app".parse().unwrap())];
        assert_eq!(ids.map(|id| HEXLOWER.encode(&id[..4])), ["f8f90faa", "7891510f", "a20126ca"]);
        assert_eq!(
            HEXLOWER.encode(&call.encrypt("{}")),
            "0138608694fec9799c83265d60a66cf08f708763e6ce5c74b84bfe3fcb81e5"
        );
    }

    #[test]
    fn result_is_read_only_with_its_own_key_and_unedited() {
        let tenant = "acme".parse().unwrap();
        let receipt = WriteReceipt::of_call(&tenant, "k");
        let mut stored = receipt.with_result("{}");
        assert_eq!(receipt.result(&stored).unwrap().as_deref(), Some("{}"));
        assert!(WriteReceipt::of_call(&tenant, "other").result(&stored).is_err());
        stored.result.as_mut().unwrap()[NONCE_LEN + 1] ^= 1;
        assert!(receipt.result(&stored).is_err());
    }
}
