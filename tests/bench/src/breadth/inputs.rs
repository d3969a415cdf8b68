//! Seeded inputs for `forebay-bench breadth`, which vary in length and content as real ones do.

use std::fmt::Write;
use std::ops::Range;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const WORDS: usize = 4_096;
const LETTERS: [char; 24] = [
    'a', 'b', 'c', 'd', 'e', 'e', 'f', 'g', 'h', 'i', 'k', 'l', 'm', 'n', 'o', 'p', 'r', 's', 't', 'u', 'v', 'w', 'y',
    'é',
];

pub(super) struct Inputs {
    rng: StdRng,
    words: Vec<String>,
}

impl Inputs {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut words = Vec::new();
        for _ in 0..WORDS {
            let length = rng.random_range(2..12);
            words.push((0..length).map(|_| LETTERS[rng.random_range(0..LETTERS.len())]).collect());
        }
        Self { rng, words }
    }

    pub(super) fn number(&mut self, range: Range<u32>) -> u32 {
        self.rng.random_range(range)
    }

    /// Returns a new name, which is valid as a key, a tag or a tenant.
    pub(super) fn name(&mut self) -> String {
        format!("n{:016x}", self.rng.random::<u64>())
    }

    /// Returns words that have about as many `bytes` together.
    pub(super) fn text(&mut self, bytes: Range<u32>) -> String {
        let length = self.number(bytes) as usize;
        let mut text = String::new();
        while text.len() < length {
            text.push_str(&self.words[self.rng.random_range(0..WORDS)]);
            text.push(' ');
        }
        text
    }

    /// Returns a CSV file in which some fields are quoted, and have quotes and line breaks in them.
    pub(super) fn csv(&mut self, rows: u32) -> String {
        let mut file = "id,name,email,note\r\n".to_owned();
        for id in 0..rows {
            let (name, mailbox, mut note) = (self.text(5..20), self.name(), self.text(0..80));
            if self.number(0..8) == 0 {
                note = format!("\"{note},\n\"\"{name}\"\"\"");
            }
            write!(file, "{id},{name},{mailbox}@example.com,{note}\r\n").expect("writing to a string succeeds");
        }
        file
    }
}
