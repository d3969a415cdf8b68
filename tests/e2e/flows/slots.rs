//! The limits on how many guests compute at once, and on each tenant's share of the cores. They apply to every segment,
//! whether it follows a claim, a response or a journal replay. A *slot* is a place for one computing guest.
//!
//! A guest logs when it begins and ends its computation, so the host's log tells how many computed at once.

use std::path::PathBuf;

use forebay_testkit::deployment::TENANT;
use forebay_testkit::receiver::{Latch, Reply};
use forebay_testkit::residency::Residency;
use forebay_testkit::{apply, local_servers};
use forebay_wasm::{PackFile, time_slices_max};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use super::{TestEnv, call, one_and_two_hosts};
use crate::support::admin::count;
use crate::support::harness::{edit_config, event_ids};
use crate::support::{paths, wait};

const BEGINS: &str = "computation begins";
const ENDS: &str = "computation ends";
/// Rounds of the operation `compute` that take several time slices, but a small part of a second.
const BRIEF: u64 = 30_000_000;
/// Rounds of the operation `compute` that take about a millisecond.
const PIECE: u64 = 3_000_000;
const ENDLESS: u64 = u64::MAX;
const BUDGET: &str = "FOREBAY_INBOUND_MAX_PROCESSING_ROWS";
const DEADLINE: &str = "FOREBAY_FLOW_DEADLINE_MS";
const SLOTS: &str = "FOREBAY_INBOUND_WORKERS_PER_PACK";

/// How a run comes to the segment in which it computes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Entry {
    Claim,
    Response,
    Replay,
}

const ENTRIES: [Entry; 3] = [Entry::Response, Entry::Replay, Entry::Claim];

fn compute(rounds: u64) -> Value {
    json!({"seq": [{"log": BEGINS}, {"compute": rounds}, {"log": ENDS}]})
}

impl TestEnv {
    /// Starts hosts whose packs have no limit on fuel. Each has the name of its route, whose events select a class.
    async fn with_packs(names: &[&str], entry: Entry, settings: &[(&'static str, &str)]) -> anyhow::Result<Self> {
        let mut env = Self::prepare("", "").await?;
        env.set_env(&[("FOREBAY_LOG_LEVEL", "info,guest=info")]);
        env.set_env(settings);
        let component = PackFile::parse(&std::fs::read(paths::pack("scripted"))?)?.component;
        let write = |name: &&str| -> anyhow::Result<PathBuf> {
            let manifest = format!(
                "name = '{name}'\nversion = '1'\nimports = ['config', 'clock', 'random', 'log']\ndestinations = ['api']\n\
                 limits = {{ fuel = 1_000_000_000_000, deadline_ms = 300_000 }}\n\
                 [[routes]]\npath = '{name}'\nverify = 'plain'\ndedup_key = 'none'\n\
                 queue_class = {{ pointer = '/class', values = {{ bulk = 'bulk' }}, otherwise = 'interactive' }}"
            );
            let path = env.harness.deployment.path().join(format!("{name}.fpk"));
            std::fs::write(&path, PackFile::encode(&manifest, &component)?)?;
            Ok(path)
        };
        env.harness.deployment.host.packs = names.iter().map(write).collect::<anyhow::Result<_>>()?;
        let residency = if entry == Entry::Replay { Residency::Never } else { Residency::Always };
        residency.apply(&mut env.harness.deployment.host);
        env.start_hosts().await?;
        Ok(env)
    }

    async fn post(&self, tenant: &str, pack: &str, class: &str, ops: &Value) -> anyhow::Result<String> {
        let path = format!("/in/{tenant}/{pack}");
        let body = json!({"class": class, "ops": ops});
        let response = forebay_testkit::http::post(self.harness.deployment.host.intake, &path, &body).await?;
        Ok(event_ids(&response)?.remove(0))
    }

    /// Makes `runs` runs of the pack `a` want to compute at the same moment, and returns their events.
    async fn crowd(&self, entry: Entry, class: &str, runs: usize, op: Value) -> anyhow::Result<Vec<String>> {
        if entry == Entry::Claim {
            let ops = json!([op]);
            return try_join_all((0..runs).map(|_| self.post(TENANT, "a", class, &ops))).await;
        }
        let latch = Latch::default();
        self.overrides.lock().push(("/api/held".to_owned(), Reply::After(latch.clone(), Box::new(Reply::OK))));
        let ops = json!([call("/held"), op]);
        let sent = self.requests.lock().len() + runs;
        let events = try_join_all((0..runs).map(|_| self.post(TENANT, "a", class, &ops))).await?;
        wait::until("every run has sent its request", async || Ok(self.requests.lock().len()), |now| *now == sent)
            .await?;
        latch.open();
        let waiting = async || Ok(count(&self.harness.admin().stats().await?, "runs", "waiting"));
        wait::until("every response is recorded", waiting, |waiting| *waiting == 0).await?;
        Ok(events)
    }

    pub(super) fn logs(&self) -> anyhow::Result<Vec<String>> {
        self.hosts().map(|host| Ok(std::fs::read_to_string(&host.deployment.host.log)?)).collect()
    }

    /// Returns the highest number of guests that have computed at once on one host.
    fn peak(&self) -> anyhow::Result<i32> {
        let mut peak = 0;
        for log in self.logs()? {
            let mut computing = 0;
            for line in log.lines() {
                computing += i32::from(line.contains(BEGINS)) - i32::from(line.contains(ENDS));
                peak = peak.max(computing);
            }
        }
        Ok(peak)
    }

    async fn assert_done_in_one_attempt(&self, events: &[String]) -> anyhow::Result<()> {
        for event in events {
            let run = self.item(event, 0, |run| run["finished_at"].is_string() || run["failure"].is_object()).await?;
            assert_eq!((&run["status"], &run["attempt"]), (&json!("succeeded"), &json!(1)), "{run}");
        }
        Ok(())
    }
}

async fn check_reserved_slots(entries: &[Entry]) -> anyhow::Result<()> {
    let settings = &[(SLOTS, "8"), (DEADLINE, "300000")];
    let cases = entries.iter().map(|&entry| (entry, "bulk", "interactive"));
    for (entry, looping, other) in cases.chain([(Entry::Response, "interactive", "bulk")]) {
        let env = TestEnv::with_packs(&["a"], entry, settings).await?;
        env.crowd(entry, looping, 12, compute(ENDLESS)).await?;
        wait::until("the loops fill their slots", async || env.peak(), |peak| *peak >= 6).await?;
        env.assert_done_in_one_attempt(&[env.post(TENANT, "a", other, &json!([call("/a")])).await?]).await?;
        assert_eq!(env.peak()?, 6, "{looping} after a {entry:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn class_leaves_the_reserved_slots_of_the_other() -> anyhow::Result<()> {
    check_reserved_slots(&[Entry::Response]).await
}

async fn check_budget_and_slots(entries: &[Entry]) -> anyhow::Result<()> {
    let cases = entries.iter().map(|&entry| (entry, BUDGET));
    for (entry, limit) in cases.chain([(Entry::Response, SLOTS)]) {
        let env = TestEnv::with_packs(&["a"], entry, &[(limit, "2")]).await?;
        env.assert_done_in_one_attempt(&env.crowd(entry, "interactive", 12, compute(BRIEF)).await?).await?;
        assert!((1..=2).contains(&env.peak()?), "{} at once after a {entry:?}, with {limit}", env.peak()?);
    }
    Ok(())
}

/// A flow executes only in a slot of its queue class, and within its tenant's share and the drain budget. This applies
/// both after a claim and when a waiting execution continues with a response.
#[tokio::test(flavor = "multi_thread")]
async fn drain_budget_and_slots_bound_the_guests_that_compute() -> anyhow::Result<()> {
    check_budget_and_slots(&[Entry::Response]).await
}

/// Continuing with a response normally costs no extra commit. Under a drain budget that hosts share, every segment is
/// claimed to keep the budget exact.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn budget_that_hosts_share_counts_every_segment() -> anyhow::Result<()> {
    let env = TestEnv::with_packs(&["a"], Entry::Response, &[(BUDGET, "2"), (DEADLINE, "300000")]).await?;
    env.crowd(Entry::Response, "interactive", 8, compute(ENDLESS)).await?;
    let computing = async || Ok(env.logs()?.concat().matches(BEGINS).count());
    assert_eq!(wait::until("the loops fill the budget", computing, |computing| *computing >= 2).await?, 2);
    assert_eq!(count(&env.harness.admin().stats().await?, "runs", "running"), 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn slots_that_an_operator_has_set_are_exact_for_all_tenants_together() -> anyhow::Result<()> {
    for entry in [Entry::Claim, Entry::Response] {
        let env = TestEnv::with_packs(&["a"], entry, &[(SLOTS, "2"), (DEADLINE, "300000")]).await?;
        let latch = env.hold("/api/other");
        let mut events = Vec::new();
        if entry == Entry::Response {
            events.push(env.post("other", "a", "interactive", &json!([call("/other"), compute(BRIEF)])).await?);
            env.await_requests("/api/other", 1).await?;
        }
        let ops = json!([compute(10 * BRIEF)]);
        events.extend(try_join_all((0..4).map(|_| env.post(TENANT, "a", "interactive", &ops))).await?);
        wait::until("one tenant fills the slots", async || env.peak(), |peak| *peak >= 2).await?;
        latch.open();
        if entry == Entry::Claim {
            events.push(env.post("other", "a", "interactive", &json!([compute(BRIEF)])).await?);
        }
        env.assert_done_in_one_attempt(&events).await?;
        assert_eq!(env.peak()?, 2, "after a {entry:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn runs_that_the_drain_budget_holds_count_as_denials() -> anyhow::Result<()> {
    const DECISIONS: &str = "forebay_claim_decisions_total";
    const DENIED: &str = r#"decision="deny",reason="budget_exhausted""#;
    // One claim fills the budget from a backlog, and no second tenant makes the scheduler look again.
    let mut env = TestEnv::with_packs(&["a"], Entry::Claim, &[(SLOTS, "0"), (DEADLINE, "300000")]).await?;
    env.crowd(Entry::Claim, "interactive", 5, compute(ENDLESS)).await?;
    edit_config(&env.harness, |text| text.replace("'other', ", ""))?;
    env.set_env(&[(SLOTS, "8"), (BUDGET, "1")]);
    env.crash().await?;
    env.await_at_least(DECISIONS, DENIED, 2.0).await?;
    drop(env);

    // A run that has its response waits for the budget without a claim.
    let env = TestEnv::with_packs(&["a"], Entry::Response, &[(BUDGET, "2"), (DEADLINE, "300000")]).await?;
    let latch = env.hold("/api/held");
    for sent in 1..=3 {
        env.post(TENANT, "a", "interactive", &json!([call("/held"), compute(ENDLESS)])).await?;
        env.await_requests("/api/held", sent).await?;
    }
    let before = env.sum(DECISIONS, DENIED).await?;
    latch.open();
    env.await_at_least(DECISIONS, DENIED, before + 1.0).await.map(drop)
}

async fn check_crowd_of_loops(entries: &[Entry]) -> anyhow::Result<()> {
    for &entry in entries {
        let settings = [(DEADLINE, "300"), (SLOTS, "1024"), ("FOREBAY_INBOUND_RETRY_MAX_MS", "60000")];
        let env = TestEnv::with_packs(&["a"], entry, &settings).await?;
        let events = env.crowd(entry, "interactive", (16 * time_slices_max()).min(64), compute(ENDLESS)).await?;
        let runs = async || try_join_all(events.iter().map(|event| env.item(event, 0, |_| true))).await;
        let is_postponed =
            |run: &Value| run["status"] == "retrying" && run["failures"] == 0 && run["failure"].is_null();
        let have_all_failed = |runs: &[Value]| runs.iter().all(|run| run["failures"] != 0);
        let runs =
            wait::until("a run gives way", runs, |runs| runs.iter().any(is_postponed) || have_all_failed(runs)).await?;
        assert!(!have_all_failed(&runs), "each kept its slot until its deadline after a {entry:?}");
        // One of them is always allowed to finish.
        let timeouts = async || env.sum("forebay_executions_total", "deadline").await;
        wait::until("loops reach their deadline", timeouts, |timeouts| *timeouts >= 2.0).await?;
    }
    Ok(())
}

/// An execution that is still waiting for a core after a bounded multiple of the flow deadline, in real time, gives its
/// slot back and is postponed, which does not count as a failure. One execution at a time may keep its slot instead, so
/// that an overloaded host still finishes some.
#[tokio::test(flavor = "multi_thread")]
async fn crowd_of_loops_gives_its_slots_back_without_failing() -> anyhow::Result<()> {
    check_crowd_of_loops(&[Entry::Response]).await
}

/// These keep all cores busy. The unit tests of `wasm::cores` check the same rules, and CI has those of slots for
/// a segment that follows a response.
mod extended {
    use super::*;

    #[apply(one_and_two_hosts)]
    #[tokio::test(flavor = "multi_thread")]
    async fn tenant_gets_its_share_of_the_cores_beside_many_loops() -> anyhow::Result<()> {
        const PIECES: usize = 40;
        let pieces =
            |times, name| json!({"repeat": {"times": times, "op": {"seq": [{"compute": PIECE}, {"log": name}]}}});
        for entry in [Entry::Claim, Entry::Response] {
            let env = TestEnv::with_packs(&["a", "b"], entry, &[(DEADLINE, "300000")]).await?;
            env.crowd(entry, "interactive", 60, json!({"seq": [{"log": BEGINS}, pieces(4_000, "busy piece")]})).await?;
            let computing = async || Ok(env.logs()?.concat().matches(BEGINS).count());
            wait::until("the loops fill their slots", computing, |computing| *computing >= 48).await?;
            for pack in ["a", "b", "a", "b"] {
                let ops = json!([call("/a"), pieces(PIECES, "quiet piece")]);
                env.assert_done_in_one_attempt(&[env.post("other", pack, "interactive", &ops).await?]).await?;
            }
            // Counts what the loops have computed while a quiet flow was between its first piece and its last.
            let log = env.logs()?.concat();
            let mut quiet = 0;
            let mut busy = 0;
            for line in log.lines() {
                quiet += usize::from(line.contains("quiet piece"));
                busy += usize::from(line.contains("busy piece") && quiet % PIECES != 0);
            }
            // The loops may have all cores but one. The operating system need not divide them evenly.
            assert!(busy <= 2 * time_slices_max() * quiet, "{busy} pieces beside {quiet} after a {entry:?}");
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn waiting_for_a_core_fails_no_run() -> anyhow::Result<()> {
        for entry in [Entry::Claim, Entry::Response] {
            let env = TestEnv::with_packs(&["a"], entry, &[(DEADLINE, "700")]).await?;
            env.assert_done_in_one_attempt(&env.crowd(entry, "interactive", 48, compute(BRIEF)).await?).await?;
        }
        Ok(())
    }

    #[apply(one_and_two_hosts)]
    #[tokio::test(flavor = "multi_thread")]
    async fn class_leaves_the_reserved_slots_of_the_other() -> anyhow::Result<()> {
        check_reserved_slots(&ENTRIES).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn drain_budget_and_slots_bound_the_guests_that_compute() -> anyhow::Result<()> {
        check_budget_and_slots(&ENTRIES).await
    }

    #[apply(one_and_two_hosts)]
    #[tokio::test(flavor = "multi_thread")]
    async fn crowd_of_loops_gives_its_slots_back_without_failing() -> anyhow::Result<()> {
        check_crowd_of_loops(&ENTRIES).await
    }

    #[apply(one_and_two_hosts)]
    #[tokio::test(flavor = "multi_thread")]
    async fn loops_that_share_a_core_still_end() -> anyhow::Result<()> {
        let env = TestEnv::with_packs(&["a"], Entry::Response, &[(DEADLINE, "50")]).await?;
        let host_calls = json!({"repeat": {"times": u32::MAX, "op": "now"}});
        for op in [compute(ENDLESS), host_calls] {
            for event in env.crowd(Entry::Response, "interactive", 8, op).await? {
                assert_eq!(env.item(&event, 0, |run| run["status"] == "failed").await?["failure"]["class"], "deadline");
            }
        }
        Ok(())
    }
}
