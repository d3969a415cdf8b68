//! The tags by which a run can be found and erased.
//!
//! A flow tags its run with strings such as a customer's ID. An operator can then list the runs with a tag, or erase
//! their personal data.

/// Maximum number of tags of a run.
pub const TAGS_MAX: usize = 16;
/// Maximum length of a tag.
pub const TAG_BYTES_MAX: usize = 128;

/// Why a flow cannot add a tag. The messages do not quote it, because it may identify a person.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TagError {
    /// It is empty, too long or has a control character.
    #[error("a tag must have 1 to {TAG_BYTES_MAX} bytes and no control characters")]
    Invalid,
    /// The flow has added too many.
    #[error("a run can have at most {TAGS_MAX} tags: start a child for each item that must be found")]
    TooMany,
}

/// Up to [`TAGS_MAX`] distinct tags, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tags(Vec<String>);

impl Tags {
    /// Adds a tag, unless it is present.
    ///
    /// # Errors
    ///
    /// Fails if the tag is invalid, or there is no room for it.
    pub fn add(&mut self, tag: String) -> Result<(), TagError> {
        if tag.is_empty() || tag.len() > TAG_BYTES_MAX || tag.contains(char::is_control) {
            return Err(TagError::Invalid);
        }
        if self.0.contains(&tag) {
            return Ok(());
        }
        if self.0.len() == TAGS_MAX {
            return Err(TagError::TooMany);
        }
        self.0.push(tag);
        Ok(())
    }

    /// Returns these tags followed by `newer`, without the oldest if there are too many.
    ///
    /// A flow can continue in a new execution any number of times, and each inherits the tags. Dropping the oldest lets
    /// every execution add its own.
    pub fn followed_by(&self, newer: &Self) -> Self {
        let mut all = self.0.clone();
        all.retain(|tag| !newer.0.contains(tag));
        all.extend_from_slice(&newer.0);
        Self(all.split_off(all.len().saturating_sub(TAGS_MAX)))
    }

    /// Returns the tags, oldest first.
    pub fn as_slice(&self) -> &[String] {
        &self.0
    }

    /// Returns `true` if there are no tags.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the stored form, whose size counts towards the tenant's quota.
    pub fn encode(&self) -> Vec<u8> {
        // No tag contains a newline, because `add` refuses control characters.
        self.0.join("\n").into_bytes()
    }

    /// Reads the result of [`Self::encode`].
    pub fn decode(bytes: &[u8]) -> Self {
        Self(String::from_utf8_lossy(bytes).lines().map(str::to_owned).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(numbers: std::ops::Range<usize>) -> Tags {
        Tags(numbers.map(|number| format!("order:{number}")).collect())
    }

    /// A run has up to 16 tags. If inherited ones make it more, it keeps the newest.
    #[test]
    fn own_tags_are_limited_and_displace_inherited_ones() {
        let mut full = tags(0..TAGS_MAX);
        assert_eq!(full.add("order:3".to_owned()), Ok(()));
        assert_eq!(full.add("other".to_owned()), Err(TagError::TooMany));
        for invalid in [String::new(), "a\nb".to_owned(), "a\0".to_owned(), "é".repeat(65)] {
            assert_eq!(Tags::default().add(invalid), Err(TagError::Invalid));
        }
        assert_eq!(full.followed_by(&tags(15..18)), tags(2..18));
        assert_eq!(Tags::decode(&full.encode()), full);
    }
}
