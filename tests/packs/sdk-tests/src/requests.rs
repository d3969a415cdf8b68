//! Tests of requests.

use super::*;

/// Runs as many concurrent chains of two requests as the body says.
struct Chains;

impl Connector for Chains {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let api = ctx.destination("api");
        let chain = async |number: u32| {
            let response = api.get("/first").query("n", number).await?;
            match response.json::<String>()?.as_str() {
                "busy" => Err(response.retry_after(Duration::ZERO, "busy")),
                next => api.get("/second").query("q", next).allow(404).await,
            }
        };
        try_join_all((0..ctx.event().json()?).map(chain)).await.map(drop)
    }
}

/// Races two requests, drops a third before it is sent, and makes another.
struct Race;

impl Connector for Race {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let api = ctx.destination("api");
        assert!(api.get("/dropped").now_or_never().is_none());
        let race = future::select(api.get("/a"), api.get("/b"));
        let winner = race.await.factor_first().0?.json::<String>()?;
        let last = api.get(format!("/after/{winner}")).await?.json::<String>()?;
        ctx.note(format!("{last} {}", clock::now().as_millis() - ctx.event().received_at.as_millis()));
        Ok(())
    }
}

/// Makes four requests, two at a time. Its note lists the responses in the order of their arrival.
struct Pool;

impl Connector for Pool {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let get = async |_| ctx.destination("api").get("").await?.json::<String>();
        ctx.note(stream::iter(0..4).map(get).buffer_unordered(2).try_collect::<String>().await?);
        Ok(())
    }
}

/// Returns a host that gives these responses, each after its number of milliseconds.
fn host(responses: &[(&str, u64)]) -> TestHost {
    responses.iter().fold(TestHost::new(), |host, (body, millis)| {
        host.respond("api", 200, body).after(Duration::from_millis(*millis))
    })
}

fn paths(host: &TestHost) -> Vec<&str> {
    host.requests().iter().map(|request| request.path.as_str()).collect()
}

#[cfg_attr(test, test)]
fn concurrent_chains_advance_independently() {
    let mut host = host(&[("slow", 9), ("fast", 1), ("", 0), ("", 0)]);
    flow!(host, 2, |ctx| Chains::run(ctx).await).unwrap();
    assert_eq!(paths(&host), ["/first?n=0", "/first?n=1", "/second?q=fast", "/second?q=slow"]);
}

#[cfg_attr(test, test)]
fn race_goes_to_the_first_response_and_aborts_the_other() {
    let mut host = host(&[("a", 5), ("b", 2), ("last", 10)]);
    assert_eq!(flow!(host, (), |ctx| Race::run(ctx).await).unwrap().note.unwrap(), "last 12");
    assert_eq!(paths(&host), ["/a", "/b", "/after/b"]);
    assert_eq!(Vec::from_iter(host.requests().iter().map(|request| request.is_aborted)), [true, false, false]);
}

#[cfg_attr(test, test)]
fn pool_refills_as_soon_as_a_step_completes() {
    assert_eq!(
        flow!(host(&[("a", 5), ("b", 2), ("c", 2), ("d", 2)]), (), |ctx| Pool::run(ctx).await).unwrap().note.unwrap(),
        "bcad"
    );
}

#[cfg_attr(test, test)]
fn retried_step_takes_the_next_response() {
    let mut host = host(&[("busy", 0), ("a&b", 0)]).respond("api", 404, &());
    flow!(host, 1, |ctx| Chains::run(ctx).await).unwrap();
    assert_eq!(paths(&host), ["/first?n=0", "/first?n=0", "/second?q=a%26b"]);
}

#[cfg_attr(test, test)]
fn retry_in_a_large_join_is_returned_before_other_chains_go_on() {
    let mut responses = [("x", 1); 201];
    responses[99] = ("busy", 0);
    let mut host = host(&responses);
    flow!(host, 100, |ctx| Chains::run(ctx).await).unwrap();
    assert_eq!(
        paths(&host)[99..].iter().filter(|path| path.starts_with("/first")).collect::<Vec<_>>(),
        [&"/first?n=99"; 2]
    );
}

#[cfg_attr(test, test)]
fn unexpected_status_fails_with_the_response() {
    let result = run!(TestHost::new().respond("api", 400, &"why"), |ctx| {
        let failure = ctx.destination("api").get("").await.unwrap_err();
        assert!(!format!("{failure:?}").contains("why"));
        assert!(matches!(failure, Failure::Step { kind: StepErrorKind::Status(400), .. }));
        (failure.response().unwrap().json::<String>()?, failure.to_string())
    });
    assert_eq!(result.as_deref(), Ok(r#"["why","step 0 (GET to `api`) failed: status 400"]"#));
}

#[cfg_attr(test, test)]
fn fetch_takes_and_returns_http_types() {
    let teapot = http::Response::builder().status(418).header("link", "a").header("link", "b").body("tea").unwrap();
    let host = TestHost::new().respond_with("https://a.test/", Ok(teapot.into())).redirected_to("/new");
    let mut host = host.respond("api", 200, &()).after(SECOND * 40);
    let result = run!(host, |ctx| {
        let request = http::Request::put("https://a.test/x?y=1").header("host", "a.test").header("x-a", "1");
        let response = ctx.fetch(request.header("content-length", 2).body("hi")?).await?;
        assert_eq!(response.extensions().get(), Some(&RedirectedTo("/new".to_owned())));
        assert_eq!(Vec::from_iter(response.headers().get_all("link")), ["a", "b"]);
        let status = response.status().as_u16();
        ctx.destination("api")
            .fetch(http::Request::post("/z").body(response.into_body())?)
            .timeout(Duration::from_secs(45))
            .await?;
        status
    });
    assert_eq!(result.as_deref(), Ok("418"));
    let [first, second] = host.requests() else { panic!() };
    assert_eq!((&*first.destination, &*first.method, &*first.path), ("api", "PUT", "/x?y=1"));
    assert_eq!((&*first.headers, &*first.body), (&[Header::new("x-a", "1")][..], &b"hi"[..]));
    assert_eq!((&*second.path, &*second.body), ("/z", &b"tea"[..]));
}

#[cfg_attr(test, test)]
fn large_response_is_read_like_any_other() {
    let large = "x".repeat(5 << 20);
    let result = run!(TestHost::new().respond("api", 200, &large), |ctx| {
        let response = ctx.destination("api").get("").await?;
        (response.blob().map(crate::Blob::size), response.json::<String>()?.len(), response.text()?.len())
    });
    assert_eq!(result.as_deref(), Ok("[5242882,5242880,5242882]"));
}

#[cfg_attr(test, test)]
fn stored_response_is_sent_by_reference() {
    let mut host = TestHost::new().respond("api", 200, &12345).respond("api", 200, &());
    run!(host, |ctx| {
        let api = ctx.destination("api");
        let stored = api.get("").store().await?;
        let mut body = Body::from("<");
        body.append(stored.blob().unwrap().range(1..4));
        body.append(">");
        api.put("").body("text/plain", body).await.map(drop)?
    })
    .unwrap();
    assert_eq!(host.requests()[1].body, b"<234>");
}

#[cfg_attr(test, test)]
fn builder_keeps_one_content_type_and_a_valid_query() {
    let mut host = TestHost::new().respond_with("api", Ok(HttpResponse::empty(302)));
    run!(host, |ctx| {
        let request = ctx.destination("api").post("/a#b").query("id", serde_json::json!("x")).query("no", None::<u8>);
        let request = request.header("content-type", "a/b").header("Content-Type", "c/d+json").json(&1);
        request.query("created", serde_json::json!({ "gt": 5 })).manual_redirect().await.map(drop)?
    })
    .unwrap();
    let request = &host.requests()[0];
    assert_eq!(request.path, "/a?id=x&created%5Bgt%5D=5");
    assert_eq!(request.headers, [Header::new("content-type", "c/d+json")]);
}

#[cfg_attr(test, test)]
fn only_a_statement_puts_the_reason_of_a_refusal_into_its_failure() {
    let body = serde_json::json!({"code": "23505", "row": 1, "reason": "why", "message": "secret"});
    let mut host = TestHost::new().respond("api", 409, &body).respond("api", 409, &body);
    let result = run!(host, |ctx| {
        let refused = ctx.destination("api").execute("put", &()).await.unwrap_err();
        let other = ctx.destination("api").post("/put").await.unwrap_err();
        (refused.to_string(), refused.refusal().unwrap().row, other.to_string())
    });
    let expected =
        r#"["step 0 (POST to `api`) failed: status 409: why",1,"step 1 (POST to `api`) failed: status 409"]"#;
    assert_eq!(result.unwrap(), expected);
}
