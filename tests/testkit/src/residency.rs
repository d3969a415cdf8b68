//! Selects whether the hosts under test keep waiting runs in memory, or rebuild them by journal replay. Flows must
//! behave the same either way.

use anyhow::bail;

use super::process::HostCommand;

/// Selects the mode of every host in a test run: `always`, `never` or `random`.
const MODE_ENV_VAR: &str = "RESIDENCY";
const BUDGET: &str = "FOREBAY_MEMORY_RESIDENT_MIB";
const REPLAY_PERCENT: &str = "FOREBAY_INBOUND_REPLAY_PERCENT";

/// When a waiting run stays in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Residency {
    /// Whenever it fits, which is the host's default.
    Always,
    /// It is replayed after every suspension.
    Never,
    /// At half of its suspensions.
    Random,
}

impl Residency {
    /// Returns the mode that the environment selects.
    pub fn from_env() -> anyhow::Result<Self> {
        match std::env::var(MODE_ENV_VAR).unwrap_or_default().as_str() {
            "" | "always" => Ok(Self::Always),
            "never" => Ok(Self::Never),
            "random" => Ok(Self::Random),
            other => bail!("{MODE_ENV_VAR} is `{other}`: use `always`, `never` or `random`"),
        }
    }

    /// Sets the mode that `host` has from its next start.
    pub fn apply(self, host: &mut HostCommand) {
        host.env.retain(|(name, _)| ![BUDGET, REPLAY_PERCENT].contains(name));
        match self {
            Self::Always => {}
            Self::Never => host.env.push((BUDGET, "0".to_owned())),
            Self::Random => host.env.push((REPLAY_PERCENT, "50".to_owned())),
        }
    }
}
