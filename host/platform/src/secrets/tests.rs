//! Tests of reading tenants' own and shared secrets from a directory, and of noticing changes to its files.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::sync::Arc;

use forebay_core::model::time::Timestamp;
use tempfile::TempDir;

use super::*;
use crate::env::{ManualClock, SeededEntropy};

struct Fixture {
    directory: TempDir,
    clock: Arc<ManualClock>,
    secrets: Secrets,
}

impl Fixture {
    fn new() -> Self {
        let directory = TempDir::new().unwrap();
        let clock = Arc::new(ManualClock::at(Timestamp::from_millis(0)));
        let env = Env::new(clock.clone(), Arc::new(SeededEntropy::new(1)));
        let secrets = Secrets::open(directory.path(), env).unwrap();
        Self { directory, clock, secrets }
    }

    fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        let path = self.directory.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    fn get(&self, tenant: &str, name: &str) -> Result<Vec<Vec<u8>>, SecretError> {
        let secrets = self.secrets.get(&tenant.parse().unwrap(), &name.parse().unwrap())?;
        Ok(secrets.iter().map(|secret| secret.expose().to_vec()).collect())
    }

    fn reason(&self, tenant: &str, name: &str) -> String {
        self.get(tenant, name).unwrap_err().to_string()
    }
}

#[test]
fn tenant_secret_overrides_shared_secret() {
    let fixture = Fixture::new();
    fixture.write("github", "shared\n");
    fixture.write("acme/github", "own\n");
    assert_eq!(fixture.get("acme", "github").unwrap(), [b"own".to_vec()]);
    assert_eq!(fixture.get("other", "github").unwrap(), [b"shared".to_vec()]);
}

/// The routes of a tenant created at runtime use a shared secret only if an operator has marked it for that.
#[test]
fn route_of_a_runtime_tenant_uses_a_shared_file_only_if_it_is_marked() {
    let fixture = Fixture::new();
    let secrets = fixture.secrets.clone().with_stored(
        Arc::new(|tenant: &TenantName, _: &SecretName| {
            let values: Arc<[Secret]> = Arc::new([Secret::new(b"chosen".as_slice())]);
            (tenant.as_str() == "chooser").then_some(Ok(StoredSecret { values, is_tenant_defined: true }))
        }),
        TenantDirectory::new(["configured".parse().unwrap()]),
    );
    let name: SecretName = "github".parse().unwrap();
    let get = |tenant: &str| {
        let values = secrets.get_for_route(&tenant.parse().unwrap(), &name)?;
        Ok::<_, SecretError>(String::from_utf8(values[0].expose().to_vec()).unwrap())
    };
    fixture.write("github", "shared");
    fixture.write("filed/github", "own");
    assert_eq!([get("configured").unwrap(), get("filed").unwrap()], ["shared", "own"]);
    // A tenant cannot replace the operator's secret, even if that does not apply to it.
    for tenant in ["acme", "chooser"] {
        assert!(matches!(get(tenant), Err(SecretError::NotShared { .. })), "{tenant}");
    }
    assert!(secrets.get(&"acme".parse().unwrap(), &name).is_ok(), "a shared destination still signs with it");

    fixture.write("github.shared", "");
    fixture.clock.advance(RECHECK_AFTER);
    assert_eq!([get("acme").unwrap(), get("filed").unwrap()], ["shared", "own"]);
}

#[test]
fn parses_one_secret_per_line() {
    let fixture = Fixture::new();
    fixture.write("github", b"new\r\n\n old with spaces \n\xff\xfe\n\r\n");
    let expected: [&[u8]; 3] = [b"new", b" old with spaces ", b"\xff\xfe"];
    assert_eq!(fixture.get("acme", "github").unwrap(), expected);
}

#[test]
fn secret_file_is_read_however_an_editor_has_saved_it() {
    let text = "\u{feff}new\r\nöld\r\n";
    let files = [
        Vec::from(text),
        Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)),
        Vec::from_iter(text.encode_utf16().flat_map(u16::to_be_bytes)),
        Vec::from("new\röld\r"),
        // Two files that have been concatenated.
        Vec::from("\u{feff}new\n\u{feff}öld\n"),
    ];
    for file in files {
        let fixture = Fixture::new();
        fixture.write("github", &file);
        assert_eq!(fixture.get("acme", "github").unwrap(), [Vec::from("new"), Vec::from("öld")], "{file:?}");
    }
}

#[test]
fn binary_secret_stays_whole_even_if_it_begins_like_a_byte_order_mark() {
    let files: [&[u8]; 4] = [b"\xff\xfe\x81\x92\xa3\xb4", b"\xfe\xff\x81", b"\xef\xbb\xbf\x81\r\x92", b"a\0\rb"];
    for file in files {
        let fixture = Fixture::new();
        fixture.write("github", file);
        assert_eq!(fixture.get("acme", "github").unwrap(), [file.to_vec()]);
    }
}

#[test]
fn encryption_key_keeps_the_byte_order_mark_from_which_it_was_derived() {
    let fixture = Fixture::new();
    fixture.write(ENCRYPTION_KEY_FILE, "\u{feff}key\r\n");
    assert_eq!(fixture.secrets.encryption_keys().unwrap().unwrap()[0].expose(), "\u{feff}key".as_bytes());
}

#[test]
fn shared_secret_may_be_named_like_tenant() {
    let fixture = Fixture::new();
    fixture.write("acme", "shared");
    assert_eq!(fixture.get("acme", "acme").unwrap(), [b"shared".to_vec()]);
    assert!(matches!(fixture.get("acme", "github"), Err(SecretError::Missing { .. })));
}

#[test]
fn changes_are_visible_after_cache_expiry() {
    let fixture = Fixture::new();
    fixture.write("github", "old");
    assert_eq!(fixture.get("acme", "github").unwrap(), [b"old".to_vec()]);
    fixture.write("github", "new\nold");
    assert_eq!(fixture.get("acme", "github").unwrap(), [b"old".to_vec()]);
    fixture.clock.advance(RECHECK_AFTER);
    assert_eq!(fixture.get("acme", "github").unwrap(), [b"new".to_vec(), b"old".to_vec()]);
}

#[test]
fn deleting_file_revokes_and_recreating_restores() {
    let fixture = Fixture::new();
    fixture.write("github", "one");
    fixture.get("acme", "github").unwrap();
    fs::remove_file(fixture.directory.path().join("github")).unwrap();
    fixture.clock.advance(RECHECK_AFTER);
    assert!(matches!(fixture.get("acme", "github"), Err(SecretError::Missing { .. })));
    fixture.write("github", "two");
    fixture.clock.advance(RECHECK_AFTER);
    assert_eq!(fixture.get("acme", "github").unwrap(), [b"two".to_vec()]);
}

#[test]
fn invalid_files_report_name_and_reason() {
    let fixture = Fixture::new();
    fixture.write("empty", "\n\r\n\n");
    fixture.write("large", vec![b'x'; 64 * 1024 + 1]);
    fixture.write("many", "x\n".repeat(SECRETS_PER_FILE_MAX + 1));
    fs::create_dir(fixture.directory.path().join("dir")).unwrap();
    for (name, expected) in [
        ("empty", "secret `empty`: is empty; write one secret per line, newest first"),
        ("large", "secret `large`: is larger than 65536 bytes"),
        ("many", "secret `many`: contains 9 secrets; the maximum is 8"),
        ("dir", "secret `dir`: is not a regular file"),
        (
            "absent",
            "missing secret `absent` for tenant `acme`: run `forebay secret set absent --tenant acme`, or write it to \
             acme/absent or absent in the secrets directory",
        ),
    ] {
        assert_eq!(fixture.reason("acme", name), expected);
    }
}

#[test]
fn symlink_cannot_escape_directory() {
    let fixture = Fixture::new();
    let outside = TempDir::new().unwrap();
    fs::write(outside.path().join("passwords"), "outside").unwrap();
    symlink(outside.path().join("passwords"), fixture.directory.path().join("github")).unwrap();
    let reason = fixture.reason("acme", "github");
    assert!(reason.starts_with("secret `github`: cannot be read"), "{reason}");
}

#[test]
fn symlink_within_directory_is_followed() {
    let fixture = Fixture::new();
    fixture.write("versions/2/github", "linked");
    symlink("versions/2/github", fixture.directory.path().join("github")).unwrap();
    assert_eq!(fixture.get("acme", "github").unwrap(), [b"linked".to_vec()]);
}

#[test]
fn missing_directory_error_includes_path() {
    let directory = TempDir::new().unwrap();
    let absent = directory.path().join("absent");
    let Err(error) = Secrets::open(&absent, Env::system()) else { panic!("opened a missing directory") };
    let text = error.to_string();
    assert!(text.contains(absent.to_str().unwrap()) && text.contains("cannot be opened"), "{text}");
}

#[test]
fn debug_output_is_redacted() {
    assert_eq!(format!("{:?}", Secret::new(*b"hunter2")), "Secret(..)");
}

#[test]
fn key_that_cannot_be_written_leaves_no_file() {
    const IS_LIMITED: &str = "IS_FILE_SIZE_LIMITED";
    if std::env::var_os(IS_LIMITED).is_some() {
        let fixture = Fixture::new();
        let error = fixture.secrets.create_encryption_key("key").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
        assert_eq!(fs::read_dir(fixture.directory.path()).unwrap().count(), 0);
    } else {
        // The limit stands in for a full disk. It applies to a whole process, so the test runs again in a new one.
        let output = Command::new("sh")
            .args(["-c", r#"trap '' XFSZ; ulimit -f 0; exec "$0" key_that_cannot_be_written_leaves_no_file"#])
            .arg(std::env::current_exe().unwrap())
            .env(IS_LIMITED, "1")
            .output()
            .unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains("1 passed"), "{report}");
    }
}

#[test]
fn key_is_never_replaced() {
    let fixture = Fixture::new();
    fixture.secrets.create_encryption_key("first").unwrap();
    let error = fixture.secrets.create_encryption_key("second").unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
    assert_eq!(fixture.secrets.encryption_keys().unwrap().unwrap()[0].expose(), b"first");
    assert_eq!(fs::read_dir(fixture.directory.path()).unwrap().count(), 1);
}

#[test]
fn missing_secret_of_notifications_asks_for_a_file() {
    let notifier = "acme".parse::<TenantName>().unwrap().notifier();
    let error = Fixture::new().secrets.get(&notifier, &"notices".parse().unwrap()).unwrap_err();
    assert_eq!(error.to_string(), "missing secret `notices`: write it to notices in the secrets directory");
}
