//! Tests of the clock that reports an interval which contains the true time, and of how it reacts to clock jumps.

use std::sync::Arc;

use forebay_platform::env::wakeups::Sleeper;
use forebay_platform::env::{Clock, ManualClock};
use forebay_store::{LeaseClock, testing};
use forebay_testkit::{apply, only_mariadb};
use rand::rngs::{StdRng, SysRng};
use rand::{RngExt, SeedableRng, TryRng};

use super::*;

const WIDTH_MAX: Duration = Duration::from_millis(100);
const START: Timestamp = Timestamp::from_millis(1_700_000_000_000);

fn stable() -> (Arc<ManualClock>, TrustedClock) {
    let clock = Arc::new(ManualClock::at(START));
    let mut trusted = TrustedClock::new(Env { clock: clock.clone(), ..Env::system() }, TimeSource::System, WIDTH_MAX);
    assert!(matches!(trusted.read(), Err(ClockUntrusted::Stabilizing { .. })));
    clock.advance(STABILIZATION);
    assert!(trusted.read().is_ok());
    (clock, trusted)
}

/// The timeline treats the current time as an interval `[earliest, latest]` of bounded width.
#[test]
fn interval_is_narrow_and_contains_true_time() {
    let (clock, mut trusted) = stable();
    for _ in 0..1_000 {
        clock.advance(Duration::from_millis(7));
        let interval = trusted.read().unwrap();
        assert!(interval.earliest <= clock.now() && clock.now() < interval.latest);
        assert!(interval.latest.since(interval.earliest) <= Duration::from_millis(4), "{interval:?}");
    }
}

/// After a small change of the clock, or while it cannot be read precisely enough, publishing stops until it is stable.
#[test]
fn jump_gates_clock_until_stable() {
    for offset_ms in [-3_600_000, -50, 50, 3_600_000] {
        let (clock, mut trusted) = stable();
        clock.jump_to(Timestamp::from_millis(clock.now().as_millis() + offset_ms));
        clock.advance(SAMPLE_INTERVAL);
        assert!(matches!(trusted.read(), Err(ClockUntrusted::Stabilizing { .. })), "{offset_ms}");
        clock.advance(STABILIZATION - Duration::from_millis(1));
        assert!(trusted.read().is_err(), "{offset_ms}");
        clock.advance(Duration::from_millis(1));
        let interval = trusted.read().unwrap();
        assert!(interval.earliest <= clock.now() && clock.now() < interval.latest, "{offset_ms}");
    }
}

#[test]
fn accumulated_small_steps_gate_clock() {
    for offset_ms in [-4, 4] {
        let (clock, mut trusted) = stable();
        let (mut true_time, mut untrusted) = (clock.now(), false);
        // A drift of 2%, in jumps that are each below `DEVIATION_MAX`.
        for _ in 0..600 {
            true_time = true_time + SAMPLE_INTERVAL;
            clock.jump_to(Timestamp::from_millis(clock.now().as_millis() + offset_ms));
            clock.advance(SAMPLE_INTERVAL);
            match trusted.read() {
                Ok(Interval { earliest, .. }) if !untrusted => {
                    let error_ms = earliest.as_millis().abs_diff(true_time.as_millis());
                    assert!(error_ms <= 50, "clock is trusted while {error_ms} ms off");
                }
                Ok(_) => {}
                Err(_) => untrusted = true,
            }
        }
        assert!(untrusted);
    }
}

#[test]
fn normal_slew_is_tolerated() {
    let (clock, mut trusted) = stable();
    for round in 0..6_000 {
        // 400 ppm.
        clock.jump_to(Timestamp::from_millis(clock.now().as_millis() + i64::from(round % 25 == 0) * 2));
        clock.advance(SAMPLE_INTERVAL);
        let interval = trusted.read().unwrap_or_else(|untrusted| panic!("{untrusted:?} at {round}"));
        assert!(interval.earliest <= clock.now() && clock.now() < interval.latest);
    }
}

#[test]
fn backward_jump_between_samples_gates_clock() {
    let (clock, mut trusted) = stable();
    clock.jump_to(clock.now() - Duration::from_secs(1));
    assert!(matches!(trusted.read(), Err(ClockUntrusted::Stabilizing { .. })));
}

#[test]
fn forward_jump_between_samples_is_ignored() {
    let (clock, mut trusted) = stable();
    let before = clock.now();
    clock.jump_to(before + Duration::from_secs(3_600));
    clock.advance(SAMPLE_INTERVAL / 2);
    let interval = trusted.read().unwrap();
    assert!(interval.earliest <= before + SAMPLE_INTERVAL / 2);
}

#[test]
fn brief_forward_jumps_are_never_trusted() {
    let seed = SysRng.try_next_u64().unwrap();
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let clock = Arc::new(ManualClock::at(START));
    let mut trusted = TrustedClock::new(Env { clock: clock.clone(), ..Env::system() }, TimeSource::System, WIDTH_MAX);
    let mut true_time = START;
    for _ in 0..5_000 {
        let step = Duration::from_millis(rng.random_range(1..400));
        true_time = true_time + step;
        clock.advance(step);
        // Jump ahead by up to a day, for less than the stabilization period.
        if rng.random_bool(0.05) {
            clock.jump_to(true_time + Duration::from_secs(rng.random_range(1..86_400)));
            let _ = trusted.read();
            let jump_duration = Duration::from_millis(rng.random_range(1..STABILIZATION.as_millis() as u64 - 1));
            true_time = true_time + jump_duration;
            clock.advance(jump_duration);
            if let Ok(interval) = trusted.read() {
                assert!(interval.earliest <= true_time);
            }
            clock.jump_to(true_time);
        }
        if let Ok(interval) = trusted.read() {
            assert!(interval.earliest <= true_time, "{interval:?} at {true_time:?}");
        }
    }
}

#[test]
fn wide_interval_gates_clock() {
    let clock = Arc::new(ManualClock::at(START));
    let mut trusted = TrustedClock::new(
        Env { clock: clock.clone(), ..Env::system() },
        TimeSource::System,
        Duration::from_micros(500),
    );
    let _ = trusted.read();
    clock.advance(STABILIZATION);
    assert_eq!(trusted.read(), Err(ClockUntrusted::Uncertain), "the limit is below the 1 ms resolution");
}

#[test]
fn stale_sample_gates_clock() {
    let (clock, trusted) = stable();
    clock.advance(SAMPLE_AGE_MAX + Duration::from_millis(1));
    assert_eq!(trusted.interval(clock.monotonic()), Err(ClockUntrusted::Uncertain));
}

/// A simulated database clock that the test samples manually.
struct DatabaseClock {
    samples: watch::Sender<Option<Sample>>,
    clock: Arc<ManualClock>,
    trusted: TrustedClock,
}

impl DatabaseClock {
    fn new() -> Self {
        let (samples, receiver) = watch::channel(None);
        let clock = Arc::new(ManualClock::at(START));
        let trusted =
            TrustedClock::new(Env { clock: clock.clone(), ..Env::system() }, TimeSource::Database(receiver), WIDTH_MAX);
        Self { samples, clock, trusted }
    }

    /// Returns a clock that has already stabilized.
    fn stable() -> Self {
        let mut database = Self::new();
        assert_eq!(database.trusted.read(), Err(ClockUntrusted::Uncertain), "no sample has been taken");
        for _ in 0..10 {
            database.sample(Duration::from_millis(4));
        }
        assert!(database.read().is_ok());
        database
    }

    fn read(&mut self) -> Result<Interval, ClockUntrusted> {
        self.trusted.read()
    }

    /// Advances by one interval and takes a sample, which the database reads halfway through `round_trip`.
    fn sample(&mut self, round_trip: Duration) {
        self.clock.advance(SAMPLE_INTERVAL);
        let requested_at = self.clock.monotonic();
        self.clock.advance(round_trip / 2);
        let now = self.clock.now();
        self.clock.advance(round_trip / 2);
        let time = DatabaseTime { now: now.into(), sent_at: requested_at, received_at: self.clock.monotonic() };
        self.samples.send_replace(Some(Sample::from_database(time)));
        let _ = self.read();
    }

    fn jump(&self, offset_ms: i64) {
        self.clock.jump_to(Timestamp::from_millis(self.clock.now().as_millis() + offset_ms));
    }
}

#[test]
fn database_round_trip_determines_uncertainty() {
    let mut database = DatabaseClock::stable();
    for round_trip in [0, 10, 40, 80] {
        database.sample(Duration::from_millis(round_trip));
        let interval = database.read().unwrap();
        assert!(interval.earliest <= database.clock.now() && database.clock.now() < interval.latest, "{round_trip}");
        let width = interval.latest.since(interval.earliest);
        assert_eq!(width, Duration::from_millis(round_trip) + WALL_RESOLUTION);
    }
}

#[test]
fn database_clock_jump_gates_clock() {
    for offset_ms in [-3_600_000, -150, 150, 3_600_000] {
        let mut database = DatabaseClock::stable();
        database.jump(offset_ms);
        database.sample(Duration::from_millis(4));
        assert!(matches!(database.read(), Err(ClockUntrusted::Stabilizing { .. })), "{offset_ms}");
        database.clock.advance(STABILIZATION);
        assert!(
            matches!(database.read(), Err(ClockUntrusted::Stabilizing { .. })),
            "{offset_ms}: stability needs a confirming sample"
        );
        database.sample(Duration::from_millis(4));
        let interval = database.read().unwrap();
        assert!(interval.earliest <= database.clock.now() && database.clock.now() < interval.latest, "{offset_ms}");
    }
}

#[test]
fn slow_database_sample_is_ignored() {
    let mut database = DatabaseClock::stable();
    database.sample(WIDTH_MAX * 3);
    let interval = database.read().expect("previous sample is still valid");
    assert!(interval.latest.since(interval.earliest) <= WIDTH_MAX);
    assert!(interval.earliest <= database.clock.now() && database.clock.now() < interval.latest);
    // If all samples are slow, the last good one goes stale.
    for _ in 0..50 {
        database.sample(WIDTH_MAX * 3);
    }
    assert_eq!(database.read(), Err(ClockUntrusted::Uncertain));
    database.sample(Duration::from_millis(4));
    assert!(database.read().is_ok(), "no stabilization is needed without a jump");
}

#[test]
fn always_slow_database_is_never_trusted() {
    let mut database = DatabaseClock::new();
    for _ in 0..50 {
        database.sample(WIDTH_MAX * 2);
        assert!(database.read().is_err());
    }
}

#[test]
fn unreachable_database_gates_clock() {
    let mut database = DatabaseClock::stable();
    database.clock.advance(SAMPLE_AGE_MAX - SAMPLE_INTERVAL);
    assert!(database.read().is_ok());
    database.clock.advance(2 * SAMPLE_INTERVAL);
    assert_eq!(database.read(), Err(ClockUntrusted::Uncertain));
}

#[test]
fn estimate_extrapolates_from_last_trusted_sample() {
    const HOUR: Duration = Duration::from_secs(3_600);
    let manual = Arc::new(ManualClock::at(Timestamp::from_millis(1_700_000_000_000)));
    let mut clock = TrustedClock::new(
        Env { clock: manual.clone(), ..Env::system() },
        TimeSource::System,
        Duration::from_millis(100),
    );
    for _ in 0..10 {
        let _ = clock.read();
        manual.advance(Duration::from_millis(100));
    }
    let trusted = clock.read().unwrap().earliest;
    for jump in [HOUR, 2 * HOUR] {
        manual.jump_to(manual.now() + jump);
        manual.advance(Duration::from_millis(300));
        assert!(clock.read().is_err());
    }
    let estimate = clock.estimate();
    assert!(estimate >= trusted && estimate <= trusted + Duration::from_millis(600), "{estimate:?}");
    // Once the new time is trusted, the estimate follows it.
    for _ in 0..20 {
        let _ = clock.read();
        manual.advance(Duration::from_millis(100));
    }
    assert_eq!(clock.estimate(), clock.read().unwrap().earliest);
    assert!(clock.estimate() > trusted + 2 * HOUR);
}

#[apply(only_mariadb)]
#[tokio::test]
async fn jump_of_the_database_clock_wakes_the_pollers() {
    let fixture = testing::Fixture::with(|options| {
        options.database_url = Some(testing::create_database());
        options.lease_clock = LeaseClock::Database;
    })
    .await;
    let years_ago = Sample::between(Duration::ZERO, WallTime::jumped(testing::START, 0), Duration::ZERO);
    tokio::time::pause();
    let watcher = watch_database(fixture.store.clone(), watch::Sender::new(Some(years_ago)), CancellationToken::new());
    fixture.store.assert_wakes_pollers(watcher).await;
}

#[test]
fn sample_wakes_a_clock_that_warms_up() {
    let (sender, samples) = watch::channel(None);
    let local = testing::env(&Arc::new(ManualClock::at(testing::START)));
    let mut clock = TrustedClock::new(local, TimeSource::Database(samples), SAMPLE_INTERVAL);
    let warm_up = Sleeper::new(clock.warm_up());
    sender.send_replace(Some(Sample::between(Duration::ZERO, WallTime::jumped(testing::START, 0), Duration::ZERO)));
    assert!(warm_up.is_woken());
}
