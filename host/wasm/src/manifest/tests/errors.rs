//! How a manifest's problems are reported: with their line, and with a way to fix them.

use expect_test::expect;

use super::*;

#[test]
fn table_in_place_of_a_list_suggests_double_brackets() {
    assert_rejected(
        &MINIMAL.replace("[[routes]]", "[routes]"),
        expect!["pack.toml line 4: `routes` must be an array of at most 64 entries; begin each with `[[routes]]`"],
    );
    for (table, hint) in [("[destinations.crm]", Some("begin each with `[[destinations]]`")), ("[flows]", None)] {
        let error = parse_manifest(&format!("{MINIMAL}{table}")).unwrap_err().to_string();
        assert_eq!(error.split_once("; ").map(|(_, hint)| hint), hint, "{error}");
    }
}

#[test]
fn reports_several_problems_at_once() {
    assert_route_rejected(
        "verify = 'hmac'\nsource_key = {}\nkeep_headers = [1]\nresponse = 2.5",
        expect![[r#"
        pack.toml line 5: `routes[0].verify` must be a table or one of plain, basic, asana, discord, dropbox, gitea, github, gitlab, gmail, google-pubsub, hubspot, intercom, jira, linear, mailchimp, mailgun, meta, notion, paddle, pagerduty, sendgrid, shopify, slack, square, standard-webhooks, stripe, twilio, woocommerce, x, zendesk, zoom
        pack.toml line 6: `routes[0].source_key` must have exactly one of the keys header, pointer, pointers, field, first, body_except, base64
        pack.toml line 7: `routes[0].keep_headers[0]` must be a string
        pack.toml line 8: `routes[0].response` must be a table or one of receipt, flow"#]],
    );
    assert_route_rejected(
        "verify = 'basic'\n[[routes]]\npath = 'b'\nverify = 'plain'\nsecret = 's'",
        expect![[r#"
        pack.toml line 3: `routes[0].secret` is missing: add e.g. `secret = "webhook"`, the name of a file in the secrets directory
        pack.toml line 9: `routes[1].secret` has no effect when `verify` is `plain`: remove it or choose a scheme"#]],
    );
}

#[test]
fn unknown_key_suggests_closest_match() {
    assert_rejected(
        &MINIMAL.replace("verify", "verfy"),
        expect![[r#"
            pack.toml line 4: `routes[0].verify` is missing: add e.g. `verify = "github"`
            pack.toml line 6: `routes[0].verfy` is not a known key; did you mean `routes[0].verify`?"#]],
    );
    assert_rejected(
        &format!("colour = 1\n{MINIMAL}"),
        expect![
            "pack.toml line 1: `colour` is not a known key; expected one of api, build, connections, destinations, flows, forward, imports, limits, name, readers, routes, schedules, settings, state, statements, version"
        ],
    );
    assert_rejected(
        &format!("{PREAMBLE}[limits]\nmemory_mb = 3\n"),
        expect![[r#"
            pack.toml line 4: `limits.memory_mb` is not a known key; did you mean `limits.memory_mib`?"#]],
    );
}

#[test]
fn missing_key_error_includes_example() {
    assert_rejected(
        "",
        expect![[r#"
        pack.toml: `name` is missing: add e.g. `name = "github"`
        pack.toml: `version` is missing: add e.g. `version = "1.0.0"`"#]],
    );
    assert_rejected(
        PREAMBLE,
        expect![[
            r#"pack.toml: `routes` is missing: add e.g. `routes = [{ path = "hooks", verify = "plain", dedup_key = "body" }]`"#
        ]],
    );
    assert_route_rejected(
        "",
        expect![[r#"pack.toml line 3: `routes[0].verify` is missing: add e.g. `verify = "github"`"#]],
    );
    assert_route_rejected(
        "verify = \"github\"",
        expect![[
            r#"pack.toml line 3: `routes[0].secret` is missing: add e.g. `secret = "webhook"`, the name of a file in the secrets directory"#
        ]],
    );
    assert_route_rejected(
        "verify = \"plain\"\nordering = \"source\"",
        expect![
            "pack.toml line 3: `routes[0].source_key` is missing: add e.g. `source_key = { pointer = \"/repository/full_name\" }`"
        ],
    );
}

#[test]
fn rejects_keys_without_effect() {
    assert_rejected(
        &MINIMAL.replace("[[routes]]", "build = { kind = \"rust\", locales = [\"de\"] }\n[[routes]]"),
        expect!["pack.toml line 4: `build.locales` has no effect unless `kind` is `typescript` or `javascript`"],
    );
    assert_route_rejected(
        "verify = \"plain\"\nsource_key = { header = \"x-id\" }",
        expect![[
            r#"pack.toml line 6: `routes[0].source_key` has no effect on an unordered route: remove it or add `ordering = "source"`"#
        ]],
    );
    assert_route_rejected(
        "verify = \"plain\"\nsecret = \"s\"",
        expect![
            "pack.toml line 6: `routes[0].secret` has no effect when `verify` is `plain`: remove it or choose a scheme"
        ],
    );
    assert_rejected(
        &MINIMAL.replace("[[routes]]", "settings = { a = \"b\" }\n[[routes]]"),
        expect![[r#"pack.toml line 4: `settings` requires the `config` import: add `imports = ["config"]`"#]],
    );
    assert_route_rejected(
        "verify = { scheme = \"shared-token\", header = \"x-token\", hash = \"sha256\" }\nsecret = \"s\"",
        expect![
            "pack.toml line 5: `routes[0].verify` accepts only `scheme` and `header` or `query` for a shared token"
        ],
    );
}

#[test]
fn out_of_range_error_includes_bounds() {
    assert_rejected(
        &MINIMAL.replace("[[routes]]", "limits = { memory_mib = 4096 }\n[[routes]]"),
        expect!["pack.toml line 4: `limits.memory_mib` must be an integer from 1 to 1024"],
    );
    assert_rejected(
        &MINIMAL.replace("[[routes]]", "limits = { fuel = \"lots\" }\n[[routes]]"),
        expect!["pack.toml line 4: `limits.fuel` must be an integer from 1 to 1000000000000"],
    );
    assert_route_rejected(
        "verify = \"plain\"\nresponse = { status = 500 }",
        expect![
            "pack.toml line 6: `routes[0].response.status` must be from 200 to 299, or the provider would send the event again"
        ],
    );
    assert_rejected(
        &MINIMAL.replace("1.0.0", "1/0"),
        expect!["pack.toml line 3: `version` must be 1 to 64 letters, digits, `.`, `-`, `+` and `_`"],
    );
}

#[test]
fn rejects_invalid_names_and_enum_values() {
    assert_rejected(
        &MINIMAL.replace("\"acme\"\nversion", "\"Acme\"\nversion"),
        expect![
            "pack.toml line 2: `name` is invalid: `Acme` is not a valid pack name: use 1-63 characters (a-z, 0-9, `-`, `_`) starting with a letter or digit"
        ],
    );
    assert_rejected(
        &MINIMAL.replace("[[routes]]", "imports = [\"confg\"]\n[[routes]]"),
        expect!["pack.toml line 4: `imports[0]` must be one of log, config, clock, random; did you mean `config`?"],
    );
    assert_rejected(
        &MINIMAL.replace("[[routes]]", "imports = [\"wasi:http\"]\n[[routes]]"),
        expect!["pack.toml line 4: `imports[0]` must be one of log, config, clock, random"],
    );
    assert_route_rejected(
        "verify = \"githup\"",
        expect![
            "pack.toml line 5: `routes[0].verify` must be a table or one of plain, basic, asana, discord, dropbox, gitea, github, gitlab, gmail, google-pubsub, hubspot, intercom, jira, linear, mailchimp, mailgun, meta, notion, paddle, pagerduty, sendgrid, shopify, slack, square, standard-webhooks, stripe, twilio, woocommerce, x, zendesk, zoom; did you mean `github`?"
        ],
    );
    assert_route_rejected(
        "verify = \"plain\"\ndedup_key = { pointer = \"id\" }",
        expect![
            "pack.toml line 6: `routes[0].dedup_key.pointer` must be a JSON pointer such as `/data/id`, with `~0` for `~` and `~1` for `/` in a name"
        ],
    );
    assert_rejected(
        &format!("{MINIMAL}[[routes]]\npath = \"acme\"\nverify = \"plain\"\n"),
        expect!["pack.toml line 4: `routes` contains `acme` twice"],
    );
    assert_rejected("name = ", expect![[r#"pack.toml line 1: string values must be quoted, expected literal string"#]]);
}

#[test]
fn value_of_the_wrong_type_lists_its_forms_plainly() {
    let text = "name = 'p'\nversion = '1'\nflows = ['f']\ndestinations = [{ name = 'api', idempotent = '/search' }]";
    let error = parse_manifest(text).unwrap_err().to_string();
    assert!(error.ends_with("must be true, false or an array of at most 64 strings"), "{error}");
}
