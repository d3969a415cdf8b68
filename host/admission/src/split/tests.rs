//! Tests of splitting a request body into events at its *event list*, the JSON array in which a provider batches them.

use super::*;

fn list(pointer: &str, events_max: u32) -> EventList {
    EventList { pointer: pointer.to_owned(), events_max }
}

fn elements(body: &str, pointer: &str) -> Result<Vec<String>, Anomaly> {
    let split = split_list(&Bytes::copy_from_slice(body.as_bytes()), &list(pointer, 3))?;
    Ok(split.parts.iter().map(|element| String::from_utf8(element.body.to_vec()).unwrap()).collect())
}

fn ok_strings<const N: usize>(elements: [&str; N]) -> Result<Vec<String>, Anomaly> {
    Ok(elements.map(str::to_owned).to_vec())
}

// ADM-6
#[test]
fn elements_preserve_original_bytes() {
    let element = "{ \"b\":1e21,\t\"a\" : 9007199254740993, \"\\u2028\":\"é\" }";
    assert_eq!(elements(&format!("[ {element} ,1.50, null]"), ""), ok_strings([element, "1.50", "null"]));
    assert_eq!(elements(&format!("\u{feff}[{element}]\r\n"), ""), ok_strings([element]));
    assert_eq!(elements(&format!(r#"{{"data":{{"events":[{element}]}}}}"#), "/data/events"), ok_strings([element]));
    assert_eq!(elements(r#"{"a/b":[[],[1,2]]}"#, "/a~1b/1"), ok_strings(["1", "2"]));
    assert_eq!(elements(r#"{"e":[1],"e":[2]}"#, "/e"), ok_strings(["2"]), "the last duplicate key wins");
}

// ADM-6, ADM-7
#[test]
fn missing_or_invalid_event_list_is_an_anomaly() {
    for body in ["{}", "[]", r#"{"events":[]}"#, r#"{"events":{}}"#, r#"{"events":"[1]"}"#, "1", "null"] {
        assert_eq!(elements(body, "/events"), Err(Anomaly::EventListMissing), "{body}");
    }
    for body in ["", "[1", "[1] 2", "[1,]", "events=1", "\u{0}"] {
        assert_eq!(elements(body, ""), Err(Anomaly::BodyNotJson), "{body:?}");
    }
}

// ADM-6, ADM-7
#[test]
fn remainder_of_huge_list_is_one_event() {
    let body = format!(r#"{{"e":[{} 2, [3] ],"after":4}}"#, "1,".repeat(ELEMENTS_MAX));
    let parts = split(body.into(), Some(&list("/e", 3))).parts;
    assert_eq!((parts[2].anomaly, parts[3].anomaly), (None, Some(Anomaly::TooManyEvents)));
    let [rest] = &parts[ELEMENTS_MAX..] else { panic!("{} parts", parts.len()) };
    assert_eq!((&rest.body[..], rest.anomaly), (&b"[2, [3] ]"[..], Some(Anomaly::BatchRemainder)));
}
