use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::model::account::{AccountStamp, Accounts, BindError};

const APPS: [&str; 2] = ["mail", "chat"];
const NAMES: [&str; 3] = ["default", "work", "home"];

fn name(text: &str) -> ConnectionName {
    text.parse().unwrap()
}

fn id(text: &str) -> ConnectionId {
    text.parse().unwrap()
}

fn named(account: &str) -> Identity {
    Identity::Named(account.to_owned())
}

/// A run, with the accounts that its requests have reached, by app and by the name that they gave.
#[derive(Clone)]
struct Run {
    stamp: AccountStamp,
    reached: BTreeMap<(CredentialName, Option<ConnectionName>), String>,
}

/// One tenant, with its runs and the scopes that have a record.
#[derive(Default)]
struct Tenant {
    rosters: BTreeMap<CredentialName, Roster>,
    runs: Vec<Run>,
    /// The account of each scope's latest writer.
    records: BTreeMap<ConnectionId, String>,
    /// The account of each connection that has been kept.
    kept: BTreeMap<ConnectionId, String>,
}

impl Tenant {
    fn accounts(&self) -> Accounts {
        Accounts(self.rosters.iter().map(|(app, roster)| (app.clone(), roster.summary())).collect())
    }

    fn entry(&self, id: &ConnectionId) -> Option<&ConnectionEntry> {
        self.rosters.get(&id.app)?.0.get(&id.number)
    }

    fn offer(&mut self, app: &str, name: &ConnectionName, identity: Identity) -> Result<ConnectionId, PlacementError> {
        let app: CredentialName = app.parse().unwrap();
        let roster = self.rosters.entry(app.clone()).or_default();
        let Placement { number, name } = roster.place(name, &identity)?;
        roster.apply(number, &Transition::Begin { name, identity }).unwrap();
        Ok(ConnectionId { app, number })
    }

    fn connect(&mut self, app: &str, under: &str, account: &str) -> ConnectionId {
        let id = self.offer(app, &name(under), named(account)).unwrap();
        self.apply(&id, &Transition::Keep);
        id
    }

    /// Applies a transition if it fits, and checks that no other connected account notices.
    fn apply(&mut self, id: &ConnectionId, transition: &Transition) {
        let roster = self.rosters.entry(id.app.clone()).or_default();
        let before = roster.clone();
        if roster.apply(id.number, transition).is_err() {
            assert_eq!(*roster, before);
        }
        for (number, entry) in before.0.iter().filter(|(number, _)| **number != id.number) {
            assert!(entry.state != ConnectionState::Connected || roster.0[number] == *entry);
        }
    }

    fn clean(&mut self, id: &ConnectionId) {
        let Some(entry) = self.entry(id).filter(|entry| entry.needs_cleanup).cloned() else { return };
        if entry.loses_data() {
            self.records.remove(id);
        }
        self.apply(id, &Transition::Cleaned(entry.first_grant));
    }

    fn stamp(&self, owner: &ConnectionId) -> AccountStamp {
        self.accounts().stamp(Some(self.entry(owner).unwrap().owner(owner.clone())))
    }

    fn may_continue(&self, stamp: &AccountStamp) -> bool {
        stamp.owner.as_ref().is_none_or(|owner| self.entry(&owner.connection).unwrap().check(owner).is_ok())
    }

    fn request(&mut self, run: usize, app: &CredentialName, name: Option<ConnectionName>) {
        let roster = self.rosters.get(app).cloned().unwrap_or_default();
        let Ok(number) = self.runs[run].stamp.bind(app, name.as_ref(), || roster) else { return };
        let connection = ConnectionId { app: app.clone(), number };
        let stamp = &self.runs[run].stamp;
        assert!(stamp.permits(&connection));
        let Some(entry) = self.entry(&connection).filter(|entry| entry.occupied_name().is_some()) else { return };
        let is_connect_flow =
            stamp.owner_at(app).is_some_and(|owner| owner.connection == connection && owner.grant == entry.last_grant);
        if self.may_continue(stamp) && (entry.trial.is_none() || is_connect_flow) {
            let account = entry.account.clone().unwrap();
            let first = self.runs[run].reached.entry((app.clone(), name)).or_insert_with(|| account.clone());
            assert_eq!(*first, account, "a run has reached a second account");
        }
    }

    fn use_records(&mut self, run: usize) {
        let stamp = &self.runs[run].stamp;
        let Some(owner) = stamp.owner.as_ref().filter(|_| self.may_continue(stamp)) else { return };
        let account = self.entry(&owner.connection).unwrap().account.clone().unwrap();
        for id in stamp.visible_scopes().iter().filter_map(StorageScope::connection) {
            let is_foreign = self.records.get(id).is_some_and(|writer| *writer != account);
            assert!(id.app != owner.connection.app || !is_foreign, "a run has read another account's record");
        }
        self.records.insert(owner.connection.clone(), account);
    }

    fn act(&mut self, Action { kind, app, choice, run }: Action) {
        let id = id(&format!("{}.{}", APPS[app], choice % 4 + 1));
        let has_grant = self.entry(&id).is_some_and(|entry| entry.occupied_name().is_some());
        match (kind, run.checked_rem(self.runs.len())) {
            (0..=2, _) => _ = self.offer(APPS[app], &name(NAMES[choice % 3]), named(&(choice / 3).to_string())),
            (3..=5, _) => self.apply(&id, &Transition::Keep),
            (6, _) => self.apply(&id, &Transition::Refuse),
            (7 | 8, _) => self.apply(&id, &Transition::Disconnect),
            (9, _) if run % 4 == 0 => self.apply(&id, &Transition::Delete),
            (9 | 10, _) => self.clean(&id),
            // A webhook, a tick or a connect flow.
            (11 | 12, _) if has_grant => self.runs.push(Run { stamp: self.stamp(&id), reached: BTreeMap::new() }),
            (13, _) => self.runs.push(Run { stamp: self.accounts().stamp(None), reached: BTreeMap::new() }),
            // A timer or a child.
            (14, Some(run)) => {
                let Run { stamp, reached } = self.runs[run].clone();
                self.runs.push(Run { stamp: stamp.completed(&self.accounts()), reached });
            }
            (15..=17, Some(run)) => self.request(run, &id.app, NAMES.get(choice).copied().map(name)),
            (18.., Some(run)) => self.use_records(run),
            _ => {}
        }
    }

    fn check_rosters(&mut self) {
        for (app, roster) in &self.rosters {
            for (&number, entry) in &roster.0 {
                for other in roster.0.range(..number).map(|(_, other)| other) {
                    assert!(entry.account.is_none() || entry.account != other.account);
                    assert!(entry.occupied_name().is_none() || entry.occupied_name() != other.occupied_name());
                    assert!(!(entry.is_named() && other.is_named() && entry.name == other.name));
                }
                let id = ConnectionId { app: app.clone(), number };
                if entry.state == ConnectionState::Connected {
                    self.kept.entry(id.clone()).or_insert_with(|| entry.account.clone().unwrap());
                }
                if let Some(account) = self.kept.get(&id) {
                    assert!(entry.state == ConnectionState::Deleted || entry.account.as_ref() == Some(account));
                }
            }
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Action {
    kind: u8,
    app: usize,
    choice: usize,
    run: usize,
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let action = (0..20_u8, prop_oneof![3 => Just(0), 1 => Just(1)], 0..12_usize, 0..64_usize);
    prop::collection::vec(action.prop_map(|(kind, app, choice, run)| Action { kind, app, choice, run }), 0..300)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// What a run stores belongs to its connection, or else to its tenant, and no run uses another account than the one
    /// that it has bound.
    #[test]
    fn no_history_mixes_two_accounts(actions in actions()) {
        let mut tenant = Tenant::default();
        for action in actions {
            tenant.act(action);
            tenant.check_rosters();
        }
    }
}

/// A connection has one account for life. A grant for a known account renews its connection, also after a disconnect,
/// and one for another account under an occupied name is refused.
#[test]
fn known_account_returns_to_its_connection() {
    let mut tenant = Tenant::default();
    let ann = tenant.connect("mail", "default", "ann");
    let early = tenant.stamp(&ann);
    assert_eq!(tenant.offer("mail", &name("default"), named("bob")), Err(PlacementError::AccountMismatch));
    assert_eq!(tenant.connect("mail", "work", "ann"), ann);
    assert_eq!(tenant.rosters[&ann.app].named(&name("work")), None);

    tenant.apply(&ann, &Transition::Disconnect);
    assert_eq!(tenant.connect("mail", "default", "ann"), ann);
    assert!(tenant.may_continue(&early));

    tenant.apply(&ann, &Transition::Disconnect);
    assert_eq!(tenant.connect("mail", "default", "bob"), id("mail.2"));
    tenant.clean(&ann);
    assert_eq!(tenant.connect("mail", "work", "ann"), ann);
    assert!(!tenant.may_continue(&early));
}

#[test]
fn waiting_work_outlasts_a_refused_first_grant() {
    let mut tenant = Tenant::default();
    let mut waiting = tenant.accounts().stamp(None);
    let refused = tenant.offer("mail", &name("default"), named("ann")).unwrap();
    assert_eq!(waiting.bind(&refused.app, None, Roster::default), Ok(refused.number));
    let connect_flow = tenant.stamp(&refused);
    tenant.apply(&refused, &Transition::Refuse);
    assert_eq!(tenant.offer("mail", &name("default"), named("bob")), Err(PlacementError::Busy));
    tenant.clean(&refused);
    assert_eq!(tenant.connect("mail", "default", "bob"), refused);
    assert!(!tenant.may_continue(&connect_flow));
}

#[test]
fn work_that_began_after_a_disconnect_does_not_reach_the_replacement() {
    let mut tenant = Tenant::default();
    let ann = tenant.connect("mail", "default", "ann");
    tenant.apply(&ann, &Transition::Disconnect);
    let run = tenant.accounts().stamp(None);
    tenant.connect("mail", "default", "bob");
    let child = run.clone().completed(&tenant.accounts());
    for mut stamp in [run, child] {
        assert_eq!(stamp.bind(&ann.app, None, || tenant.rosters[&ann.app].clone()), Ok(ann.number));
    }
}

#[test]
fn leftovers_of_a_disconnect_flow_end_with_the_next_grant() {
    let mut tenant = Tenant::default();
    let ann = tenant.connect("mail", "default", "ann");
    let mut leftover = tenant.stamp(&ann);
    leftover.owner.as_mut().unwrap().is_disconnecting = true;
    tenant.apply(&ann, &Transition::Disconnect);
    assert!(tenant.may_continue(&leftover));
    tenant.offer("mail", &name("default"), named("ann")).unwrap();
    assert!(!tenant.may_continue(&leftover));
}

/// If a tenant has several connections to an app and work names none, using the app is an error.
#[test]
fn several_connections_are_never_guessed_between() {
    let mut tenant = Tenant::default();
    let ann = tenant.connect("mail", "default", "ann");
    let mut early = tenant.accounts().stamp(None);
    let bob = tenant.connect("mail", "work", "bob");
    let roster = || tenant.rosters[&ann.app].clone();
    let mut late = tenant.accounts().stamp(None);
    assert_eq!(early.bind(&ann.app, None, roster), Ok(ann.number));
    assert_eq!(late.bind(&ann.app, None, roster), Err(BindError::Ambiguous(ann.app.clone())));
    assert_eq!(late.bind(&ann.app, Some(&name("work")), roster), Ok(bob.number));
}

/// The runs of a tenant and of its `default` connections share records, state, ordering lanes and timers.
#[test]
fn only_default_connections_share_with_their_tenant() {
    let mut tenant = Tenant::default();
    let connections = [("mail", "default", "ann"), ("mail", "work", "bob"), ("chat", "default", "team")];
    let [ann, bob, team] = connections.map(|(app, name, account)| tenant.connect(app, name, account));
    let scopes = |stamp: AccountStamp| Vec::from_iter(stamp.visible_scopes().iter().map(ToString::to_string));
    assert_eq!(scopes(tenant.accounts().stamp(None)), ["", "chat.1", "mail.1"]);
    assert_eq!(scopes(tenant.stamp(&ann)), ["mail.1", "", "chat.1"]);
    assert_eq!(scopes(tenant.stamp(&bob)), ["mail.2"]);
    assert!(tenant.stamp(&bob).hears(&tenant.stamp(&team)));
    assert!(!tenant.stamp(&bob).hears(&tenant.stamp(&ann)));
}

#[test]
fn id_has_one_spelling() {
    for text in ["mail", "mail.", "mail.01", "mail.+1", "Mail.1", "mail.1.2"] {
        assert_eq!(text.parse::<ConnectionId>(), Err(ParseConnectionIdError(text.to_owned())));
    }
}
