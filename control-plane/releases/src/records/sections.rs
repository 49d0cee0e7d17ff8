//! Splits the JSON text of a release into sections, so that unchanged content gives the same sections again.
//!
//! Cuts at fixed offsets would all move when one value grows. So the cuts depend only on the values beside them: a large
//! value, such as a file, is a section of its own, and a long run of small values is cut where their hashes say so.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::value::RawValue;
use sha2::{Digest, Sha256};

/// The size of a large value, and the average size of a section of small ones. A change stores about this much again.
/// With smaller sections, a release would have too many Secrets.
const SECTION_BYTES: usize = 64 << 10;

/// Equal values have equal hashes, so without a minimum each of them could end a section.
const SECTION_BYTES_MIN: usize = 16 << 10;

/// Returns sections that give the text when they are joined.
pub fn split(text: &str) -> Vec<&str> {
    let mut cuts = BTreeSet::from([0, text.len()]);
    if text.len() >= SECTION_BYTES {
        add_cuts(text, 0, &mut cuts);
    }
    cuts.iter().zip(cuts.iter().skip(1)).map(|(start, end)| &text[*start..*end]).collect()
}

/// Adds the cuts for a large value that begins at `offset`.
fn add_cuts(value: &str, offset: usize, cuts: &mut BTreeSet<usize>) {
    let children = children(value);
    if children.iter().all(|child| child.len() < SECTION_BYTES) {
        cuts.extend([offset, offset + value.len()]);
    }

    let mut section_start = offset;
    for child in children {
        let start = offset + (child.as_ptr().addr() - value.as_ptr().addr());
        let end = start + child.len();
        if child.len() >= SECTION_BYTES {
            add_cuts(child, start, cuts);
            section_start = end;
        } else if end - section_start >= SECTION_BYTES_MIN && ends_section(child) {
            cuts.insert(end);
            section_start = end;
        }
    }
}

/// Returns the values in an array or an object as slices of its text, in their order.
fn children(value: &str) -> Vec<&str> {
    let children: serde_json::Result<Vec<&RawValue>> = match value.as_bytes().first() {
        Some(b'[') => serde_json::from_str(value),
        Some(b'{') => serde_json::from_str::<BTreeMap<String, &RawValue>>(value).map(|it| it.into_values().collect()),
        _ => return Vec::new(),
    };

    let mut children: Vec<&str> = children.into_iter().flatten().map(RawValue::get).collect();
    children.sort_by_key(|child| child.as_ptr());
    children
}

/// The probability is proportional to the length of the value.
fn ends_section(value: &str) -> bool {
    let hash = Sha256::digest(value);
    u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]) as usize % SECTION_BYTES < value.len()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_inserted_file_leaves_most_sections_as_they_are() {
        for (n_files, n_repeats) in [(1000, 400), (16, 25_000)] {
            let mut files: Vec<String> = (0..n_files).map(|n| format!("{n:06}\"é").repeat(n_repeats)).collect();
            let before = json!({"a": 1, "files": files}).to_string();
            files.insert(3, "new".to_owned());
            let after = json!({"a": 1000, "files": files}).to_string();

            let known = split(&before);
            let sections = split(&after);
            assert!(sections.concat() == after);
            assert!(sections.len() < 100, "{} sections", sections.len());

            let n_new: usize = sections.iter().filter(|it| !known.contains(it)).map(|it| it.len()).sum();
            assert!(n_new < after.len() / 10, "{n_new} new bytes with {n_files} files");
        }
    }
}
