//! Roles of API tokens.

use macro_rules_attribute::apply;

use crate::named_enum;

/// A set of API operations that a token may call.
#[apply(named_enum!)]
pub enum Role {
    /// Inspects runs, messages, metrics and the configuration, but no payloads.
    Monitor,
    /// Monitors, and reads payloads.
    Read,
    /// Sends, cancels and reschedules messages. Sends signals, and starts flows whose runs it can then read and cancel.
    Send,
    // A connection has the credential for a tenant's account at a provider.
    /// Creates links, submits keys, reads and deletes connections, and changes their schedules.
    Connect,
    /// Sends and connects. For all tenants, it also creates and deletes tenants.
    Application,
    /// Installs, previews, activates and rolls back packs, but approves no SQL statement.
    Deploy,
    // Replaying executes an ended run again, and redriving sends a failed message again.
    /// Reads, sends, and repairs work by replaying, redriving or pausing it.
    Operate,
    /// Operates, and changes the configuration.
    Admin,
}

impl Role {
    /// Returns `true` if this role allows everything that `other` does.
    pub fn includes(self, other: Self) -> bool {
        match self {
            Self::Monitor | Self::Send | Self::Connect | Self::Deploy => other == self,
            Self::Application => matches!(other, Self::Send | Self::Connect | Self::Application),
            Self::Read => matches!(other, Self::Monitor | Self::Read),
            Self::Operate => matches!(other, Self::Monitor | Self::Read | Self::Send | Self::Operate),
            Self::Admin => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_includes_exactly_its_lesser_roles() {
        let cases: [(Role, &[Role]); 8] = [
            (Role::Monitor, &[Role::Monitor]),
            (Role::Read, &[Role::Monitor, Role::Read]),
            (Role::Send, &[Role::Send]),
            (Role::Connect, &[Role::Connect]),
            (Role::Application, &[Role::Send, Role::Connect, Role::Application]),
            (Role::Deploy, &[Role::Deploy]),
            (Role::Operate, &[Role::Monitor, Role::Read, Role::Send, Role::Operate]),
            (Role::Admin, &Role::ALL),
        ];
        for (role, expected) in cases {
            assert_eq!(Vec::from_iter(Role::ALL.into_iter().filter(|&other| role.includes(other))), expected, "{role}");
        }
    }
}
