//! Lifecycle of an installed generation.
//!
//! ```text
//!  staged ──activate──> active ──another is activated──> draining ───no unfinished work───> retired
//!                         ▲                                  │                                 │
//!                         └────────────rollback──────────────┴─────────────────────────────────┘
//! ```
//!
//! The stage is derived, not stored, so it cannot become inconsistent. It depends on whether the generation is active,
//! whether it ever was, and whether unfinished work references it.

use macro_rules_attribute::apply;

use crate::named_enum;

/// Lifecycle stage of a generation.
#[apply(named_enum!)]
pub enum GenerationStage {
    /// Installed but never activated.
    Staged,
    /// Receives new events.
    Active,
    /// No longer active; unfinished work still runs on it.
    Draining,
    /// Inactive, unreferenced and unloaded. Can be reactivated.
    Retired,
}

impl GenerationStage {
    /// Derives the stage from the activation history and the amount of unfinished work.
    pub fn new(active: bool, was_active: bool, unfinished: u64) -> Self {
        match (active, unfinished, was_active) {
            (true, _, _) => GenerationStage::Active,
            (false, 1.., _) => GenerationStage::Draining,
            (false, 0, true) => GenerationStage::Retired,
            (false, 0, false) => GenerationStage::Staged,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // GST-6
    #[test]
    fn inactive_generation_retires_once_drained() {
        let stage = |active, was_active, unfinished| GenerationStage::new(active, was_active, unfinished).as_str();
        assert_eq!(stage(false, false, 0), "staged");
        assert_eq!(stage(true, true, 0), "active");
        assert_eq!(stage(true, true, 9), "active");
        assert_eq!(stage(false, true, 1), "draining");
        assert_eq!(stage(false, true, 0), "retired");
        // Work was moved to a generation that was never active.
        assert_eq!(stage(false, false, 1), "draining");
    }
}
