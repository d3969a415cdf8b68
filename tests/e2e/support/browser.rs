//! Headless Chromium with a fresh profile, driven through WebDriver.
//!
//! Browser tests need the group `browser` of `.ci/setup`.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::Context;
use fantoccini::actions::{InputSource, KeyAction, KeyActions};
use fantoccini::wd::{Capabilities, WebDriverCompatibleCommand};
use fantoccini::{Client, ClientBuilder, Locator};
use forebay_platform::local_hosts;
use forebay_testkit::needs;
use forebay_testkit::process::free_address;
use http::Method;
use hyper_util::client::legacy::connect::HttpConnector;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use url::Url;

use crate::support::{paths, wait};

const DRIVER: &str = "chromedriver";
/// Directories searched for the driver after `PATH`.
const DRIVER_DIRS: [&str; 3] = ["/usr/bin", "/usr/lib/chromium", "/usr/local/bin"];
/// Chromium flags that disable background traffic. The debugging pipe makes the browser exit with its driver.
const CHROMIUM_ARGS: [&str; 11] = [
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    // Some of that traffic has no flag, and a page may refer to other sites.
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.*",
    "--remote-debugging-pipe",
];
/// Window size in pixels.
const WIDTH: u32 = 1_280;
const HEIGHT: u32 = 900;
/// Phone viewport size in pixels.
const PHONE: (u32, u32) = (390, 844);

/// A browser session with one page. Dropping it kills the driver and the browser.
pub(crate) struct Browser {
    client: Client,
    _process: Child,
    _profile: TempDir,
}

impl Browser {
    /// Starts a browser.
    pub(crate) async fn start() -> anyhow::Result<Self> {
        needs::declared("browser");
        let program = find_driver().context("chromedriver is not installed: run `.ci/setup browser`")?;
        let driver = free_address()?;
        let profile = tempfile::Builder::new().prefix("forebay-browser-").tempdir()?;
        let mut command = Command::new(program);
        command.arg(format!("--port={}", driver.port())).kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let process = command.spawn().context("failed to start chromedriver")?;
        let status = async || forebay_testkit::http::get(driver, "/status").await?.json();
        wait::until("chromedriver is ready", status, |status| status["value"]["ready"] == true).await?;
        let client = ClientBuilder::new(HttpConnector::new())
            .capabilities(capabilities(&profile))
            .connect(&format!("http://{driver}"))
            .await?;
        client.set_window_size(WIDTH, HEIGHT).await?;
        let browser = Self { client, _process: process, _profile: profile };
        // Discard the requests and errors of Chromium's own start page.
        browser.open("about:blank").await?;
        browser.take_requests().await?;
        browser.take_errors().await?;
        Ok(browser)
    }

    /// Closes the session gracefully.
    pub(crate) async fn close(self) -> anyhow::Result<()> {
        Ok(self.client.close().await?)
    }

    /// Navigates to `url`. For the console of a host with a generated token, it uses a sign-in link if necessary.
    pub(crate) async fn open(&self, url: &str) -> anyhow::Result<()> {
        let link = self.sign_in_link(url).await?;
        Ok(self.client.goto(link.as_deref().unwrap_or(url)).await?)
    }

    async fn sign_in_link(&self, url: &str) -> anyhow::Result<Option<String>> {
        let Some((origin, fragment)) = url.split_once("/console/") else { return Ok(None) };
        let address = origin.trim_start_matches("http://").parse().ok();
        let Some(token) = address.and_then(local_hosts::token) else { return Ok(None) };
        // A test may have signed in with an API token.
        let is_signed_in = format!(
            "const stored = location.origin === '{origin}' && sessionStorage.getItem('forebay.token') || ''; \
             return stored === '{token}' || stored.startsWith('fbt.')"
        );
        if self.run(&is_signed_in).await? == true {
            return Ok(None);
        }
        Ok(Some(format!("{origin}/console/#token={token}{}", fragment.trim_start_matches('#'))))
    }

    /// Reloads the page.
    pub(crate) async fn reload(&self) -> anyhow::Result<()> {
        Ok(self.client.refresh().await?)
    }

    /// Runs `script` in the page and returns its result.
    pub(crate) async fn run(&self, script: &str) -> anyhow::Result<Value> {
        Ok(self.client.execute(script, Vec::new()).await?)
    }

    /// Returns the visible text of the page.
    pub(crate) async fn text(&self) -> anyhow::Result<String> {
        let text = self.run("return document.body.innerText").await?;
        Ok(text.as_str().unwrap_or_default().to_owned())
    }

    /// Waits until the visible text contains `expected`.
    pub(crate) async fn wait_for_text(&self, expected: &str) -> anyhow::Result<()> {
        wait::until(expected, async || self.text().await, |text| text.contains(expected)).await?;
        Ok(())
    }

    /// Waits until `script` returns `true`.
    pub(crate) async fn wait_until(&self, description: &str, script: &str) -> anyhow::Result<()> {
        wait::until(description, async || self.run(script).await, |value| *value == true).await?;
        Ok(())
    }

    /// Checks a page of the console and its dialogs. Returns what axe-core finds serious, and buttons that are out of view.
    pub(crate) async fn find_barriers(&self) -> anyhow::Result<Vec<String>> {
        if self.run("return 'checkConsole' in window").await? == false {
            for file in ["node_modules/axe-core/axe.min.js", "check.js"] {
                let path = needs::file("browser", paths::root().join("tests/services/axe").join(file))?;
                self.run(&std::fs::read_to_string(path)?).await?;
            }
        }
        Ok(serde_json::from_value(self.run("return checkConsole()").await?)?)
    }

    /// Clicks the element at `xpath`, waiting until it is clickable.
    pub(crate) async fn click(&self, xpath: &str) -> anyhow::Result<()> {
        let click = async || Ok(self.client.find(Locator::XPath(xpath)).await?.click().await?);
        wait::until(xpath, click, |_| true).await?;
        Ok(())
    }

    /// Clicks the button with the given label.
    pub(crate) async fn click_button(&self, label: &str) -> anyhow::Result<()> {
        self.click(&format!("//button[normalize-space()='{label}']")).await
    }

    /// Clicks the dialog button with the given label.
    pub(crate) async fn click_dialog_button(&self, label: &str) -> anyhow::Result<()> {
        self.click(&format!("//dialog//button[normalize-space()='{label}']")).await
    }

    /// Replaces the contents of the form field `name`, in the open dialog if there is one.
    pub(crate) async fn fill(&self, name: &str, text: &str) -> anyhow::Result<()> {
        let selector = format!("dialog[open] [name='{name}'], body:not(:has(dialog[open])) [name='{name}']");
        let fill = async || {
            let element = self.client.find(Locator::Css(&selector)).await?;
            element.clear().await?;
            Ok(element.send_keys(text).await?)
        };
        wait::until(name, fill, |_| true).await?;
        Ok(())
    }

    /// Sends keystrokes to the focused element.
    pub(crate) async fn send_keys(&self, keys: &str) -> anyhow::Result<()> {
        let strokes = keys.chars().flat_map(|value| [KeyAction::Down { value }, KeyAction::Up { value }]);
        let actions = strokes.fold(KeyActions::new("keyboard".to_owned()), KeyActions::then);
        Ok(self.client.perform_actions(actions).await?)
    }

    /// Deletes the cookies of all sites, which makes this another user's browser.
    pub(crate) async fn clear_cookies(&self) -> anyhow::Result<()> {
        self.cdp_command("Network.clearBrowserCookies", json!({})).await
    }

    /// Emulates a phone viewport.
    pub(crate) async fn emulate_phone(&self) -> anyhow::Result<()> {
        let (width, height) = PHONE;
        let metrics = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": true});
        self.cdp_command("Emulation.setDeviceMetricsOverride", metrics).await
    }

    /// Sets `prefers-color-scheme` to `light` or `dark`.
    pub(crate) async fn set_color_scheme(&self, scheme: &str) -> anyhow::Result<()> {
        let features = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.cdp_command("Emulation.setEmulatedMedia", features).await
    }

    async fn cdp_command(&self, name: &str, parameters: Value) -> anyhow::Result<()> {
        self.client
            .issue_cmd(ChromeCommand { path: "goog/cdp/execute", body: json!({"cmd": name, "params": parameters}) })
            .await?;
        Ok(())
    }

    /// Returns the errors logged since the last call: uncaught exceptions, failed requests and CSP violations.
    pub(crate) async fn take_errors(&self) -> anyhow::Result<Vec<String>> {
        let entries = self.log("browser").await?;
        let severe = entries.into_iter().filter(|entry| entry["level"] == "SEVERE");
        Ok(severe.map(|entry| entry["message"].as_str().unwrap_or_default().to_owned()).collect())
    }

    /// Returns the URLs requested since the last call.
    pub(crate) async fn take_requests(&self) -> anyhow::Result<Vec<String>> {
        let mut urls = Vec::new();
        for entry in self.log("performance").await? {
            let event: Value = serde_json::from_str(entry["message"].as_str().unwrap_or_default())?;
            if event["message"]["method"] == "Network.requestWillBeSent" {
                let url = event["message"]["params"]["request"]["url"].as_str();
                urls.push(url.context("request has no URL")?.to_owned());
            }
        }
        // Chromium draws its own form controls from `data:` URLs.
        urls.retain(|url| !url.starts_with("data:"));
        Ok(urls)
    }

    async fn log(&self, kind: &str) -> anyhow::Result<Vec<Value>> {
        let entries = self.client.issue_cmd(ChromeCommand { path: "se/log", body: json!({"type": kind}) }).await?;
        Ok(entries.as_array().cloned().unwrap_or_default())
    }

    /// Saves a screenshot to the directory in `BROWSER_SCREENSHOTS`, if that variable is set.
    pub(crate) async fn screenshot(&self, name: &str) -> anyhow::Result<()> {
        let Some(dir) = std::env::var_os("BROWSER_SCREENSHOTS") else { return Ok(()) };
        Ok(std::fs::write(PathBuf::from(dir).join(format!("{name}.png")), self.client.screenshot().await?)?)
    }
}

/// A ChromeDriver extension to the WebDriver protocol.
#[derive(Debug)]
struct ChromeCommand {
    path: &'static str,
    body: Value,
}

impl WebDriverCompatibleCommand for ChromeCommand {
    fn endpoint(&self, base: &Url, session: Option<&str>) -> Result<Url, url::ParseError> {
        base.join(&format!("session/{}/{}", session.unwrap_or_default(), self.path))
    }

    fn method_and_body(&self, _: &Url) -> (Method, Option<String>) {
        (Method::POST, Some(self.body.to_string()))
    }
}

fn find_driver() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain(DRIVER_DIRS.map(PathBuf::from));
    dirs.map(|dir| dir.join(DRIVER)).find(|program| program.is_file())
}

fn capabilities(profile: &TempDir) -> Capabilities {
    let mut args = CHROMIUM_ARGS.map(str::to_owned).to_vec();
    args.push(format!("--user-data-dir={}", profile.path().display()));
    Capabilities::from_iter([
        ("goog:chromeOptions".to_owned(), json!({"args": args})),
        // On a busy machine, `find_barriers` can take longer than the default of 30 s.
        ("timeouts".to_owned(), json!({"script": 300_000})),
        ("goog:loggingPrefs".to_owned(), json!({"browser": "ALL", "performance": "ALL"})),
    ])
}
