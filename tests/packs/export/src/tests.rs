use forebay_sdk::HttpResponse;
use forebay_sdk::testing::{RunFailure, TestHost, start_event};

use super::*;

/// Returns a host on which the job is created, and then reports these states.
fn host(states: &[&str]) -> TestHost {
    let host = TestHost::new().respond("salesforce", 200, &json!({ "id": "750" }));
    states.iter().fold(host, |host, state| host.respond("salesforce", 200, &json!({ "state": state })))
}

fn run(host: &mut TestHost) -> Result<Value, RunFailure> {
    Ok(host.flow(&start_event("export", &json!({ "query": "SELECT Id FROM Account" })))?.unwrap().result().unwrap())
}

#[test]
fn job_is_polled_and_its_pages_are_copied() {
    let mut host = host(&["UploadComplete", "InProgress", "JobComplete"]);
    for (csv, locator) in [("Id\n1\n", "MTAw"), ("Id\n2\n", "null")] {
        let page = HttpResponse::new(200, "text/csv", csv).header("sforce-locator", locator);
        host = host.respond_with("salesforce", Ok(page)).respond("warehouse", 201, &());
    }
    assert_eq!(run(&mut host), Ok(json!({ "job": "750", "pages": 2 })));
    assert_eq!(host.elapsed(), Duration::from_secs(1 + 2 + 4));
    let [.., fetch, upload] = host.requests() else { panic!("too few requests") };
    assert!(fetch.path.ends_with("&locator=MTAw"));
    assert_eq!((upload.path.as_str(), upload.body.as_slice()), ("/750/2.csv", b"Id\n2\n".as_slice()));
}

#[test]
fn failed_or_endless_job_fails_the_run() {
    assert_eq!(run(&mut host(&["Failed"])).unwrap_err().message, "the job ended as Failed");
    assert_eq!(run(&mut host(&["InProgress"; 300])).unwrap_err().message, "the job did not complete within a day");
}

#[test]
fn cancellation_aborts_the_job() {
    let mut host = host(&["InProgress", "Aborted"]).cancel().after(Duration::from_secs(2));
    assert!(run(&mut host).unwrap_err().is_cancelled());
    assert_eq!(host.requests()[2].body, br#"{"state":"Aborted"}"#);
}
