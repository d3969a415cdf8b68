//! Decides which connection each grant of format 1 belongs to, and so what becomes of its stamps.
//!
//! That format numbered a tenant's grants at an app, and knew only the range of them that was the present account's.
//!
//! | Connection | Has |
//! |---|---|
//! | 1 | The present account, which thus keeps its keys |
//! | [`ENDED`] | All replaced accounts, and the grants that were refused, or will be, and may be another account's |
//! | The next | The *newcomer*: a grant on trial that would replace the present account |

use std::collections::BTreeMap;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::connection::{
    AppAccounts, Choice, ConnectionEntry, ConnectionId, ConnectionNumber, ConnectionState, Owner, Roster, StorageScope,
};
use forebay_core::model::ids::EventId;
use forebay_core::model::names::{ConnectionName, CredentialName, SecretName, TenantName};
use forebay_core::model::pack::ConnectionFlows;
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, columns, query};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::{Converted, PAGE_ROWS, Stage};
use crate::catalog::connections::RosterEdit;
use crate::catalog::resources::CREDENTIAL_KIND;
use crate::catalog::{accounts, resources};
use crate::commit::transaction::Transaction;

const ENDED: ConnectionNumber = ConnectionNumber(2);

const IS_LIVE: &str = "SELECT 1 FROM tenant WHERE name = :tenant AND deleted_at IS NULL";

/// The unique key of a grant is the digest of its account, if it names one.
const GRANT: &str =
    "SELECT unique_key FROM resource WHERE kind = :kind AND tenant = :tenant AND name = :app AND removed = 0";

const FLOW_RESULTS: &str = "
    SELECT accounts, result FROM event {join} work_item ON work_item.ordinal = {original_item}
    WHERE event.tenant = :tenant AND source_key = :source AND result IS NOT NULL ORDER BY event.id DESC LIMIT :limit";

/// A tenant's accounts, by app.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct OldAccounts(BTreeMap<CredentialName, OldAccount>);

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct OldAccount {
    /// The account's first grant, or 0 if it is the tenant's first account.
    first: u32,
    last: u32,
    /// The grants since `first` that were not kept.
    refused: Vec<RefusedGrant>,
    /// Set while the grant `last` is on trial.
    trial: Option<Trial>,
    has_connected: bool,
    identity: Option<String>,
    route_secrets: Vec<SecretName>,
}

#[derive(Serialize, Deserialize)]
struct RefusedGrant {
    number: u32,
    is_known_same: bool,
}

#[derive(Serialize, Deserialize)]
struct Trial {
    succession: Succession,
    seems_same: bool,
    /// Set by the conversion if a connect flow has named another account than the one that the grant renews.
    #[serde(default)]
    is_mismatch: bool,
}

#[derive(PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Succession {
    Renewal,
    /// The grant follows a disconnect, or is for another site.
    Fresh,
}

/// The grants under which some work began. A missing one is 0.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct OldStamp {
    /// The app that has caused the work.
    app: Option<CredentialName>,
    grants: BTreeMap<CredentialName, u32>,
    /// For the work of a disconnect flow, the last grant that it may use.
    disconnects: Option<u32>,
}

/// Whose a grant has turned out to be.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    /// Nobody's, because the tenant has never been connected.
    Unowned,
    Present,
    /// The present account's, but it was refused. Its work fails, and what that has stored stays.
    RefusedRenewal,
    /// It was refused, or will be, and may be another account's.
    Refused,
    Replaced,
    Newcomer,
}

impl OldStamp {
    /// Returns `None` if `column` has been converted already.
    pub(super) fn parse(column: Option<&str>) -> Option<Self> {
        serde_json::from_str(column.unwrap_or("{}")).ok()
    }

    pub(super) fn app(&self) -> Option<&CredentialName> {
        self.app.as_ref()
    }

    pub(super) fn grant(&self, app: &CredentialName) -> u32 {
        self.grants.get(app).copied().unwrap_or(0)
    }
}

impl OldAccount {
    fn fate(&self, grant: u32) -> Fate {
        let is_on_trial = self.trial.is_some() && grant == self.last;
        match self.refused.iter().find(|refused| refused.number == grant) {
            Some(refused) if refused.is_known_same => Fate::RefusedRenewal,
            Some(_) => Fate::Refused,
            None if grant < self.first => Fate::Replaced,
            None if self.is_mismatch(grant) => Fate::Refused,
            None if is_on_trial && self.newcomer().is_some() => Fate::Newcomer,
            None if is_on_trial || self.has_connected => Fate::Present,
            None => Fate::Unowned,
        }
    }

    fn number(&self, grant: u32) -> Option<ConnectionNumber> {
        match self.fate(grant) {
            Fate::Unowned => None,
            Fate::Present | Fate::RefusedRenewal => Some(ConnectionNumber::FIRST),
            Fate::Refused | Fate::Replaced => Some(ENDED),
            Fate::Newcomer => self.newcomer(),
        }
    }

    fn is_mismatch(&self, grant: u32) -> bool {
        grant == self.last && self.trial.as_ref().is_some_and(|trial| trial.is_mismatch)
    }

    fn ended(&self) -> Option<ConnectionNumber> {
        let has_refused = self.is_mismatch(self.last) || self.refused.iter().any(|refused| !refused.is_known_same);
        (self.first > 0 || has_refused).then_some(ENDED)
    }

    /// Replaces the guess about a grant on trial with the account that a connect flow has returned, if one has.
    async fn hear_flows(
        &mut self,
        tx: &mut Transaction<'_>,
        tenant: &TenantName,
        app: &CredentialName,
    ) -> Result<(), SqlError> {
        let Some((trial, identity)) = self.trial.as_mut().zip(self.identity.as_ref()) else { return Ok(()) };
        let results = query!(FLOW_RESULTS, tenant, source = ConnectionFlows::source_key(app), limit = PAGE_ROWS);
        let results: Vec<(Option<String>, Bytes)> =
            tx.connection.query(results).await?.all(columns!(accounts, result))?;
        let named = results.iter().find_map(|(stamp, result)| {
            OldStamp::parse(stamp.as_deref()).filter(|stamp| stamp.grant(app) == self.last)?;
            match serde_json::from_slice::<Value>(result).ok()?.get("account")? {
                Value::String(text) => Some(text.clone()),
                Value::Number(number) => Some(number.to_string()),
                _ => None,
            }
        });
        if let Some(account) = named {
            let is_same = HEXLOWER.encode(&Sha256::digest(format!("account/{app}/{account}"))) == *identity;
            trial.is_mismatch = trial.seems_same && !is_same;
            trial.seems_same |= is_same;
        }
        Ok(())
    }

    fn newcomer(&self) -> Option<ConnectionNumber> {
        let is_other = self.has_connected && self.trial.as_ref().is_some_and(|trial| !trial.seems_same);
        is_other.then(|| ConnectionNumber(ENDED.0 + u32::from(self.ended().is_some())))
    }

    /// `grant` is set if the tenant has a credential with the app's name, to the account that this names.
    fn roster(&self, grant: Option<Option<String>>) -> Roster {
        let is_renewed = self.trial.as_ref().is_none_or(|trial| trial.succession == Succession::Renewal);
        let state = if !self.has_connected {
            ConnectionState::New
        } else if grant.is_some() && is_renewed && self.newcomer().is_none() {
            ConnectionState::Connected
        } else {
            ConnectionState::Disconnected
        };
        let blank = ConnectionEntry {
            name: ConnectionName::default(),
            account: None,
            site: None,
            state: ConnectionState::New,
            trial: None,
            last_grant: self.last,
            first_grant: 1,
            needs_cleanup: false,
            is_leaving: false,
            route_secrets: Vec::new(),
        };
        let present = ConnectionEntry { account: self.identity.clone(), state, ..blank.clone() };
        let mut entries = BTreeMap::from([(ConnectionNumber::FIRST, present)]);
        if let Some(number) = self.ended() {
            let last_grant = self.last + 1;
            let state = ConnectionState::Replaced;
            let ended = ConnectionEntry { state, last_grant, first_grant: last_grant, ..blank.clone() };
            entries.insert(number, ended);
        }
        if let Some(named) = grant.filter(|_| self.trial.is_some() || state == ConnectionState::Connected) {
            let holder = entries.entry(self.newcomer().unwrap_or(ConnectionNumber::FIRST)).or_insert(blank);
            holder.trial = self.trial.is_some().then(ConnectionName::default);
            holder.route_secrets.clone_from(&self.route_secrets);
            if holder.state == ConnectionState::New {
                holder.account = named;
            }
        }
        Roster(entries)
    }
}

impl OldAccounts {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Stores the tenant's connections, unless it is being erased.
    pub(super) async fn create_connections(
        &mut self,
        tx: &mut Transaction<'_>,
        tenant: &TenantName,
        now: Timestamp,
    ) -> Result<Converted, SqlError> {
        let is_live = tx.connection.query_optional::<i64, _>(query!(IS_LIVE, tenant)).await?.is_some();
        for (app, account) in &mut self.0 {
            account.hear_flows(tx, tenant, app).await?;
            let mut edit = RosterEdit::load(tx, tenant, app).await?;
            // Another host may have adopted the same account of format 0.
            if !is_live || !edit.roster.0.is_empty() {
                continue;
            }
            let grant = query!(GRANT, kind = CREDENTIAL_KIND, tenant, app);
            edit.roster = account.roster(tx.connection.query_optional::<Option<String>, _>(grant).await?);
            let head = resources::lock_all(tx).await?;
            let summary = edit.roster.summary();
            edit.save(tx, head, now).await?;
            accounts::save(tx, tenant, app.clone(), summary).await?;
        }
        Ok(Converted::then(self.0.len(), Stage::Events { after: EventId::from_bytes([0; 16]) }))
    }

    /// Returns the fate of the grant at the app that has caused some work.
    pub(super) fn fate(&self, stamp: &OldStamp) -> Fate {
        let own = stamp.app().and_then(|app| Some(self.0.get(app)?.fate(stamp.grant(app))));
        own.unwrap_or(Fate::Unowned)
    }

    pub(super) fn stamp(&self, old: &OldStamp) -> AccountStamp {
        let mut stamp = AccountStamp::default();
        for (app, account) in &self.0 {
            let grant = old.grant(app);
            let Some(number) = account.number(grant) else { continue };
            if old.app() != Some(app) {
                let bound = AppAccounts { connection: Some(Choice::Only(number)), default: Some(number) };
                stamp.apps.insert(app.clone(), bound);
                continue;
            }
            let is_mismatch = account.is_mismatch(grant);
            let grant = match account.fate(grant) {
                // A connection's grants begin at 1, so this work has ended.
                Fate::RefusedRenewal => 0,
                // This work has not. It goes on in a scope of its own, apart from the present account's timers.
                _ if is_mismatch => grant + 1,
                _ => old.disconnects.unwrap_or(grant).max(1),
            };
            stamp.owner = Some(Owner {
                connection: ConnectionId { app: app.clone(), number },
                grant,
                is_default: !is_mismatch,
                is_disconnecting: old.disconnects.is_some(),
            });
        }
        stamp
    }

    /// Returns every scope that a converted stamp can have.
    pub(super) fn scopes(&self) -> Vec<StorageScope> {
        let mut scopes = vec![StorageScope::Tenant];
        for (app, account) in &self.0 {
            let numbers = [Some(ConnectionNumber::FIRST), account.ended(), account.newcomer()].into_iter().flatten();
            scopes.extend(numbers.map(|number| StorageScope::Connection(ConnectionId { app: app.clone(), number })));
        }
        scopes
    }
}
