//! Tests of loading and validating the configuration from a file, environment variables and flags.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use expect_test::{Expect, expect, expect_file};
use forebay_publisher::destinations::{InFlightMax, parse_destination};
use forebay_toml_schema::schema::properties;
use forebay_toml_schema::{Report, validate};
use forebay_wasm::PackFile;
use serde_json::json;

use super::*;

fn load(file: &str, environment: &[(&str, &str)]) -> Result<Config, ConfigError> {
    load_with_flags(file, environment, Vec::new())
}

fn load_with_flags(file: &str, environment: &[(&str, &str)], flags: Vec<FlagOverride>) -> Result<Config, ConfigError> {
    let mut temp_file = tempfile::NamedTempFile::new().unwrap();
    temp_file.write_all(file.as_bytes()).unwrap();
    let environment = environment.iter().map(|(name, value)| (name.into(), value.into())).collect();
    Config::load(&Sources { file: Some(temp_file.path()), document: None, environment, flags }).map_err(|mut error| {
        for problem in &mut error.problems {
            *problem = problem.replace(&temp_file.path().display().to_string(), "forebay.toml");
        }
        error
    })
}

fn assert_rejected(file: &str, environment: &[(&str, &str)], expected: Expect) {
    expected.assert_eq(&load(file, environment).unwrap_err().to_string());
}

#[test]
fn empty_file_uses_defaults() {
    let config = load("", &[]).unwrap();
    assert_eq!(config.intake, IntakeConfig::default());
    assert_eq!(config.tenants, ["default".parse().unwrap()]);
    assert!(config.destinations.is_empty());
}

#[test]
fn file_is_read_however_an_editor_has_saved_it() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let load_bytes = |bytes: &[u8]| {
        std::fs::write(file.path(), bytes).unwrap();
        Config::load(&Sources { file: Some(file.path()), ..Sources::default() })
    };
    let text = "\u{feff}[intake]\r\nlisten = '127.0.0.1:9'\r\n";
    for bytes in [Vec::from(text), Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))] {
        assert_eq!(load_bytes(&bytes).unwrap().intake.listen.port(), 9);
    }
    let error = load_bytes(b"[intake]\n# K\xf6ln\n").unwrap_err().to_string();
    assert!(error.contains("line 2 is not valid UTF-8: save it as UTF-8"), "{error}");
}

/// The bound on a lane's service gap follows from three properties of its own tenant: the lanes, the latency and the
/// guaranteed permits.
#[test]
fn bound_on_the_service_gap_follows_from_the_envelope() {
    assert_eq!(load("", &[]).unwrap().envelope, forebay_core::lanes::Envelope::DEFAULT);
    let file = "[envelope]\nlanes_per_tenant = 900\npermits_per_tenant = 20\nlatency_ms = 200\n";
    assert_eq!(load(file, &[]).unwrap().envelope.service_gap_ms, 45 * 550);
    let error = load(&format!("{file}service_gap_ms = 3000"), &[]).unwrap_err().to_string();
    assert!(error.contains("`envelope.service_gap_ms` must be at least 24750"), "{error}");
}

#[test]
fn invalid_urls_are_reported_with_line() {
    let file = "[destinations.a]\nurl = 'http://127.1:19900/'\n[destinations.b]\nurl = 'http://127.0.0.9:99999/ok'\n\
                [destinations.c]\nurl = 'http://c.example:0/'\n[destinations.d]\nurl = 'http://256.1.1.1'\n\
                [objects]\nlocation = 's3://b?endpoint=https://s3.example:70000'\naccess_key_id = 'i'\n\
                secret_access_key = 's'\n";
    assert_rejected(
        file,
        &[],
        expect![[r#"
            invalid configuration:
              forebay.toml line 2: `destinations.a.url` has the host `127.1`, which is neither a canonical IP address nor a DNS name
              forebay.toml line 4: `destinations.b.url` must have a port between 1 and 65535
              forebay.toml line 6: `destinations.c.url` must have a port between 1 and 65535
              forebay.toml line 8: `destinations.d.url` has the host `256.1.1.1`, which is neither a canonical IP address nor a DNS name
              forebay.toml line 10: `objects.location` has an `endpoint` that must have a port between 1 and 65535 (example: https://s3.example.com:9000)"#]],
    );
}

#[test]
fn integer_overflow_names_the_key() {
    let file = "[inbound]\nworkers_per_pack = 18446744073709551616\n\n[destinations.a]\nurl = 'http://a/'\n\
                weight = 0xffffffffffffffffff\n";
    assert_rejected(
        file,
        &[],
        expect![[r#"
            invalid configuration:
              forebay.toml line 2: `inbound.workers_per_pack` must be an integer from 0 to 1024
              forebay.toml line 6: `destinations.a.weight` must be an integer from 1 to 1000"#]],
    );
}

/// Every setting outside the destination tables is also an environment variable.
#[test]
fn flags_override_env_and_env_overrides_file() {
    let file = "[inbound]\nworkers_per_pack = 4\n[flow]\ndeadline_ms = 5000\n[intake]\nlisten = '127.0.0.1:1'\n";
    let environment = [
        ("FOREBAY_INBOUND_WORKERS_PER_PACK", "8"),
        ("FOREBAY_INBOUND_MAX_PROCESSING_ROWS", "24"),
        ("FOREBAY_INBOUND_QUEUE_PROFILE", "default-heavy"),
        ("FOREBAY_INBOUND_STAGE_TIMING", "true"),
        ("FOREBAY_INTAKE_LISTEN", "127.0.0.1:2"),
        ("FOREBAY_TENANTS", "acme, globex"),
        ("FOREBAY_LOG_LEVEL", "warn, guest=trace"),
        ("FOREBAY_SHUTDOWN_TIMEOUT_SECONDS", ""),
        ("PATH", "/bin"),
    ];
    let flag = FlagOverride { flag: "--intake", key: "intake.listen", value: "127.0.0.1:3".to_owned() };
    let config = load_with_flags(file, &environment, vec![flag]).unwrap();
    assert_eq!(config.inbound.workers_per_pack, Some(8));
    assert_eq!(config.inbound.max_processing_rows, Some(24));
    assert_eq!(config.inbound.queue_profile, forebay_core::lanes::Profile::DefaultHeavy);
    assert!(config.inbound.stage_timing);
    assert_eq!(config.log.level, "warn,guest=trace");
    assert_eq!(config.flow.deadline, Duration::from_secs(5));
    assert_eq!(config.intake.listen.port(), 3);
    assert_eq!(config.tenants, ["acme".parse().unwrap(), "globex".parse().unwrap()]);
    assert_eq!(config.shutdown, ShutdownConfig::default());
}

#[test]
fn variables_override_the_keys_of_a_forward() {
    let file = |verify: &str, to: &str| format!("[forward.my-app]\nverify = '{verify}'\nto = ['{to}']\n");
    let variables = [("FOREBAY_FORWARD_MY_APP_VERIFY", "github"), ("FOREBAY_FORWARD_MY_APP_TO", "b")];
    let overridden = load(&file("plain", "a"), &variables).unwrap();
    let expected = load(&file("github", "b"), &[]).unwrap();
    assert_eq!(overridden.forwards[0].manifest, expected.forwards[0].manifest);
    assert_eq!(overridden.warnings, expected.warnings);
    assert_eq!(load("", &variables).unwrap().warnings.len(), 2);
}

#[test]
fn rejects_what_the_log_filter_or_the_guard_would_misread() {
    for level in ["inf", "guest", "info,", "=debug", "guest=loud", "guest=debug", " "] {
        let error = load("", &[("FOREBAY_LOG_LEVEL", level)]).expect_err(level).to_string();
        assert!(error.contains("`log.level` must be one of"), "{error}");
    }
    let error = load("proxy.bypass_networks = ['10.0.0.0/+8']", &[]).unwrap_err().to_string();
    assert!(error.contains("is not a CIDR network"), "{error}");
}

#[test]
fn operational_events_need_a_sender_among_several_tenants() {
    let load_events = |tenants: &str, destination: &str| {
        let variables = [("FOREBAY_TENANTS", tenants), ("FOREBAY_OPERATIONAL_EVENTS_DESTINATION", destination)];
        load("", &variables).map(|config| config.operational_events.unwrap().tenant.to_string()).ok()
    };
    assert_eq!(load_events("a", "ops").as_deref(), Some("a"));
    assert_eq!(load_events("a,b", "ops@b").as_deref(), Some("b"));
    assert_eq!([load_events("a,b", "ops"), load_events("a", "ops@b"), load_events("a", "@a")], [None, None, None]);
}

#[test]
fn operational_events_without_notifications_cause_a_warning() {
    let file = "operational_events.destination = 'ops'";
    expect![[r#"
        operational events do not report failed or stuck runs, or rejected connections: add `[notifications]` with `destination = "NAME"`, naming a destination other than `ops`"#]]
    .assert_eq(&load(file, &[]).unwrap().warnings.join("\n"));
    assert_eq!(load("", &[("FOREBAY_OPERATIONAL_EVENTS_DESTINATION", "ops")]).unwrap().warnings.len(), 1);
    assert!(load(file, &[("FOREBAY_NOTIFICATIONS_DESTINATION", "app")]).unwrap().warnings.is_empty());
    assert!(load("", &[]).unwrap().warnings.is_empty());
}

#[test]
fn notifications_need_a_shared_destination_and_their_owners_are_no_tenants() {
    let load_destination = |name: &str| load("", &[("FOREBAY_NOTIFICATIONS_DESTINATION", name)]);
    assert_eq!(load_destination("app").unwrap().notifications.unwrap().as_str(), "app");
    for invalid in ["acme.hooks", "timer:shop", "app@default"] {
        assert!(load_destination(invalid).is_err(), "{invalid}");
    }
    assert!(load("tenants = ['_acme']", &[]).is_err());
    assert!(load("notifications.destination = 'app'\noperational_events.destination = 'app'", &[]).is_err());
}

#[test]
fn parses_destination() {
    let file = "[destinations.crm]\nurl = 'https://crm.example/hooks?a=b'\nsecret = 'crm-signing'\nuncertain = 'hold'\n\
                deadline_ms = 2000\nin_flight_mib = 2\nattempts_max = 3\nweight = 4\n";
    let config = load(file, &[]).unwrap();
    let destination = config.destinations.get(&"crm".parse().unwrap()).unwrap();
    assert_eq!(destination.http().unwrap().url, "https://crm.example/hooks?a=b");
    assert_eq!(destination.http().unwrap().secret.as_ref().unwrap().as_str(), "crm-signing");
    assert_eq!(destination.uncertain, forebay_core::model::message::UncertainPolicy::Hold);
    assert_eq!(destination.deadline, Duration::from_secs(2));
    assert_eq!(destination.limits.bytes, 2 * 1_024 * 1_024);
    assert_eq!(destination.retry.failures_max, 3);
    assert_eq!(destination.weight, 4);
}

#[test]
fn unknown_keys_report_line_and_suggestion() {
    assert_rejected(
        "[inbound]\nworkers_per_pack = 4\n\nworker_per_pack = 8\n[flows]\ndeadline_ms = 1\n[destinations.crm]\nurl = \
         'http://a'\ndeadline = 5\n[zebra]\n",
        &[
            ("FOREBAY_INBOUND_WORKER_PER_PACK", "8"),
            ("FOREBAY_DESTINATIONS_CRM_URL", "x"),
            ("FOREBAY_DATABASE_URL", "y"),
            ("FOREBAY_FOO", "z"),
        ],
        expect![[r#"
            invalid configuration:
              forebay.toml line 4: `inbound.worker_per_pack` is not a known key; did you mean `inbound.workers_per_pack`?
              forebay.toml line 5: `flows` is not a known key; did you mean `flow`?
              forebay.toml line 9: `destinations.crm.deadline` is not a known key; did you mean `destinations.crm.deadline_ms`?
              forebay.toml line 10: `zebra` is not a known key; expected one of admin, checkpoints, compiler, database, destinations, envelope, flow, forward, inbound, intake, log, memory, notifications, objects, operational_events, proxy, publish, quota, retention, shutdown, store, tenants, timeline
              ignoring unknown environment variable FOREBAY_INBOUND_WORKER_PER_PACK; did you mean `FOREBAY_INBOUND_WORKERS_PER_PACK`?
              ignoring unknown environment variable FOREBAY_DESTINATIONS_CRM_URL: destinations are set in the configuration file
              ignoring unknown environment variable FOREBAY_FOO"#]],
    );
}

#[test]
fn removed_keys_name_their_replacements() {
    assert_rejected(
        "[timeline]\nclock_step_seconds = 10\n[envelope]\nmessage_kib = 4\n[destinations.app]\n\
         url = 'postgres://db.example/app'\ncredential = 'db'\n[destinations.app.statements.credit]\nsql = 'SELECT 1'\n",
        &[("FOREBAY_TIMELINE_CLOCK_STEP_SECONDS", "10"), ("FOREBAY_ENVELOPE_MESSAGE_KIB", "4")],
        expect![[r#"
            invalid configuration:
              forebay.toml line 2: `timeline.clock_step_seconds` is not a known key; did you mean `timeline.clock_jump_seconds`?
              forebay.toml line 4: `envelope.message_kib` is not a known key; multiply it by `envelope.messages_per_second`, and set `envelope.kib_per_second`
              forebay.toml line 8: `destinations.app.statements` is not a known key; define each statement in the pack.toml of the pack that calls it, as `[statements.app.NAME]`
              ignoring unknown environment variable FOREBAY_TIMELINE_CLOCK_STEP_SECONDS; did you mean `FOREBAY_TIMELINE_CLOCK_JUMP_SECONDS`?
              ignoring unknown environment variable FOREBAY_ENVELOPE_MESSAGE_KIB: multiply it by `envelope.messages_per_second`, and set `envelope.kib_per_second`"#]],
    );
}

#[test]
fn kubernetes_service_variables_produce_one_warning() {
    let suffixes = "SERVICE_HOST SERVICE_PORT SERVICE_PORT_HTTP PORT PORT_80_TCP PORT_80_TCP_PROTO PORT_80_TCP_PORT \
                    PORT_80_TCP_ADDR PORT_53_UDP";
    // A Service can be named after any section, such as `forebay-admin`, so no key may end like these variables.
    let services = properties(&SCHEMA).map(|(section, _)| sources::env_var(section)).chain(["FOREBAY".to_owned()]);
    for service in services {
        let names: Vec<_> = suffixes.split(' ').map(|suffix| format!("{service}_{suffix}")).collect();
        let environment: Vec<_> = names.iter().map(|name| (name.as_str(), "tcp://10.0.0.1:80")).collect();
        let warnings = load("", &environment).unwrap().warnings;
        assert!(matches!(&warnings[..], [warning] if warning.contains(&names.join(", "))), "{warnings:?}");
    }
}

#[test]
fn no_key_echoes_a_credential() {
    let sections = properties(&SCHEMA).map(|(name, schema)| match schema["additionalProperties"].is_object() {
        true => (format!("{name}.a"), &schema["additionalProperties"]),
        false => (name.to_owned(), schema),
    });
    for (section, schema) in sections {
        let required = match section.as_str() {
            "destinations.a" => "url = 'https://a.example'",
            "forward.a" => "verify = 'github'\nto = ['a']",
            _ => "",
        };
        for (key, _) in properties(schema) {
            let required = Vec::from_iter(required.lines().filter(|line| !line.starts_with(key))).join("\n");
            let formatted = ["'https://u:hunter2@a'", "['https://u:hunter2@a']", "'whsec_hunter2='"];
            let long = format!("['{}']", "hunter2! ".repeat(20));
            let plain = ["'hunter2'", "['hunter2']", "'My hunter2!'", "['My `hunter2`!']", &long];
            for value in formatted.into_iter().chain(plain).chain(["'hunter2", "hunter2"]) {
                let error = load(&format!("[{section}]\n{required}\n{key} = {value}\n"), &[]).err();
                assert!(!format!("{error:?}").contains("hunter2"), "{error:?}");
            }
        }
    }
    for variable in ["FOREBAY_TENANTS", "FOREBAY_PUBLISH_ALLOW_NETWORKS"] {
        let error = load("", &[(variable, "My hunter2!")]).unwrap_err().to_string();
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn debug_output_omits_credentials() {
    let file = "admin.token = 'hunter2-hunter2-hunter2'\ndatabase.url = 'mysql://u:hunter2@db/a'\n\
                objects = { location = 's3://b', access_key_id = 'i', secret_access_key = 'hunter2' }\n\
                destinations.a.url = 'https://a.example/hunter2?key=hunter2'";
    let config = format!("{:?}", load(file, &[("FOREBAY_ADMIN_TOKNE", "hunter2")]).unwrap());
    assert!(!config.contains("hunter2"), "{config}");
}

#[test]
fn invalid_values_report_source_and_expected_type() {
    assert_rejected(
        "tenants = 'default'\n[inbound]\nworkers_per_pack = -1\nstage_timing = 1\n[log]\nformat = 'xml'\n[intake]\nlisten \
         = 'localhost'\n[admin]\ntoken = 12345\n",
        &[("FOREBAY_FLOW_DEADLINE_MS", "10s"), ("FOREBAY_STORE_SHARDS", "-1")],
        expect![[r#"
            invalid configuration:
              forebay.toml line 1: `tenants` must be an array of strings
              forebay.toml line 3: `inbound.workers_per_pack` must be an integer from 0 to 1024
              forebay.toml line 4: `inbound.stage_timing` must be true or false
              forebay.toml line 6: `log.format` must be one of text, json
              forebay.toml line 8: `intake.listen` must be an IP address and port, such as 127.0.0.1:8080 or [::1]:8080
              forebay.toml line 10: `admin.token` must be a non-empty string
              environment variable FOREBAY_FLOW_DEADLINE_MS: `flow.deadline_ms` must be an integer from 10 to 600000
              environment variable FOREBAY_STORE_SHARDS: `store.shards` must be an integer from 1 to 64"#]],
    );
}

#[test]
fn toml_syntax_error_reports_line() {
    assert_rejected(
        "[inbound]\nworkers_per_pack = = 4\n",
        &[],
        expect![[r#"
        invalid configuration:
          forebay.toml line 2: extra `=`, expected nothing"#]],
    );
}

#[test]
fn checks_cross_key_constraints() {
    assert_rejected(
        "tenants = ['a', 'A', 'a']\n[intake]\nlisten = '127.0.0.1:9'\nbody_max_mib = 33\n[memory]\nbuffers_mib = \
         128\n[admin]\nlisten = '127.0.0.1:9'\n[inbound]\nretry_initial_ms = 2\nretry_max_ms = 1\n\
         [publish]\nallow_networks = ['10.0.0.0/8', '10.0.0.1', '10.0.0.0/33', '::1/128']\n",
        &[],
        expect![[r#"
            invalid configuration:
              forebay.toml line 1: `tenants` is invalid: entry 2 is not a valid tenant name: use 1-62 characters (a-z, 0-9, `-`, `_`) starting with a letter or digit
              forebay.toml line 1: `tenants` contains entry 1 twice
              forebay.toml line 4: `intake.body_max_mib` must not exceed a quarter of `memory.buffers_mib`
              forebay.toml line 8: `admin.listen` must differ from `intake.listen`
              forebay.toml line 10: `inbound.retry_initial_ms` must not exceed `inbound.retry_max_ms`
              forebay.toml line 13: `publish.allow_networks` contains entry 2, which is not a CIDR network such as 10.20.0.0/16 or fd00::/8
              forebay.toml line 13: `publish.allow_networks` contains entry 3, which is not a CIDR network such as 10.20.0.0/16 or fd00::/8"#]],
    );
}

#[test]
fn retention_must_cover_deduplication_window() {
    assert_rejected(
        "[retention]\nevents_days = 6\nmessages_days = 0\nfailed_days = 3\n",
        &[],
        expect![[r#"
            invalid configuration:
              forebay.toml line 2: `retention.events_days` must be an integer from 7 to 36525
              forebay.toml line 3: `retention.messages_days` must be an integer from 1 to 36525
              forebay.toml line 4: `retention.failed_days` must be 0 (keep forever) or at least 7, so that resent webhooks are still deduplicated"#]],
    );
    let retention = load("[retention]\nevents_days = 7\nmessages_days = 1\nfailed_days = 7\n", &[]).unwrap().retention;
    assert_eq!((retention.events_days, retention.messages_days, retention.failed_days), (7, 1, 7));
    assert_eq!(load("", &[]).unwrap().retention, RetentionConfig::default());
}

#[test]
fn rejects_invalid_destinations() {
    assert_rejected(
        "[destinations.none]\n[destinations.ftp]\nurl = 'ftp://a/'\n[destinations.path]\nurl = '/hooks'\n\
         [destinations.user]\nurl = 'https://me:hunter2@a/'\n[destinations.fragment]\nurl = 'https://a/#b'\n\
         [destinations.Big]\nurl = 'https://a/'\n[destinations.secret]\nurl = 'https://a/'\nsecret = \
         'whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw'\n[destinations.retry]\nurl = 'https://a/'\nretry_initial_ms = \
         5\nretry_max_ms = 4\n",
        &[],
        expect![[r#"
            invalid configuration:
              forebay.toml line 1: `destinations.none.url` is missing: add e.g. `url = "https://crm.example/hooks"`
              forebay.toml line 3: `destinations.ftp.url` must begin with http:// or https://
              forebay.toml line 5: `destinations.path.url` must begin with http:// or https://
              forebay.toml line 7: `destinations.user.url` must not contain a user or a password: sign with `secret` instead
              forebay.toml line 9: `destinations.fragment.url` must not contain a fragment
              forebay.toml line 10: `destinations.Big` is invalid: `Big` is not a valid destination name: use 1-63 characters (a-z, 0-9, `-`, `_`) starting with a letter or digit
              forebay.toml line 14: `destinations.secret.secret` must be the name of a secret (1 to 63 characters from a-z, 0-9, `-`, `_`), not its value
              forebay.toml line 17: `destinations.retry.retry_initial_ms` must not exceed `retry_max_ms`"#]],
    );
}

#[test]
fn permanent_statuses_accepts_only_failures() {
    let load_statuses = |statuses: &str| {
        load(&format!("[destinations.crm]\nurl = 'http://a/'\npermanent_statuses = {statuses}\n"), &[])
    };
    let config = load_statuses("['401', '404', '302']").unwrap();
    assert_eq!(
        config.destinations.get(&"crm".parse().unwrap()).unwrap().http().unwrap().permanent_statuses,
        [401, 404, 302]
    );
    for invalid in ["200", "600", "soon", "-1"] {
        let error = load_statuses(&format!("['404', '{invalid}']")).unwrap_err().to_string();
        assert!(error.contains("`destinations.crm.permanent_statuses` contains entry 2"), "{error}");
    }
}

#[test]
fn destination_limits_cannot_exceed_half_of_host_limits() {
    let file = "[publish]\nin_flight_max = 60\n[destinations.greedy]\nurl = 'http://a/'\n\
                in_flight_messages = 31\n[destinations.default]\nurl = 'http://a/'\n[destinations.half]\nurl = 'http://a/'\n\
                in_flight_messages = 30\n";
    assert_rejected(
        file,
        &[],
        expect![[r#"
            invalid configuration:
              forebay.toml line 5: `destinations.greedy.in_flight_messages` is 31, but must not exceed half of `publish.in_flight_max`: lower it to 30, or raise that limit to at least 62"#]],
    );
    assert!(load(file, &[("FOREBAY_PUBLISH_IN_FLIGHT_MAX", "61")]).is_err());
    assert_eq!(load(file, &[("FOREBAY_PUBLISH_IN_FLIGHT_MAX", "62")]).unwrap().destinations.len(), 3);
    let file = "[memory]\nbuffers_mib = 128\n[destinations.greedy]\nurl = 'http://a/'\nin_flight_mib = 17\n\
                [destinations.half]\nurl = 'http://a/'\nin_flight_mib = 16\n";
    assert_rejected(
        file,
        &[],
        expect![[r#"
            invalid configuration:
              forebay.toml line 5: `destinations.greedy.in_flight_mib` is 17, but must not exceed an eighth of `memory.buffers_mib`: lower it to 16, or raise that limit"#]],
    );
}

#[test]
fn non_loopback_admin_listener_requires_token() {
    let public = "[admin]\nlisten = '0.0.0.0:8081'\n";
    assert_rejected(
        public,
        &[],
        expect![[r#"
        invalid configuration:
          forebay.toml line 2: `admin.listen` is not a loopback address: set `admin.token` or `admin.token_file`, or listen on 127.0.0.1"#]],
    );
    assert_rejected(
        public,
        &[("FOREBAY_ADMIN_TOKEN", "short")],
        expect![[r#"
        invalid configuration:
          environment variable FOREBAY_ADMIN_TOKEN: `admin.token` must be at least 16 visible ASCII characters"#]],
    );
    let both = "[admin]\ntoken = 'a-token-of-20-letters'\ntoken_file = '/run/token'\n";
    assert_rejected(
        both,
        &[],
        expect![[r#"
        invalid configuration:
          forebay.toml line 3: `admin.token_file` must not be set together with `admin.token`"#]],
    );
    let config = load(public, &[("FOREBAY_ADMIN_TOKEN", "a-token-of-20-letters")]).unwrap();
    assert!(config.admin.has_token());
    let config = load("admin.token_file = '/run/token'", &[("FOREBAY_ADMIN_TOKEN", "the-token-of-a-client")]).unwrap();
    assert!(config.admin.token_file.is_some());
}

#[test]
fn bucket_must_be_complete() {
    assert_rejected(
        "[objects]\nlocation = '/mnt/checkpoints'\naccess_key_id = 'key-id'\n",
        &[],
        expect![[r#"
            invalid configuration:
              forebay.toml line 3: `objects.access_key_id` requires an `s3://` URL as `objects.location`"#]],
    );
    assert_rejected(
        "[objects]\nlocation = 's3://?endpoint=s3.example.com'\n",
        &[("FOREBAY_OBJECTS_ACCESS_KEY_ID", "key-id")],
        expect![[r#"
            invalid configuration:
              forebay.toml line 1: `objects.secret_access_key` is required for a bucket
              forebay.toml line 2: `objects.location` must name a bucket, as in `s3://BUCKET`
              forebay.toml line 2: `objects.location` has an `endpoint` that must begin with http:// or https:// (example: https://s3.example.com:9000)"#]],
    );
    let keys = [("FOREBAY_OBJECTS_ACCESS_KEY_ID", "key-id"), ("FOREBAY_OBJECTS_SECRET_ACCESS_KEY", "letters")];
    let config = load("[objects]\nlocation = 's3://backups/a/b'\n", &keys).unwrap();
    let Some(forebay_publisher::objects::ObjectLocation::S3(bucket)) = &config.objects.location else {
        panic!("expected a bucket")
    };
    assert_eq!([&bucket.bucket, &bucket.prefix, &bucket.region], ["backups", "a/b", "us-east-1"]);
    let file = "objects.location = 's3://backups/a?region=eu&endpoint=http://s3:9000'\npublish.ca_file = 'ca.pem'";
    let Some(forebay_publisher::objects::ObjectLocation::S3(bucket)) = load(file, &keys).unwrap().objects.location
    else {
        panic!("expected a bucket")
    };
    assert_eq!([bucket.prefix, bucket.region, bucket.endpoint.unwrap()], ["a", "eu", "http://s3:9000"]);
    assert_eq!(bucket.ca_file.unwrap(), Path::new("ca.pem"));
    for query in ["regoin=eu", "region=", "region=eu?endpoint=http://s3", "endpoint=http://s3?region=eu"] {
        assert!(load(&format!("objects.location = 's3://backups?{query}'"), &keys).is_err(), "{query}");
    }
}

#[test]
fn bucket_has_either_a_key_or_a_role() {
    use forebay_publisher::objects::{ObjectLocation, S3Credentials, S3Location};

    let file = "objects.location = 's3://backups?credentials=role&virtual_hosted=true'";
    assert!(matches!(
        load(file, &[]).unwrap().objects.location,
        Some(ObjectLocation::S3(S3Location { credentials: S3Credentials::Role, is_virtual_hosted: true, .. }))
    ));
    let error = load(file, &[("FOREBAY_OBJECTS_ACCESS_KEY_ID", "key-id")]).unwrap_err().to_string();
    assert!(error.contains("cannot be combined with `credentials=role`"), "{error}");
    for query in ["credentials=roles", "credentials=role&virtual_hosted=yes"] {
        let error = load(&format!("objects.location = 's3://backups?{query}'"), &[]).unwrap_err().to_string();
        assert!(error.contains("takes only the parameters"), "{error}");
    }
}

#[test]
fn mistyped_bucket_url_is_not_a_directory() {
    let keys = [("FOREBAY_OBJECTS_ACCESS_KEY_ID", "key-id"), ("FOREBAY_OBJECTS_SECRET_ACCESS_KEY", "letters")];
    let error = |location: &str, variables: &[(&str, &str)]| {
        load(&format!("[objects]\nlocation = '{location}'\n"), variables).expect_err(location).to_string()
    };
    for location in ["gs://backups", "S3://backups", "s3:/backups", "s3:backups", "file:///mnt/backups"] {
        assert!(error(location, &[]).contains("must be a directory or an `s3://` URL"), "{location}");
    }
    for location in ["s3://key-id:letters@backups/a", "s3://backups&region=eu", "s3://my backups"] {
        let error = error(location, &keys);
        assert!(error.contains("must name a bucket") && !error.contains("letters"), "{error}");
    }
    assert!(error("s3://backups/a&endpoint=http://s3", &keys).contains("must have a `?`"));
    for query in ["region=eu&region=us", "endpoint=http://a&region=eu&endpoint=http://b"] {
        assert!(error(&format!("s3://backups?{query}"), &keys).contains("must not repeat a parameter"), "{query}");
    }
    load("[objects]\nlocation = './backups:daily'\n", &[]).unwrap();
}

#[test]
fn debug_output_redacts_secrets() {
    let config = load("[admin]\ntoken = 'a-token-of-20-letters'\n", &[]).unwrap();
    assert!(!format!("{config:?}").contains("letters"));
    let keys = [("FOREBAY_OBJECTS_ACCESS_KEY_ID", "key-id"), ("FOREBAY_OBJECTS_SECRET_ACCESS_KEY", "letters")];
    let config = load("[objects]\nlocation = 's3://backups'\n", &keys).unwrap();
    assert!(!format!("{config:?}").contains("letters"));
}

#[test]
fn proxy_credentials_are_never_shown() {
    let config = load("", &[("FOREBAY_PROXY_URL", "http://user:letters@proxy:3128")]).unwrap();
    assert!(config.proxy.is_some() && !format!("{config:?}").contains("letters"));
    for url in ["socks5://user:letters@proxy", "http://user:letters", "http://user:letters@proxy/path"] {
        let error = load("", &[("FOREBAY_PROXY_URL", url)]).unwrap_err().to_string();
        assert!(error.contains("must have the form") && !error.contains("letters"), "{error}");
    }
}

#[test]
fn missing_file_error_includes_path() {
    let sources = Sources { file: Some(Path::new("/nowhere/forebay.toml")), ..Sources::default() };
    expect![[r#"
        invalid configuration:
          failed to read /nowhere/forebay.toml: No such file or directory (os error 2)"#]]
    .assert_eq(&Config::load(&sources).unwrap_err().to_string());
}

#[test]
fn every_key_has_a_description_a_valid_default_and_bounds_that_fit() {
    let mut report = Report::default();
    for (section, schema) in properties(&SCHEMA) {
        let entry = schema.get("additionalProperties").filter(|entry| entry.is_object());
        for (name, key) in properties(entry.unwrap_or(schema)) {
            assert!(key["description"].is_string(), "{section}.{name} has no description");
            if let Some(default) = key.get("default") {
                validate(key, name, &mut default.clone(), &mut report);
            }
            if key["type"] == "integer" {
                let table = json!({ name: key["maximum"].as_u64().expect(name) });
                let table = if entry.is_some() { json!({ "a": table }) } else { table };
                report.deserialize::<document::RawConfig>(json!({ section: table }));
            }
        }
    }
    assert_eq!(report.into_messages(), Vec::<String>::new());
}

#[test]
fn variable_for_a_malformed_section_does_not_panic() {
    assert_rejected(
        "flow = 1\n",
        &[("FOREBAY_FLOW_DEADLINE_MS", "100")],
        expect![[r#"
        invalid configuration:
          forebay.toml line 1: `flow` must be a table"#]],
    );
}

#[test]
fn mistake_in_a_response_rule_causes_no_further_error() {
    for (rule, key) in [
        ("statuses = [200], means = 'throtled'", "means"),
        ("statuses = [99], means = 'refused'", "statuses[0]"),
        ("means = 'refused'", "statuses"),
        ("statuses = [200], pointer = 5, equals = ['a'], means = 'refused'", "pointer"),
    ] {
        let file = format!("[destinations.api]\nurl = 'https://a.example'\nresponse_rules = [{{ {rule} }}]");
        let problems = load(&file, &[]).unwrap_err().problems;
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert!(problems[0].contains(&format!("`destinations.api.response_rules[0].{key}`")), "{problems:?}");
    }
}

#[test]
fn schema_is_up_to_date() {
    expect_file!["../../../docs/reference/forebay.schema.json"].assert_eq(&format!("{:#}\n", *SCHEMA));
}

#[test]
fn reference_is_up_to_date() {
    expect_file!["../../../docs/reference/configuration.md"].assert_eq(&reference());
}

#[test]
fn validates_public_url() {
    let load_url = |url: &str| load(&format!("[intake]\npublic_url = '{url}'\n"), &[]);
    for (url, reason) in
        [("a.example", "must begin with http://"), ("https://a.example/?x=1", "must not contain a query")]
    {
        let error = load_url(url).unwrap_err().to_string();
        assert!(error.contains(&format!("line 2: `intake.public_url` {reason}")), "{error}");
    }
    assert_eq!(load_url("https://a.example/").unwrap().intake.public_url.as_deref(), Some("https://a.example"));
}

#[test]
fn validates_shard_weights() {
    let load_weights =
        |weights: &str| load(&format!("[store]\nshards = 2\n[timeline]\nshard_weights = {weights}\n"), &[]);
    assert_eq!(load_weights("['1=4']").unwrap().shard_weights, [(1, 4)].into());
    for invalid in ["['2=4']", "['0=0']", "['0=2', '0=3']", "['first=2']"] {
        assert!(load_weights(invalid).is_err(), "{invalid}");
    }
}

/// The lower of the two deadlines applies.
#[test]
fn host_and_manifest_give_a_flow_ten_seconds_by_default() {
    let of_manifest = forebay_core::model::pack::GuestLimits::DEFAULT.deadline;
    assert_eq!([load("", &[]).unwrap().flow.deadline, of_manifest], [Duration::from_secs(10); 2]);
}

/// With default settings, another host takes over the WorkItems, shards and interrupted attempts of a killed, frozen or
/// partitioned host within 10 s, whatever the flow's deadline.
#[test]
fn default_leases_leave_time_to_take_over_within_ten_seconds() {
    let variables = [("FOREBAY_DATABASE_URL", "postgres://db/forebay"), ("FOREBAY_FLOW_DEADLINE_MS", "600000")];
    let shared = load("", &variables).unwrap();
    assert_eq!([shared.shard_lease(), shared.run_lease()], [Duration::from_secs(6); 2]);
    let timeouts = forebay_store::TransactionTimeouts::for_lease(shared.shard_lease());
    assert_eq!((timeouts.attempt.as_millis(), timeouts.total.as_millis()), (3_000, 4_500));
    assert_eq!(load("", &[]).unwrap().run_lease(), Duration::from_secs(30));
}

#[test]
fn derives_connections() {
    for (connections, expected) in [("11", (1, 1)), ("16", (2, 4)), ("72", (16, 32))] {
        let store = load("", &[("FOREBAY_STORE_CONNECTIONS_MAX", connections)]).unwrap().store;
        assert_eq!((store.writers(), store.read_connections()), expected);
    }
}

#[test]
fn timer_destinations_cannot_be_configured() {
    let error = load("[destinations.'timer:github']\nurl = 'http://a/'\n", &[]).unwrap_err().to_string();
    assert!(error.contains("destinations.timer:github"), "{error}");
}

#[test]
fn forward_errors_name_the_keys_of_the_table() {
    assert_rejected(
        "[forward.a]\nverify = 'github'\nto = ['x', 'x']\n[forward.b]\nverify = 'dropbox'\nto = ['x']\ntypes = ['a']\n\
         [forward.c]\nverify = 'plain'\nto = ['x']\norder_by = 'id'\n[forward.D]\nverify = 'plain'\nto = ['x']\n",
        &[],
        expect![[r#"
            invalid configuration:
              forebay.toml line 3: `forward.a.to` contains entry 1 twice
              forebay.toml line 7: `forward.b.types` cannot match, because events of `b` have no type: remove `types`
              forebay.toml line 11: `forward.c.order_by` must be a JSON pointer such as `/data/id`, with `~0` for `~` and `~1` for `/` in a name
              forebay.toml line 12: `forward.D` is invalid: `forward-D` is not a valid pack name: use 1-63 characters (a-z, 0-9, `-`, `_`) starting with a letter or digit"#]],
    );
}

#[test]
fn forward_without_a_preset_names_its_dedup_key() {
    let table = |key: &str| format!("[forward.a]\nverify = 'plain'\nto = ['x']\n{key}");
    let error = load(&table(""), &[]).unwrap_err().to_string();
    assert!(error.contains("`forward.a.dedup_key` is missing"), "{error}");
    for (key, has_key) in
        [("'none'", false), ("'body'", true), ("{ header = 'x-id' }", true), ("{ pointer = '/id' }", true)]
    {
        let config = load(&table(&format!("dedup_key = {key}")), &[]).unwrap();
        assert_eq!(config.forwards[0].manifest.routes[0].dedup_key.is_some(), has_key, "{key}");
    }
}

/// A forward is a pack, so it supports replays, previews and rollouts.
#[test]
fn forward_is_the_pack_that_its_stored_manifest_describes() {
    let table = "[forward.a]\nverify = 'github'\nto = ['x']\ntypes = ['push']\norder_by = \"/it's\\\"\"";
    let pack = load(table, &[]).unwrap().forwards.remove(0);
    let stored = PackFile::parse(&PackFile::encode(&pack.manifest_text, &[]).unwrap()).unwrap();
    assert_eq!((stored.manifest, stored.digest), (pack.manifest, pack.digest));
}

#[test]
fn api_destinations_follow_file_rules() {
    let parse = |name: &str, document: serde_json::Value| {
        let name = name.parse().map_err(|error| format!("{error}"))?;
        parse_destination(&name, &document.to_string(), InFlightMax { messages: 200, bytes: 64 << 20 })
            .map_err(|problems| problems.join("\n"))
    };
    let file = "[publish]\nin_flight_max = 200\n[destinations.crm]\nurl = 'https://crm.example/hooks?a=b'\nsecret = 'crm'\n\
                ordering = 'hashed'\nordering_domains = 4\nweight = 3\npermanent_statuses = ['404']\nattempts_max = 2\n";
    let document = serde_json::json!({
        "url": "https://crm.example/hooks?a=b", "secret": "crm", "ordering": "hashed", "ordering_domains": 4, "weight": 3,
        "permanent_statuses": ["404"], "attempts_max": 2,
    });
    let config = load(file, &[]).unwrap();
    assert_eq!(parse("crm", document).unwrap(), *config.destinations.get(&"crm".parse().unwrap()).unwrap());
    let invalid = serde_json::json!({
        "url": "https://me:hunter2@a/", "secret": "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", "weight": 0, "deadline": 5,
        "permanent_statuses": [404], "uncertain": "maybe", "in_flight_messages": 101, "attempts_max": 1.5, "ordering": null,
        "a.b": {"c": [[]]}, "retry_initial_ms": 18_446_744_073_709_551_615_u64,
    });
    expect![[r#"
        `destinations.crm.a.b` is not a known key; expected one of allow_shared_credential, attempts_max, connections, credential, deadline_ms, direct_calls, headers, http2, idempotency_header, idempotency_key_hours, idempotent, in_flight_initial, in_flight_messages, in_flight_mib, list_brackets, ordering, ordering_domains, pack_retries, partitions, permanent_statuses, preset, rate_limit, receipt_days, redirect_hosts, response_rules, retry_initial_ms, retry_max_ms, secret, subscribe, total_rate_limit, trusted_packs, uncertain, url, weight
        `destinations.crm.attempts_max` must be an integer from 1 to 1000000000
        `destinations.crm.deadline` is not a known key; did you mean `destinations.crm.deadline_ms`?
        `destinations.crm.ordering` must be one of none, exact, hashed
        `destinations.crm.permanent_statuses[0]` must be a string
        `destinations.crm.retry_initial_ms` must be an integer from 1 to 86400000
        `destinations.crm.uncertain` must be one of retry, hold, end
        `destinations.crm.weight` must be an integer from 1 to 1000
        `destinations.crm.url` must not contain a user or a password: sign with `secret` instead
        `destinations.crm.secret` must be the name of a secret (1 to 63 characters from a-z, 0-9, `-`, `_`), not its value
        `destinations.crm.in_flight_messages` is 101, but must not exceed half of `publish.in_flight_max`: lower it to 100, or raise that limit to at least 202"#]].assert_eq(&parse("crm", invalid).unwrap_err());
    for name in ["", "a.b.c", "Big", "timer:github", "a/b", &"x".repeat(64)] {
        let problem = parse(name, serde_json::json!({"url": "https://a/"})).unwrap_err();
        assert!(problem.contains("is not a valid destination name"), "{name}: {problem}");
    }
    assert!(parse("crm", serde_json::json!({})).unwrap_err().contains("`destinations.crm.url` is missing"));
}
