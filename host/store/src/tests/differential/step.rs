//! History steps and their random generator.

use forebay_core::model::destination_lane::Gate;
use forebay_core::model::message::MessageState;
use forebay_core::model::queue::QueueClass;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::{InstallMode, Resolution};

/// Keys that a collation might conflate: they differ by case, accents, whitespace or `LIKE` wildcards.
const KEYS: [&str; 12] = ["a", "A", "\u{e1}", "a\u{301}", "a ", " a", "a\t", "a%", "a_", "\u{df}", "ss", "\u{1f600}"];

/// One event of a webhook.
#[derive(Debug, Clone)]
pub(super) struct EventSpec {
    pub(super) key: String,
    pub(super) source: Option<&'static str>,
    pub(super) class: QueueClass,
    pub(super) body: &'static str,
}

/// Ordering and coalescing policy of a webhook's route.
#[derive(Debug, Clone, Copy)]
pub(super) enum RouteKind {
    Source,
    Route,
    Unordered,
    LatestOnly,
}

impl RouteKind {
    /// Returns the source keys to pick from. The coalescing route has its own, since events of other routes in the same
    /// lane would prevent coalescing.
    fn sources(self) -> &'static [&'static str] {
        match self {
            RouteKind::LatestOnly => &["latest", "Latest"],
            RouteKind::Source | RouteKind::Route | RouteKind::Unordered => &KEYS[..6],
        }
    }

    /// Returns the queue classes to pick from. Coalescing only happens within one class.
    fn classes(self) -> &'static [QueueClass] {
        match self {
            RouteKind::LatestOnly => &[QueueClass::Default],
            RouteKind::Source | RouteKind::Route | RouteKind::Unordered => &QueueClass::ALL,
        }
    }
}

/// Disposition of a finish step.
#[derive(Debug, Clone)]
pub(super) enum FinishSpec {
    Done { ignored: bool, destinations: Vec<(&'static str, u64, bool)>, continues: bool },
    Retry { after_ms: u64, leaves_lane: bool },
    Dead { leaves_lane: bool },
    Release,
}

/// Result of a publish attempt.
#[derive(Debug, Clone, Copy)]
pub(super) enum Attempt {
    Published,
    Retry,
    Uncertain,
    Dead,
    /// No outcome is recorded.
    Open,
}

/// One store operation. Indices are taken modulo the length of the list they refer to.
#[derive(Debug, Clone)]
pub(super) enum Step {
    Deliver {
        route_kind: RouteKind,
        generation: usize,
        specs: Vec<EventSpec>,
    },
    Claim {
        rows_max: u32,
        classes: Vec<QueueClass>,
        preference: Vec<QueueClass>,
        stale_only: bool,
        generations: usize,
    },
    /// With `repeat`, the item stays in the claimed list and can be finished again.
    Finish {
        index: usize,
        spec: FinishSpec,
        repeat: bool,
    },
    Renew {
        count: usize,
    },
    SkipDead {
        item: usize,
    },
    Replay {
        item: usize,
    },
    Sweep,
    Retention,
    Install {
        digest: u8,
        mode: InstallMode,
    },
    Activate {
        number: usize,
        expected: Option<usize>,
    },
    Drain {
        from: usize,
        to: Option<usize>,
    },
    Publish {
        message: usize,
        attempt: Attempt,
        stale: bool,
    },
    Expire {
        message: usize,
    },
    Cancel {
        message: usize,
    },
    Reschedule {
        message: usize,
        after_ms: u64,
    },
    Redrive {
        messages: Vec<usize>,
    },
    Resolve {
        message: usize,
        resolution: Resolution,
    },
    Gate {
        destination: &'static str,
        tenant: bool,
        gate: Gate,
        by_operator: bool,
    },
    Shard {
        shard: u16,
        renews: bool,
    },
    Heartbeat {
        host: usize,
        leaves: bool,
    },
    List {
        state: Option<MessageState>,
        limit: u32,
    },
    AdvanceClock {
        ms: u64,
    },
}

impl Step {
    pub(super) fn random(rng: &mut StdRng) -> Self {
        match rng.random_range(0..100) {
            0..20 => Self::deliver(rng),
            20..40 => Self::claim(rng),
            40..62 => Self::finish(rng),
            62..64 => Step::Renew { count: rng.random_range(1..10) },
            64..66 => Step::SkipDead { item: random_index(rng) },
            66..70 => Step::Replay { item: random_index(rng) },
            70 => Step::Sweep,
            71 => Step::Install {
                digest: rng.random_range(1..5),
                mode: *[InstallMode::Staged, InstallMode::Active].choose(rng).unwrap(),
            },
            72 => {
                Step::Activate { number: random_index(rng), expected: rng.random::<bool>().then(|| random_index(rng)) }
            }
            73 => Step::Drain { from: random_index(rng), to: (rng.random_range(0..8) > 0).then(|| random_index(rng)) },
            74..82 => Step::Publish {
                message: random_index(rng),
                attempt: *[Attempt::Published, Attempt::Retry, Attempt::Uncertain, Attempt::Dead, Attempt::Open]
                    .choose(rng)
                    .unwrap(),
                stale: rng.random_range(0..8) == 0,
            },
            82 => Step::Expire { message: random_index(rng) },
            83 => Step::Cancel { message: random_index(rng) },
            84 => Step::Reschedule { message: random_index(rng), after_ms: rng.random_range(0..20_000) },
            85 => Step::Redrive { messages: (0..rng.random_range(1..6)).map(|_| random_index(rng)).collect() },
            86 => Step::Resolve { message: random_index(rng), resolution: *Resolution::ALL.choose(rng).unwrap() },
            87 => Step::Gate {
                destination: destination(rng),
                tenant: rng.random(),
                gate: *[Gate::Open, Gate::Paused, Gate::Closed].choose(rng).unwrap(),
                by_operator: rng.random(),
            },
            88 => Step::Shard { shard: rng.random_range(0..2), renews: rng.random() },
            89 => Step::Heartbeat { host: rng.random_range(0..3), leaves: rng.random_range(0..4) == 0 },
            90..92 => Step::List { state: MessageState::ALL.choose(rng).copied(), limit: rng.random_range(1..5) },
            92..98 => match rng.random_range(1..5_000) {
                ms if ms % 5 == 0 => Step::Retention,
                ms => Step::AdvanceClock { ms },
            },
            // Longer than a lease.
            _ => Step::AdvanceClock { ms: 31_000 },
        }
    }

    fn deliver(rng: &mut StdRng) -> Self {
        let route_kind =
            *[RouteKind::Source, RouteKind::Route, RouteKind::Unordered, RouteKind::LatestOnly, RouteKind::LatestOnly]
                .choose(rng)
                .unwrap();
        let specs = (0..rng.random_range(1..5))
            .map(|_| EventSpec {
                key: format!("{}{}", rng.random_range(0..60), KEYS.choose(rng).unwrap()),
                source: (rng.random_range(0..5) > 0).then(|| *route_kind.sources().choose(rng).unwrap()),
                class: *route_kind.classes().choose(rng).unwrap(),
                // Occasionally vary the payload to provoke a key conflict.
                body: if rng.random_range(0..12) == 0 { "[]" } else { "{}" },
            })
            .collect();
        // Favor the first generation, because coalescing only happens within a generation.
        let generation = if rng.random_range(0..4) == 0 { random_index(rng) } else { 0 };
        Step::Deliver { route_kind, generation, specs }
    }

    fn claim(rng: &mut StdRng) -> Self {
        let subset = |rng: &mut StdRng, len_min: usize| {
            let mut classes = QueueClass::ALL.to_vec();
            while classes.len() > len_min && rng.random() {
                classes.remove(rng.random_range(0..classes.len()));
            }
            classes
        };
        Step::Claim {
            rows_max: rng.random_range(1..8),
            classes: subset(rng, 1),
            preference: subset(rng, 0),
            stale_only: rng.random_range(0..10) == 0,
            generations: random_index(rng),
        }
    }

    fn finish(rng: &mut StdRng) -> Self {
        let leaves_lane = rng.random();
        let spec = match rng.random_range(0..10) {
            0 => FinishSpec::Release,
            1 | 2 => FinishSpec::Retry { after_ms: rng.random_range(0..10_000), leaves_lane },
            3 => FinishSpec::Dead { leaves_lane },
            _ => FinishSpec::Done {
                ignored: rng.random_range(0..5) == 0,
                destinations: (0..rng.random_range(0..3))
                    .map(|_| (destination(rng), rng.random_range(0..10_000), rng.random()))
                    .collect(),
                continues: rng.random(),
            },
        };
        Step::Finish { index: random_index(rng), spec, repeat: rng.random_range(0..10) == 0 }
    }
}

fn random_index(rng: &mut StdRng) -> usize {
    rng.random_range(0..10_000)
}

fn destination(rng: &mut StdRng) -> &'static str {
    ["sink", "audit", "mail"].choose(rng).unwrap()
}
