//! Sets of completion indexes, as statuses and policies write them: `1,3-5,7`.
//!
//! A few characters can name billions of indexes, so a set is held as its ranges.

use std::{collections::BTreeMap, fmt, ops::Range};

/// The start and the exclusive end of each range. No two of them touch.
#[derive(Clone, Default)]
pub struct CompletionIndexes(BTreeMap<u32, u32>);

impl CompletionIndexes {
    /// What cannot be parsed is ignored, and so are indexes that are not `below` the limit.
    pub fn parse(text: &str, below: u32) -> CompletionIndexes {
        let range = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            Some(first.parse().ok()?..last.parse::<u32>().ok()?.saturating_add(1).min(below))
        };
        text.split(',').filter_map(range).collect()
    }

    pub fn ranges(&self) -> impl Iterator<Item = Range<u32>> {
        self.0.iter().map(|(start, end)| *start..*end)
    }

    pub fn count(&self) -> usize {
        self.ranges().map(|range| range.len()).sum()
    }

    pub fn insert(&mut self, index: u32) {
        self.insert_range(index..index.saturating_add(1));
    }

    fn insert_range(&mut self, mut range: Range<u32>) {
        if range.is_empty() {
            return;
        }
        while let Some((&start, &end)) = self.0.range(..=range.end).next_back().filter(|(_, end)| **end >= range.start)
        {
            self.0.remove(&start);
            range = range.start.min(start)..range.end.max(end);
        }
        self.0.insert(range.start, range.end);
    }

    /// The parts of a range that are not in the set, in order.
    pub fn gaps(&self, within: Range<u32>) -> impl Iterator<Item = Range<u32>> {
        let first = self.0.range(..=within.start).next_back().map_or(within.start, |(start, _)| *start);
        let covered = self.0.range(first..within.end).map(|(start, end)| *start..*end);
        let mut next = within.start;
        let gap_before = move |range: Range<u32>| {
            let gap = next..range.start;
            next = next.max(range.end);
            gap
        };
        covered.chain(std::iter::once(within.end..within.end)).map(gap_before).filter(|gap| !gap.is_empty())
    }

    pub fn without(&self, other: &CompletionIndexes) -> CompletionIndexes {
        self.ranges().flat_map(|range| other.gaps(range)).collect()
    }
}

impl FromIterator<Range<u32>> for CompletionIndexes {
    fn from_iter<I: IntoIterator<Item = Range<u32>>>(ranges: I) -> CompletionIndexes {
        let mut set = CompletionIndexes::default();
        ranges.into_iter().for_each(|range| set.insert_range(range));
        set
    }
}

/// Three or more consecutive indexes are written as a range, two are not.
impl fmt::Display for CompletionIndexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.ranges().map(|range| match range.len() {
            1 => range.start.to_string(),
            2 => format!("{},{}", range.start, range.end - 1),
            _ => format!("{}-{}", range.start, range.end - 1),
        });
        f.write_str(&parts.collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(text: &str) -> CompletionIndexes {
        CompletionIndexes::parse(text, 100)
    }

    #[test]
    fn ranges_are_read_as_they_are_written() {
        for text in ["", "0", "1,2", "0-2,4,6-9"] {
            assert_eq!(set(text).to_string(), text);
        }
        assert_eq!(CompletionIndexes::parse("0-4294967295,x,7-", 3).to_string(), "0-2");
    }

    #[test]
    fn ranges_that_touch_or_overlap_are_joined() {
        assert_eq!(set("7-9,0,2,1,5-8,11,9-3").to_string(), "0-2,5-9,11");
        assert_eq!(set("3,5,7,0-20").count(), 21);
    }

    #[test]
    fn one_set_is_taken_from_another() {
        assert_eq!(set("0-9,20,30-32").without(&set("0,3-4,9-25,40")).to_string(), "1,2,5-8,30-32");
        assert_eq!(set("5-7").without(&set("0-2")).to_string(), "5-7");
        assert_eq!(set("0-3").gaps(0..0).count(), 0);
    }
}
