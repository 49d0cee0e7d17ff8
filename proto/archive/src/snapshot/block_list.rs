//! The blocks of one file as the passes have found them. An update costs the size of the changes, not that of the file.

use std::{collections::BTreeMap, ops::Range};

use super::FileBlock;

pub(super) struct BlockList {
    block_bytes: u64,
    /// What the last complete read has found, in the order of the offsets.
    blocks: Vec<FileBlock>,
    /// What replaces them, by the start of each *cell*: an aligned range of `block_bytes`, which holes may divide.
    updates: BTreeMap<u64, Vec<FileBlock>>,
    /// The ranges with data, in order. No two touch.
    extents: Vec<Range<u64>>,
}

impl BlockList {
    pub fn new(block_bytes: u64, blocks: Vec<FileBlock>) -> BlockList {
        let extents = joined(blocks.iter().map(FileBlock::range));
        BlockList { block_bytes, blocks, updates: BTreeMap::new(), extents }
    }

    /// Returns the block that starts at this offset.
    pub fn find(&self, offset: u64) -> Option<FileBlock> {
        let blocks = self.updates.get(&self.cell_of(offset)).unwrap_or(&self.blocks);
        blocks.binary_search_by_key(&offset, |block| block.offset).ok().map(|index| blocks[index])
    }

    /// Returns the runs of cells that have to be read again: those with changed pages, and those whose holes differ.
    pub fn outdated(&self, mut changed: Vec<Range<u64>>, extents: &[Range<u64>]) -> Vec<Range<u64>> {
        // Between an odd and the next even boundary, exactly one of the two lists has data.
        let mut bounds: Vec<u64> = self.extents.iter().chain(extents).flat_map(|it| [it.start, it.end]).collect();
        bounds.sort_unstable();
        changed.extend(bounds.chunks(2).map(|pair| pair[0]..pair[1]));

        let end = bounds.last().copied().unwrap_or(0);
        changed.retain(|range| range.start < range.end.min(end));
        changed.sort_unstable_by_key(|range| range.start);
        joined(changed.iter().map(|it| self.cell_of(it.start)..it.end.min(end).next_multiple_of(self.block_bytes)))
    }

    /// Replaces the blocks in the `outdated` runs with those that were read there.
    pub fn update(&mut self, outdated: &[Range<u64>], read: Vec<FileBlock>, extents: Vec<Range<u64>>) {
        // A run may span a huge hole, so only the cells that had data are visited.
        for range in outdated.iter().flat_map(|run| overlaps(&self.extents, run)) {
            let cells = (self.cell_of(range.start)..range.end).step_by(self.block_bytes as usize);
            self.updates.extend(cells.map(|cell| (cell, Vec::new())));
        }
        for block in read {
            self.updates.entry(self.cell_of(block.offset)).or_default().push(block);
        }
        self.extents = extents;
    }

    /// Returns all blocks, in the order of their offsets.
    pub fn to_vec(&self) -> Vec<FileBlock> {
        let kept = self.blocks.iter().filter(|block| !self.updates.contains_key(&self.cell_of(block.offset)));
        let mut blocks: Vec<FileBlock> = kept.chain(self.updates.values().flatten()).copied().collect();
        blocks.sort_by_key(|block| block.offset);
        blocks
    }

    fn cell_of(&self, offset: u64) -> u64 {
        offset - offset % self.block_bytes
    }
}

/// Returns the parts of sorted extents that lie in a range.
pub(super) fn overlaps(extents: &[Range<u64>], range: &Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let later = &extents[extents.partition_point(|extent| extent.end <= range.start)..];
    let within = later.iter().take_while(|extent| extent.start < range.end);
    within.map(|extent| extent.start.max(range.start)..extent.end.min(range.end))
}

/// Joins the ranges that touch or overlap. They must be sorted by their starts.
pub(super) fn joined(ranges: impl Iterator<Item = Range<u64>>) -> Vec<Range<u64>> {
    let mut joined: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        match joined.last_mut() {
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => joined.push(range),
        }
    }
    joined
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocks(ranges: &[Range<u64>]) -> Vec<FileBlock> {
        let length = |range: &Range<u64>| (range.end - range.start) as u32;
        ranges
            .iter()
            .map(|it| FileBlock { offset: it.start, length: length(it), tag: [0; 16], sum: 0, id: None })
            .collect()
    }

    #[test]
    fn cells_are_read_again_if_their_pages_or_holes_have_changed() {
        let mut list = BlockList::new(10, blocks(&[0..10, 10..20, 20..30, 30..34, 60..65]));

        // A hole was punched, another was partly filled, and the file has grown.
        let extents = vec![0..22, 26..34, 42..44, 60..72];
        let outdated = list.outdated(vec![3..4, 500..600], &extents);
        assert_eq!(outdated, [0..10, 20..30, 40..50, 60..80]);

        list.update(&outdated, blocks(&[0..10, 20..22, 26..30, 42..44, 60..70, 70..72]), extents);
        let ranges: Vec<_> = list.to_vec().iter().map(FileBlock::range).collect();
        assert_eq!(ranges, [0..10, 10..20, 20..22, 26..30, 30..34, 42..44, 60..70, 70..72]);

        let outdated = list.outdated(Vec::new(), &[]);
        list.update(&outdated, Vec::new(), Vec::new());
        assert!(list.to_vec().is_empty());
    }
}
