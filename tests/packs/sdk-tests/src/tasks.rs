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

// STP-12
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
    assert!(host.logged()[0].1.contains("await its handle"));
}

// STP-12, STP-4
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

// STP-15
#[cfg_attr(test, test)]
fn error_of_the_flow_drops_its_tasks_unless_they_compensate() {
    let mut host = api(&[(200, 5), (200, 1)]);
    run!(host, |ctx| {
        spawn(copy());
        ctx.sleep(SECOND).await?;
        spawn(copy());
        ctx.compensate(async { drop(spawn(get(Context::current(), "/undo"))) }).await;
        ctx.event().json::<u32>()?
    })
    .unwrap_err();
    assert_eq!(attempts(&host), "/read! /undo");
}

// GST-15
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

// CAN-1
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

// CAN-1, STP-5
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
