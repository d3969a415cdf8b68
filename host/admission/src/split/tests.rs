//! Tests of splitting a request body into events at its event list.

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

#[test]
fn elements_preserve_original_bytes() {
    let element = "{ \"b\":1e21,\t\"a\" : 9007199254740993, \"\\u2028\":\"é\" }";
    assert_eq!(elements(&format!("[ {element} ,1.50, null]"), ""), ok_strings([element, "1.50", "null"]));
    assert_eq!(elements(&format!("\u{feff}[{element}]\r\n"), ""), ok_strings([element]));
    assert_eq!(elements(&format!(r#"{{"data":{{"events":[{element}]}}}}"#), "/data/events"), ok_strings([element]));
    assert_eq!(elements(r#"{"a/b":[[],[1,2]]}"#, "/a~1b/1"), ok_strings(["1", "2"]));
    assert_eq!(elements(r#"{"e":[1],"e":[2]}"#, "/e"), ok_strings(["2"]), "the last duplicate key wins");
}

#[test]
fn missing_or_invalid_event_list_is_an_anomaly() {
    for body in ["{}", "[]", r#"{"events":[]}"#, r#"{"events":{}}"#, r#"{"events":"[1]"}"#, "1", "null"] {
        assert_eq!(elements(body, "/events"), Err(Anomaly::EventListMissing), "{body}");
    }
    for body in ["", "[1", "[1] 2", "[1,]", "events=1", "\u{0}"] {
        assert_eq!(elements(body, ""), Err(Anomaly::BodyNotJson), "{body:?}");
    }
}

#[test]
fn long_list_is_split_completely_up_to_the_limit() {
    let of_length = |elements: usize| split(format!("[{}2]", "1,".repeat(elements - 1)).into(), Some(&list("", 3)));
    let longest = of_length(ELEMENTS_MAX);
    assert_eq!((longest.parts[2].anomaly, longest.parts[3].anomaly), (None, Some(Anomaly::TooManyEvents)));
    assert_eq!((longest.is_too_large(), &longest.parts[ELEMENTS_MAX - 1].body[..]), (false, &b"2"[..]));
    assert!(of_length(ELEMENTS_MAX + 1).is_too_large());
}
