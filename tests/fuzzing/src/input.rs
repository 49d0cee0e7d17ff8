//! The bytes of a fuzz input, read as a series of choices.
//!
//! A changed byte changes one choice, so a fuzzer can work towards new coverage. After the last byte every choice is
//! the first option, which generators make the simplest one. So they end.

use std::fmt;

const RANDOM_BYTES: usize = 256;

pub struct FuzzInput<'a> {
    bytes: &'a [u8],
    /// What was generated, if that is recorded.
    notes: Option<Vec<String>>,
}

impl<'a> FuzzInput<'a> {
    pub fn new(bytes: &'a [u8]) -> FuzzInput<'a> {
        FuzzInput { bytes, notes: None }
    }

    pub fn with_notes(bytes: &'a [u8]) -> FuzzInput<'a> {
        FuzzInput { bytes, notes: Some(Vec::new()) }
    }

    pub fn byte(&mut self) -> u8 {
        self.bytes.split_off_first().copied().unwrap_or(0)
    }

    /// At most `length` bytes.
    pub fn take(&mut self, length: usize) -> &'a [u8] {
        let (taken, rest) = self.bytes.split_at(length.min(self.bytes.len()));
        self.bytes = rest;
        taken
    }

    pub fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.bytes)
    }

    pub fn below(&mut self, limit: usize) -> usize {
        // One byte would favour the first of many options.
        let high = if limit > 64 { self.byte() } else { 0 };
        usize::from(u16::from_be_bytes([high, self.byte()])) % limit.max(1)
    }

    pub fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == n - 1
    }

    pub fn pick<'b, T>(&mut self, options: &'b [T]) -> &'b T {
        &options[self.below(options.len())]
    }

    /// Records what was generated, for the report of a panic.
    pub fn note(&mut self, what: fmt::Arguments<'_>) {
        if let Some(notes) = &mut self.notes {
            notes.push(what.to_string());
        }
    }

    pub fn into_notes(self) -> Vec<String> {
        self.notes.unwrap_or_default()
    }
}

/// Random inputs, each with enough choices for nearly all that a generator asks.
pub fn random_inputs(mut seed: u64) -> impl Iterator<Item = Vec<u8>> {
    std::iter::repeat_with(move || (0..RANDOM_BYTES / 8).flat_map(|_| next_random(&mut seed).to_le_bytes()).collect())
}

/// SplitMix64.
pub fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
