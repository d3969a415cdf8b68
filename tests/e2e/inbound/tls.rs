//! TLS on the host's listeners, with certificates from `openssl`, and `curl` and the CLI as clients.

use std::net::SocketAddr;
use std::process::Stdio;

use anyhow::ensure;
use forebay_platform::local_hosts;
use forebay_testkit::deployment::GITHUB_SECRET;
use forebay_testkit::process::HostProcess;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::support::harness::Harness;
use crate::support::{paths, wait};

/// Creates two self-signed certificates, and installs the first.
const CERTIFICATES: &str = "\
    new() { name=$1; shift; openssl req -x509 -nodes -newkey \"$@\" -subj /CN=$name -keyout $name.key -out $name.pem \
        -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE; }; \
    new first ec -pkeyopt ec_paramgen_curve:P-256; new second rsa:2048; \
    ln -s first.pem tls.pem; ln -s first.key tls.key";

/// Prepares a script that runs in the host's directory.
fn shell(harness: &Harness, script: &str) -> Command {
    let (mut command, host) = (Command::new("sh"), &harness.deployment.host);
    command.args(["-ec", script]).current_dir(harness.deployment.path()).kill_on_drop(true);
    command.env("intake", host.intake.to_string()).env("admin", host.admin.to_string());
    command.env("forebay", paths::binary()).env("secret", GITHUB_SECRET).env("no_proxy", "*");
    command.env("token", local_hosts::token(host.admin).unwrap_or_default());
    command
}

async fn run(harness: &Harness, script: &str) -> anyhow::Result<String> {
    let output = shell(harness, script).output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

async fn retry(harness: &Harness, script: &str) -> anyhow::Result<String> {
    wait::until(script, async || run(harness, script).await, |_| true).await
}

async fn start(packs: &[&str]) -> anyhow::Result<(Harness, HostProcess)> {
    let mut harness = Harness::prepare(packs, "").await?;
    run(&harness, CERTIFICATES).await?;
    let [chain, key] = ["tls.pem", "tls.key"].map(|name| harness.deployment.path().join(name));
    let tls = format!("tls_cert_file = {chain:?}\ntls_key_file = {key:?}\n");
    let host = &mut harness.deployment.host;
    let settings = format!("[admin]\n{tls}[intake]\nrequests_max = 4\n{tls}");
    std::fs::write(&host.config, std::fs::read_to_string(&host.config)? + &settings)?;
    // Limits the admin listener to 64 anonymous connections, and intake to its minimum of two per request.
    host.limits = Some("ulimit -n 1024".to_owned());
    let process = host.spawn()?;
    retry(&harness, "curl -fsS --cacert first.pem https://$admin/readyz").await?;
    Ok((harness, process))
}

/// Changed certificate files take effect without a restart, and unusable ones leave the previous certificate in use.
#[tokio::test(flavor = "multi_thread")]
async fn listeners_serve_https_and_reload_certificates() -> anyhow::Result<()> {
    let (harness, host) = start(&["github"]).await?;
    let deliver = "printf '{\"zen\":\"%200000s\"}' x >body; \
        signature=$(openssl dgst -sha256 -hmac \"$secret\" -r body | cut -c-64); \
        for version in 1.2 1.3; do curl -fsS --cacert first.pem --tlsv$version --tls-max $version --data-binary @body \
            -H content-type:application/json -H x-github-event:ping -H x-github-delivery:$version \
            -H x-hub-signature-256:sha256=$signature https://$intake/in/demo/github; done";
    assert_eq!(run(&harness, deliver).await?.matches("evt_").count(), 2);
    let events = run(&harness, "$forebay event show --admin https://$admin --ca-file first.pem").await?;
    assert_eq!(events.matches("evt_").count(), 2);
    for (script, expected) in [
        ("$forebay status --admin https://$admin --ca-file second.pem", "with --ca-file"),
        ("$forebay status --admin https://localhost:${admin#*:} --ca-file first.pem", "not valid for name"),
        ("$forebay status --admin http://$admin", "pass an https URL"),
        ("FOREBAY_ADMIN_TLS_KEY_FILE=second.key $forebay serve --config forebay.toml", "does not match"),
        ("FOREBAY_INTAKE_TLS_KEY_FILE=first.key $forebay serve", "set both"),
    ] {
        let error = run(&harness, script).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{script}: {error}");
    }

    // Halfway through a renewal, the previous certificate stays in use.
    run(&harness, "ln -sf second.pem tls.pem").await?;
    retry(
        &harness,
        "curl --oauth2-bearer $token --cacert first.pem https://$admin/metrics | grep 'reload_failing.*admin.* 1$'",
    )
    .await?;
    run(&harness, "ln -sf second.key tls.key").await?;
    retry(
        &harness,
        "curl --oauth2-bearer $token --cacert second.pem https://$admin/metrics | grep 'reload_failing.*admin.* 0$'",
    )
    .await?;
    retry(&harness, "openssl s_client -connect $intake -CAfile second.pem -verify_return_error </dev/null").await?;
    assert!(host.stop().await?.success());
    Ok(())
}

/// Opens connections that send only the start of a `ClientHello`.
async fn stall(address: SocketAddr, count: usize) -> anyhow::Result<Vec<TcpStream>> {
    let mut streams = Vec::new();
    for _ in 0..count {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(b"\x16\x03\x01\x02\x00\x01").await?;
        streams.push(stream);
    }
    Ok(streams)
}

/// An unfinished handshake is subject to the limits on unfinished request headers.
#[tokio::test(flavor = "multi_thread")]
async fn stalled_handshakes_are_evicted_and_time_out() -> anyhow::Result<()> {
    let (harness, host) = start(&[]).await?;
    let mut idle = shell(&harness, "printf 'GET / HTTP/1.1\\r\\n\\r\\n' | openssl s_client -quiet -connect $intake");
    let mut idle = idle.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let (mut output, mut responses) = (BufReader::new(idle.stdout.take().unwrap()), String::new());
    output.read_line(&mut responses).await?;

    let _intake = stall(harness.deployment.host.intake, 100).await?;
    let admin = stall(harness.deployment.host.admin, 100).await?;
    let metrics =
        run(&harness, "curl -sS --oauth2-bearer $token --cacert first.pem https://$intake/ https://$admin/metrics")
            .await?;
    assert!(metrics.contains("evicted_total 94\n"), "{metrics}");
    output.read_to_string(&mut responses).await?;
    assert!(responses.contains("HTTP/1.1 503"), "an established connection is told to retry: {responses}");
    for mut stream in admin {
        assert_eq!(stream.read(&mut [0]).await.unwrap_or(0), 0);
    }
    assert!(host.stop().await?.success());
    Ok(())
}
