//! Sets of completion indexes, as statuses and policies write them: `1,3-5,7`.

use std::{collections::BTreeSet, ops::Range};

/// The ranges in a text. What cannot be parsed is ignored, and so are indexes that are not `below` the limit.
pub fn ranges(text: &str, below: u32) -> impl Iterator<Item = Range<u32>> {
    let range = move |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse().ok()?..last.parse::<u32>().ok()?.saturating_add(1).min(below))
    };
    text.split(',').filter_map(range).filter(|range| !range.is_empty())
}

/// The indexes of a status, which has only those that ran. A policy may name billions: use `ranges` for it.
pub fn parse(text: &str, below: u32) -> BTreeSet<u32> {
    ranges(text, below).flatten().collect()
}

/// Three or more consecutive indexes are written as a range, two are not.
pub fn format(indexes: &BTreeSet<u32>) -> String {
    let mut ranges: Vec<(u32, u32)> = Vec::new();
    for index in indexes {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == *index => *last = *index,
            _ => ranges.push((*index, *index)),
        }
    }
    let told = ranges.into_iter().map(|(first, last)| match last - first {
        0 => first.to_string(),
        1 => format!("{first},{last}"),
        _ => format!("{first}-{last}"),
    });
    told.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_as_they_are_written() {
        for text in ["", "0", "1,2", "0-2,4,6-9"] {
            assert_eq!(format(&parse(text, 100)), text);
        }
        assert_eq!(format(&parse("0-4294967295,x,7-", 3)), "0-2");
    }
}
