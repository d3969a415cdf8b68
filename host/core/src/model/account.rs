//! Keeps work that began under one account at a provider from using the account that has replaced it (APP-24).
//!
//! An *app* is the operator's definition of how tenants connect to a provider, and a *grant* is the OAuth2 tokens or
//! the key that a customer gives for an account there. If a tenant connects a different Slack workspace, for example,
//! its queued runs and messages must not write to the new one. A new grant is on *trial* while the pack's *connect
//! flows* run, which use it to set up the connection and may report which account it is for. It is then *kept* or
//! *refused*.
//!
//! The grants of a tenant at an app are numbered, and its [`Account`] there is a range of those numbers. When the store
//! creates a run or message, it gives it a *stamp* ([`AccountStamp`]) with one grant number for each app. The work may
//! use an account if that number is within the range. Another account begins a new range, so a change is one write,
//! however much work there is.
//!
//! The data that runs store has the stamp of its writer too: *records* (a pack's key-value data) and the *state* of a
//! source (one document for each object that events are about). After a change, the old account's data is hidden rather
//! than deleted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::names::{CredentialName, SecretName};

/// The error of whatever is refused because its account has been replaced. Guests know it by its first word.
pub const ACCOUNT_CHANGED: &str = "account_changed: this work began under an account that the tenant has replaced, with \
    a grant that was not kept, or to disconnect an earlier grant. Start it again if it is meant for the present account";

/// Number of refused grants that an account remembers.
const REFUSED_GRANTS_MAX: usize = 64;

/// A tenant's account at one app. It outlasts the connection, so that the next one can be compared with it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// The account's first grant. For a tenant's first account it is 0, so that work which waits for the connection can
    /// use it.
    first: u32,
    /// The latest grant.
    last: u32,
    /// The grants since `first` that were not kept.
    refused: Vec<RefusedGrant>,
    /// Set until the latest grant is kept or refused.
    trial: Option<Trial>,
    /// Whether any grant has been kept.
    has_connected: bool,
    /// A digest of what the provider calls the account, if it names one.
    identity: Option<String>,
    /// The secrets of the routes that have been registered through the connection, which means that a flow has
    /// subscribed them to the provider's webhooks. A webhook's secret thus tells which app it belongs to.
    pub route_secrets: Vec<SecretName>,
    /// Whether the latest grant was given through the app, and not stored as an ordinary credential with the app's
    /// name.
    pub is_connection: bool,
}

/// The state of a grant that has been neither kept nor refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Trial {
    succession: Succession,
    /// Whether the grant seems to be for the same account. A connect flow may yet name it.
    seems_same: bool,
    /// Whether it is for the same account, whatever its connect flows say.
    is_known_same: bool,
    /// The route secrets that its connect flows have added.
    route_secrets: Vec<SecretName>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct RefusedGrant {
    number: u32,
    /// Whether the grant was certainly for the present account. If so, what its connect flows have stored stays
    /// visible, because that has replaced the account's own data.
    is_known_same: bool,
}

/// How a grant follows the one before it. If the provider names no account, this decides whether both are for the same
/// one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Succession {
    /// Only the key or the tokens are new.
    Renewal,
    /// The tenant has disconnected in between, or the grant is for another site.
    Fresh,
}

/// Whether the records that a run has written can still be undone by the refusal of its grant.
///
/// Connect flows, and the runs that they cause, write before it is known whose grant they have, and so may overwrite
/// the present account's records. The store keeps a copy of what a `Provisional` writer replaces. It restores the copy
/// if the writer becomes `Void`, and drops it if the writer becomes `Firm`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// No decision on a grant can undo them.
    Firm,
    /// The run's grant is on trial, and may be another account's.
    Provisional,
    /// The run's grant has been refused, and may have been another account's.
    Void,
}

/// Why work may not use an [`Account`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AccountError {
    /// The account that the work began under has been replaced, its grant was refused, or it was meant to disconnect
    /// an earlier grant. This is permanent.
    #[error("{ACCOUNT_CHANGED}")]
    Changed,
    /// The work belongs to a later grant than this copy of the account knows of.
    #[error("this host had not loaded the tenant's new connection yet")]
    Behind,
}

impl Account {
    /// Returns the number of its first grant, with which new work is stamped.
    pub fn first_grant(&self) -> u32 {
        self.first
    }

    /// Returns the number of the latest grant, which may not have been kept.
    pub fn last_grant(&self) -> u32 {
        self.last
    }

    /// Returns `true` if the latest grant has yet to be kept or refused.
    pub fn is_undecided(&self) -> bool {
        self.trial.is_some()
    }

    /// Returns `true` if the latest grant is undecided, and may be another account's.
    pub fn has_provisional_grant(&self) -> bool {
        self.trial.as_ref().is_some_and(|trial| !trial.is_known_same)
    }

    /// Numbers a new grant and begins its trial. `identity` is the account that the grant itself names, if any. Nothing
    /// changes for other work until the grant is [kept](Self::keep_grant).
    pub fn begin_grant(&mut self, identity: Option<&str>, succession: Succession) {
        // Only the latest grant can be on trial.
        self.refuse_grant();
        self.last += 1;
        let seems_same = self.is_same(identity, succession);
        // This is certain only if there is an earlier account to be the same as. If that has a name and the grant has
        // none, a connect flow may still report a different one.
        let is_known_same = seems_same && self.has_connected && (identity.is_some() || self.identity.is_none());
        self.trial = Some(Trial { succession, seems_same, is_known_same, route_secrets: Vec::new() });
    }

    /// Makes the route with this new secret belong to the new grant, if there is one.
    pub fn add_trial_secret(&mut self, name: &SecretName) {
        if let Some(trial) = &mut self.trial {
            trial.route_secrets.push(name.clone());
        }
    }

    /// Returns the route secrets that must end with the new grant if that is not kept.
    pub fn trial_secrets(&self) -> &[SecretName] {
        self.trial.as_ref().map_or(&[][..], |trial| trial.route_secrets.as_slice())
    }

    /// Keeps the new grant, if there is one. If it is another account's, no earlier work may use the account from now
    /// on.
    pub fn keep_grant(&mut self, identity: Option<String>) {
        let Some(trial) = self.trial.take() else { return };
        if !self.is_same(identity.as_deref(), trial.succession) {
            self.first = self.last;
            self.refused.clear();
            self.identity = None;
        }
        self.identity = identity.or(self.identity.take());
        self.has_connected = true;
    }

    /// Refuses the new grant, if there is one. The work that its connect flows have caused may no longer use the
    /// account.
    pub fn refuse_grant(&mut self) {
        let Some(trial) = self.trial.take() else { return };
        if self.refused.len() == REFUSED_GRANTS_MAX {
            self.refused.remove(0);
        }
        self.refused.push(RefusedGrant { number: self.last, is_known_same: trial.is_known_same });
    }

    /// Checks that work with this `stamp` may use the account: its latest grant and its data. `app` is the account's
    /// app.
    ///
    /// # Errors
    ///
    /// See [`AccountError`].
    pub fn check_use(&self, app: &CredentialName, stamp: &AccountStamp) -> Result<(), AccountError> {
        // A late cleanup would undo what the next connection's flows have set up, at the provider or in the pack's
        // data, even though the account is the same. Those flows begin with the grant's trial, so that counts too.
        if stamp.disconnected_grant(app).is_some_and(|grant| grant < self.last) {
            return Err(AccountError::Changed);
        }
        self.check(stamp.grant(app))
    }

    /// Checks that work which is stamped with `grant` belongs to the account.
    fn check(&self, grant: u32) -> Result<(), AccountError> {
        if grant > self.last {
            return Err(AccountError::Behind);
        }
        if grant < self.first || self.refused.iter().any(|refused| refused.number == grant) {
            return Err(AccountError::Changed);
        }
        Ok(())
    }

    /// Returns `true` if a grant that names `identity` counts as one for this account.
    fn is_same(&self, identity: Option<&str>, succession: Succession) -> bool {
        match (self.identity.as_deref(), identity) {
            (Some(old), Some(new)) => old == new,
            // Without two names to compare, a renewal is taken for the same account. So is a tenant's first grant,
            // because work that has been waiting for the connection must be able to use it.
            _ => !self.has_connected || succession == Succession::Renewal,
        }
    }

    /// Returns `true` if `grant` is known to be one of this account's.
    fn includes(&self, grant: u32) -> bool {
        if let Some(refused) = self.refused.iter().find(|refused| refused.number == grant) {
            return refused.is_known_same;
        }
        let is_in_doubt = grant == self.last && self.trial.as_ref().is_some_and(|trial| !trial.seems_same);
        self.check(grant).is_ok() && !is_in_doubt
    }
}

/// What ties new work to one app.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AppLink {
    /// It belongs to the account that the tenant has there when the work is stored.
    Current(CredentialName),
    /// It belongs to this grant, whatever has happened since.
    Grant(CredentialName, u32),
    /// It ends a connection. It belongs to that connection's account, but may use that only until the next grant.
    Disconnection {
        /// The connection's app.
        app: CredentialName,
        /// The [first grant](Account::first_grant) of the account, which all other work for that account has too.
        first_grant: u32,
        /// The account's [latest grant](Account::last_grant) when the tenant disconnects.
        last_grant: u32,
    },
    /// It has arrived on the route with this secret, and belongs to the connection that has registered that, if any.
    Registered(SecretName),
}

/// The accounts under which a run or message began. Whatever it causes has the same stamp.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AccountStamp {
    /// The app whose schedule, route or connection has caused the work, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<CredentialName>,
    /// The grant at each app, unless that is 0.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    grants: BTreeMap<CredentialName, u32>,
    /// If a disconnect flow has caused the work, the last grant at `app` under which it may use the account.
    #[serde(skip_serializing_if = "Option::is_none")]
    disconnects: Option<u32>,
}

impl AccountStamp {
    /// Returns the number of its grant at `app`.
    pub fn grant(&self, app: &CredentialName) -> u32 {
        self.grants.get(app).copied().unwrap_or(0)
    }

    /// If a disconnect flow of `app` has caused the work, returns the last grant under which it may use the account.
    pub fn disconnected_grant(&self, app: &CredentialName) -> Option<u32> {
        if self.app.as_ref() == Some(app) { self.disconnects } else { None }
    }

    /// Returns `true` if its grant at its own app is later than that of `other`.
    ///
    /// A run for which this holds may have been shown, or denied, the state that `other` wrote while its account was
    /// still a guess. The store checks that again before the run changes the state.
    pub fn has_later_grant(&self, other: &Self) -> bool {
        self.app.as_ref().is_some_and(|app| self.grant(app) > other.grant(app))
    }

    /// Returns the stamp if it has to be stored. A missing stamp stands for the default one.
    pub fn unless_default(&self) -> Option<&Self> {
        (*self != Self::default()).then_some(self)
    }

    /// Returns the apps whose data the run may be handling: its own, or else any of its pack's.
    fn apps<'a>(&'a self, of_pack: &'a [CredentialName]) -> &'a [CredentialName] {
        if self.app.is_some() { self.app.as_slice() } else { of_pack }
    }
}

/// A tenant's accounts, by app.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accounts(pub BTreeMap<CredentialName, Account>);

impl Accounts {
    /// Returns the stamp of work that begins now.
    pub fn stamp(&self, link: Option<&AppLink>) -> AccountStamp {
        let mut grants = BTreeMap::from_iter(self.0.iter().map(|(app, account)| (app.clone(), account.first)));
        let mut disconnects = None;
        let app = match link {
            None => None,
            Some(AppLink::Current(app)) => Some(app),
            Some(AppLink::Grant(app, grant)) => {
                grants.insert(app.clone(), *grant);
                Some(app)
            }
            Some(AppLink::Disconnection { app, first_grant, last_grant }) => {
                grants.insert(app.clone(), *first_grant);
                disconnects = Some(*last_grant);
                Some(app)
            }
            Some(AppLink::Registered(secret)) => {
                let owner = self.0.iter().find(|(_, account)| account.route_secrets.contains(secret));
                // A provider may send webhooks as soon as a connect flow has subscribed, before the grant is kept.
                if let Some((app, account)) = owner
                    && account.trial_secrets().contains(secret)
                {
                    grants.insert(app.clone(), account.last);
                }
                owner.map(|(app, _)| app)
            }
        };
        grants.retain(|_, grant| *grant > 0);
        AccountStamp { app: app.cloned(), grants, disconnects }
    }

    /// Returns `true` if the work began under an account at `app` that has been replaced.
    pub fn has_replaced(&self, stamp: &AccountStamp, app: &CredentialName) -> bool {
        self.0.get(app).is_some_and(|account| account.check(stamp.grant(app)) == Err(AccountError::Changed))
    }

    /// Returns `true` if a run may no longer use records, or change state and timers (APP-26).
    ///
    /// Such a run may hold the old account's data, which must not mix with the new one's. Or a disconnect flow has left
    /// it behind, and it would clean up the next connection's data (APP-12). `pack_apps` are the apps that the run's
    /// pack uses. They count if no app has caused the run, because it may then have called any of them.
    pub fn is_outdated(&self, run: &AccountStamp, pack_apps: &[CredentialName]) -> bool {
        run.apps(pack_apps)
            .iter()
            .any(|app| self.0.get(app).is_some_and(|account| account.check_use(app, run) == Err(AccountError::Changed)))
    }

    /// Returns whether the records of a run with the stamp `writer` can still be undone (APP-26).
    pub fn standing(&self, writer: &AccountStamp) -> Standing {
        let Some(app) = &writer.app else { return Standing::Firm };
        let Some(account) = self.0.get(app) else { return Standing::Firm };
        let grant = writer.grant(app);
        if account.refused.iter().any(|refused| refused.number == grant && !refused.is_known_same) {
            Standing::Void
        } else if grant == account.last && account.has_provisional_grant() {
            Standing::Provisional
        } else {
            Standing::Firm
        }
    }

    /// Returns `true` if any stamp can have a [`Standing`] other than `Firm`.
    pub fn may_undo_writes(&self) -> bool {
        self.0.values().any(|account| {
            account.has_provisional_grant() || account.refused.iter().any(|refused| !refused.is_known_same)
        })
    }

    /// Returns `true` if the writes of `writer` are provisional, and `reader` does not belong to the same grant. What
    /// `reader` derived from them could not be undone.
    pub fn withholds(&self, writer: &AccountStamp, reader: &AccountStamp) -> bool {
        self.standing(writer) == Standing::Provisional
            && writer.app.as_ref().is_some_and(|app| writer.grant(app) != reader.grant(app))
    }

    /// Returns `true` if a record that `writer` has written exists for `reader`.
    ///
    /// A record of a run that no app has caused survives a change of account, because it may be unrelated to any
    /// account.
    pub fn shows_record(&self, writer: &AccountStamp, reader: &AccountStamp) -> bool {
        !self.withholds(writer, reader) && self.agree(writer, reader, writer.app.as_slice())
    }

    /// Returns `true` if the state that `writer` has written exists for `reader`. After a change of account, a run that
    /// the app has caused starts with an empty state, whoever has written the old one.
    pub fn shows_state(&self, writer: &AccountStamp, reader: &AccountStamp) -> bool {
        self.agree(writer, reader, writer.app.as_slice()) && self.agree(writer, reader, reader.app.as_slice())
    }

    /// Returns `true` if a run with the stamp `sweeper` may delete a record of `writer` in a sweep, which deletes the
    /// records that have not been written lately (REC-3). A run refreshes only its own account's records, so those of
    /// another account would all look stale to it.
    pub fn sweeps(&self, writer: &AccountStamp, sweeper: &AccountStamp, pack_apps: &[CredentialName]) -> bool {
        self.shows_record(writer, sweeper) && self.agree(writer, sweeper, sweeper.apps(pack_apps))
    }

    /// Returns `true` if both stamps stand for the same account at each of `apps`.
    fn agree(&self, left: &AccountStamp, right: &AccountStamp, apps: &[CredentialName]) -> bool {
        apps.iter().all(|app| {
            let left = left.grant(app);
            let right = right.grant(app);
            left == right || self.0.get(app).is_some_and(|account| account.includes(left) && account.includes(right))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Succession::{Fresh, Renewal};
    use super::*;

    fn name(text: &str) -> CredentialName {
        text.parse().unwrap()
    }

    fn connect(account: &mut Account, identity: Option<&str>, succession: Succession) {
        account.begin_grant(identity, succession);
        account.keep_grant(identity.map(str::to_owned));
    }

    // APP-25
    #[test]
    fn only_another_account_shuts_out_earlier_work() {
        for (old, new, succession, is_same) in [
            (Some("a"), Some("a"), Fresh, true),
            (Some("a"), Some("b"), Fresh, false),
            (Some("a"), Some("b"), Renewal, false),
            (None, None, Renewal, true),
            (None, None, Fresh, false),
            (None, Some("a"), Renewal, true),
            (None, Some("a"), Fresh, false),
            (Some("a"), None, Fresh, false),
        ] {
            let mut account = Account::default();
            connect(&mut account, old, Fresh);
            account.begin_grant(new, succession);
            assert_eq!(account.check(0), Ok(()), "nothing changes before the grant is kept");
            account.keep_grant(new.map(str::to_owned));
            assert_eq!([0, 1, 2].map(|grant| account.check(grant).is_ok()), [is_same, is_same, true], "{account:?}");
            assert_eq!(account.check(3), Err(AccountError::Behind));
        }
    }

    // APP-24, APP-25
    #[test]
    fn neither_a_replaced_account_nor_a_refused_grant_comes_back() {
        let mut account = Account::default();
        for identity in ["a", "b", "a"] {
            connect(&mut account, Some(identity), Fresh);
        }
        account.begin_grant(None, Renewal);
        account.refuse_grant();
        account.begin_grant(None, Renewal);
        connect(&mut account, Some("a"), Fresh);
        assert_eq!(Vec::from_iter((0..9).filter(|grant| account.check(*grant).is_ok())), [3, 6]);
    }

    // APP-25
    #[test]
    fn data_of_a_refused_grant_stays_only_if_that_was_certainly_for_the_same_account() {
        for (old, new, succession, stays) in [
            (Some("a"), Some("a"), Fresh, true),
            (Some("a"), Some("b"), Fresh, false),
            (Some("a"), None, Renewal, false),
            (None, None, Renewal, true),
            (None, None, Fresh, false),
        ] {
            let mut account = Account::default();
            connect(&mut account, old, Fresh);
            account.begin_grant(new, succession);
            let standing = |account: &Account| {
                let accounts = Accounts(BTreeMap::from([(name("crm"), account.clone())]));
                accounts.standing(&accounts.stamp(Some(&AppLink::Grant(name("crm"), 2))))
            };
            assert_eq!(standing(&account), if stays { Standing::Firm } else { Standing::Provisional });
            account.refuse_grant();
            assert_eq!(standing(&account), if stays { Standing::Firm } else { Standing::Void });
            assert_eq!((account.includes(2), account.check(2)), (stays, Err(AccountError::Changed)), "{account:?}");
        }
    }

    // APP-12
    #[test]
    fn disconnect_flow_loses_its_own_account_when_the_next_grant_begins() {
        let mut account = Account::default();
        connect(&mut account, Some("a"), Fresh);
        let link = AppLink::Disconnection { app: name("crm"), first_grant: 0, last_grant: account.last_grant() };
        let stamp = Accounts::default().stamp(Some(&link));
        assert_eq!(account.check_use(&name("crm"), &stamp), Ok(()));

        account.begin_grant(Some("a"), Fresh);
        assert_eq!(account.check_use(&name("crm"), &stamp), Err(AccountError::Changed));
        assert_eq!(account.check_use(&name("chat"), &stamp), Ok(()));
        let accounts = Accounts(BTreeMap::from([(name("crm"), account)]));
        assert!(accounts.is_outdated(&stamp, &[]));
        assert!(accounts.shows_record(&stamp, &accounts.stamp(None)), "what it has stored before stays");
    }

    // APP-26
    #[test]
    fn change_concerns_only_the_data_of_its_app() {
        let mut accounts = Accounts::default();
        for app in ["crm", "chat"] {
            connect(accounts.0.entry(name(app)).or_default(), Some("a"), Fresh);
        }
        let links = [Some(AppLink::Current(name("crm"))), Some(AppLink::Current(name("chat"))), None];
        let old = links.each_ref().map(|link| accounts.stamp(link.as_ref()));
        accounts.0.get_mut(&name("crm")).unwrap().begin_grant(None, Fresh);
        let connecting = accounts.stamp(Some(&AppLink::Grant(name("crm"), 2)));
        assert!(!accounts.shows_state(&old[0], &connecting) && !accounts.is_outdated(&old[0], &[]));
        accounts.0.get_mut(&name("crm")).unwrap().keep_grant(Some("b".to_owned()));
        let new = links.each_ref().map(|link| accounts.stamp(link.as_ref()));
        let both = [name("crm"), name("chat")];
        assert_eq!(old.each_ref().map(|run| accounts.is_outdated(run, &both)), [true, false, true]);
        assert_eq!(old.each_ref().map(|run| accounts.is_outdated(run, &both[1..])), [true, false, false]);
        assert_eq!([0, 1, 2].map(|index| accounts.shows_state(&old[index], &new[index])), [false, true, true]);
        assert_eq!([0, 1, 2].map(|index| accounts.sweeps(&old[index], &new[index], &both)), [false, true, false]);
        assert!(accounts.shows_record(&connecting, &new[0]));
    }
}
