//! Tests of flows that wait, start children and answer.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;

use forebay_sdk::future::FusedFuture;

use super::*;

async fn receive(ctx: &Context, seconds: u32) -> Result<Option<u32>, Failure> {
    ctx.wait_for("n", "k").timeout(SECOND * seconds).await?.map(|signal| signal.json()).transpose()
}

#[cfg_attr(test, test)]
fn sleeps_advance_the_clock() {
    let mut host = TestHost::new();
    let result = run!(host, |ctx| {
        ctx.sleep(SECOND).await?;
        ctx.sleep_until(ctx.event().received_at + SECOND * 5).await?;
        ctx.sleep_until(ctx.event().received_at).await?
    });
    assert_eq!((result.as_deref(), host.elapsed()), (Ok("null"), SECOND * 5));
}

#[cfg_attr(test, test)]
fn signals_are_consumed_once_and_in_order() {
    let host = TestHost::new().signal("n", "k", &1).signal("n", "other", &9).signal("n", "k", &2);
    let mut host = host.signal("n", "k", &3).after(SECOND * 3);
    let result = run!(host, |ctx| {
        let early = try_join_all([receive(ctx, 2), receive(ctx, 2), receive(ctx, 2)]).await?;
        (early, receive(ctx, 2).await?)
    });
    assert_eq!((result.as_deref(), host.unconsumed_signals()), (Ok("[[1,2,null],3]"), 1));
}

#[cfg_attr(test, test)]
fn wait_without_a_timeout_fails_at_the_maximum_age() {
    let mut host = TestHost::new().signal("n", "k", &1).after(SECOND * 86_400 * 100);
    let failure = run!(host, |ctx| ctx.wait_for("n", "k").await?.body).unwrap_err();
    assert_eq!(failure.message, "step 0 (wait for `n`) failed: no signal arrived in time");
}

#[cfg_attr(test, test)]
fn wait_that_loses_a_race_leaves_its_signal() {
    let mut host = TestHost::new().signal("n", "k", &1).after(SECOND * 2);
    let result = run!(host, |ctx| {
        assert!(matches!(race(ctx.wait_for("n", "k"), ctx.sleep(SECOND)).await, Either::Right(Ok(()))));
        ctx.sleep(SECOND * 5).await?
    });
    assert_eq!((result.as_deref(), host.unconsumed_signals()), (Ok("null"), 1));
    assert_eq!(run!(host, |ctx| receive(ctx, 0).await?).as_deref(), Ok("1"));
}

#[cfg_attr(test, test)]
fn signal_that_the_loser_has_consumed_becomes_available_again() {
    let mut host = TestHost::new().signal("n", "k", &1).signal("n", "j", &2);
    run!(host, |ctx| ctx.sleep(SECOND).await?).unwrap();
    let result =
        run!(host, |ctx| race(ctx.wait_for("n", "j"), ctx.wait_for("n", "k")).await.into_inner()?.json::<u32>()?);
    assert_eq!((result.as_deref(), host.unconsumed_signals()), (Ok("1"), 1));
}

#[cfg_attr(test, test)]
fn signal_of_a_wait_that_is_dropped_unread_goes_to_the_next_wait() {
    let mut host = TestHost::new().signal("n", "k", &1).after(SECOND).signal("n", "k", &2).after(SECOND);
    let result = run!(host, |ctx| {
        let mut wait = ctx.wait_for("n", "k");
        assert!((&mut wait).now_or_never().is_none() && !wait.is_terminated());
        ctx.sleep(SECOND * 2).await?;
        drop(wait);
        [receive(ctx, 1).await?, receive(ctx, 1).await?, receive(ctx, 1).await?]
    });
    assert_eq!(result.as_deref(), Ok("[1,2,null]"));
}

#[cfg_attr(test, test)]
fn wait_that_is_kept_but_not_awaited_leaves_its_signal() {
    let mut host = TestHost::new().signal("n", "k", &1).after(SECOND * 2).signal("n", "k", &2).after(SECOND * 4);
    let result = run!(host, |ctx| {
        let mut kept = ctx.wait_for("n", "k");
        assert!(matches!(race(&mut kept, ctx.sleep(SECOND)).await, Either::Right(Ok(()))));
        let first = receive(ctx, 2).await?;
        ctx.sleep(SECOND * 5).await?;
        first
    });
    assert_eq!((result.as_deref(), host.unconsumed_signals()), (Ok("1"), 1));
}

#[cfg_attr(test, test)]
fn wait_that_is_awaited_again_keeps_its_deadline() {
    let mut host = TestHost::new();
    let result = run!(host, |ctx| {
        let mut kept = ctx.wait_for("n", "k").timeout(SECOND * 5);
        assert!(matches!(race(&mut kept, ctx.sleep(SECOND)).await, Either::Right(Ok(()))));
        ctx.sleep(SECOND).await?;
        kept.await?.is_none()
    });
    assert_eq!((result.as_deref(), host.elapsed()), (Ok("true"), SECOND * 5));
}

#[cfg_attr(test, test)]
fn withdrawn_step_is_not_awaited() {
    let failure = run!(TestHost::new(), |ctx| {
        race(ctx.sleep(SECOND), ctx.sleep(SECOND * 2)).await.into_inner()?;
        future::pending::<()>().await
    });
    assert!(failure.unwrap_err().message.contains("something other than a step"));
}

#[cfg_attr(test, test)]
fn callback_can_be_awaited_again_after_a_timeout() {
    let request = Signal { headers: vec![Header::new("x-kind", "done")], body: b"a=1".to_vec() };
    let mut host = TestHost::new().callback_with(request).after(SECOND * 2);
    let result = run!(host, |ctx| {
        let callback = ctx.callback().await?;
        assert_eq!(callback.wait().timeout(SECOND).await?, None);
        let request = callback.wait().await?;
        (request.header("x-kind").map(str::to_owned), request.form()?)
    });
    assert_eq!(result.as_deref(), Ok(r#"["done",{"a":"1"}]"#));
}

#[cfg_attr(test, test)]
fn reading_one_value_of_a_repeated_field_warns() {
    let request = Signal { headers: Vec::new(), body: b"topic=a&id=1&topic=b".to_vec() };
    let mut host = TestHost::new().callback_with(request).after(SECOND);
    let result = run!(host, |ctx| {
        let callback = ctx.callback().await?;
        let form = callback.wait().await?.form()?;
        let count = form.get_all("topic").count();
        (form.get("id").map(str::to_owned), form.get("topic").map(str::to_owned), count)
    });
    assert_eq!(result.as_deref(), Ok(r#"["1","a",2]"#));
    let lines = Vec::from_iter(host.logged().iter().map(|(level, line)| format!("{level} {line}")));
    assert_eq!(
        lines,
        ["WARN the field `topic` is repeated, and only its first value is used: read all with `get_all`"]
    );
}

#[cfg_attr(test, test)]
fn retried_request_does_not_repeat_other_steps() {
    let mut host = TestHost::new().signal("n", "k", &1).respond("api", 200, &false).respond("api", 200, &true);
    let result = run!(host, |ctx| {
        let first = receive(ctx, 1).await?;
        ctx.signal("n", "k", &2).await?;
        ctx.respond(HttpResponse::empty(204));
        let response = race(ctx.destination("api").get(""), ctx.sleep(SECOND * 5)).await;
        match response {
            Either::Left(Ok(response)) if !response.json::<bool>()? => return Err(response.retry_after(SECOND, "busy")),
            _ => (first, receive(ctx, 1).await?),
        }
    });
    assert_eq!((result.as_deref(), host.requests().len(), host.sent_signals().len()), (Ok("[1,2]"), 2, 1));
}

#[cfg_attr(test, test)]
fn children_are_started_and_called() {
    let mut host = TestHost::new().child("count", &7);
    let result = run!(host, |ctx| {
        assert!(ctx.start("notify", &1).source_key("a").await?.starts_with("run_"));
        ctx.call::<u32>("count", &2).await?
    });
    assert_eq!(result.as_deref(), Ok("7"));
    let children = host.children();
    let children = children.iter().map(|child| (&*child.flow, &*child.input, child.source_key.as_deref()));
    assert_eq!(Vec::from_iter(children), [("notify", b"1".as_slice(), Some("a")), ("count", b"2", None)]);
}

#[cfg_attr(test, test)]
fn failed_or_refused_child_is_a_permanent_failure() {
    for kind in [StepErrorKind::Failed, StepErrorKind::Refused] {
        let failure = run!(TestHost::new().child_error("f", kind), |ctx| ctx.call::<()>("f", &()).await?).unwrap_err();
        assert!(failure.to_string().starts_with("rejected: step 0 (child `f`)"));
    }
}

#[cfg_attr(test, test)]
fn started_flow_is_dispatched_by_name() {
    let mut host = TestHost::new();
    let output = flow!(host, 4, |ctx| ctx.handle(async |_, number: u32| Ok(number * 2)).await);
    assert_eq!(output.unwrap().result(), Ok(8));
    assert_eq!(host.flow(&start_event("f", &4)), Ok(None));
}

#[cfg_attr(test, test)]
fn fan_out_polls_each_call_twice() {
    const CHILDREN: u32 = 1_000;
    let host = (0..CHILDREN * 2).fold(TestHost::new(), |host, index| host.child("f", &1).after(SECOND * (index % 7)));
    let result = run!({ host }, |ctx| {
        let polls = &Cell::new(0);
        let call = |index: u32| {
            let mut call = ctx.call::<u32>("f", &index);
            poll_fn(move |cx| {
                polls.set(polls.get() + 1);
                Pin::new(&mut call).poll(cx)
            })
        };
        let joined = join_all((0..CHILDREN).map(call)).await;
        let pooled: Vec<_> = stream::iter(0..CHILDREN).map(call).buffer_unordered(100).try_collect().await?;
        (joined.len() + pooled.len(), polls.get())
    });
    assert_eq!(result.as_deref(), Ok("[2000,4000]"));
}

#[cfg_attr(test, test)]
fn response_is_sent_whether_or_not_it_is_awaited() {
    let mut host = TestHost::new();
    run!(host, |ctx| ctx.respond(HttpResponse::empty(200)).await?).unwrap();
    assert_eq!(host.answer(), Some(HttpResponse::empty(200)));

    run!(host, |ctx| drop(ctx.respond(HttpResponse::empty(201)))).unwrap();
    assert_eq!(host.answer(), Some(HttpResponse::empty(201)));

    let failure = run!(host, |ctx| {
        ctx.respond(HttpResponse::empty(400));
        ctx.event().json::<u32>()?
    });
    assert_eq!(failure.unwrap_err().class, "invalid_input");
    assert_eq!(host.answer(), Some(HttpResponse::empty(400)));
}

#[cfg_attr(test, test)]
fn cancellation_follows_requests_in_flight_and_allows_compensation() {
    let mut host = TestHost::new().respond("api", 200, &()).after(SECOND * 5).respond("api", 200, &());
    host = host.cancel().after(SECOND);
    let failure = run!(host, |ctx| {
        let api = ctx.destination("api");
        let booking = async { api.post("/hold").await.and(api.post("/confirm").await) };
        let outcome = try_join(booking, ctx.sleep(SECOND * 60)).await.map(drop);
        if outcome.as_ref().is_err_and(Failure::is_cancelled) {
            ctx.compensate(api.post("/release")).await?;
        }
        outcome?
    });
    assert!(failure.unwrap_err().is_cancelled());
    assert_eq!(Vec::from_iter(host.requests().iter().map(|request| &*request.path)), ["/hold", "/release"]);
    assert_eq!(host.elapsed(), SECOND * 5);
}

#[cfg_attr(test, test)]
fn progress_passes_to_a_successor() {
    let mut host = TestHost::new();
    assert_eq!(host.progress::<u32>(), None);
    let output = flow!(host, 0, |ctx| {
        let page: u32 = ctx.event().json()?;
        if page == 2 {
            return Ok(());
        }
        ctx.progress(&page)?;
        ctx.continue_as("test", &(page + 1))
    });
    assert!(output.is_ok(), "{output:?}");
    assert_eq!(host.progress::<u32>(), Some(1));
}

#[cfg_attr(test, test)]
fn emitted_values_and_streams_are_reported_once() {
    let mut host = TestHost::new().respond("api", 200, &1);
    let output = flow!(host, 0, |ctx| {
        ctx.emit("stage", &1)?;
        ctx.destination("api").get("/").stream("answer").await?;
        ctx.sleep(SECOND * 3_600).await?;
        ctx.emit("stage", &2)
    });
    assert!(output.is_ok(), "{output:?}");
    assert_eq!(host.emitted::<u32>("stage"), [1, 2]);
    assert_eq!(host.requests()[0].stream.as_deref(), Some("answer"));
}
