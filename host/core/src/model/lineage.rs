//! A child run's place in its family, and the rules for starting further children.
//!
//! A *family* is a run with all its descendants. The store keeps a [`Lineage`] with each child, and consults it when a
//! step starts another. That bounds the family's depth and size, and prevents a deadlock: runs with the same *source
//! key* execute one after another, so a child must not have the key of an ancestor that waits for it.
//!
//! A *chain* is the sequence of WorkItems of one run, which has several if its flow continues with an empty journal. An
//! [`Ancestry`] lists the chains above a run, so that the store can find all descendants of one.

use std::ops::Range;

use sha2::{Digest, Sha256};

use super::ids::WorkItemId;
use super::pack::GuestLimits;
use super::step::{ChildRun, Relation, StepError, StepErrorKind};

/// What a run needs to know about its ancestors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lineage {
    /// The run on which the children that this one starts are counted: the nearest one, from this run upwards, that was
    /// not started as a child. A run that continues its chain counts as such (see `successor`).
    pub root: WorkItemId,
    /// Number of ancestors.
    depth: u32,
    /// Digests of the source keys of the ancestors that wait for this run, directly or through others.
    blocked_sources: Vec<SourceDigest>,
}

type SourceDigest = [u8; 16];

/// The chains from which a run descends, from the root of its family down. A chain has the ID of its first run.
///
/// It is stored as one key, so the descendants of a chain are a range of an index, even if the runs in between have been
/// deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ancestry(Vec<WorkItemId>);

impl Ancestry {
    /// Returns the ancestry of the children of `chain`, which has this one.
    pub fn below(&self, chain: WorkItemId) -> Self {
        Self([&self.0[..], &[chain]].concat())
    }

    /// Returns the `depth` chains that are nearest to the root, or `None` if that leaves none.
    ///
    /// A timer's run descends from the run that set the timer, and timers can follow each other without end. The store
    /// truncates the ancestry of such a run, so that its key stays short.
    pub fn truncated(mut self, depth: u32) -> Option<Self> {
        self.0.truncate(depth as usize);
        if self.0.is_empty() { None } else { Some(self) }
    }

    /// Returns the chains, from the root down.
    pub fn chains(&self) -> &[WorkItemId] {
        &self.0
    }

    /// Returns the form that [`Self::decode`] reads.
    pub fn encode(&self) -> Vec<u8> {
        self.0.iter().flat_map(|chain| *chain.as_bytes()).collect()
    }

    /// Returns `None` if `bytes` is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (chains, []) = bytes.as_chunks() else { return None };
        Some(Self(chains.iter().copied().map(WorkItemId::from_bytes).collect()))
    }

    /// Returns the range of the encoded ancestries that begin with this one.
    pub fn key_range(&self) -> Range<Vec<u8>> {
        let start = self.encode();
        // Any longer key continues with an ID. That begins with a time, whose first byte is far below `u8::MAX`.
        let end = [&start[..], &[u8::MAX]].concat();
        start..end
    }
}

/// The bounds of a family of runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FamilyLimits {
    /// See [`GuestLimits::child_depth`].
    pub depth: u32,
    /// See [`GuestLimits::children`].
    pub children: u32,
}

impl FamilyLimits {
    /// Checks that a family with this many unfinished descendants may get another.
    ///
    /// The count in `Lineage::child` starts again whenever a run continues with an empty journal. This one does not, so
    /// an endless chain cannot pile up children.
    ///
    /// # Errors
    ///
    /// The error with which the step that would start it ends.
    pub fn check_live(self, descendants: u32) -> Result<(), StepError> {
        if descendants < self.children {
            return Ok(());
        }
        let message = format!(
            "the family already has {} unfinished children, including those of earlier runs of its chains: let some \
             end, or raise `limits.children`",
            self.children
        );
        Err(StepError { kind: StepErrorKind::Refused, message })
    }
}

impl From<&GuestLimits> for FamilyLimits {
    fn from(limits: &GuestLimits) -> Self {
        Self { depth: limits.child_depth, children: limits.children }
    }
}

impl Lineage {
    /// Returns the lineage of a run that has no parent.
    pub fn root(run: WorkItemId) -> Self {
        Self { root: run, depth: 0, blocked_sources: Vec::new() }
    }

    /// Returns the lineage of a new child of this run.
    ///
    /// `source_key` is that of the ordering lane which this run heads, and `family_size` is the number of children that
    /// the whole family has started so far.
    ///
    /// # Errors
    ///
    /// [`StepErrorKind::Refused`] if the child would exceed `limits`, or has the source key of a run that waits for it.
    pub fn child(
        &self,
        source_key: Option<&str>,
        child: &ChildRun,
        family_size: u32,
        limits: FamilyLimits,
    ) -> Result<Self, StepError> {
        if self.depth >= limits.depth {
            let depth = limits.depth;
            return refuse(format!(
                "children are nested more than {depth} deep: end the recursion, or raise `limits.child_depth`"
            ));
        }
        if family_size >= limits.children {
            let children = limits.children;
            return refuse(format!(
                "a run and its descendants started more than {children} children: raise `limits.children`"
            ));
        }
        // Nothing waits for a child that is not awaited, so it blocks no source.
        let mut blocked_sources = Vec::new();
        if child.relation == Relation::Awaited {
            blocked_sources.extend(self.blocked_sources.iter().copied().chain(source_key.map(digest)));
        }
        if child.source_key.as_deref().is_some_and(|key| blocked_sources.contains(&digest(key))) {
            return refuse(
                "the child has the source key of a run that waits for it, so it could never start: give it another key, or \
                 start it without waiting"
                    .to_owned(),
            );
        }
        Ok(Self { root: self.root, depth: self.depth + 1, blocked_sources })
    }

    /// Returns the lineage of the run that this one continues as. It has the same ancestors, but counts its own children.
    pub fn successor(&self, run: WorkItemId) -> Self {
        Self { root: run, ..self.clone() }
    }

    /// Returns the form that [`Self::decode`] reads.
    pub fn encode(&self) -> Vec<u8> {
        [self.root.as_bytes().as_slice(), &self.depth.to_be_bytes(), self.blocked_sources.as_flattened()].concat()
    }

    /// Returns `None` if `bytes` is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (root, rest) = bytes.split_first_chunk()?;
        let (depth, rest) = rest.split_first_chunk()?;
        let (sources, []) = rest.as_chunks() else { return None };
        Some(Self {
            root: WorkItemId::from_bytes(*root),
            depth: u32::from_be_bytes(*depth),
            blocked_sources: sources.to_vec(),
        })
    }
}

fn refuse<T>(message: String) -> Result<T, StepError> {
    Err(StepError { kind: StepErrorKind::Refused, message })
}

fn digest(source_key: &str) -> SourceDigest {
    let digest = Sha256::digest(source_key);
    std::array::from_fn(|index| digest[index])
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: FamilyLimits = FamilyLimits { depth: 3, children: 10 };

    fn root() -> Lineage {
        Lineage::root(WorkItemId::from_bytes([1; 16]))
    }

    fn awaited(key: &str) -> ChildRun {
        ChildRun {
            flow: "job".parse().unwrap(),
            input: "null".into(),
            source_key: Some(key.to_owned()),
            connection: None,
            relation: Relation::Awaited,
            rules: Default::default(),
        }
    }

    fn detached(key: &str) -> ChildRun {
        ChildRun { relation: Relation::Detached, ..awaited(key) }
    }

    /// Waiting for a child that would queue behind the parent, or behind an ancestor that waits for the parent, is an
    /// error.
    #[test]
    fn child_cannot_queue_behind_a_run_that_waits_for_it() {
        assert!(root().child(Some("a"), &awaited("a"), 0, LIMITS).is_err());
        assert!(root().child(Some("a"), &detached("a"), 0, LIMITS).is_ok());
        let child = root().child(Some("a"), &awaited("b"), 0, LIMITS).unwrap();
        assert_eq!(Lineage::decode(&child.encode()).as_ref(), Some(&child));
        assert!(child.child(Some("b"), &awaited("a"), 0, LIMITS).is_err());
        let unawaited = root().child(Some("a"), &detached("b"), 0, LIMITS).unwrap();
        assert!(unawaited.child(Some("b"), &awaited("a"), 0, LIMITS).is_ok());
    }

    #[test]
    fn depth_and_size_are_bounded() {
        let descend = |parent: &Lineage| parent.child(None, &detached("a"), 0, LIMITS).ok();
        let deepest = std::iter::successors(Some(root()), descend).last().unwrap();
        assert_eq!(deepest.depth, 3);
        assert!(deepest.child(None, &detached("a"), 0, LIMITS).unwrap_err().message.contains("limits.child_depth"));
        assert!(root().child(None, &detached("a"), 10, LIMITS).unwrap_err().message.contains("limits.children"));
    }
}
