//! The flows that no route starts: those of schedules, of connections and of `flows`.

use super::*;

#[test]
fn schedules_are_validated() {
    let parse = |keys: &str| parse_manifest(&format!("{PREAMBLE}[[schedules]]\nname = 'poll'\n{keys}"));
    assert_eq!(parse("every_seconds = 5").unwrap().schedules[0].cadence, Cadence::Every(Duration::from_secs(5)));
    parse("cron = '0 9 * * MON-FRI'\ntime_zone = 'Asia/Tokyo'").unwrap();
    for (keys, expected) in [
        ("", "or `cron` is required"),
        ("every_seconds = 5\ncron = '* * * * *'", "cannot be combined"),
        ("every_seconds = 5\ntime_zone = 'UTC'", "has no effect"),
        ("cron = 'daily'", "is invalid"),
        ("cron = '0 0 30 2 *'", "matches no date"),
        ("cron = '* * * * *'\ntime_zone = 'Mars'", "IANA"),
        ("every_seconds = 5\n[[routes]]\npath = 'poll'\nverify = 'plain'", "the path of a route"),
    ] {
        let error = parse(keys).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn flows_need_no_route_and_have_names_of_their_own() {
    let parse = |keys: &str| parse_manifest(&format!("{PREAMBLE}{keys}"));
    let manifest = parse("flows = ['job']\nlimits = { child_depth = 2, children = 3 }").unwrap();
    assert_eq!((manifest.flows.len(), manifest.limits.child_depth, manifest.limits.children), (1, 2, 3));
    for (keys, expected) in [
        ("flows = ['a', 'a']", "contains `a` twice"),
        ("flows = ['a']\nroutes = [{ path = 'a', verify = 'plain' }]", "names a route or a schedule"),
        ("flows = ['a']\nschedules = [{ name = 'a', every_seconds = 5 }]", "names a route or a schedule"),
        ("flows = ['a']\napi.schedules = ['a']", "is not in `schedules`"),
        ("flows = ['a']\ndestinations = ['b']\n[forward]", "`flows` has no effect with `[forward]`"),
    ] {
        let error = parse(keys).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

/// Only the host starts connect and disconnect flows. No request, webhook, child, timer or replay can take their place.
#[test]
fn connection_flows_need_no_route_and_cannot_be_started_otherwise() {
    let parse = |keys: &str| parse_manifest(&format!("{PREAMBLE}{keys}"));
    let table = "{ app = 'crm', on_connect = 'a', on_disconnect = 'b' }";
    let manifest = parse(&format!("connections = [{table}, {{ app = 'chat', on_connect = 'a' }}]")).unwrap();
    assert_eq!(manifest.connections[0].to_string(), "crm: a on connecting, b on disconnecting");
    assert!(manifest.flows.is_empty() && manifest.has_flow(&"b".parse().unwrap()));
    for (tables, keys, expected) in [
        (table, "flows = ['a']", "`connections[0].on_connect` `a` must not also be"),
        (table, "routes = [{ path = 'b', verify = 'plain' }]", "`connections[0].on_disconnect` `b` must not also be"),
        (table, "schedules = [{ name = 'a', every_seconds = 5 }]", "only the host may start this flow"),
        (table, "destinations = ['b']\n[forward]", "`connections` has no effect with `[forward]`"),
        ("{ app = 'crm' }", "", "or `on_disconnect` is required"),
        ("{ app = 'crm', on_connect = 'a', on_disconnect = 'a' }", "", "must differ from `on_connect`"),
        ("{ app = 'crm', on_connect = 'a' }, { app = 'crm', on_disconnect = 'b' }", "", "contains `crm` twice"),
    ] {
        let error = parse(&format!("connections = [{tables}]\n{keys}")).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
