//! Tests of what a [`Binder`] decides, for a pack that calls the app `mail` as `sink`, and the database `app`.

use bytes::Bytes;
use forebay_core::model::account::Accounts;
use forebay_core::model::connection::{Identity, Roster, Transition};
use forebay_core::model::ids::MessageId;
use forebay_core::model::pack::{DeclaredDestination, FailedHeadPolicy};
use forebay_core::model::sql::StatementSpec;
use forebay_core::model::step::{RequestOptions, StepCall};
use forebay_store::testing::{START, tenant};
use forebay_wasm::ReadResponse;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::*;
use crate::reads::{ReadCallError, ReaderCall};
use crate::stubs::DisabledTransport;

/// A tenant's connections to `mail`.
#[derive(Default)]
pub(crate) struct Mail(Mutex<Roster>);

fn id(number: u32) -> ConnectionId {
    ConnectionId { app: "mail".parse().unwrap(), number: ConnectionNumber(number) }
}

impl Mail {
    pub(crate) fn with(names: &[&str]) -> Self {
        let mail = Self::default();
        for name in names {
            mail.connect(name);
        }
        mail
    }

    pub(crate) fn connect(&self, name: &str) {
        let name: ConnectionName = name.parse().unwrap();
        let number = self.0.lock().place(&name, &Identity::Other).unwrap().number;
        self.apply(number.0, &Transition::Begin { name, identity: Identity::Other });
        self.apply(number.0, &Transition::Keep);
    }

    pub(crate) fn apply(&self, number: u32, transition: &Transition) {
        self.0.lock().apply(ConnectionNumber(number), transition).unwrap();
    }

    /// Returns the stamp of a run that begins now.
    fn stamp(&self, owner: Option<u32>) -> AccountStamp {
        let roster = self.0.lock();
        let owner = owner.map(|number| roster.0[&ConnectionNumber(number)].owner(id(number)));
        Accounts(BTreeMap::from([(id(1).app, roster.summary())])).stamp(owner)
    }

    fn with_binder<T>(&self, stamp: &AccountStamp, cache: Cache, test: impl FnOnce(&mut Binder<'_>) -> T) -> T {
        let mut manifest = crate::testing::manifest(FailedHeadPolicy::DEFAULT);
        let statement = |binds_connection| StatementSpec { binds_connection, ..StatementSpec::default() };
        manifest.destinations.push(DeclaredDestination {
            statements: BTreeMap::from([
                ("with".to_owned(), statement(true)),
                ("without".to_owned(), statement(false)),
            ]),
            .."app".parse::<DestinationName>().unwrap().into()
        });
        test(&mut Binder {
            tenant: &tenant(),
            manifest: &manifest,
            transport: self,
            stamp: Cow::Borrowed(stamp),
            cache,
        })
    }

    /// Returns the number of the connection that a request to `to` gets, or why it gets none.
    fn request(&self, stamp: &AccountStamp, cache: Cache, to: &str, selector: Option<&str>) -> String {
        let bound = self.with_binder(stamp, cache, |binder| binder.connection_at(&to.parse().unwrap(), selector));
        bound.map_or_else(|error| error.to_string(), |number| number.0.to_string())
    }

    /// Returns what the executor adds to a call of a statement, or why it refuses that.
    fn execute(
        &self,
        owner: Option<u32>,
        name: &str,
        sync: Option<SyncPurpose>,
    ) -> Result<Option<ConnectionId>, String> {
        let options = RequestOptions { sync, ..RequestOptions::default() };
        let mut message = NewMessage {
            step: Some(StepCall { path: format!("/{name}"), options, ..StepCall::default() }),
            ..NewMessage::new(MessageId::from_bytes([0; 16]), "app".parse().unwrap(), "", Bytes::from("{}"), START)
        };
        let bound = self.with_binder(&self.stamp(owner), Cache::Fresh, |binder| binder.bind_request(&mut message));
        bound.map_err(|error| error.to_string())?;
        Ok(message.step.unwrap().options.sql_connection().cloned())
    }
}

impl ReadTransport for Mail {
    fn call<'a>(&'a self, call: ReaderCall<'a>, by: Instant) -> BoxFuture<'a, Result<ReadResponse, ReadCallError>> {
        DisabledTransport.call(call, by)
    }

    fn app_of(&self, _: &TenantName, destination: &DestinationName) -> Option<CredentialName> {
        (destination.as_str() == "sink").then(|| id(1).app)
    }

    fn roster_for(&self, _: &TenantName, _: &CredentialName, _: Option<&ConnectionName>) -> Roster {
        self.0.lock().clone()
    }

    fn connection_entry(&self, _: &TenantName, id: &ConnectionId) -> Option<ConnectionEntry> {
        self.0.lock().0.get(&id.number).cloned()
    }
}

#[test]
fn request_gets_the_connection_that_it_names_or_the_runs_own() {
    let mail = Mail::with(&["work", "home"]);
    for (owner, to, selector, expected) in [
        (Some(2), "sink", None, "2"),
        (Some(2), "sink", Some("work"), "1"),
        (None, "sink", Some("mail.2"), "2"),
        (Some(2), "app", None, "1"),
        (None, "sink", None, "the tenant has several connections to `mail`: name one"),
        (None, "sink", Some("shop"), "the tenant has no connection `shop` to `mail`"),
        (None, "sink", Some("mail.3"), "the tenant has no connection `mail.3` to an app of this pack"),
        (None, "sink", Some("chat.1"), "the tenant has no connection `chat.1` to an app of this pack"),
        (None, "app", Some("work"), "`app` does not use an app, so a request to it cannot name a connection"),
    ] {
        assert_eq!(mail.request(&mail.stamp(owner), Cache::Fresh, to, selector), expected);
    }
}

#[test]
fn only_an_absent_connection_needs_a_fresh_cache() {
    let mail = Mail::with(&["work"]);
    let stale = Unbound::NeedsRefresh.to_string();
    for (stamp, selector, expected) in [
        (mail.stamp(None), None, "1"),
        (mail.stamp(None), Some("work"), "1"),
        (mail.stamp(None), Some("home"), stale.as_str()),
        (mail.stamp(None), Some("mail.2"), stale.as_str()),
        (AccountStamp::default(), None, stale.as_str()),
    ] {
        assert_eq!(mail.request(&stamp, Cache::MaybeStale, "sink", selector), expected);
    }
}

#[test]
fn child_belongs_to_the_connection_that_it_names() {
    let mail = Mail::with(&["default", "home"]);
    let stamp = mail.stamp(Some(1));
    mail.apply(1, &Transition::Disconnect);
    mail.connect("default");
    let owner = |selector| {
        let owner = mail.with_binder(&stamp, Cache::Fresh, |binder| binder.child_owner(selector));
        owner.map(|owner| owner.map(|owner| owner.connection)).map_err(|error| error.to_string())
    };
    assert_eq!(owner("home"), Ok(Some(id(2))));
    assert_eq!(owner("mail.3"), Ok(Some(id(3))));
    assert_eq!(owner("default"), Ok(None), "the name has passed to another account");
    assert!(owner("shop").unwrap_err().contains("no connection `shop`"));
}

#[test]
fn run_of_the_tenant_has_a_connection_for_sql_only_if_there_is_one() {
    let mail = Mail::default();
    assert!(mail.execute(None, "with", None).unwrap_err().ends_with("the tenant has not connected `mail`"));
    mail.connect("work");
    assert_eq!(mail.execute(None, "with", None), Ok(Some(id(1))));
    mail.connect("home");
    assert!(mail.execute(None, "with", None).unwrap_err().contains("several connections to `mail`"));
    assert_eq!(mail.execute(Some(2), "with", None), Ok(None));
}

/// While a tenant has two connections to an app, the host refuses a sync's write that lacks `:connection`.
#[test]
fn sync_needs_the_connection_once_it_could_reach_the_rows_of_another() {
    let mail = Mail::with(&["default"]);
    let refusals = |owner| {
        [SyncPurpose::Update, SyncPurpose::Clear].map(|purpose| {
            assert_eq!(mail.execute(owner, "without", None), Ok(None));
            let refusal = mail.execute(owner, "without", Some(purpose)).err();
            refusal.is_some_and(|refusal| refusal.contains("The existing rows belong to `mail.1`"))
        })
    };
    assert_eq!([Some(1), None].map(refusals), [[false; 2]; 2]);
    mail.apply(1, &Transition::Disconnect);
    assert_eq!(refusals(Some(1)), [false; 2]);
    mail.connect("default");
    assert_eq!([Some(1), Some(2), None].map(refusals), [[true, true], [false, true], [false, true]]);
    mail.connect("work");
    assert_eq!([Some(2), Some(3), None].map(refusals), [[true; 2]; 3]);
    assert_eq!(mail.execute(Some(3), "with", Some(SyncPurpose::Clear)), Ok(None));
}
