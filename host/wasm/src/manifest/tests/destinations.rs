//! Destinations, and the readers and statements that use them.

use expect_test::expect;
use forebay_core::model::step::Retries;

use super::*;

#[test]
fn destination_is_a_name_or_a_table() {
    let keys = "name = 'b'\nurl = 'HTTPS://Bücher.example:443/v1'\nhosts = ['*.cdn.example']\ntimeout_ms = 900000\n\
                attempts = 3\nretry_time_ms = 5000\nallow = [401, 503]";
    let expected = DeclaredDestination {
        url: Some("https://xn--bcher-kva.example/v1".parse().unwrap()),
        hosts: vec!["*.cdn.example".parse().unwrap()],
        timeout: Some(forebay_core::model::step::TIMEOUT_MAX),
        retries: Retries { attempts: Some(3), time: Some(Duration::from_secs(5)), allow: vec![401, 503] },
        ..DeclaredDestination::from("b".parse::<DestinationName>().unwrap())
    };
    let inline = format!("destinations = ['a', {{ {} }}]", keys.replace('\n', ", "));
    for text in [inline, format!("[[destinations]]\nname = 'a'\n[[destinations]]\n{keys}")] {
        let manifest = parse_manifest(&format!("{PREAMBLE}flows = ['f']\n{text}")).unwrap();
        assert_eq!((&manifest.destinations[0].url, &manifest.destinations[1]), (&None, &expected));
    }
}

#[test]
fn invalid_destination_is_reported_with_its_line() {
    for (keys, expected) in [
        ("url = 'api.example'", "`destinations[1].url` must begin with http:// or https://"),
        ("url = 'https://me:secret@b.example'", "`destinations[1].url` must not contain a user or a password"),
        ("url = 'https://b.example?key=secret'", "`destinations[1].url` must not contain a query"),
        ("url = 'https://{shop}.example'", "`destinations[1].url` must be one literal URL"),
        ("url = 'https://A.example:443/v1/'", "`destinations[1].url` is also the URL of `a`"),
        ("hosts = ['https://b.example']", "`destinations[1].hosts[0]` is invalid: expected a host such as"),
        ("hosts = ['b.example', 'B.example']", "`destinations[1].hosts` contains `b.example` twice"),
        ("timeout_ms = 900001", "`destinations[1].timeout_ms` must be an integer from 1 to 900000"),
        ("host = 'b.example'", "`destinations[1].host` is not a known key; did you mean `destinations[1].hosts`?"),
        ("attempts = 0", "`destinations[1].attempts` must be an integer from 1 to 1000000"),
        ("retry_time_ms = 0", "`destinations[1].retry_time_ms` must be an integer from 1 to 2592000000"),
        ("allow = [600]", "`destinations[1].allow[0]` must be an integer from 100 to 599"),
        ("attempts = 1\n[forward]", "`destinations[1].attempts` has no effect with `[forward]`"),
        ("allow = [503]\n[forward]", "`destinations[1].allow` has no effect with `[forward]`"),
        ("timeout_ms = 1\n[forward]", "`destinations[1].timeout_ms` has no effect with `[forward]`"),
    ] {
        let first = "[[destinations]]\nname = 'a'\nurl = 'https://a.example/v1'";
        let text = format!("{MINIMAL}{first}\n[[destinations]]\nname = 'b'\n{keys}");
        let error = parse_manifest(&text).unwrap_err().to_string();
        assert!(error.starts_with(&format!("pack.toml line 12: {expected}")) && !error.contains("secret"), "{error}");
    }
}

#[test]
fn statements_belong_to_a_declared_destination_and_hide_nothing() {
    let parse = |tables: &str| parse_manifest(&format!("{PREAMBLE}flows = ['f']\ndestinations = ['db']\n{tables}"));
    let manifest = parse("[statements.db.get]\nsql = \"SELECT\\r\\n\\t1\"").unwrap();
    assert_eq!(manifest.destinations[0].statements["get"].sql, "SELECT\n\t1");
    let long = format!("[statements.db.get]\nsql = '{}'", "x".repeat(16_385));
    for (tables, expected) in [
        ("[statements.other.get]\nsql = 'SELECT 1'", "`statements.other` must be named after one of `destinations`"),
        ("[statements.db.'a b']\nsql = 'SELECT 1'", "must have a name of 1 to 63"),
        ("[statements.db.get]\ntext = 'SELECT 1'", "`statements.db.get.sql` is missing"),
        ("[statements.db.get]\nsql = \"SELECT 1 -- \\r, secret\"", "control character U+000D"),
        ("[statements.db.get]\nsql = \"SELECT \\u202e1\"", "control character U+202E"),
        ("[statements.db.get]\nsql = \"SELECT \\u001b[2K1\"", "control character U+001B"),
        ("[statements.db.get]\nsql = 'SELECT :a'\nkey = ['a']", "needs both `key` and `key_scope`"),
        ("[statements.db.get]\nsql = 'SELECT :a'\nkey_scope = 's'", "needs both `key` and `key_scope`"),
        (long.as_str(), "is too long"),
    ] {
        let error = parse(tables).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn parses_readers_with_defaults() {
    let text = format!(
        "{MINIMAL}[[readers]]\nname = \"contacts\"\ndestination = 'crm'\nmax_keys = 100\n\
         timeout_ms = 500\nresponse_kib = 64\ndecoded_statuses = [404]\n\
         [[readers]]\nname = \"deals\"\ndestination = 'crm'\nmax_keys = 1\n"
    );
    let manifest = parse_manifest(&text).unwrap();
    let contacts = manifest.reader("contacts").unwrap();
    assert_eq!(contacts.destination.as_str(), "crm");
    assert_eq!((contacts.keys_max, contacts.response_bytes_max), (100, 64 * 1_024));
    assert_eq!((contacts.timeout, &contacts.decoded_statuses[..]), (Some(Duration::from_millis(500)), &[404][..]));
    let deals = manifest.reader("deals").unwrap();
    assert_eq!((deals.timeout, deals.response_bytes_max), (None, 1_024 * 1_024));
    assert!(manifest.reader("unknown").is_none());
}

#[test]
fn rejects_invalid_readers() {
    let reader = |rest: &str| format!("{MINIMAL}[[readers]]\nname = \"contacts\"\n{rest}");
    let destination = "destination = 'crm'\n";
    assert_rejected(
        &reader("max_keys = 1\n"),
        expect![[r#"pack.toml line 7: `readers[0].destination` is missing: add e.g. `destination = "crm"`"#]],
    );
    assert_rejected(
        &reader(destination),
        expect!["pack.toml line 7: `readers[0].max_keys` is missing: add e.g. `max_keys = 100`"],
    );
    assert_rejected(
        &reader(&format!("{destination}max_key = 100\n")),
        expect![[r#"
            pack.toml line 7: `readers[0].max_keys` is missing: add e.g. `max_keys = 100`
            pack.toml line 10: `readers[0].max_key` is not a known key; did you mean `readers[0].max_keys`?"#]],
    );
    assert_rejected(
        &reader(&format!("{destination}max_keys = 0\n")),
        expect!["pack.toml line 10: `readers[0].max_keys` must be an integer from 1 to 1000"],
    );
    assert_rejected(
        &reader(&format!("{destination}max_keys = 1\ndecoded_statuses = [302]\n")),
        expect!["pack.toml line 11: `readers[0].decoded_statuses[0]` must be an integer from 400 to 499"],
    );
    let duplicate =
        reader(&format!("{destination}max_keys = 1\n[[readers]]\nname = \"contacts\"\n{destination}max_keys = 1\n"));
    assert_rejected(&duplicate, expect!["pack.toml line 7: `readers` contains `contacts` twice"]);
}
