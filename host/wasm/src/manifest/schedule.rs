//! The `[[schedules]]` tables, and the times of their ticks.
//!
//! A schedule starts a flow periodically for each tenant, and a *tick* is one of those times. With `app`, it does so
//! for each of the tenant's connections to that app.

use std::time::Duration;

use croner::Cron;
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
                if expression.len() > CRON_BYTES_MAX {
                    return invalid("cron", format!("must not exceed {CRON_BYTES_MAX} bytes: use ranges and steps"));
                }
                if let Err(error) = expression.parse::<Cron>() {
                    return invalid("cron", format!("is invalid: {error}"));
                }
                if TimeZone::get(&time_zone).is_err() {
                    return invalid("time_zone", "must be an IANA name such as `Europe/Berlin`");
                }
                Cadence::Cron { expression, time_zone }
            }
        };
        let Some(first) = next_tick(&cadence, Timestamp::from_millis(0)) else {
            return invalid("cron", "matches no date");
        };
        // Each tenant's ticks are late by a fixed part of the spread, so that the tenants do not all start together. A
        // cron expression has no fixed period, so the gap between its first two ticks stands in for one.
        let mut spread = Duration::ZERO;
        if self.spread.unwrap_or(self.app.is_some())
            && let Some(second) = next_tick(&cadence, first)
        {
            spread = Schedule::spread_for(second.since(first));
        }
        Ok(Schedule { name: self.name.0, cadence, app: self.app.map(|app| app.0), spread })
    }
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
    Some((expression.parse().ok()?, now.in_tz(time_zone).ok()?))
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

    #[test]
    fn daily_cron_ticks_once_when_clocks_change() {
        let cadence = Cadence::Cron { expression: "30 2 * * *".to_owned(), time_zone: "Europe/Berlin".to_owned() };
        for (start, tick) in
            [("2026-03-28T22:00:00.5Z", "2026-03-29T01:00Z"), ("2026-10-24T22:00Z", "2026-10-25T00:30Z")]
        {
            let mut ticks = BTreeSet::new();
            for now in (0..48).map(|step| at(start) + Duration::from_secs(step * 600)) {
                let latest = latest_tick(&cadence, now).unwrap();
                assert!(latest <= now && now < next_tick(&cadence, now).unwrap(), "{now:?}");
                ticks.insert(latest);
            }
            assert_eq!(ticks.split_off(&at(start)), BTreeSet::from([at(tick)]));
        }
    }
}
