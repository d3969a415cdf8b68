//! Uses the standard library and common crates as any program would. The input of its flow says what to do.
#![allow(clippy::disallowed_methods, reason = "the standard library's clocks are what is tested")]

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::Write;
use std::time::{Duration, Instant, SystemTime};

use forebay_sdk::{Connector, Context, Failure, HttpRequest, HttpResponse, Read};
use uuid::Uuid;

struct Ordinary;

forebay_sdk::export!(Ordinary);

impl Connector for Ordinary {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        let action: String = ctx.event().json()?;
        match action.as_str() {
            "values" => {
                let start = Instant::now();
                ctx.sleep(Duration::from_secs(90)).await?;
                let seconds = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
                let ids = [Uuid::new_v4(), Uuid::new_v4()].map(String::from);
                ctx.set_result(&(start.elapsed().as_secs(), seconds, chrono::Utc::now().to_rfc3339(), ids))?;
            }
            "id" => ctx.note(Uuid::new_v4()),
            // This is how `fastrand` seeds itself.
            "seed" => ctx.note(BuildHasherDefault::<DefaultHasher>::new().hash_one(Instant::now()).to_string()),
            "map and id" => {
                ctx.set_result(&HashSet::<u32>::from_iter(0..20))?;
                ctx.note(Uuid::new_v4());
            }
            "read" => ctx.set_result(&ctx.reading::<u32>("names", "a")?)?,
            "print" => {
                println!("one\ntwo");
                for byte in "é\n".bytes() {
                    std::io::stderr().write_all(&[byte])?;
                }
                ctx.sleep(Duration::from_secs(1)).await?;
                log::error!("log");
                log::debug!("hidden");
                tracing::warn!(order = 7, "tracing");
                print!("unfinished");
            }
            "flood" => println!("{}", "x".repeat(10 << 20)),
            "parse" => _ = action.parse::<u32>()?,
            "panic" => panic!("on purpose"),
            "state" => ctx.set_state(&1)?,
            "file" => _ = std::fs::read("/etc/hosts")?,
            "socket" => _ = std::net::TcpStream::connect("127.0.0.1:80").unwrap(),
            "thread" => std::thread::spawn(|| ()).join().unwrap(),
            "sleep" => std::thread::sleep(Duration::from_secs(1)),
            "variable" => _ = std::env::var("HOME")?,
            _ => std::process::exit(0),
        }
        Ok(())
    }

    fn prepare(ctx: &Context) -> Result<Vec<Read>, Failure> {
        let keys = HashSet::from(["a"]);
        Ok(if ctx.event().json::<String>()? == "read" { vec![Read::keys("names", keys)] } else { Vec::new() })
    }

    fn encode_read(_: &str, keys: &[String]) -> Result<HttpRequest, Failure> {
        HttpRequest::post_json("/names", &HashSet::<_>::from_iter(keys))
    }

    fn decode_read(_: &str, _: &[String], response: &HttpResponse) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        let found: HashMap<String, u32> = response.json()?;
        Ok(found.into_iter().map(|(key, value)| (key, value.to_string().into())).collect())
    }
}

#[cfg(test)]
mod tests {
    use forebay_sdk::Output;
    use forebay_sdk::testing::{TestHost, start_event};

    fn run(host: &mut TestHost, action: &str) -> Output {
        host.flow(&start_event("do", &action)).unwrap().unwrap()
    }

    /// In a Rust pack, the standard library's clocks and randomness are those of the run. The host also compares each
    /// run with its replay.
    #[test]
    fn clocks_are_those_of_the_run_and_ids_differ() {
        let mut host = TestHost::new();
        let (elapsed, seconds, time, ids): (u64, u64, String, [String; 2]) = run(&mut host, "values").result().unwrap();
        assert_eq!((elapsed, seconds, &*time), (90, 1_700_000_090, "2023-11-14T22:14:50+00:00"));
        assert_ne!(ids[0], ids[1]);
        assert_ne!(run(&mut host, "id").note.unwrap(), ids[0]);
    }

    #[test]
    fn maps_work_in_every_call_and_shift_no_random_value() {
        assert_eq!(run(&mut TestHost::new(), "id").note, run(&mut TestHost::new(), "map and id").note);
        let mut host = TestHost::new().respond("names", 200, &serde_json::json!({ "a": 7 }));
        assert_eq!(run(&mut host, "read").result(), Ok(7));
    }

    #[test]
    fn output_is_logged_once_in_lines_and_within_the_limit() {
        let mut host = TestHost::new();
        run(&mut host, "print");
        let lines = Vec::from_iter(host.logged().iter().map(|(level, line)| format!("{level} {line}")));
        assert_eq!(lines, ["INFO one", "INFO two", "WARN é", "ERROR log", "WARN tracing order=7", "INFO unfinished"]);
        run(&mut host, "flood");
        assert_eq!(host.logged().last().unwrap().1.len(), 2_048);
    }

    /// Using a file, a socket, a thread or a blocking sleep fails with a message that says what to use instead.
    #[test]
    fn failures_are_permanent_and_say_where_or_what_to_use() {
        let cases = [
            ("parse", "rejected", "invalid digit found in string (at src/lib.rs:"),
            ("panic", "panic", "panicked at src/lib.rs:"),
            ("state", "rejected", "`[state]`"),
            ("file", "rejected", "`include_bytes!`"),
            ("socket", "panic", "`ctx.destination`"),
            ("thread", "panic", "`forebay_sdk::spawn`"),
            ("sleep", "panic", "`ctx.sleep`"),
            ("variable", "rejected", "`config::get`"),
            ("exit", "panic", "return from the flow"),
        ];
        for (action, class, text) in cases {
            let failure = TestHost::new().flow(&start_event("do", &action)).unwrap_err();
            assert!(failure.class == class && failure.message.contains(text), "{action}: {failure}");
        }
    }
}
