//! Tests that a flow does what its code says: timeouts, aborts, retries, cancellation, successors, values and records.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::*;

const MILLISECOND: Duration = Duration::from_millis(1);

/// Returns a host on which `api` gives these statuses, each after its number of seconds.
pub(super) fn api(responses: &[(u16, u32)]) -> TestHost {
    responses
        .iter()
        .fold(TestHost::new(), |host, (status, delay)| host.respond("api", *status, &()).after(SECOND * *delay))
}

pub(super) fn get<'a>(ctx: &'a Context, path: &str) -> Request<'a> {
    ctx.destination("api").get(path)
}

/// Returns the paths of all attempts, with a `!` after each that was aborted.
pub(super) fn attempts(host: &TestHost) -> String {
    let describe = |sent: &testing::SentRequest| format!("{}{}", sent.path, if sent.is_aborted { "!" } else { "" });
    Vec::from_iter(host.requests().iter().map(describe)).join(" ")
}

fn rejection(result: Result<String, RunFailure>) -> String {
    let RunFailure { class, message } = result.unwrap_err();
    assert_eq!(class, "rejected", "{message}");
    message
}

#[cfg_attr(test, test)]
fn timeout_ends_a_slow_call_and_is_a_permanent_failure() {
    let mut host = api(&[(200, 5)]);
    let result = run!(host, |ctx| ctx.timeout(MILLISECOND * 500, get(ctx, "/a")).await?.map(drop)?);
    assert_eq!(rejection(result), "a timeout has elapsed");
    assert_eq!((&*attempts(&host), host.elapsed()), ("/a!", MILLISECOND * 500));
}

#[cfg_attr(test, test)]
fn fallback_that_starts_later_wins() {
    let mut host = api(&[(200, 5), (201, 1)]);
    let result = run!(host, |ctx| {
        let fallback = async {
            assert_eq!(ctx.timeout(MILLISECOND * 500, future::pending::<()>()).await, Err(Elapsed));
            get(ctx, "/b").await
        };
        race(get(ctx, "/a"), fallback).await.into_inner()?.status().as_u16()
    });
    assert_eq!((result.as_deref(), &*attempts(&host)), (Ok("201"), "/a! /b"));
}

#[cfg_attr(test, test)]
fn timeouts_share_the_timer_and_span_several_steps() {
    let mut host = api(&[(200, 9), (200, 2), (200, 2), (200, 2), (200, 2)]);
    let result = run!(host, |ctx| {
        let pages = async {
            loop {
                ctx.timeout(SECOND * 3, get(ctx, "/b")).await??;
            }
        };
        let (slow, pages): (_, Result<Result<(), Failure>, _>) =
            join(ctx.timeout(SECOND, get(ctx, "/a")), ctx.timeout(SECOND * 7, pages)).await;
        (slow.is_err(), pages.is_err())
    });
    assert_eq!(result.as_deref(), Ok("[true,true]"));
    assert_eq!((&*attempts(&host), host.elapsed()), ("/a! /b /b /b /b!", SECOND * 7));
}

#[cfg_attr(test, test)]
fn timeout_stands_still_during_an_outage_and_is_a_step_only_if_it_fires() {
    let mut host = api(&[[(503, 1); 105].as_slice(), &[(200, 1), (400, 0)]].concat());
    let result = run!(host, |ctx| {
        ctx.timeout(SECOND * 2, get(ctx, "/a")).await??;
        assert!(ctx.timeout(SECOND, ctx.sleep(SECOND * 2)).await.is_err());
        assert!(ctx.timeout(SECOND, future::pending::<()>()).await.is_err());
        get(ctx, "/b").await.map(drop)?
    });
    assert!(rejection(result).starts_with("step 4 "));
    assert!(host.elapsed() > SECOND * 3_600);
}

#[cfg_attr(test, test)]
fn aborted_write_does_not_land_after_a_newer_one() {
    let mut host = api(&[(503, 0), (200, 0), (200, 0)]);
    run!(host, |ctx| drop(race(get(ctx, "/old"), ctx.sleep(MILLISECOND * 500)).await)).unwrap();
    run!(host, |ctx| try_join(get(ctx, "/new"), ctx.sleep(SECOND * 60)).await.map(drop)?).unwrap();
    assert_eq!(attempts(&host), "/old! /new");
}

#[cfg_attr(test, test)]
fn error_aborts_the_other_requests_unless_the_join_waits_for_them() {
    let mut host = api(&[(400, 1), (200, 5), (400, 1), (200, 5)]);
    run!(host, |ctx| try_join_all([get(ctx, "/a"), get(ctx, "/b")]).await?.len()).unwrap_err();
    run!(host, |ctx| join_all([get(ctx, "/c"), get(ctx, "/d")]).await.len()).unwrap();
    assert_eq!(attempts(&host), "/a /b! /c /d");
}

#[cfg_attr(test, test)]
fn dropped_set_of_futures_aborts_its_requests() {
    let mut host = api(&[(200, 3), (200, 1), (200, 2)]);
    run!(host, |ctx| {
        let mut set = stream::FuturesUnordered::from_iter(["/a", "/b", "/c"].map(|path| get(ctx, path)));
        set.try_next().await?.is_some()
    })
    .unwrap();
    assert_eq!(attempts(&host), "/a! /b /c!");
}

#[cfg_attr(test, test)]
fn asking_again_aborts_nothing_and_may_follow_sleeps_and_timeouts() {
    let mut host = api(&[(201, 0), (202, 1), (200, 60), (200, 1)]);
    let result = run!(host, |ctx| {
        get(ctx, "/write").await?;
        let stream = async {
            let response = get(ctx, "/stream").await?;
            ctx.sleep(SECOND).await?;
            assert!(ctx.timeout(SECOND, future::pending::<()>()).await.is_err());
            if response.status() == 202 { Err(response.retry_after(SECOND, "an error event")) } else { Ok(()) }
        };
        try_join(stream, get(ctx, "/slow").timeout(SECOND * 90)).await.map(drop)?
    });
    assert_eq!((result.as_deref(), &*attempts(&host)), (Ok("null"), "/write /stream /slow /stream"));
}

#[cfg_attr(test, test)]
fn branches_go_on_beside_an_unrelated_timeout() {
    let mut host = api(&[(200, 2); 6]);
    run!(host, |ctx| {
        let copy = async |_| get(ctx, "/read").await.and(get(ctx, "/write").await);
        let (copies, _) = join(try_join_all((0..3).map(copy)), ctx.timeout(SECOND, ctx.sleep(SECOND * 9))).await;
        copies?.len()
    })
    .unwrap();
    assert_eq!(attempts(&host), "/read /read /read /write /write /write");
}

#[cfg_attr(test, test)]
fn detached_request_is_sent_whether_the_flow_returns_or_fails() {
    struct Unlock<'a>(&'a Context);

    impl Drop for Unlock<'_> {
        fn drop(&mut self) {
            get(self.0, "/unlock").detach().unwrap();
        }
    }

    let mut host = api(&[(503, 1), (200, 1), (503, 1), (200, 1)]);
    run!(host, |ctx| drop(Unlock(ctx))).unwrap();
    let result = run!(host, |ctx| {
        let _unlock = Unlock(ctx);
        ctx.event().json::<u32>()?
    });
    assert_eq!(result.unwrap_err().class, "invalid_input");
    assert_eq!(attempts(&host), ["/unlock"; 4].join(" "));
}

#[cfg_attr(test, test)]
fn request_that_was_polled_and_never_dropped_is_sent() {
    let mut host = api(&[(503, 1), (200, 1)]);
    run!(host, |ctx| {
        assert!(Box::leak(Box::new(get(ctx, "/a"))).now_or_never().is_none());
        ctx.event().json::<u32>()?
    })
    .unwrap_err();
    assert_eq!(attempts(&host), "/a /a");
}

#[cfg_attr(test, test)]
fn request_chooses_its_retries() {
    let mut host = api(&[[(401, 0)].as_slice(), &[(503, 0); 9], &[(200, 0)]].concat());
    let result = run!(host, |ctx| {
        let failed = |result: Result<Response, Failure>| result.unwrap_err().response().unwrap().status().as_u16();
        [
            get(ctx, "/login").allow(401).await?.status().as_u16(),
            get(ctx, "/allow").allow(503).await?.status().as_u16(),
            ctx.destination("api").fetch(http::Request::get("/fetch").body(())?).allow(503).await?.status().as_u16(),
            failed(get(ctx, "/n").attempts(2).await),
            failed(get(ctx, "/t").retry_time(MILLISECOND * 3_200).await),
            get(ctx, "/default").await?.status().as_u16(),
        ]
    });
    assert_eq!(result.as_deref(), Ok("[401,503,503,503,503,200]"));
    assert_eq!(attempts(&host), "/login /allow /fetch /n /n /t /t /t /default /default /default");
}

#[cfg_attr(test, test)]
fn cancelled_loop_that_ignores_errors_sends_nothing_more() {
    let mut host = api(&[(200, 1); 40]).cancel().after(MILLISECOND * 4_500);
    let result = run!(host, |ctx| {
        let sent = stream::iter(0..40).then(|_| get(ctx, "/mail")).filter(|sent| future::ready(sent.is_ok()));
        println!("{}", sent.count().await)
    });
    assert!(result.unwrap_err().is_cancelled());
    assert_eq!((&*host.logged()[0].1, host.requests().len()), ("5", 5));
}

#[cfg_attr(test, test)]
fn compensation_shields_exactly_its_own_steps() {
    let mut host = api(&[(200, 1); 4]).cancel().after(SECOND);
    let result = run!(host, |ctx| {
        let inside = ctx.compensate(async {
            ctx.sleep(SECOND * 5).await?;
            ctx.compensate(get(ctx, "/nested")).await?;
            get(ctx, "/inside").await
        });
        let beside = async { ctx.sleep(SECOND * 5).await.or(get(ctx, "/beside").await.map(drop)) };
        let (inside, beside) = join(inside, beside).await;
        println!("{:?}", [inside.is_ok(), beside.is_ok(), get(ctx, "/after").await.is_ok()])
    });
    assert!(result.unwrap_err().is_cancelled());
    assert_eq!((&*host.logged()[0].1, &*attempts(&host)), ("[true, false, false]", "/nested /inside"));
}

#[cfg_attr(test, test)]
fn output_after_a_cancellation_needs_a_compensation() {
    fn send(ctx: &Context) {
        ctx.send(Message::new("chat", "text/plain", ""));
    }

    let is_refused = |result: Result<String, RunFailure>| result.unwrap_err().message.contains("ctx.compensate");
    let host = || TestHost::new().cancel();
    assert!(is_refused(run!(host(), |ctx| (ctx.sleep(SECOND).await.is_ok(), send(ctx)))));
    assert!(is_refused(run!(host(), |ctx| (ctx.sleep(SECOND).await.is_ok(), ctx.set_timer("t", SECOND, &())?))));
    assert!(!is_refused(run!(host(), |ctx| (
        send(ctx),
        ctx.sleep(SECOND).await.is_ok(),
        ctx.compensate(async { send(ctx) }).await
    ))));

    let mut host = TestHost::new().child_error("f", StepErrorKind::Cancelled);
    run!(host, |ctx| (ctx.call::<()>("f", &()).await.is_ok(), send(ctx))).unwrap();
}

/// Counts its input down in one run per number, ignoring any cancellation.
struct Countdown;

impl Connector for Countdown {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        ctx.handle(async |ctx, left: u32| {
            ctx.send(Message::json("chat", &left)?);
            ctx.set_state(&(ctx.state()?.unwrap_or(0) + 1))?;
            ctx.compensate(ctx.sleep(SECOND)).await?;
            if left > 0 {
                ctx.continue_as("test", &(left - 1))?;
            }
            Ok("done")
        })
        .await
    }
}

#[cfg_attr(test, test)]
fn flow_continues_any_number_of_times_and_the_last_run_has_the_result() {
    let mut host = TestHost::new();
    let output = flow!(host, 24, |ctx| Countdown::run(ctx).await).unwrap();
    assert_eq!((output.result(), output.messages.len()), (Ok("done".to_owned()), 25));
    assert_eq!((host.state(), host.successors().len()), (Some(25), 24));
}

#[cfg_attr(test, test)]
fn cancelled_run_does_not_continue() {
    let mut host = TestHost::new().cancel().after(MILLISECOND * 2_500);
    let output = flow!(host, 24, |ctx| Countdown::run(ctx).await);
    assert_eq!((output.unwrap_err().is_cancelled(), host.successors().len()), (true, 2));
}

#[cfg_attr(test, test)]
fn value_that_json_cannot_hold_is_refused() {
    #[derive(serde::Serialize)]
    enum Price {
        Range { low: Option<f32> },
    }

    let mut host = TestHost::new();
    let results = [
        run!(host, |ctx| f64::NAN),
        run!(host, |ctx| BTreeMap::from([("a", [Price::Range { low: Some(f32::INFINITY) }])])),
        run!(host, |ctx| BTreeMap::from([((1, 2), 3)])),
        run!(host, |ctx| ctx.call::<()>("f", &(1, f64::NEG_INFINITY)).await?),
        run!(host, |ctx| get(ctx, "").query("price", f64::NAN).detach().map(drop)?),
        run!(host, |ctx| ctx.records().write([ctx.records().put("a", &1), ctx.records().put("b", &f64::NAN)]).await?),
    ];
    for result in results {
        assert!(rejection(result).starts_with("a value cannot be written as JSON"));
    }
    let result = run!(host, |ctx| (Price::Range { low: None }, u128::MAX, BTreeMap::from([(7, 0.5)])));
    assert_eq!(result, Ok(format!(r#"[{{"Range":{{"low":null}}}},{},{{"7":0.5}}]"#, u128::MAX)));
}

#[cfg_attr(test, test)]
fn half_of_a_surrogate_pair_is_refused_or_passed_on() {
    for json in [r#""\ud83d""#, r#""\ude00""#, r#""\ud83d\u0041""#] {
        let event = event(&[], json);
        assert!(matches!(event.json::<Value>(), Err(Failure::InvalidInput(reason)) if reason.contains("surrogate")));
        assert_eq!(event.json::<Box<serde_json::value::RawValue>>().unwrap().get(), json);
    }
}

#[cfg_attr(test, test)]
fn cookies_and_repeated_headers_survive() {
    let login = HttpResponse::empty(200).header("set-cookie", "a=1").header("set-cookie", "b=2");
    let mut host = TestHost::new().respond_with("api", Ok(login)).respond("api", 200, &());
    run!(host, |ctx| {
        let headers = get(ctx, "/login").await?.headers();
        let cookies = headers.get_all("set-cookie").iter().filter_map(|cookie| cookie.to_str().ok());
        cookies.fold(get(ctx, "/write"), |request, cookie| request.header("cookie", cookie)).await.map(drop)?
    })
    .unwrap();
    assert_eq!(host.requests()[1].headers, [Header::new("cookie", "a=1"), Header::new("cookie", "b=2")]);
}

/// Returns a host on which these signals have arrived. Each is named by its first letter.
fn signalled(bodies: &str) -> TestHost {
    let mut host = bodies.split(' ').fold(TestHost::new(), |host, body| host.signal(&body[..1], "", &body));
    run!(host, |ctx| ctx.sleep(SECOND).await?).unwrap();
    host
}

/// Races new waits for `a`, `b` and `c` this many times.
async fn race_signals(ctx: &Context, count: usize) -> Result<String, Failure> {
    let mut bodies = Vec::<String>::new();
    for _ in 0..count {
        bodies.push(future::select_all(["a", "b", "c"].map(|name| ctx.wait_for(name, ""))).await.0?.json()?);
    }
    Ok(bodies.join(" "))
}

#[cfg_attr(test, test)]
fn loop_of_races_sees_signals_in_the_order_of_their_arrival() {
    assert_eq!(run!(signalled("b1 a1 a2 b2"), |ctx| race_signals(ctx, 4).await?).as_deref(), Ok(r#""b1 a1 a2 b2""#));
}

#[cfg_attr(test, test)]
fn signals_of_dropped_waits_keep_their_order() {
    let result = run!(signalled("c1 b1 a1 a2 b2"), |ctx| {
        let mut waits = ["a", "a", "b", "c"].map(|name| ctx.wait_for(name, ""));
        assert!(waits.iter_mut().all(|wait| wait.now_or_never().is_none()));
        ctx.sleep(SECOND).await?;
        waits.into_iter().rev().for_each(drop);
        race_signals(ctx, 5).await?
    });
    assert_eq!(result.as_deref(), Ok(r#""c1 b1 a1 a2 b2""#));
}

#[cfg_attr(test, test)]
fn signals_of_waits_that_are_kept_across_races_keep_their_order() {
    let result = run!(signalled("a1 c1 b1 d1"), |ctx| {
        let mut waits = Vec::from(["d", "a", "b", "c"].map(|name| ctx.wait_for(name, "")));
        let mut bodies = Vec::<String>::new();
        while !waits.is_empty() {
            let (signal, index, _) = future::select_all(&mut waits).await;
            bodies.push(signal?.json()?);
            drop(waits.remove(index));
            ctx.sleep(SECOND).await?;
        }
        bodies.join(" ")
    });
    assert_eq!(result.as_deref(), Ok(r#""a1 c1 b1 d1""#));
}

#[cfg_attr(test, test)]
fn state_that_cannot_be_stored_is_refused_at_once() {
    let mut host = TestHost::new();
    let result = run!(host, |ctx| [1_022, 1_023].map(|length| ctx.set_state(&"x".repeat(length)).is_ok()));
    assert_eq!(result.as_deref(), Ok("[true,false]"));
    assert_eq!(host.state(), Some("x".repeat(1_022)));
}

#[cfg_attr(test, test)]
fn records_are_written_read_and_listed_in_pages() {
    let mut host = TestHost::new().record("other", &0);
    let result = run!(host, |ctx| {
        let records = ctx.records();
        records.write((0..5).map(|id| records.put(format!("c/{id}"), &id))).await?;
        records.delete("c/2").await?;
        let mut pages = Vec::new();
        let mut next = None;
        while pages.is_empty() || next.is_some() {
            let page = records.list::<u32>("c/").after(next).limit(2).await?;
            pages.push(Vec::from_iter(page.records.iter().map(|record| record.value)));
            next = page.next;
        }
        let found = records.get_many::<u32>(["c/4", "c/2", "c/1"]).await?;
        (pages, Vec::from_iter(found.into_iter().map(|record| record.key)), records.get::<u32>("c/2").await?)
    });
    assert_eq!(result.as_deref(), Ok(r#"[[[0,1],[3,4]],["c/1","c/4"],null]"#));
}

#[cfg_attr(test, test)]
fn conflict_changes_nothing_and_earlier_writes_outlast_the_failure() {
    let mut host = TestHost::new().record("a", &1).record("b", &1);
    let failure = run!(host, |ctx| {
        let records = ctx.records();
        let read = records.get::<u32>("a").await?.unwrap().version;
        let written = records.put("a", &2).if_version(read).await?;
        assert!(records.put("b", &2).if_version(0).await.unwrap_err().is_conflict());
        records.put("a", &3).if_version(written).await?;
        let result = records.write([records.delete("b"), records.delete("a").if_version(written)]).await;
        assert_eq!(result.as_ref().unwrap_err().response().unwrap().json(), Ok(json!({ "conflicts": ["a"] })));
        result?
    })
    .unwrap_err();
    assert_eq!(failure.class, "rejected");
    assert_eq!(host.records(), BTreeMap::from([("a".to_owned(), 3), ("b".to_owned(), 1)]));
}
