//! Chooses the data that a backup stores again although the repository has it, so that old packs can expire.
//!
//! Only complete packs are deleted, and a restore downloads most of each pack that it needs. A pack of ordinary chunks is
//! therefore given up as soon as less than half of it is in use.
//!
//! That rule fails for the blocks of a database. Random writes thin out all its packs at the same pace, so one backup would
//! store half the database again, and on average every change would be stored twice. Storing everything once a day would
//! leave hundreds of packs to restore from by the evening. Instead, each backup moves a few blocks out of the emptiest
//! packs, in proportion to what the previous backup stored. The packs in use then settle at about twice the size of the
//! data, and their number does not depend on the number of backups.

use std::collections::BTreeMap;

use copepod_archive::PackId;

/// One in so many bytes of a backup is a block that was moved. With random writes, a pack is then given up when a sixth of
/// it is in use.
const MOVED_SHARE: u64 = 6;

/// A backup may always move so much, and one part in `IDLE_SHARE` of the blocks, which is less than its tree takes.
const MOVED_BYTES_MIN: u64 = 1 << 20;
const IDLE_SHARE: u64 = 256;

/// Rare writes leave packs that are small but stay in use. They are merged while there are more than `PACKS_MIN`, and one
/// for each `BYTES_PER_PACK` of blocks.
const PACKS_MIN: u64 = 24;
const BYTES_PER_PACK: u64 = 4 << 20;

/// What the previous backup needs of a pack.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PackUsage {
    pub size: u64,
    pub n_used: u64,
    /// The part of `n_used` that consists of blocks.
    pub n_in_blocks: u64,
}

impl PackUsage {
    fn has_blocks(&self) -> bool {
        self.n_in_blocks > self.n_used / 2
    }

    fn is_sparse(&self) -> bool {
        self.size > self.n_used * 2
    }
}

/// Returns how many bytes of each pack are stored again. `n_stored` is the new data of the previous backup.
pub(super) fn bytes_to_move(packs: &BTreeMap<PackId, PackUsage>, n_stored: u64) -> BTreeMap<PackId, u64> {
    let (mut of_blocks, of_chunks): (Vec<_>, Vec<_>) = packs.iter().partition(|(_, usage)| usage.has_blocks());
    let mut moved = BTreeMap::new();
    moved.extend(of_chunks.iter().filter(|(_, usage)| usage.is_sparse()).map(|(pack, usage)| (**pack, usage.n_used)));

    let n_used: u64 = of_blocks.iter().map(|(_, usage)| usage.n_used).sum();
    let has_too_many = of_blocks.len() as u64 > PACKS_MIN + n_used / BYTES_PER_PACK;
    of_blocks.retain(|(_, usage)| usage.is_sparse() || has_too_many && usage.n_used < BYTES_PER_PACK);

    // The pack that frees the most for each moved byte comes first. A request counts as `BYTES_PER_PACK`.
    of_blocks.sort_by_key(|(_, usage)| (usage.n_used << 20) / usage.size.max(BYTES_PER_PACK));

    let mut budget = (n_stored / MOVED_SHARE).max(MOVED_BYTES_MIN + n_used / IDLE_SHARE);
    for (pack, usage) in of_blocks {
        if budget == 0 {
            break;
        }
        let n_bytes = usage.n_used.min(budget);
        moved.insert(*pack, n_bytes);
        budget -= n_bytes;
    }
    moved
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    const N_BLOCKS: usize = 4096;
    const BLOCK_BYTES: u64 = 64 << 10;
    const BLOCKS_PER_PACK: usize = 256;
    const DATA_BYTES: u64 = N_BLOCKS as u64 * BLOCK_BYTES;

    /// The worst values of any backup after the first.
    #[derive(Debug, Default)]
    struct Peaks {
        n_stored: u64,
        n_packs: usize,
        n_pack_bytes: u64,
    }

    /// Backs up a database in which so many random blocks change each time.
    fn simulate(n_changes: usize) -> Peaks {
        let mut random = StdRng::seed_from_u64(1);
        let mut homes: Vec<Option<usize>> = vec![None; N_BLOCKS];
        let mut sizes = Vec::new();
        let mut peaks = Peaks::default();
        let id = |pack: usize| (pack as u128).to_be_bytes();

        for backup in 0..400 {
            let missing: Vec<usize> = (0..N_BLOCKS).filter(|block| homes[*block].is_none()).collect();
            for blocks in missing.chunks(BLOCKS_PER_PACK) {
                blocks.iter().for_each(|block| homes[*block] = Some(sizes.len()));
                sizes.push(blocks.len() as u64 * BLOCK_BYTES);
            }

            let mut packs = BTreeMap::<PackId, PackUsage>::new();
            for pack in homes.iter().flatten() {
                let usage = packs.entry(id(*pack)).or_insert(PackUsage { size: sizes[*pack], ..PackUsage::default() });
                usage.n_used += BLOCK_BYTES;
                usage.n_in_blocks += BLOCK_BYTES;
            }
            let n_stored = missing.len() as u64 * BLOCK_BYTES;
            if backup > 0 {
                peaks.n_stored = peaks.n_stored.max(n_stored);
                peaks.n_packs = peaks.n_packs.max(packs.len());
                peaks.n_pack_bytes = peaks.n_pack_bytes.max(packs.values().map(|usage| usage.size).sum());
            }

            let mut moved = bytes_to_move(&packs, n_stored);
            for home in &mut homes {
                if let Some(n_left) = home.and_then(|pack| moved.get_mut(&id(pack))).filter(|n_left| **n_left > 0) {
                    *n_left = n_left.saturating_sub(BLOCK_BYTES);
                    *home = None;
                }
            }
            (0..n_changes).for_each(|_| homes[random.random_range(0..N_BLOCKS)] = None);
        }
        peaks
    }

    #[test]
    fn random_writes_cost_little_more_than_their_blocks_and_leave_few_packs() {
        for n_changes in [1, 10, 200, 1000] {
            let peaks = simulate(n_changes);
            let n_changed = n_changes as u64 * BLOCK_BYTES;
            assert!(peaks.n_stored <= n_changed * 13 / 10 + (5 << 19), "{n_changes}: {peaks:?}");
            assert!(peaks.n_packs <= 128 && peaks.n_pack_bytes <= 3 * DATA_BYTES, "{n_changes}: {peaks:?}");
        }
    }

    #[test]
    fn a_sparse_pack_of_chunks_is_given_up_at_once_and_a_full_pack_never() {
        let usage = |n_used: u64, n_in_blocks| PackUsage { size: 16 << 20, n_used: n_used << 20, n_in_blocks };
        let packs = BTreeMap::from([([1; 16], usage(7, 0)), ([2; 16], usage(8, 0)), ([3; 16], usage(8, 8 << 20))]);
        assert_eq!(bytes_to_move(&packs, 0), BTreeMap::from([([1; 16], 7 << 20)]));
    }
}
