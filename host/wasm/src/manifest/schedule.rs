//! The `[[schedules]]` tables, and the times of their ticks.
//!
//! A schedule starts a flow periodically for each tenant, and a *tick* is one of those times. With `app`, it does so
//! for each of the tenant's connections to that app.

use std::time::Duration;

use croner::Cron;
use croner::errors::CronError;
use croner::parser::{CronParser, FixedTimeRule};
use forebay_core::model::names::{CredentialName, RouteName};
use forebay_core::model::pack::{Cadence, Schedule};
use forebay_core::model::time::Timestamp;
use jiff::ZonedDateTime;
use jiff::tz::TimeZone;
use schemars::JsonSchema;
use serde::Deserialize;

use super::values::{Invalid, Parsed, invalid};

/// Maximum length of a cron expression, which is parsed again for each tick.
const CRON_BYTES_MAX: usize = 256;

/// The fields of a cron expression. One with five has neither the first nor the last, and one with six has no year.
const CRON_FIELDS: [&str; 7] = [
    "second field (0-59)",
    "minute field (0-59)",
    "hour field (0-23)",
    "day field (1-31)",
    "month field (1-12 or JAN-DEC)",
    "weekday field (0-7 or SUN-SAT)",
    "year field",
];

/// Number of days with ticks among which [`shortest_period`] looks for the closest two.
const SAMPLED_DAYS_MAX: usize = 64;

const DAY: Duration = Duration::from_secs(86_400);

/// Why a cron expression or a time zone is refused. The message follows the name of the key.
#[derive(Debug, thiserror::Error)]
pub enum CadenceError {
    /// The expression is too long.
    #[error("must not exceed {CRON_BYTES_MAX} bytes: use ranges and steps")]
    TooLong,
    /// The expression has too few or too many fields, and is not a shorthand.
    #[error("is invalid: expected five to seven fields, or a shorthand such as `@daily`")]
    FieldCount,
    /// One field of the expression is malformed.
    #[error("is invalid in its {field}: `{text}`")]
    Field {
        /// The field's name and range.
        field: &'static str,
        /// What the expression has there.
        text: String,
    },
    /// The expression never ticks.
    #[error("matches no date")]
    NoDate,
    /// The time zone is unknown.
    #[error("must be an IANA name such as `Europe/Berlin`")]
    UnknownTimeZone,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawSchedule {
    /// Route and source key of the schedule's events.
    #[schemars(example = &"poll")]
    pub(super) name: Parsed<RouteName>,
    /// Interval between ticks.
    #[schemars(range(min = 1, max = 31_536_000))]
    every_seconds: Option<u64>,
    /// Cron expression, such as `0 9 * * MON-FRI`.
    cron: Option<String>,
    /// IANA time zone of `cron`. Defaults to `UTC`.
    time_zone: Option<String>,
    /// Ticks for each connection to this app. Applications can then also run and pause it.
    app: Option<Parsed<CredentialName>>,
    /// Delays the ticks of each tenant or connection by a fixed time of up to a quarter of the period, and at most 15
    /// minutes. Defaults to true with `app`.
    spread: Option<bool>,
}

impl RawSchedule {
    pub(super) fn check(self) -> Result<Schedule, Invalid> {
        let cadence = match (self.every_seconds, self.cron, self.time_zone) {
            (None, None, _) => return invalid("every_seconds", "or `cron` is required"),
            (Some(_), Some(_), _) => return invalid("cron", "cannot be combined with `every_seconds`"),
            (Some(_), None, Some(_)) => return invalid("time_zone", "has no effect without `cron`"),
            (Some(seconds), None, None) => Cadence::Every(Duration::from_secs(seconds)),
            (None, Some(expression), time_zone) => {
                let time_zone = time_zone.unwrap_or_else(|| "UTC".to_owned());
                if let Err(error) = check_cron(&expression) {
                    return invalid("cron", error.to_string());
                }
                if let Err(error) = check_time_zone(&time_zone) {
                    return invalid("time_zone", error.to_string());
                }
                Cadence::Cron { expression, time_zone }
            }
        };
        let spread = if self.spread.unwrap_or(self.app.is_some()) { spread_of(&cadence) } else { Duration::ZERO };
        Ok(Schedule { name: self.name.0, cadence, app: self.app.map(|app| app.0), spread })
    }
}

/// Checks a cron expression.
///
/// # Errors
///
/// Fails if it is too long or malformed, or never ticks.
pub fn check_cron(expression: &str) -> Result<(), CadenceError> {
    if expression.len() > CRON_BYTES_MAX {
        return Err(CadenceError::TooLong);
    }
    let cron = parse_cron(expression).map_err(|_| find_fault(expression))?;
    next_in_utc(&cron, 0).map(drop).ok_or(CadenceError::NoDate)
}

/// Explains why `expression` cannot be parsed. The parser names no field, so each is tried alone among wildcards.
fn find_fault(expression: &str) -> CadenceError {
    let texts = Vec::from_iter(expression.split_whitespace());
    let fields = match texts.len() {
        5 => &CRON_FIELDS[1..],
        6 | 7 => &CRON_FIELDS[..],
        _ => return CadenceError::FieldCount,
    };
    for (index, &text) in texts.iter().enumerate() {
        let mut alone = vec!["*"; texts.len()];
        alone[index] = text;
        if parse_cron(&alone.join(" ")).is_err() {
            return CadenceError::Field { field: fields[index], text: text.to_owned() };
        }
    }
    CadenceError::FieldCount
}

/// Checks the name of a time zone.
///
/// # Errors
///
/// Fails unless it is in the IANA database.
pub fn check_time_zone(name: &str) -> Result<(), CadenceError> {
    match TimeZone::get(name) {
        Ok(zone) if !zone.is_unknown() => Ok(()),
        Ok(_) | Err(_) => Err(CadenceError::UnknownTimeZone),
    }
}

/// Returns the time over which the ticks of different tenants are spread, so that they do not all start together.
///
/// A cron expression has no fixed period, so the gap between its first two ticks stands in for one.
pub fn spread_of(cadence: &Cadence) -> Duration {
    let Some(first) = next_tick(cadence, Timestamp::from_millis(0)) else { return Duration::ZERO };
    next_tick(cadence, first).map_or(Duration::ZERO, |second| Schedule::spread_for(second.since(first)))
}

/// Returns the shortest time between two ticks, or `None` if there are no two.
///
/// It depends on neither the date nor the time zone, so a day on which clocks change counts as 24 hours.
pub fn shortest_period(cadence: &Cadence) -> Option<Duration> {
    let cron = match cadence {
        Cadence::Every(interval) => return Some(*interval),
        Cadence::Cron { expression, .. } => parse_cron(expression).ok()?,
    };
    let pattern = &cron.pattern;
    let seconds = Vec::from_iter((0..60).filter(|&second| matches!(pattern.second_match(second), Ok(true))));
    // Every day with ticks has them at the same times.
    let mut times = Vec::new();
    for hour in (0..24).filter(|&hour| matches!(pattern.hour_match(hour), Ok(true))) {
        for minute in (0..60).filter(|&minute| matches!(pattern.minute_match(minute), Ok(true))) {
            times.extend(seconds.iter().map(|second| u64::from(hour * 3_600 + minute * 60 + second)));
        }
    }
    let span = times.last()? - times.first()?;
    let day = DAY.as_secs();
    let first_of_next_day = |tick: &u64| next_in_utc(&cron, (tick / day + 1) * day);
    let days = Vec::from_iter(std::iter::successors(next_in_utc(&cron, 0), first_of_next_day).take(SAMPLED_DAYS_MAX));
    let within_a_day = times.windows(2).map(|pair| pair[1] - pair[0]);
    let between_days = days.windows(2).map(|pair| pair[1] - pair[0] - span);
    within_a_day.chain(between_days).min().map(Duration::from_secs)
}

/// Returns the first tick at or after a time in UTC. Both are in seconds since the Unix epoch.
fn next_in_utc(cron: &Cron, second: u64) -> Option<u64> {
    let start = jiff::Timestamp::from_second(second.try_into().ok()?).ok()?.in_tz("UTC").ok()?;
    cron.find_next_occurrence(&start, true).ok()?.timestamp().as_second().try_into().ok()
}

/// As in Vixie cron, each time of day that is listed without `*` or `/` ticks once on the days when clocks change.
fn parse_cron(expression: &str) -> Result<Cron, CronError> {
    CronParser::builder().fixed_time_rule(FixedTimeRule::NoWildcard).build().parse(expression)
}

/// Returns the last tick at or before `now`, if there is one.
pub fn latest_tick(cadence: &Cadence, now: Timestamp) -> Option<Timestamp> {
    let millis = match cadence {
        Cadence::Every(interval) => {
            // Ticks are multiples of the interval since the Unix epoch, so all hosts compute the same ones.
            now.as_millis() - now.as_millis().checked_rem(interval.as_millis().try_into().ok()?)?
        }
        Cadence::Cron { expression, time_zone } => {
            let (cron, now) = localize(expression, time_zone, now)?;
            cron.find_previous_occurrence(&now, true).ok()?.timestamp().as_millisecond()
        }
    };
    Some(Timestamp::from_millis(millis))
}

/// Returns the first tick after `now`, if there is one.
pub fn next_tick(cadence: &Cadence, now: Timestamp) -> Option<Timestamp> {
    match cadence {
        Cadence::Every(interval) => Some(latest_tick(cadence, now)? + *interval),
        Cadence::Cron { expression, time_zone } => {
            let (cron, now) = localize(expression, time_zone, now)?;
            Some(Timestamp::from_millis(cron.find_next_occurrence(&now, false).ok()?.timestamp().as_millisecond()))
        }
    }
}

/// Parses a cron expression and converts `now` to whole seconds of local time.
fn localize(expression: &str, time_zone: &str, now: Timestamp) -> Option<(Cron, ZonedDateTime)> {
    let now = jiff::Timestamp::from_second(now.as_millis() / 1_000).ok()?;
    Some((parse_cron(expression).ok()?, now.in_tz(time_zone).ok()?))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn at(time: &str) -> Timestamp {
        Timestamp::from_millis(time.parse::<jiff::Timestamp>().unwrap().as_millisecond())
    }

    #[test]
    fn intervals_are_aligned_to_the_epoch() {
        let (cadence, now) = (Cadence::Every(Duration::from_secs(300)), at("2026-01-01T10:07:01.5Z"));
        assert_eq!(latest_tick(&cadence, now), Some(at("2026-01-01T10:05Z")));
        assert_eq!(next_tick(&cadence, now), Some(at("2026-01-01T10:10Z")));
    }

    fn cron(expression: &str, time_zone: &str) -> Cadence {
        Cadence::Cron { expression: expression.to_owned(), time_zone: time_zone.to_owned() }
    }

    #[test]
    fn listed_time_ticks_once_when_clocks_change() {
        for expression in ["30 2 * * *", "30 2,14 * * *"] {
            let cadence = cron(expression, "Europe/Berlin");
            for (start, tick) in
                [("2026-03-28T22:00:00.5Z", "2026-03-29T01:00Z"), ("2026-10-24T22:00Z", "2026-10-25T00:30Z")]
            {
                let mut ticks = BTreeSet::new();
                for now in (0..48).map(|step| at(start) + Duration::from_secs(step * 600)) {
                    let latest = latest_tick(&cadence, now).unwrap();
                    assert!(latest <= now && now < next_tick(&cadence, now).unwrap(), "{now:?}");
                    ticks.insert(latest);
                }
                assert_eq!(ticks.split_off(&at(start)), BTreeSet::from([at(tick)]), "{expression}");
            }
        }
    }

    /// The runner sleeps until the next tick, and then enqueues the latest, so the two must agree.
    #[test]
    fn next_tick_becomes_the_latest_when_clocks_change() {
        for expression in ["0,30 2 * * *", "15 1-3 * * *", "0 2,3 * * *", "*/20 * * * *", "0 0 * * *"] {
            for (zone, start) in [
                ("Europe/Berlin", "2026-03-28T22:00Z"),
                ("Europe/Berlin", "2026-10-24T22:00Z"),
                ("Australia/Lord_Howe", "2026-10-03T12:00Z"),
                ("America/Santiago", "2026-09-06T01:00Z"),
            ] {
                let cadence = cron(expression, zone);
                for now in (0..36).map(|step| at(start) + Duration::from_secs(step * 600)) {
                    let next = next_tick(&cadence, now).unwrap();
                    let before = latest_tick(&cadence, next - Duration::from_secs(1));
                    assert_eq!(latest_tick(&cadence, next), Some(next), "{cadence} at {now}");
                    assert_eq!(before, latest_tick(&cadence, now), "{cadence} at {now}");
                }
            }
        }
    }

    #[test]
    fn malformed_cron_expression_names_its_field() {
        for (expression, expected) in [
            ("*/0 * * * *", "is invalid in its minute field (0-59): `*/0`"),
            ("0 25 * * *", "is invalid in its hour field (0-23): `25`"),
            ("0 9am * * *", "is invalid in its hour field (0-23): `9am`"),
            ("0 9 0 * *", "is invalid in its day field (1-31): `0`"),
            ("0 9 * MON *", "is invalid in its month field (1-12 or JAN-DEC): `MON`"),
            ("0 9 * * MONDAY", "is invalid in its weekday field (0-7 or SUN-SAT): `MONDAY`"),
            ("60 0 9 * * *", "is invalid in its second field (0-59): `60`"),
            ("0 0 9 * * * x", "is invalid in its year field: `x`"),
            ("", "is invalid: expected five to seven fields, or a shorthand such as `@daily`"),
            ("@reboot", "is invalid: expected five to seven fields, or a shorthand such as `@daily`"),
        ] {
            assert_eq!(check_cron(expression).unwrap_err().to_string(), expected, "{expression}");
        }
    }

    #[test]
    fn shortest_period_is_found_wherever_it_is() {
        for (expression, seconds) in [
            ("0 9 * * MON-FRI", 86_400),
            ("0 9 * * MON,THU", 3 * 86_400),
            ("0,1 9 1 1 *", 60),
            ("59 0,23 * * *", 3_600),
            ("0 0 1,31 * *", 86_400),
            ("*/10 * * * * *", 10),
            ("@weekly", 7 * 86_400),
        ] {
            let period = shortest_period(&cron(expression, "Europe/Berlin"));
            assert_eq!(period, Some(Duration::from_secs(seconds)), "{expression}");
        }
    }
}
