//! Simulates particular outages of a tenant's API or credential, and checks that no run fails and work soon continues.
//!
//! They are fixed, because what a random seed exercises changes whenever the host does.

use super::Outage;
use crate::history::Trouble;
use crate::simulation::{block_on, search};

fn simulate(outage: Outage) -> anyhow::Result<()> {
    block_on(search::simulate_outage(outage))
}

fn bad_gateways_at_full_rate(seconds: u16) -> anyhow::Result<()> {
    let mails = 20 * usize::from(seconds);
    simulate(Outage { trouble: Trouble::Status(502), seconds: seconds.into(), runs: 1, messages: 0, mails })
}

mod slow {
    use super::*;

    /// Work whose own API, credential and tenant are healthy stays within the envelope's bounds through a fault that
    /// concerns only others.
    #[test]
    fn runs_outlast_a_hang() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::Hang, seconds: 70, runs: 3, messages: 1, mails: 0 })
    }

    /// After an outage, waiting work is tried again within a tenth of its length or 10 s, whichever is more.
    #[test]
    fn runs_go_on_soon_after_errors() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::Status(503), seconds: 70, runs: 30, messages: 0, mails: 0 })
    }

    #[test]
    fn backlog_goes_on_soon_after_refused_connections() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::Refusal, seconds: 70, runs: 12, messages: 12, mails: 0 })
    }

    #[test]
    fn minute_of_bad_gateways_holds_few_writes() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::Status(502), seconds: 60, runs: 1, messages: 0, mails: 30 })
    }

    #[test]
    fn work_goes_on_once_its_key_is_replaced() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::BadKey, seconds: 210, runs: 2, messages: 2, mails: 0 })
    }

    /// An outage of a token endpoint spends no attempts and ends no grant. Afterwards, waiting steps and messages get a
    /// token within a tenth of the outage or 10 s, whichever is more, unless the endpoint has asked for a longer delay.
    #[test]
    fn work_goes_on_soon_after_its_token_endpoint() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::NoTokens, seconds: 70, runs: 2, messages: 2, mails: 0 })
    }

    #[test]
    fn runs_outlast_cut_responses() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::Cut, seconds: 30, runs: 2, messages: 1, mails: 0 })
    }
}

mod extended {
    use super::*;

    /// With default policies and limits, an outage of up to an hour fails no run.
    #[test]
    fn run_outlasts_a_hang_of_an_hour() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::Hang, seconds: 3_600, runs: 1, messages: 0, mails: 0 })
    }

    #[test]
    fn work_outlasts_an_hour_of_hangs() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::Hang, seconds: 3_600, runs: 12, messages: 2, mails: 0 })
    }

    #[test]
    fn work_outlasts_an_hour_of_refused_connections() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::Refusal, seconds: 3_600, runs: 12, messages: 12, mails: 0 })
    }

    #[test]
    fn work_outlasts_an_hour_of_errors() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::Status(503), seconds: 3_600, runs: 12, messages: 2, mails: 0 })
    }

    #[test]
    fn work_outlasts_an_hour_of_gateway_timeouts() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::Status(504), seconds: 3_600, runs: 2, messages: 1, mails: 0 })
    }

    #[test]
    fn bad_gateways_under_twenty_webhooks_a_second_hold_few_writes() -> anyhow::Result<()> {
        bad_gateways_at_full_rate(15)
    }

    #[test]
    fn hour_of_bad_gateways_holds_few_writes() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::Status(502), seconds: 3_600, runs: 2, messages: 0, mails: 40 })
    }

    #[test]
    fn work_outlasts_an_hour_of_resets() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::Reset, seconds: 3_600, runs: 2, messages: 1, mails: 0 })
    }

    #[test]
    fn work_outlasts_an_hour_of_cut_responses() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::Cut, seconds: 3_600, runs: 2, messages: 1, mails: 0 })
    }

    #[test]
    fn work_outlasts_an_hour_of_partial_failures() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::Partial, seconds: 3_600, runs: 30, messages: 30, mails: 0 })
    }

    #[test]
    fn work_outlasts_an_hour_of_mixed_failures() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::Mixture, seconds: 3_600, runs: 12, messages: 12, mails: 0 })
    }

    #[test]
    fn work_outlasts_an_hour_with_a_bad_key() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::BadKey, seconds: 3_600, runs: 2, messages: 1, mails: 0 })
    }

    #[test]
    fn work_outlasts_an_hour_without_tokens() -> anyhow::Result<()> {
        simulate(Outage { trouble: Trouble::NoTokens, seconds: 3_600, runs: 2, messages: 1, mails: 0 })
    }
}

mod campaign {
    use super::*;

    #[test]
    fn hour_of_bad_gateways_at_full_rate() -> anyhow::Result<()> {
        bad_gateways_at_full_rate(3_600)
    }
}
