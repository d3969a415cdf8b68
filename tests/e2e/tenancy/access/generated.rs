//! The admin token that a host generates if none is configured, and where the CLI sends it.

use std::io::Read;
use std::os::unix::fs::PermissionsExt;

use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

use super::*;

/// Returns the status line of a request that has no token, as a local proxy would pass it on.
fn anonymous_status(admin: SocketAddr, path: &str) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect(admin)?;
    write!(stream, "GET {path} HTTP/1.1\r\nhost: {admin}\r\nconnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response.lines().next().unwrap_or_default().to_owned())
}

/// Runs `forebay token show --current` without a token, in a directory that has nothing to do with the host.
async fn whoami(url: &str) -> anyhow::Result<String> {
    let mut command = tokio::process::Command::new(paths::binary());
    command.args(["token", "show", "--current", "--admin", url]).env_remove("FOREBAY_ADMIN_TOKEN").current_dir("/");
    let output = command.output().await?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

/// Points the CLI at `listener`, and returns the request that arrives there.
async fn request_received_by(listener: TcpListener) -> anyhow::Result<String> {
    let url = format!("http://{}", listener.local_addr()?);
    let receive = async {
        let (mut stream, _) = listener.accept().await?;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await?);
        }
        anyhow::Ok(String::from_utf8(head)?)
    };
    Ok(tokio::try_join!(receive, whoami(&url))?.0)
}

#[tokio::test(flavor = "multi_thread")]
async fn host_without_a_configured_token_requires_its_own() -> anyhow::Result<()> {
    let mut harness = Harness::start(&[]).await?;
    let admin = harness.deployment.host.admin;
    for path in ["/api/v1/tenants", "/metrics"] {
        assert_eq!(anonymous_status(admin, path)?, "HTTP/1.1 401 Unauthorized", "{path}");
    }
    for path in ["/healthz", "/readyz", "/console/"] {
        assert_eq!(anonymous_status(admin, path)?, "HTTP/1.1 200 OK", "{path}");
    }
    let file = harness.deployment.host.data.join("admin.token");
    assert_eq!(std::fs::metadata(&file)?.permissions().mode() & 0o777, 0o600);
    let root = Client { address: admin, token: std::fs::read_to_string(&file)?.trim().to_owned() };
    root.create_token("ci --role read").get("tenants").await;

    harness.kill().await?;
    harness.restart().await?;
    root.get("tenants").await;
    for url in [format!("http://{admin}"), format!("http://localhost:{}", admin.port())] {
        let identity = whoami(&url).await?;
        assert!(identity.contains("admin.token"), "{url}: {identity}");
    }
    assert!(!is_on_disk(&harness, &root.token));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cli_sends_the_token_to_no_other_listener() -> anyhow::Result<()> {
    let mut harness = Harness::start(&[]).await?;
    let admin = harness.deployment.host.admin;
    let neighbour = request_received_by(TcpListener::bind("127.0.0.1:0").await?).await?;
    // A host that is killed has no chance to clean up.
    harness.kill().await?;
    let successor = request_received_by(TcpListener::bind(admin).await?).await?;
    for request in [neighbour, successor] {
        assert!(request.starts_with("GET /api/v1/whoami") && !request.contains("authorization"), "{request}");
    }
    Ok(())
}
