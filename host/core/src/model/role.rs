//! Roles of API tokens.

use strum::{Display, EnumString, IntoStaticStr};

/// A set of API operations that a token may call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display, EnumString, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Role {
    /// Inspects data and status, including payloads.
    Read,
    /// Sends, cancels and reschedules messages.
    Send,
    /// Reads, sends, and repairs work by replaying, redriving or pausing it.
    Operate,
    /// Operates, and changes the configuration.
    Admin,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 4] = [Self::Read, Self::Send, Self::Operate, Self::Admin];

    /// Returns the name used by the API.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns `true` if this role allows everything that `other` does.
    pub fn includes(self, other: Self) -> bool {
        match self {
            Self::Read | Self::Send => other == self,
            Self::Operate => other != Self::Admin,
            Self::Admin => true,
        }
    }
}
