//! HTTP-level tests for the console's page and assets. Browser tests are in `it::console`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::super::console::asset_names;
use super::{TestServer, format_response};

fn console_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("console")
}

/// Lists all files under `dir` recursively, as relative paths.
fn list_files(dir: &Path) -> BTreeSet<String> {
    let mut files = BTreeSet::new();
    let mut stack = vec![dir.to_owned()];
    while let Some(next) = stack.pop() {
        for entry in fs::read_dir(next).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                stack.push(path);
            } else {
                files.insert(path.strip_prefix(dir).unwrap().to_str().unwrap().to_owned());
            }
        }
    }
    files
}

/// Returns every substring that is preceded by `begin` and terminated by `end`.
fn between<'t>(text: &'t str, begin: &'t str, end: char) -> Vec<&'t str> {
    text.split(begin).skip(1).filter_map(|rest| rest.split(end).next()).collect()
}

#[test]
fn all_assets_are_embedded() {
    let mut files = list_files(&console_dir());
    assert!(files.remove("index.html"));
    assert_eq!(asset_names().into_iter().map(str::to_owned).collect::<BTreeSet<_>>(), files);
}

#[test]
fn all_imports_resolve() {
    let files = list_files(&console_dir());
    let mut count = 0;
    for name in files.iter().filter(|name| name.ends_with(".js")) {
        let text = fs::read_to_string(console_dir().join(name)).unwrap();
        for import in between(&text, "from \"", '"') {
            let mut path: Vec<&str> = name.split('/').collect();
            path.pop();
            for part in import.split('/') {
                match part {
                    "." => {}
                    ".." => drop(path.pop()),
                    part => path.push(part),
                }
            }
            assert!(files.contains(&path.join("/")), "{name} imports {import}");
            count += 1;
        }
    }
    assert!(count > 10, "only {count} imports were found");
}

/// A misspelled or renamed operation would silently hide a page or a button.
#[test]
fn permission_checks_name_existing_operations() {
    let mut operations = BTreeSet::new();
    for operation in crate::handlers::operations().iter() {
        operations.insert(operation.id.to_owned());
        operations.extend(operation.options.iter().map(|option| format!("{}.{}", operation.id, option.name)));
    }
    let mut count = 0;
    for name in asset_names() {
        let text = fs::read_to_string(console_dir().join(name)).unwrap();
        let sections =
            between(&text, "section(\"/", ')').into_iter().filter_map(|arguments| arguments.split('"').nth(4));
        let checks = ["operation: \"", "can(\"", "may(\""].into_iter().flat_map(|start| between(&text, start, '"'));
        for id in sections.chain(checks) {
            assert!(operations.contains(id), "{name}: {id}");
            count += 1;
        }
    }
    assert!(count > 10, "only {count} checks were found");
}

#[test]
fn console_uses_no_html_or_eval_sinks() {
    let forbidden = [
        "innerHTML",
        "outerHTML",
        "insertAdjacentHTML",
        "document.write",
        "DOMParser",
        "eval(",
        "new Function",
        "srcdoc",
    ];
    for name in asset_names().into_iter().filter(|name| name.ends_with(".js")) {
        let text = fs::read_to_string(console_dir().join(name)).unwrap();
        for pattern in forbidden {
            assert!(!text.contains(pattern), "{name}: {pattern}");
        }
    }
    let page = fs::read_to_string(console_dir().join("index.html")).unwrap();
    for inline in [" style=", "<style", "<script>", " onclick=", "javascript:", "http:", "https:"] {
        assert!(!page.contains(inline), "{inline}");
    }
}

#[tokio::test]
async fn page_is_public_and_sets_security_headers() {
    let server = TestServer::start_anonymous().await;
    for path in ["/", "/console"] {
        let response = server.get(path).await;
        assert_eq!(
            (response.status.as_u16(), response.headers["location"].to_str().unwrap()),
            (307, "console/"),
            "{path}"
        );
    }
    let page = server.get("/console/").await;
    assert_eq!(page.status, 200);
    let text = String::from_utf8(page.body.to_vec()).unwrap();
    assert!(!text.contains('{'), "unreplaced placeholder: {text}");
    let policy = page.headers["content-security-policy"].to_str().unwrap();
    for rule in [
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "connect-src 'self'",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
        "require-trusted-types-for 'script'",
        "trusted-types 'none'",
    ] {
        assert!(policy.split("; ").any(|directive| directive == rule), "{rule}: {policy}");
    }
    assert!(!policy.contains("unsafe"), "{policy}");
    for (name, value) in [
        ("content-type", "text/html; charset=utf-8"),
        ("x-content-type-options", "nosniff"),
        ("x-frame-options", "DENY"),
        ("referrer-policy", "same-origin"),
        ("cross-origin-opener-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
        ("cache-control", "no-cache"),
    ] {
        assert_eq!(page.headers[name], value, "{name}");
    }
}

#[tokio::test]
async fn page_is_revalidated_and_assets_are_immutable() {
    let server = TestServer::start_anonymous().await;
    let page = server.get("/console/").await;
    let etag = page.headers["etag"].to_str().unwrap().to_owned();
    let revalidation = server.request("GET", "/console/", &[("if-none-match", &etag)], "").await;
    assert_eq!((revalidation.status.as_u16(), revalidation.body.len()), (304, 0));
    assert!(revalidation.headers.contains_key("content-security-policy"), "a 304 must carry the CSP");
    let text = String::from_utf8(page.body.to_vec()).unwrap();
    let files = between(&text, "=\"files/", '"');
    assert!(files.len() > 5, "{files:?}");
    for file in files {
        let response = server.get(&format!("/console/files/{file}")).await;
        assert_eq!(response.status, 200, "{file}");
        assert_eq!(response.headers["cache-control"], "public, max-age=31536000, immutable");
        assert_eq!(response.headers["x-content-type-options"], "nosniff");
        let kind = match file.rsplit_once('.').unwrap().1 {
            "js" => "text/javascript; charset=utf-8",
            "css" => "text/css; charset=utf-8",
            _ => "image/svg+xml",
        };
        assert_eq!(response.headers["content-type"], kind, "{file}");
    }
    for path in ["/console/files/0000000000000000/js/main.js", "/console/files/x/../../secrets"] {
        let response = server.get(path).await;
        assert_eq!(response.status, 404, "{path}: {}", format_response(&response));
    }
}

#[tokio::test]
async fn api_responses_set_no_store() {
    let server = TestServer::start().await;
    for path in ["/api/v1/stats", "/api/v1/events/42", "/healthz"] {
        let response = server.get(path).await;
        assert_eq!(response.headers["cache-control"], "no-store", "{path}");
        assert_eq!(response.headers["x-content-type-options"], "nosniff", "{path}");
        assert!(!response.headers.contains_key("access-control-allow-origin"), "{path}");
    }
}
