//! Hostile components must not exhaust the host while they compile.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use forebay_testkit::github::push_body;
use forebay_testkit::http::{self, Connection};
use forebay_wasm::PackFile;
use http_body_util::Full;
use rustix::process::{Pid, Signal, kill_process};

use crate::support::harness::{Harness, event_ids, signed};
use crate::support::{paths, wait};

const MANIFEST: &str = r#"
    name = "bomb"
    version = "1"
    flows = ["explode"]
"#;

/// Exports every function of the contract, so that a component gets as far as the compiler.
const FLOW: &str = r#"
    (core module $code (func (export "f")))
    (core instance $instance (instantiate $code))
    (func $f (canon lift (core func $instance "f")))
    (instance $flow
        (export "prepare" (func $f)) (export "encode-read" (func $f)) (export "decode-read" (func $f))
        (export "run" (func $f)))
    (export "forebay:connector/flow@0.1.0" (instance $flow))
"#;

/// Returns a pack whose component also contains `definitions`.
fn pack(definitions: &str) -> anyhow::Result<Vec<u8>> {
    Ok(PackFile::encode(MANIFEST, &wat::parse_str(format!("(component $root {FLOW} {definitions})"))?)?)
}

/// Returns a pack with a module of `count` functions that have this body. The text format would be too slow to parse.
fn pack_with_functions(count: usize, body: &[u8]) -> anyhow::Result<Vec<u8>> {
    let number =
        |number: usize| Vec::from_iter((0..5).map(|i| (number >> (7 * i)) as u8 & 0x7f | u8::from(i < 4) << 7));
    let section = |id: u8, contents: &[u8]| [&[id][..], &number(contents.len()), contents].concat();
    let function = [&number(body.len() + 1), body, &[0x0b]].concat();
    let module = [
        b"\0asm\x01\0\0\0".to_vec(),
        section(1, &[1, 0x60, 1, 0x7f, 0]),
        section(3, &[number(count), vec![0; count]].concat()),
        section(10, &[number(count), function.repeat(count)].concat()),
    ];
    let component = [wat::parse_str(format!("(component {FLOW})"))?, section(1, &module.concat())];
    Ok(PackFile::encode(MANIFEST, &component.concat())?)
}

/// Returns the body of a function with `depth` nested loops, each of which is repeated while the parameter is not 0.
fn nested_loops(depth: usize) -> Vec<u8> {
    [vec![0], [0x03, 0x40].repeat(depth), [0x20, 0, 0x0d, 0, 0x0b].repeat(depth)].concat()
}

/// Defines 40 components, each of which instantiates the previous one twice.
fn doubling_instances() -> String {
    let level = |n: usize| {
        let twice = "(instance (instantiate $inner))".repeat(2);
        format!("(component $c{} (alias outer $root $c{n} (component $inner)) {twice})", n + 1)
    };
    format!("(component $c0) {} (instance (instantiate $c40))", String::from_iter((0..40).map(level)))
}

/// Defines a type with 2^17 leaves, and many components that alias it. The validator walks the type for each alias,
/// and limits that work only within one component.
fn expensive_types() -> String {
    let double = |n: usize| format!("(type $t{} (tuple $t{n} $t{n}))", n + 1);
    let user = format!("(component {})", "(alias outer $root $t17 (type))".repeat(2));
    format!("(type $t0 (tuple u8)) {} {}", String::from_iter((0..17).map(double)), user.repeat(250))
}

/// Defines modules whose two bytes of data are far apart, so that their memory images are large.
fn sparse_data() -> String {
    r#"(core module (memory 256) (data (i32.const 0) "a") (data (i32.const 15000000) "z"))"#.repeat(200)
}

/// Returns a field of `/proc/PID/status`.
fn status(process: Pid, field: &str) -> anyhow::Result<String> {
    let status = fs::read_to_string(proc(process).join("status"))?;
    Ok(status.lines().find_map(|line| line.strip_prefix(field)).context("no such field")?.trim().to_owned())
}

fn proc(process: Pid) -> PathBuf {
    format!("/proc/{}", process.as_raw_nonzero()).into()
}

fn peak_mib(harness: &Harness) -> anyhow::Result<u64> {
    Ok(status(harness.host()?.pid()?, "VmHWM:")?.trim_end_matches(" kB").parse::<u64>()? / 1024)
}

/// Returns the running compiler processes of a host.
fn compilers(host: Pid) -> anyhow::Result<Vec<Pid>> {
    let is = |process: Pid, field: &str, value: &str| status(process, field).is_ok_and(|found| found == value);
    let processes = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let parent = host.as_raw_nonzero().to_string();
    let is_compiler = |process: &Pid| is(*process, "PPid:", &parent) && is(*process, "Name:", "forebay-compile");
    Ok(processes.filter_map(Pid::from_raw).filter(is_compiler).collect())
}

/// Delivers a webhook and waits until its flow has finished.
async fn run_event(harness: &Harness, id: &str) -> anyhow::Result<()> {
    let response = harness.deliver(&signed(id.replace(' ', "-"), "push", push_body(0, 1_000))).await?;
    let event = event_ids(&response)?.pop().context("no event")?;
    let state = async || Ok(harness.admin().event(&event).await?["runs"][0]["status"].clone());
    wait::until("the run is done", state, |state| state == "succeeded").await.map(drop)
}

/// A host validates and compiles a component only in a separate process with bounded memory and CPU time, and runs a
/// bounded number of such processes. A component that exceeds a bound is rejected with an error that names the bound,
/// while intake and the other packs keep running.
#[tokio::test(flavor = "multi_thread")]
async fn hostile_components_are_refused_within_the_limits() -> anyhow::Result<()> {
    let mut harness = Harness::prepare(&["github"], "").await?;
    harness.restart().await?;
    // The pack is cached now, so these limits do not apply to it.
    let limits = [("FOREBAY_COMPILER_MEMORY_MIB", "96".to_owned()), ("FOREBAY_COMPILER_CPU_SECONDS", "1".to_owned())];
    harness.deployment.host.env.extend(limits);
    harness.stop().await?;
    harness.restart().await?;
    run_event(&harness, "before").await?;
    let peak_before = peak_mib(&harness)?;

    let many_elements = format!("(core module (func) (elem func {}))", "0 ".repeat(1_000_001));
    for (name, file, expected) in [
        ("huge function", pack_with_functions(1, &nested_loops(900_000))?, "has a function of 6300002 bytes"),
        ("many functions", pack_with_functions(500_000, &[0])?, "has 500001 functions"),
        ("many modules", pack(&"(component (core module))".repeat(200))?, "more than 256 modules"),
        ("many elements", pack(&many_elements)?, "has 1000001 table elements"),
        ("deep nesting", pack_with_functions(1, &nested_loops(250_000))?, "raise the host's `compiler."),
        ("many locals", pack_with_functions(90_000, &[1, 0xcf, 0x86, 0x03, 0x7f])?, "raise the host's `compiler."),
        ("instances", pack(&doubling_instances())?, "raise the host's `compiler."),
        ("types", pack(&expensive_types())?, "more than 1 s of CPU time"),
        ("sparse data", pack(&sparse_data())?, "more than 96 MiB of memory"),
    ] {
        let request = ::http::Request::post("/api/v1/packs").header("host", "localhost");
        let request = request.header("content-type", "application/octet-stream").body(Full::new(file.into()))?;
        let mut connection = Connection::open(harness.admin().address).await?;
        let (response, ()) = tokio::try_join!(connection.send(request), run_event(&harness, name))?;
        let error = &response.json()?["error"];
        assert_eq!(error["code"], "pack_rejected", "{name}: {error}");
        assert!(error["message"].as_str().is_some_and(|message| message.contains(expected)), "{name}: {error}");
    }
    let growth = peak_mib(&harness)? - peak_before;
    assert!(growth < 64, "the host has grown by {growth} MiB");
    assert_eq!(compilers(harness.host()?.pid()?)?, []);
    Ok(())
}

/// If a compilation is cut short for another reason, the pack is not rejected, and a stored generation is compiled
/// again.
#[tokio::test(flavor = "multi_thread")]
async fn compiler_is_isolated_restarted_and_ends_with_its_host() -> anyhow::Result<()> {
    let mut harness = Harness::prepare(&["github"], "").await?;
    // Packs that are given at startup are stored before they are compiled.
    let (slow, binary) = (harness.deployment.path().join("slow.fpk"), paths::binary().with_extension("replaced"));
    fs::write(&slow, pack(&expensive_types())?)?;
    let _ = fs::remove_file(&binary);
    fs::hard_link(paths::binary(), &binary)?;
    let command = &mut harness.deployment.host;
    command.packs.insert(0, slow);
    command.binary.clone_from(&binary);
    command.env.push(("SOME_SECRET", "secret".to_owned()));
    let host = command.spawn()?;
    fs::remove_file(&binary)?;
    let (host_id, admin) = (host.pid()?, command.admin);

    let listening = async || http::get(admin, "/readyz").await?.json();
    wait::until("only the slow pack is loading", listening, |readiness| {
        let text = readiness.to_string();
        text.contains("`bomb` is still being loaded") && !text.contains("`github`") && !text.contains("starting")
    })
    .await?;
    run_event(&harness, "beside the compilation").await?;

    let [first] = compilers(host_id)?[..] else { anyhow::bail!("expected one compiler") };
    let environment = fs::read_to_string(proc(first).join("environ"))?;
    let others = Vec::from_iter(environment.split_terminator('\0').filter(|name| !name.contains("LIBRARY_PATH=")));
    assert_eq!(others, ["RAYON_NUM_THREADS=1"]);
    assert_eq!(fs::read_to_string(proc(first).join("oom_score_adj"))?, "1000\n");
    for target in fs::read_dir(proc(first).join("fd"))?.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok()) {
        ensure!(!target.starts_with(harness.deployment.path()), "inherited {}", target.display());
        ensure!(!target.to_string_lossy().starts_with("socket:"), "inherited a socket");
    }

    kill_process(first, Signal::KILL)?;
    let is_restarted = |found: &Vec<Pid>| found.len() == 1 && found[0] != first;
    let second = wait::until("the compiler is restarted", async || compilers(host_id), is_restarted).await?[0];
    host.kill().await?;
    let state = async || Ok(status(second, "State:").ok());
    wait::until("the compiler has ended", state, |state| state.as_ref().is_none_or(|state| state.starts_with('Z')))
        .await?;
    Ok(())
}
