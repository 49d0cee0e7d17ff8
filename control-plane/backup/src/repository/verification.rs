//! Reads back a random sample of the data that a backup shares with earlier ones.
//!
//! Downloads cost money, so the sample has a budget, which grows with time and not with the number of backups or volumes.
//! Each manifest passes on what is left of it.

use std::{cell::Cell, collections::BTreeMap};

use copepod_api::{CollectMap, Timestamp};
use copepod_archive::PackRange;
use rand::seq::SliceRandom;

use super::{
    BackupRepository,
    packs::{end_of, is_near},
    uploads::PackOwner,
};

/// The budget grows by this much in a day, and never beyond it.
const DAILY_BYTES: u64 = 64 << 20;

/// The budget of a new repository.
pub(super) const INITIAL_BYTES: u64 = 512 << 10;

const DAY_MILLIS: i128 = 24 * 3600 * 1000;

/// What one backup may download to verify.
pub(super) struct VerificationBudget {
    shares: BTreeMap<PackOwner, u64>,
    n_left: Cell<u64>,
}

impl VerificationBudget {
    /// Divides the bytes among owners of these sizes. They are served in random order, because equal shares could all be
    /// smaller than a chunk.
    pub fn divide(n_bytes: u64, mut sizes: Vec<(PackOwner, u64)>) -> VerificationBudget {
        sizes.shuffle(&mut rand::rng());

        let mut n_unassigned = n_bytes;
        for (_, size) in &mut sizes {
            *size = n_unassigned.min(*size);
            n_unassigned -= *size;
        }
        VerificationBudget { shares: sizes.into_iter().collect_map(), n_left: Cell::new(n_bytes) }
    }

    pub fn n_left(&self) -> u64 {
        self.n_left.get()
    }

    /// Reads as many of an owner's pieces as its share allows, and returns whether they are intact.
    pub fn verify(&self, repository: &BackupRepository, owner: &PackOwner, mut pieces: Vec<PackRange>) -> bool {
        if pieces.is_empty() {
            return true;
        }
        pieces.sort_unstable();
        pieces.dedup();

        let share = self.shares.get(owner).map_or(0, |share| self.n_left().min(*share));
        let start = rand::random_range(0..pieces.len());
        let (sample, n_bytes) = sample(&pieces, start, share);
        self.n_left.set(self.n_left() - n_bytes);
        repository.check_pieces(sample).is_ok()
    }
}

/// Returns the budget at `now`, if `n_left` bytes were left at `then`.
pub(super) fn accrued(n_left: u64, then: Timestamp, now: Timestamp) -> u64 {
    let millis = now.duration_since(then).as_millis().clamp(0, DAY_MILLIS);
    let n_added = (i128::from(DAILY_BYTES) * millis / DAY_MILLIS) as u64;
    n_left.saturating_add(n_added).min(DAILY_BYTES)
}

/// Takes neighbouring pieces from `start` on, which need few requests. Returns them with the size of their download.
fn sample(sorted: &[PackRange], start: usize, n_bytes_max: u64) -> (Vec<PackRange>, u64) {
    let mut sample = Vec::new();
    let mut n_bytes = 0;
    for index in (start..sorted.len()).chain(0..start) {
        let piece = sorted[index];
        let cost = match sorted[..index].last() {
            Some(previous) if is_near(previous, &piece) => end_of(&piece).saturating_sub(end_of(previous)),
            _ => piece.length.into(),
        };
        if n_bytes + cost > n_bytes_max {
            break;
        }
        n_bytes += cost;
        sample.push(piece);
    }
    (sample, n_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_of_backups_verifies_the_daily_budget_however_many_there_are() {
        let pieces: Vec<_> = (0..200).map(|n| PackRange { pack: [n; 16], offset: 0, length: 1 << 20 }).collect();
        for n_backups in [1, 24, 1440] {
            let interval = Timestamp::from_second(86_400 / n_backups).unwrap();
            let mut n_left = 0;
            let mut n_verified = 0;
            for _ in 0..n_backups {
                n_left = accrued(n_left, Timestamp::UNIX_EPOCH, interval);
                let (sample, n_bytes) = sample(&pieces, 190, n_left);
                n_left -= n_bytes;
                n_verified += sample.len();
            }
            assert!((63..=64).contains(&n_verified), "{n_backups}: {n_verified}");
        }
    }

    #[test]
    fn neither_a_long_break_nor_a_wrong_clock_exceeds_the_budget() {
        assert_eq!(accrued(u64::MAX, Timestamp::MIN, Timestamp::MAX), 64 << 20);
        assert_eq!(accrued(7, Timestamp::MAX, Timestamp::UNIX_EPOCH), 7);
    }
}
