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
        spawn(Context::current().sleep(SECOND * 60));
        ctx.event().json::<u32>()?
    })
    .unwrap_err();
    assert_eq!((&*attempts(&host), host.elapsed()), ("/read /write /read /write", SECOND * 4));
    assert!(host.logged()[0].1.contains("await its handle"));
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
        async { Ok(response.await?.status().as_u16()) }
    }

    let mut host = api(&[(503, 0); 2]).cancel();
    let result = run!(host, |ctx| {
        let client = ctx.client().destination("api");
        assert_eq!(call(client.clone().configure(|request| request.attempts(1))).await?, 503);
        call(client).await?
    });
    assert_eq!((result.unwrap_err().is_cancelled(), &*attempts(&host)), (true, "/a /a"));
}
