//! Connects the fixture's tenant to apps, as `forebay-tenants` would.

use forebay_core::model::connection::{ConnectionId, Identity, Owner, Roster, Transition};
use forebay_core::model::names::{ConnectionName, CredentialName};

use super::{Fixture, tenant};
use crate::catalog::connections::CONNECTION_KIND;
use crate::{ResourceChange, ResourceKey, ResourceOp, ResourceOutcome};

impl Fixture {
    /// Returns the tenant's connections to `app`.
    pub async fn roster(&self, app: &CredentialName) -> Roster {
        let mut roster = Roster::default();
        for resource in self.store.resources().since(0).await.unwrap().changed {
            if resource.key.kind == CONNECTION_KIND && resource.key.tenant == Some(tenant()) {
                let id: ConnectionId = resource.key.name.parse().unwrap();
                if id.app == *app {
                    roster.0.insert(id.number, serde_json::from_str(&resource.document).unwrap());
                }
            }
        }
        roster
    }

    /// Puts a grant for `account` on trial, and returns the owner of its work.
    pub async fn begin_grant(&self, app: &str, name: &str, account: &str) -> Owner {
        let app: CredentialName = app.parse().unwrap();
        let name: ConnectionName = name.parse().unwrap();
        let identity = Identity::Named(account.to_owned());
        let placement = self.roster(&app).await.place(&name, &identity).unwrap();
        let key = ResourceKey::credential(Some(&tenant()), &app, &placement.name);
        let number = placement.number;
        let op = ResourceOp::SetConnection {
            document: "{}".to_owned(),
            unique_key: Some(format!("{app}/{account}")),
            number,
            transitions: vec![(number, Transition::Begin { name: placement.name, identity })],
            change: None,
        };
        self.change_grant(key, op).await;
        self.roster(&app).await.0[&number].owner(ConnectionId { app, number })
    }

    /// Connects `account`, and returns the owner of its work.
    pub async fn connect(&self, app: &str, name: &str, account: &str) -> Owner {
        let owner = self.begin_grant(app, name, account).await;
        self.transition(&owner.connection, Transition::Keep).await;
        owner
    }

    /// Applies a transition, and deletes the connection's credential if that leaves it without a grant.
    pub async fn transition(&self, id: &ConnectionId, transition: Transition) {
        let before = self.roster(&id.app).await.0[&id.number].occupied_name().cloned();
        assert!(self.store.resources().transition(&tenant(), id, transition, self.now()).await.unwrap());
        if let Some(name) = before
            && self.roster(&id.app).await.0[&id.number].occupied_name().is_none()
        {
            self.change_grant(ResourceKey::credential(Some(&tenant()), &id.app, &name), ResourceOp::Purge).await;
        }
    }

    async fn change_grant(&self, key: ResourceKey, op: ResourceOp) {
        let change = ResourceChange { key, op, expected: None, count_max: None, now: self.now() };
        let outcome = self.store.resources().change(change).await.unwrap();
        assert!(matches!(outcome, ResourceOutcome::Applied(_)), "{outcome:?}");
    }
}
