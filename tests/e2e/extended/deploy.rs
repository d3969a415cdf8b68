//! The files in `host/deploy`: their own tools accept them, and a host starts as they describe.
//!
//! No container runtime or service manager is involved. Each test reads the command line, variables and files from the
//! artifact, and moves its paths and ports into a [`Sandbox`]. `make test-deploy` uses systemd and Docker themselves.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use forebay_testkit::database::Backend;
use forebay_testkit::github;
use forebay_testkit::process::free_address;
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::support::programs::{deployment_tool, run};
use crate::support::{paths, tls, wait};

/// Value of every token, key and webhook secret.
const SECRET: &str = "0123456789abcdef0123456789abcdef";

fn artifact(name: &str) -> PathBuf {
    paths::root().join("host/deploy").join(name)
}

/// Returns the remainder of each line that starts with `prefix`.
fn directives<'a>(text: &'a str, prefix: &str) -> Vec<&'a str> {
    text.lines().filter_map(|line| line.strip_prefix(prefix)).collect()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("expected a string, found {value}"))
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().unwrap_or_else(|| panic!("expected an array, found {value}")).iter()
}

fn named<'a>(array: &'a Value, name: &Value) -> &'a Value {
    items(array).find(|item| item["name"] == *name).unwrap_or_else(|| panic!("no {name} in {array}"))
}

/// Returns the files of a `kubernetes.io/tls` Secret for `localhost`.
fn certificate() -> BTreeMap<String, String> {
    let read = |name| fs::read_to_string(tls::ca_file().with_file_name(name)).unwrap();
    BTreeMap::from([("tls.crt".to_owned(), read("localhost.pem")), ("tls.key".to_owned(), read("localhost.key"))])
}

/// Stands in for the machine or container of one host.
struct Sandbox {
    host: Option<Child>,
    root: TempDir,
    replacements: Vec<(&'static str, String)>,
    env: BTreeMap<String, String>,
}

impl Sandbox {
    fn new() -> anyhow::Result<Self> {
        let root = tempfile::tempdir()?;
        let mut replacements = vec![("/usr/local/bin/forebay", paths::binary().display().to_string())];
        for path in ["/etc/forebay", "/var/lib/forebay", "/run/secrets"] {
            replacements.push((path, format!("{}{path}", root.path().display())));
        }
        for port in [":8080", ":8081"] {
            replacements.push((port, format!(":{}", free_address()?.port())));
        }
        // The files' placeholders for other servers must not be looked up.
        for server in ["app.invalid", "collector.invalid:4318", "s3.invalid"] {
            replacements.push((server, "localhost:9".to_owned()));
        }
        Ok(Self { host: None, root, replacements, env: BTreeMap::new() })
    }

    /// Creates a sandbox with the variables of the image.
    fn container() -> anyhow::Result<Self> {
        let mut sandbox = Self::new()?;
        for pair in directives(&fs::read_to_string(artifact("Containerfile"))?, "ENV ") {
            let (name, value) = pair.split_once('=').context("expected ENV NAME=VALUE")?;
            sandbox.set(name, value);
        }
        Ok(sandbox)
    }

    fn relocate(&self, text: &str) -> String {
        self.replacements.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from, to))
    }

    fn set(&mut self, name: &str, value: &str) {
        self.env.insert(name.to_owned(), self.relocate(value));
    }

    fn write(&self, path: &str, contents: &str) -> anyhow::Result<PathBuf> {
        let path = self.root.path().join(path.trim_start_matches('/'));
        fs::create_dir_all(path.parent().context("path has no parent")?)?;
        fs::write(&path, self.relocate(contents))?;
        Ok(path)
    }

    /// Starts the host and waits until it is ready. `admin` is the URL of its admin listener.
    async fn start(&mut self, arguments: impl Iterator<Item = &str>, admin: &str) -> anyhow::Result<()> {
        let log = self.write("log", "")?;
        let mut command = Command::new(paths::binary());
        command.env_clear().envs(std::env::vars().filter(|(name, _)| !name.starts_with("FOREBAY_"))).envs(&self.env);
        command.args(arguments.map(|argument| self.relocate(argument))).current_dir(self.root.path());
        let mut host = command.stderr(fs::File::create(&log)?).kill_on_drop(true).spawn()?;
        let (readyz, stats) = (format!("{admin}/readyz"), format!("{admin}/api/v1/stats"));
        let settled = async || Ok(host.try_wait()?.is_some() || self.status(&[&readyz]).await? == 200);
        wait::until("the host is ready", settled, |settled| *settled).await?;
        let log = fs::read_to_string(log)?;
        ensure!(
            host.try_wait()?.is_none() && !log.contains("FOREBAY_"),
            "the host exited or ignored a variable: {log}"
        );
        self.host = Some(host);
        assert_eq!(self.status(&[&stats]).await?, 401);
        assert_eq!(self.status(&[&stats, "--oauth2-bearer", SECRET]).await?, 200);
        Ok(())
    }

    /// Runs curl and returns the status code.
    async fn status(&self, arguments: &[&str]) -> anyhow::Result<u16> {
        let mut curl = Command::new("curl");
        curl.args(["--noproxy", "*", "--output", "/dev/null", "--write-out", "%{http_code}", "--cacert"]);
        Ok(run(curl.arg(tls::ca_file()).args(arguments.iter().map(|argument| self.relocate(argument))))
            .await?
            .parse()?)
    }

    async fn assert_accepts_webhook_over_tls(&self) -> anyhow::Result<()> {
        let signature = format!("x-hub-signature-256: {}", github::sign(SECRET.as_bytes(), b"{}"));
        let url = "https://localhost:8080/in/default/github";
        assert_eq!(self.status(&[url, "--header", &signature, "--data", "{}"]).await?, 202);
        Ok(())
    }
}

#[tokio::test]
async fn host_starts_with_the_image_defaults() -> anyhow::Result<()> {
    let file = fs::read_to_string(artifact("Containerfile"))?;
    let manifest = fs::read_to_string(paths::root().join("Cargo.toml"))?;
    let rust_version = directives(&manifest, "rust-version = ")[0].trim_matches('"');
    assert!(directives(&file, "FROM rust:")[0].starts_with(rust_version));
    let command: Value = serde_json::from_str(directives(&file, "CMD ")[0])?;
    let mut sandbox = Sandbox::container()?;
    sandbox.set("FOREBAY_ADMIN_TOKEN", SECRET);
    sandbox.start(items(&command).map(text), "http://localhost:8081").await
}

#[tokio::test]
#[ignore = "needs deployment programs"]
async fn host_starts_from_the_unit_with_all_example_settings() -> anyhow::Result<()> {
    let analyze = deployment_tool("systemd-analyze")?;
    let mut sandbox = Sandbox::new()?;
    let unit = fs::read_to_string(artifact("systemd/forebay.service"))?;
    let verified = Command::new(analyze).arg("verify").arg(sandbox.write("forebay.service", &unit)?).output().await?;
    // A misspelled directive is only a warning.
    let has_warnings = String::from_utf8_lossy(&verified.stderr).contains("forebay.service");
    ensure!(verified.status.success() && !has_warnings, "{verified:?}");

    let uncommented = fs::read_to_string(artifact("forebay.toml"))?.replace("\n# ", "\n## ").replace("\n#", "\n");
    sandbox.write("/etc/forebay/forebay.toml", &uncommented)?;
    sandbox.write("/var/lib/forebay/secrets/github", SECRET)?;
    for (name, contents) in certificate() {
        sandbox.write(&format!("/etc/forebay/tls/{name}"), &contents)?;
    }
    sandbox.set("FOREBAY_ADMIN_TOKEN", SECRET);
    sandbox.set("FOREBAY_ADMIN_LISTEN", "127.0.0.1:8081");
    sandbox.start(directives(&unit, "ExecStart=")[0].split(' ').skip(1), "http://localhost:8081").await?;
    sandbox.assert_accepts_webhook_over_tls().await
}

#[tokio::test]
#[ignore = "needs deployment postgres programs"]
async fn host_starts_from_the_compose_file() -> anyhow::Result<()> {
    let compose = deployment_tool("docker-compose")?;
    let database = Backend::Postgres.create_database();
    let mut config = Command::new(compose);
    config.current_dir(artifact("")).args(["--env-file", "/dev/null", "config", "--format", "json"]);
    assert!(run(&mut config).await.is_err(), "passwords must have no defaults");
    // Compose sends its own traces there too.
    config.env("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:9");
    let project = run(config.env("POSTGRES_PASSWORD", "password").env("ADMIN_TOKEN", SECRET)).await?;
    let project: Value = serde_json::from_str(&project)?;
    let service = &project["services"]["forebay"];
    assert!(Path::new(text(&service["build"]["context"])).join(text(&service["build"]["dockerfile"])).is_file());

    let mut sandbox = Sandbox::container()?;
    sandbox.replacements.push(("postgres://forebay:password@postgres:5432/forebay", database));
    let environment = service["environment"].as_object().context("no environment")?;
    for (name, value) in environment.iter().filter(|(_, value)| !value.is_null()) {
        sandbox.set(name, text(value));
    }
    // Copies of the service share this volume.
    let objects = items(&service["volumes"]).find(|volume| volume["source"] == "objects").context("no volume")?;
    assert_eq!(objects["target"], environment["FOREBAY_OBJECTS_LOCATION"]);
    assert!(fs::read_to_string(artifact("Containerfile"))?.contains(text(&objects["target"])), "root would own it");
    for volume in items(&service["volumes"]).filter(|volume| volume["type"] == "bind") {
        sandbox.write(text(&volume["target"]), &fs::read_to_string(text(&volume["source"]))?)?;
    }
    for secret in items(&service["secrets"]) {
        sandbox.write(text(&secret["target"]), SECRET)?;
    }
    sandbox.start(items(&service["command"]).map(text), "http://localhost:8081").await?;
    let health_check: Vec<_> = items(&service["healthcheck"]["test"]).skip(2).map(text).collect();
    assert_eq!(sandbox.status(&health_check).await?, 200);
    Ok(())
}

/// Lints and renders the chart, and starts the host of one pod. `scheme` is that of its admin listener.
async fn start_pod(helm: &Path, values: &str, database: &str, scheme: &str) -> anyhow::Result<Sandbox> {
    const TO_JSON: &str = "import json, sys, yaml; print(json.dumps(list(yaml.safe_load_all(sys.argv[1]))))";
    let chart = artifact("helm");
    run(Command::new(helm).current_dir(&chart).args(["lint", ".", "--strict", "--values", values])).await?;
    let yaml = run(Command::new(helm).current_dir(&chart).args(["template", ".", "--values", values])).await?;
    let objects: Value =
        serde_json::from_str(&run(Command::new("/usr/bin/python3").args(["-c", TO_JSON, &yaml])).await?)?;
    let object = |kind: &str| items(&objects).find(|object| object["kind"] == kind).unwrap();
    let pod = &object("StatefulSet")["spec"]["template"]["spec"];
    let container = &pod["containers"][0];
    assert!(text(&container["image"]).ends_with(env!("CARGO_PKG_VERSION")), "update the chart's appVersion");

    let secret = [("admin.token", SECRET), ("credentials.key", SECRET), ("github", SECRET), ("database.url", database)];
    let secret = secret.into_iter().chain([("objects.access_key_id", "id"), ("objects.secret_access_key", SECRET)]);
    let secret = BTreeMap::from_iter(secret.map(|(key, value)| (key.to_owned(), value.to_owned())));
    let mut sandbox = Sandbox::container()?;
    for variable in items(&container["env"]) {
        let from_secret = || secret[text(&variable["valueFrom"]["secretKeyRef"]["key"])].as_str();
        sandbox.set(text(&variable["name"]), variable["value"].as_str().unwrap_or_else(from_secret));
    }
    for volume in items(&pod["volumes"]).filter(|volume| volume["emptyDir"].is_null()) {
        let files = match volume["secret"]["secretName"].as_str() {
            Some("forebay") => secret.clone(),
            Some(_) => certificate(),
            None => serde_json::from_value(object("ConfigMap")["data"].clone())?,
        };
        let mount = text(&named(&container["volumeMounts"], &volume["name"])["mountPath"]);
        // The kubelet presents each file as a symbolic link.
        for (name, contents) in files {
            sandbox.write(&format!("{mount}/..data/{name}"), &contents)?;
            symlink(format!("..data/{name}"), sandbox.relocate(&format!("{mount}/{name}")))?;
        }
    }
    sandbox.start(items(&container["args"]).map(text), &format!("{scheme}://localhost:8081")).await?;
    let probes = ["startupProbe", "livenessProbe", "readinessProbe"];
    for probe in probes.iter().filter_map(|name| container[name].get("httpGet")) {
        let port = &named(&container["ports"], &probe["port"])["containerPort"];
        let url = format!("{}://localhost:{port}{}", text(&probe["scheme"]), text(&probe["path"]));
        assert_eq!(sandbox.status(&[&url]).await?, 200);
    }
    Ok(sandbox)
}

#[tokio::test]
#[ignore = "needs deployment postgres programs"]
async fn host_starts_from_the_chart() -> anyhow::Result<()> {
    let helm = deployment_tool("helm")?;
    start_pod(&helm, "ci/minimal-values.yaml", "", "http").await?;
    let database = Backend::Postgres.create_database();
    start_pod(&helm, "ci/cluster-values.yaml", &database, "https").await?.assert_accepts_webhook_over_tls().await
}

#[tokio::test]
#[ignore = "needs deployment"]
async fn chart_needs_a_shared_object_store_for_several_hosts() -> anyhow::Result<()> {
    let helm = deployment_tool("helm")?;
    let render = async |values: &str| {
        let values = format!("image.repository=forebay,sharedDatabase=true,{values}");
        run(Command::new(&helm).arg("template").arg(artifact("helm")).args(["--set", &values])).await
    };
    for (values, reason) in [
        ("replicas=2", "needs a shared object store"),
        ("replicas=2,objects=null", "needs a shared object store"),
        ("replicas=2,objects.location=/var/lib/forebay/objects", "must be s3://BUCKET"),
        ("objects.location=s3://bucket,objects.claimName=shared", "set only objects.claimName"),
    ] {
        let error = render(values).await.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
    assert!(!render("replicas=1").await?.contains("FOREBAY_OBJECTS"));
    assert!(render("replicas=2,objects.location=s3://bucket").await?.contains("key: objects.secret_access_key"));
    let with_claim = render("replicas=2,objects.claimName=shared").await?;
    assert!(with_claim.contains(r#"claimName: "shared""#) && with_claim.contains("FOREBAY_OBJECTS_LOCATION"));
    Ok(())
}

#[tokio::test]
#[ignore = "needs deployment"]
async fn chart_rejects_invalid_values() {
    let helm = deployment_tool("helm").unwrap();
    for (value, reason) in
        [("replicas=2", "sharedDatabase"), ("replicaCount=2", "not allowed"), ("replicas=1", "image")]
    {
        let error = run(Command::new(&helm).arg("template").arg(artifact("helm")).args(["--set", value])).await;
        assert!(error.as_ref().is_err_and(|error| error.to_string().contains(reason)), "{error:?}");
    }
}
