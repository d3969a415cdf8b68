//! Sets up the run under test, the *subject*, and stops it just before it executes its script, which is a list of
//! operations for the `scripted` pack. The subject can have any *origin*, such as a webhook, a timer or a replay.
//!
//! A new subject is stopped by queueing it behind another run of its source. A drained run, and the execution before a
//! successor, wait for a response instead. The test can end both kinds of wait even if the tenant's work is postponed
//! or held.

use anyhow::{Context, ensure};
use forebay_core::model::origin::RunOrigin;
use forebay_testkit::http::Connection;
use forebay_testkit::receiver::Latch;
use serde_json::{Value, json};

use super::super::{Host, continue_with, id, start, wait};
use super::Origin;
use crate::flows::{API_SETTINGS, TestEnv, call, timer};

/// A cadence that hardly ever ticks.
pub(super) const RARELY: &str = "cron = '17 3 29 2 *'";

const SECRET: &str = "the-webhook-secret-of-the-app";

/// A host on which the run under test, of the tenant `acme`, waits for `release`.
pub(super) struct Stage {
    pub(super) host: Host,
    origin: Origin,
    /// The subject, or the predecessor of a successor.
    pub(super) first: String,
    /// The run that keeps the subject from starting.
    blocker: Option<String>,
    /// Whether the subject is kept from starting by its disabled tenant instead.
    is_disabled: bool,
    gate: Latch,
    /// An event of the same source that has arrived after the subject's, if one was asked for.
    pub(super) later: Option<String>,
}

/// What a scenario needs.
#[derive(Default)]
pub(super) struct Setup {
    /// The subject's script.
    pub(super) ops: Vec<Value>,
    /// Further keys of the routes.
    pub(super) route: &'static str,
    /// The host's drain budget.
    pub(super) budget: Option<u32>,
    pub(super) has_later_event: bool,
    /// Whether a disconnect flow must not have begun. No earlier run can block one, so it normally waits at
    /// the gate. With this, its tenant is disabled until the release.
    pub(super) needs_unstarted_flow: bool,
    /// Whether the destination `api` has the connection to `crm` as its credential.
    pub(super) uses_app: bool,
}

impl Stage {
    pub(super) async fn new(origin: Origin, setup: Setup) -> anyhow::Result<Self> {
        let script = json!({"ops": setup.ops});
        let gated = json!({"ops": [call("/gate"), {"seq": setup.ops}]});
        let route = format!("ordering = 'source'\nsource_key = {{ pointer = '/key' }}\n{}", setup.route);
        let manifest = format!(
            "children = 2\n[settings]\nvalue = 'one'\non_tick = '{script}'\nunsubscribe = '{gated}'\n\
             [[connections]]\napp = 'crm'\non_disconnect = 'unsubscribe'\n\
             [[routes]]\npath = 'own'\nverify = 'plain'\ndedup_key = 'none'\n{route}\n\
             [[routes]]\npath = 'shared'\nverify = 'gitlab'\napp = 'crm'\n\
             account = {{ pointer = '/account' }}\n{route}"
        );
        let mut env = TestEnv::prepare(&manifest, "").await?;
        if setup.uses_app {
            let path = &env.harness.deployment.host.config;
            let settings = format!("{API_SETTINGS}\ncredential = 'crm'");
            std::fs::write(path, std::fs::read_to_string(path)?.replace(API_SETTINGS, &settings))?;
        }
        if let Some(rows) = setup.budget {
            env.harness.deployment.host.env.push(("FOREBAY_INBOUND_MAX_PROCESSING_ROWS", rows.to_string()));
        }
        let host = Host::launch(env, "scripted").await?;
        let gate = host.env.hold("/api/gate");
        let is_disabled = setup.needs_unstarted_flow && origin == Origin::New(RunOrigin::Connection);
        let mut stage = Self { host, origin, first: String::new(), blocker: None, is_disabled, gate, later: None };
        stage.create_tenant().await?;
        if is_disabled {
            stage.api("PATCH", "tenants/acme", json!({"state": "disabled"})).await?;
        }
        stage.first = stage.create_subject(json!(setup.ops)).await?;
        if setup.has_later_event {
            stage.later = Some(stage.send(stage.key(), json!([])).await?);
        }
        if origin == Origin::Drained {
            stage.drain().await?;
        }
        if stage.blocker.is_none() && !is_disabled {
            stage.host.env.await_requests("/api/gate", 1).await?;
        }
        Ok(stage)
    }

    async fn create_tenant(&self) -> anyhow::Result<()> {
        self.api("PATCH", "tenants/acme", json!({})).await?;
        let url = "https://localhost:9/oauth";
        let app = json!({"type": "oauth2", "authorize_url": url, "token_url": url, "client_id": "c", "webhook_secrets": [SECRET]});
        self.api("PUT", "credentials/crm?shared=true", app).await?;
        let connection = json!({"access_token": "token", "account": "7"});
        self.api("PUT", "connections/crm?tenant=acme", connection).await.map(drop)
    }

    async fn create_subject(&mut self, ops: Value) -> anyhow::Result<String> {
        let key = self.key();
        if self.origin == Origin::Requested {
            self.block().await?;
            return self.request_tick().await;
        }
        let Origin::New(origin) = self.origin else {
            return self
                .send(key, json!([call("/read/{setting}"), wait("drained"), call("/gate"), {"seq": ops}]))
                .await;
        };
        if !matches!(origin, RunOrigin::Timer | RunOrigin::Successor | RunOrigin::Connection) {
            self.block().await?;
        }
        match origin {
            RunOrigin::Route | RunOrigin::App => self.send(key, ops).await,
            RunOrigin::Api => {
                let request = json!({"pack": "scripted", "flow": "child", "source_key": key, "input": {"ops": ops}});
                id(&self.api("POST", "runs?tenant=acme", request).await?["id"])
            }
            RunOrigin::Schedule => {
                self.deploy("ticking", "every_seconds = 1").await?;
                let tick = self.first_run_of("poll").await?;
                // No further tick must interfere.
                self.deploy("quiet", RARELY).await?;
                Ok(tick)
            }
            RunOrigin::Timer => {
                let setter = self.send(key, json!([wait("set"), timer("nudge", 0, &ops)])).await?;
                self.block().await?;
                self.signal("set").await?;
                self.second_run_of(&setter).await
            }
            RunOrigin::Child => {
                self.send("parent", json!([{"start": {"ops": ops, "source_key": key}}])).await?;
                self.first_run_of("child").await
            }
            RunOrigin::Successor => {
                self.send(key, json!([start(&json!([wait("never")])), call("/gate"), continue_with(&ops)])).await
            }
            RunOrigin::Connection => {
                self.api("DELETE", "connections/crm?tenant=acme", Value::Null).await?;
                self.first_run_of("unsubscribe").await
            }
            RunOrigin::Replay => {
                let original = self.send(key, ops).await?;
                self.cancel_by_force(&original).await?;
                self.api("POST", "runs/replay", json!({"ids": [original]})).await?;
                self.second_run_of(&original).await
            }
        }
    }

    async fn request_tick(&self) -> anyhow::Result<String> {
        let check = format!("http://{}/check", self.host.env.api.address);
        let credential = json!({"type": "bearer", "token": "{key}"});
        let form = json!({"type": "form", "fields": [{"name": "key"}], "credential": credential, "check": check});
        self.api("PUT", "credentials/keyed?shared=true", form).await?;
        self.api("PUT", "connections/keyed?tenant=acme", json!({"fields": {"key": "k"}})).await?;
        self.host.env.requests.lock().clear();
        self.deploy("quiet", &format!("{RARELY}\napp = 'keyed'")).await?;
        id(&self.api("POST", "runs?tenant=acme", json!({"pack": "scripted", "flow": "poll"})).await?["id"])
    }

    /// Queues a run that never ends in the subject's ordering lane.
    async fn block(&mut self) -> anyhow::Result<()> {
        let event = self.host.env.send_to("acme", json!({"key": self.key(), "ops": [wait("never")]})).await?;
        self.blocker = Some(id(&self.host.env.item(&event, 0, Value::is_object).await?["id"])?);
        Ok(())
    }

    async fn drain(&mut self) -> anyhow::Result<()> {
        let event = id(&self.host.waiting(&self.first, "wait").await?["event_id"])?;
        self.deploy("drained", RARELY).await?;
        self.host.env.forebay("pack drain scripted@1 --to 2").await?;
        // Whether this is still the same run is for the scenarios to find out.
        let event = self.host.env.harness.admin().event(&event).await?;
        self.first = id(&event["runs"].as_array().and_then(|runs| runs.last()).context("no run")?["id"])?;
        self.signal("drained").await
    }

    /// Lets the subject execute its script, unless something holds it.
    pub(super) async fn release(&self) -> anyhow::Result<()> {
        self.gate.open();
        if self.is_disabled {
            self.api("PATCH", "tenants/acme", json!({"state": "active"})).await?;
        }
        match &self.blocker {
            Some(blocker) => self.cancel_by_force(blocker).await,
            None => Ok(()),
        }
    }

    /// Returns the subject's ID, as soon as it exists.
    pub(super) async fn subject(&self) -> anyhow::Result<String> {
        if self.origin == Origin::New(RunOrigin::Successor) {
            return self.host.successor(&self.first).await;
        }
        Ok(self.first.clone())
    }

    /// Releases the subject, and returns it once it has ended.
    pub(super) async fn finish(&self) -> anyhow::Result<Value> {
        self.release().await?;
        self.host.until(&self.subject().await?, "the subject ends", |run| run["finished_at"].is_string()).await
    }

    /// Returns the subject's source key.
    pub(super) fn key(&self) -> &'static str {
        match self.origin {
            Origin::New(RunOrigin::Schedule) | Origin::Requested => "poll",
            Origin::New(RunOrigin::Connection) => "connection:crm",
            _ => "subject",
        }
    }

    /// Sends a script to the subject's route, and returns the ID of its run.
    pub(super) async fn send(&self, key: &str, ops: Value) -> anyhow::Result<String> {
        let intake = self.host.env.harness.deployment.host.intake;
        let body = json!({"account": 7, "key": key, "ops": ops});
        let route = if self.origin == Origin::New(RunOrigin::App) { "shared" } else { "own" };
        let path = if route == "shared" { "/in/shared" } else { "/in/acme/own" };
        let request = http::Request::post(path).header("host", "forebay").header("x-gitlab-token", SECRET);
        let response = Connection::open(intake).await?.send(request.body(body.to_string().into())?).await?;
        ensure!(response.status.is_success(), "{response:?}");
        // The response to an app's webhook names no events.
        let event = self.events_of(route).await?.into_iter().next().context("no event")?;
        id(&self.host.env.item(&event, 0, Value::is_object).await?["id"])
    }

    /// Activates a generation with another setting, and a schedule of this cadence.
    pub(super) async fn deploy(&self, value: &str, cadence: &str) -> anyhow::Result<()> {
        let edit = |manifest: &str| {
            format!("{}\n[[schedules]]\nname = 'poll'\n{cadence}", manifest.replace("'one'", &format!("'{value}'")))
        };
        self.host.deploy("", edit).await.map(drop)
    }

    pub(super) async fn signal(&self, key: &str) -> anyhow::Result<()> {
        self.host.env.forebay(&format!("run signal scripted go {key} --tenant acme")).await.map(drop)
    }

    pub(super) async fn cancel_by_force(&self, run: &str) -> anyhow::Result<()> {
        self.api("POST", &format!("runs/{run}/cancel?force=true"), Value::Null).await.map(drop)
    }

    pub(super) async fn api(&self, method: &str, path: &str, body: Value) -> anyhow::Result<Value> {
        self.host.env.api(method, path, body).await
    }

    /// Returns the IDs of the tenant's events on a route, newest first.
    pub(super) async fn events_of(&self, route: &str) -> anyhow::Result<Vec<String>> {
        let events = self.host.env.harness.admin().events().await?;
        events
            .iter()
            .filter(|event| event["tenant"] == "acme" && event["route"] == route)
            .map(|event| id(&event["id"]))
            .collect()
    }

    async fn first_run_of(&self, route: &str) -> anyhow::Result<String> {
        let events =
            crate::support::wait::until(route, async || self.events_of(route).await, |ids| !ids.is_empty()).await?;
        id(&self.host.env.item(&events[events.len() - 1], 0, Value::is_object).await?["id"])
    }

    /// Waits for the timer or replay that follows the first run of an event.
    async fn second_run_of(&self, first: &str) -> anyhow::Result<String> {
        let event = id(&self.host.show(first).await?["event_id"])?;
        id(&self.host.env.item(&event, 1, Value::is_object).await?["id"])
    }
}
