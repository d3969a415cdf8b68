//! A test guest that misbehaves on demand. The event body selects the behavior, for example `{"do":"loop"}`.

use std::hint::black_box;
use std::time::Duration;

use forebay_sdk::{Connector, Context, Failure, HttpRequest, HttpResponse, Message, Read, Reading, clock, log, random};
use serde::{Deserialize, Serialize};

struct Hostile;

forebay_sdk::export!(Hostile);

/// Requested behavior. `Prepare*` variants take effect in `prepare`, the others in `run`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
enum Behavior {
    PrepareLoop,
    PreparePanic {
        message: String,
    },
    PrepareRead {
        keys: Vec<String>,
    },
    PrepareReadFrom {
        reader: String,
        keys: Vec<String>,
    },
    Loop,
    Allocate,
    TryAllocate,
    Panic {
        message: String,
    },
    Return {
        bytes: usize,
    },
    Log {
        lines: u32,
        bytes: usize,
    },
    Abort,
    Recurse,
    Reject {
        reason: String,
    },
    Invalid {
        reason: String,
    },
    Retry {
        delay_ms: Option<u64>,
        reason: String,
    },
    Other {
        reason: String,
    },
    Emit {
        count: u32,
        destination: String,
    },
    EmitFields {
        content_type: String,
        header: String,
        value: String,
    },
    EmitLater {
        after_ms: u64,
        at_ms: i64,
        expire_at_ms: i64,
    },
    Act {
        #[serde(default)]
        after_ms: u64,
        /// Name of the timer.
        #[serde(default)]
        key: Option<String>,
        /// Behavior to perform when the timer fires.
        #[serde(default)]
        behavior: Option<Box<Behavior>>,
    },
    /// Fails until the given attempt is reached.
    Until {
        attempt: u32,
    },
    Note {
        text: String,
    },
    Random,
}

/// The reader that the manifest declares.
const READER: &str = "records";

impl Connector for Hostile {
    fn prepare(ctx: &Context) -> Result<Vec<Read>, Failure> {
        match ctx.event().json()? {
            Behavior::PrepareLoop => spin(),
            Behavior::PreparePanic { message } => panic!("{message}"),
            Behavior::PrepareRead { keys } => Ok(vec![Read { reader: READER.to_owned(), keys }]),
            Behavior::PrepareReadFrom { reader, keys } => Ok(vec![Read { reader, keys }]),
            _ => Ok(Vec::new()),
        }
    }

    /// An `encode-*` key selects a fault to inject.
    fn encode_read(reader: &str, keys: &[String]) -> Result<HttpRequest, Failure> {
        let request = HttpRequest::post_json("/records", &keys)?;
        match keys.iter().find_map(|key| key.strip_prefix("encode-")) {
            None => Ok(request),
            Some("loop") => spin(),
            Some("panic") => panic!("{reader} cannot be encoded"),
            Some("reject") => Err(Failure::reject("unsupported key")),
            Some("host") => Ok(request.header("host", "elsewhere.example")),
            Some("secret") => Ok(request.header("proxy-authorization", "Bearer mine")),
            Some("trace") => Ok(HttpRequest { method: "TRACE".to_owned(), ..request }),
            Some("path") => Ok(HttpRequest { path: "http://127.0.0.1/".to_owned(), ..request }),
            Some("large") => Ok(HttpRequest { body: vec![b'x'; 10 * 1024 * 1024], ..request }),
            Some(other) => Err(Failure::reject(format!("unknown fault: {other}"))),
        }
    }

    /// A `decode-*` key selects a fault to inject.
    fn decode_read(_: &str, keys: &[String], response: &HttpResponse) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        match keys.iter().find_map(|key| key.strip_prefix("decode-")) {
            Some("loop") => spin(),
            Some("panic") => panic!("cannot be decoded"),
            Some("abort") => std::process::abort(),
            Some("retry") => return Err(Failure::retry_after(Duration::from_secs(7), "rate limited")),
            Some("twice") => {
                return Ok(keys.iter().chain(keys).map(|key| (key.clone(), b"x".to_vec())).collect());
            }
            Some("unrequested") => {
                let extras = (0..100).map(|n| (format!("extra-{n}"), b"x".to_vec()));
                return Ok(keys.iter().map(|key| (key.clone(), b"requested".to_vec())).chain(extras).collect());
            }
            Some("large") => return Ok(keys.iter().map(|key| (key.clone(), vec![b'x'; 1024 * 1024])).collect()),
            Some(_) | None => {}
        }
        let records: std::collections::BTreeMap<String, String> = response.json()?;
        Ok(records.into_iter().map(|(key, value)| (key, value.into_bytes())).collect())
    }

    async fn run(ctx: &Context) -> Result<(), Failure> {
        ctx.event().json::<Behavior>()?.perform(ctx)
    }
}

impl Behavior {
    // Not inlined, so that a backtrace names it.
    #[inline(never)]
    fn perform(self, ctx: &Context) -> Result<(), Failure> {
        let (attempt, readings) = (ctx.event().attempt, ctx.readings());
        let message = || Message::new("sink", "text/plain", "hello");
        match self {
            Behavior::PrepareLoop | Behavior::PreparePanic { .. } => {
                return Err(Failure::reject("only valid in prepare"));
            }
            Behavior::PrepareRead { .. } | Behavior::PrepareReadFrom { .. } => {
                let describe = |reading: &Reading| match &reading.value {
                    Some(value) => format!("{}={}", reading.key, String::from_utf8_lossy(value)),
                    None => format!("{} not found", reading.key),
                };
                ctx.note(readings.iter().map(describe).collect::<Vec<_>>().join(", "))
            }
            Behavior::Loop => spin(),
            Behavior::Allocate => allocate(),
            Behavior::TryAllocate => try_allocate(ctx),
            Behavior::Panic { message } => panic!("{message}"),
            Behavior::Return { bytes } => ctx.send(Message::new("sink", "text/plain", vec![b'x'; bytes])),
            Behavior::Log { lines, bytes } => {
                let line = "x".repeat(bytes);
                (0..lines).for_each(|_| log::info(&line));
                ctx.note("logged")
            }
            Behavior::Abort => std::process::abort(),
            Behavior::Recurse => ctx.note(format!("depth {}", recurse(0))),
            Behavior::Reject { reason } => return Err(Failure::reject(reason)),
            Behavior::Invalid { reason } => return Err(Failure::invalid_input(reason)),
            Behavior::Retry { delay_ms, reason } => {
                return Err(Failure::Retry { delay: delay_ms.map(Duration::from_millis), reason });
            }
            Behavior::Other { reason } => return Err(Failure::Other(reason)),
            Behavior::Emit { count, destination } => {
                (0..count).for_each(|_| ctx.send(Message::new(destination.as_str(), "text/plain", "hello")));
            }
            Behavior::EmitFields { content_type, header, value } => {
                ctx.send(Message { content_type, ..message() }.header(header, value))
            }
            Behavior::EmitLater { after_ms, at_ms, expire_at_ms } => {
                ctx.send(message().after(Duration::from_millis(after_ms)));
                ctx.send(message().at(forebay_sdk::Timestamp::from_millis(at_ms)));
                ctx.send(message().expire_at(forebay_sdk::Timestamp::from_millis(expire_at_ms)));
            }
            Behavior::Act { after_ms, key, behavior } => {
                let behavior =
                    behavior.map_or_else(|| Behavior::Note { text: "applied".to_owned() }, |behavior| *behavior);
                ctx.set_timer(key.as_deref().unwrap_or("later"), Duration::from_millis(after_ms), &behavior)?;
            }
            Behavior::Until { attempt: target } if attempt < target => {
                return Err(Failure::Other(format!("attempt {attempt}")));
            }
            Behavior::Until { .. } => ctx.note(format!("attempt {attempt}")),
            Behavior::Note { text } => ctx.note(text),
            Behavior::Random => {
                let (time, first, second) = (clock::now().as_millis(), random::next(), random::next());
                ctx.note(format!("{time} {first} {second}"))
            }
        }
        Ok(())
    }
}

// Not inlined, so that a backtrace names it.
#[inline(never)]
fn spin() -> ! {
    loop {
        black_box(());
    }
}

fn allocate() -> ! {
    let mut chunks = Vec::new();
    loop {
        chunks.push(black_box(vec![1_u8; 1024 * 1024]));
    }
}

/// Attempts a fallible allocation and recovers if it is denied.
fn try_allocate(ctx: &Context) {
    let mut buffer = Vec::<u8>::new();
    match buffer.try_reserve_exact(1 << 30) {
        Ok(()) => ctx.note("allocated 1 GiB"),
        Err(_) => ctx.note("allocation denied"),
    }
}

fn recurse(depth: u64) -> u64 {
    let deeper = black_box(recurse as fn(u64) -> u64);
    deeper(black_box(depth + 1)).wrapping_add(black_box(depth))
}
