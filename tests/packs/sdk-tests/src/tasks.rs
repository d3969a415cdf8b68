//! Tests of tasks, and of the transport for clients.

use super::rules::{api, attempts, get};
use super::*;

async fn copy() -> Result<Response, Failure> {
    get(Context::current(), "/read").await?;
    get(Context::current(), "/write").await
}

#[cfg_attr(test, test)]
fn tasks_run_beside_the_flow_and_may_spawn_others() {
    let mut host = api(&[(200, 5), (200, 1), (201, 1)]);
    let result = run!(host, |ctx| {
        let task = spawn(async { spawn(copy()).await });
        get(ctx, "/slow").await?;
        task.await?.status().as_u16()
    });
    assert_eq!((result.as_deref(), host.elapsed()), (Ok("201"), SECOND * 5));
}

#[cfg_attr(test, test)]
fn task_that_nobody_awaits_makes_its_requests_but_does_not_hold_the_run() {
    let mut host = api(&[(200, 1); 4]);
    run!(host, |ctx| drop((spawn(copy()), spawn(future::pending::<()>())))).unwrap();
    assert_eq!(host.logged(), []);
    run!(host, |ctx| {
        spawn(copy());
        drop(spawn(Context::current().sleep(SECOND * 60)))
    })
    .unwrap();
    assert_eq!((&*attempts(&host), host.elapsed()), ("/read /write /read /write", SECOND * 4));
    assert_eq!(host.logged(), []);
}

/// Code that nobody awaits continues after up to five minutes of sleep.
#[cfg_attr(test, test)]
fn task_that_nobody_awaits_goes_on_after_a_pause_and_never_early() {
    let mut host = api(&[(200, 1); 2]);
    run!(host, |ctx| drop(spawn(async {
        let ctx = Context::current();
        #[expect(clippy::disallowed_methods, reason = "this tests the standard clock of a guest")]
        let began = std::time::Instant::now();
        ctx.sleep(SECOND * 2).await?;
        assert_eq!(began.elapsed(), SECOND * 2);
        get(ctx, "/a").await?;
        ctx.sleep(SECOND).await?;
        ctx.sleep_until(clock::now() + SECOND).await?;
        assert!(ctx.timeout(SECOND, ctx.sleep(SECOND * 60)).await.is_err());
        assert_eq!(began.elapsed(), SECOND * 6);
        get(ctx, "/b").await
    })))
    .unwrap();
    assert_eq!((&*attempts(&host), host.elapsed(), host.logged().len()), ("/a /b", SECOND * 7, 0));

    let mut host = api(&[]);
    let output = flow!(host, (), |ctx| {
        spawn(async { Context::current().sleep(SECOND * 2).await.map(|()| Context::current().note("late")) });
        ctx.set_result(&())
    });
    assert_eq!((output.unwrap().note.as_deref(), host.elapsed()), (Some("late"), SECOND * 2));
}

#[cfg_attr(test, test)]
fn task_that_nobody_awaits_goes_on_after_a_call_and_finishes_its_compensation() {
    let mut host = api(&[(200, 1); 2]);
    run!(host, |ctx| drop(spawn(async {
        let ctx = Context::current();
        ctx.call::<()>("f", &()).await?;
        get(ctx, "/a").await?;
        ctx.compensate(async { ctx.sleep(SECOND * 600).await.and(get(ctx, "/b").await) }).await
    })))
    .unwrap();
    assert_eq!((&*attempts(&host), host.elapsed()), ("/a /b", SECOND * 602));
}

#[cfg_attr(test, test)]
fn task_that_waits_or_sleeps_for_long_is_left_behind_with_a_warning() {
    async fn repeat(pause: Duration, path: Option<&str>) -> Result<(), Failure> {
        loop {
            Context::current().sleep(pause).await?;
            if let Some(path) = path {
                get(Context::current(), path).await?;
            }
        }
    }

    let mut host = api(&[(200, 0); 2]);
    run!(host, |ctx| drop(spawn(repeat(SECOND * 3_600, Some("/late"))))).unwrap();
    run!(host, |ctx| drop(spawn(repeat(Duration::ZERO, None)))).unwrap();
    run!(host, |ctx| drop(spawn(Context::current().wait_for("x", "k")))).unwrap();
    assert_eq!(host.elapsed(), Duration::ZERO);
    assert!(host.logged().last().unwrap().1.contains("await its handle"));
    run!(host, |ctx| drop(spawn(repeat(SECOND * 120, Some("/beat"))))).unwrap();
    assert_eq!((&*attempts(&host), host.elapsed()), ("/beat /beat", SECOND * 240));
}

#[cfg_attr(test, test)]
fn cancellation_reaches_a_task_that_sleeps_after_the_flow_has_returned() {
    let mut host = api(&[(200, 1)]).cancel();
    let result = run!(host, |ctx| drop(spawn(async {
        Context::current().sleep(SECOND).await?;
        Context::current().delete_state();
        Ok::<_, Failure>(())
    })));
    assert!(result.unwrap_err().is_cancelled());
}

#[cfg_attr(test, test)]
fn failure_of_a_task_that_nobody_awaits_is_that_of_the_run() {
    assert!(run!(api(&[(400, 1)]), |ctx| drop(spawn(copy()))).unwrap_err().message.ends_with("status 400"));
    run!(api(&[(400, 1)]), |ctx| spawn(copy()).await.is_err()).unwrap();

    let mut host = api(&[(202, 0), (200, 0)]);
    let result = run!(host, |ctx| drop(spawn(async {
        let response = get(Context::current(), "/a").await?;
        if response.status() == 202 { Err(response.retry_after(SECOND, "busy")) } else { Ok(()) }
    })));
    assert_eq!((result.is_ok(), &*attempts(&host)), (true, "/a /a"));
}

#[cfg_attr(test, test)]
fn tasks_go_on_after_an_error_of_the_flow() {
    let mut host = api(&[(200, 5), (200, 1), (200, 1)]);
    run!(host, |ctx| {
        spawn(copy());
        ctx.sleep(SECOND).await?;
        spawn(async {
            Context::current().sleep(SECOND * 10).await?;
            get(Context::current(), "/unlock").await
        });
        ctx.event().json::<u32>()?
    })
    .unwrap_err();
    assert_eq!(attempts(&host), "/read /write /unlock");
}

#[cfg_attr(test, test)]
fn failure_of_a_timer_is_reported_by_the_call_in_which_it_fires() {
    let mut host = api(&[(200, 0)]);
    let result = run!(host, |ctx| {
        assert!(ctx.timer().is_none(), "the timer fails");
        ctx.set_timer("t", Duration::ZERO, &())?
    });
    assert!(result.unwrap_err().message.contains("the timer fails"));
    assert_eq!((host.advance(SECOND), host.unused_responses()), (Ok(Vec::new()), 1));
}

#[cfg_attr(test, test)]
fn task_is_shielded_only_if_a_compensation_has_spawned_it() {
    let mut host = api(&[(200, 1); 4]).cancel();
    let result = run!(host, |ctx| {
        let slept = ctx.sleep(SECOND).await;
        assert!(ctx.compensate(spawn(copy())).await.is_err());
        ctx.compensate(async { spawn(copy()).await }).await?;
        slept?
    });
    assert_eq!((result.unwrap_err().is_cancelled(), &*attempts(&host)), (true, "/read /write"));
}

#[cfg_attr(test, test)]
fn client_has_options_and_its_errors_stay_what_they_were() {
    fn call(client: Client) -> impl Future<Output = Result<u16, Box<dyn std::error::Error>>> + Send + 'static {
        let response = client.send(http::Request::get("/a").body(()).unwrap());
        async { Ok(response.await.map_err(std::io::Error::other)?.status().as_u16()) }
    }

    let mut host = api(&[(503, 0); 2]).cancel();
    let result = run!(host, |ctx| {
        let client = ctx.client().destination("api");
        assert_eq!(call(client.clone().configure(|request| request.attempts(1))).await?, 503);
        call(client).await?
    });
    assert_eq!((result.unwrap_err().is_cancelled(), &*attempts(&host)), (true, "/a /a"));
}
