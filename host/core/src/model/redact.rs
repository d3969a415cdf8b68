//! Keeps misplaced credentials out of error messages.
//!
//! Errors never quote a setting that is meant to hold a credential. These heuristics cover the other case, in which a
//! credential was pasted where a name or an id belongs.

/// Length from which a word that mixes letters and digits, or both cases, is assumed to be random.
const RANDOM_WORD_BYTES_MIN: usize = 16;
/// Length at which quoted input is truncated.
const QUOTED_CHARS_MAX: usize = 80;

/// Returns whether `text` resembles a URL, `user:password@host` or a random token.
pub fn may_be_credential(text: &str) -> bool {
    // Forebay's own IDs look random, but are not secret.
    let is_id = ["evt_", "run_", "msg_"].iter().any(|prefix| text.starts_with(prefix));
    text.contains("://")
        || (text.contains(':') && text.contains('@'))
        // The prefixes of Standard Webhooks secrets and of Forebay's API tokens.
        || text.starts_with("whsec_")
        || text.starts_with("fbt.")
        || (!is_id && text.split(['-', '_', '.', ' ', ':']).any(is_random))
}

/// Returns `true` if a word is long, and has at least two of digits, lowercase letters and capitals.
fn is_random(word: &str) -> bool {
    let classes = [char::is_ascii_digit, char::is_ascii_lowercase, char::is_ascii_uppercase];
    word.len() >= RANDOM_WORD_BYTES_MIN
        && classes.iter().filter(|class| word.chars().any(|character| class(&character))).count() > 1
}

/// Returns rejected input in a form that is safe to quote in an error.
pub fn quotable(text: &str) -> String {
    if may_be_credential(text) { "<redacted>".to_owned() } else { text.chars().take(QUOTED_CHARS_MAX).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redacts_credentials_but_not_typos() {
        for text in ["mysql://u:p@db/a", "u:p@db", "whsec_a", "sk_live_4eC39HqLyjWDarjtT1zd", "ab+Cd/Ef01gh+Ij/Kl=="] {
            assert_eq!(quotable(text), "<redacted>");
        }
        for text in ["Orders", "orders@x", "--target-directoyr", "2030-01-01T00:00:00", "github-production-2"] {
            assert_eq!(quotable(text), text);
        }
    }
}
