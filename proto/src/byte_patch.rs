//! Encodes a message as its difference from the previous one on the same stream.
//!
//! A heartbeat repeats nearly all bytes of the one before. A patch is a list of pairs of bytes: how many bytes to
//! keep, and the new value of the byte after them. It cannot change the length. Unlike a compressor, it needs no
//! state other than the previous message, which matters to a server with thousands of streams.

/// A patch that is malformed, or longer than the message to which it was applied.
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidBytePatch;

/// Returns the patch that turns `old` into `new`, or `None` if there is none that is shorter than `new`.
pub fn diff(old: &[u8], new: &[u8]) -> Option<Vec<u8>> {
    if old.len() != new.len() {
        return None;
    }

    let mut patch = Vec::new();
    let mut position = 0;
    for changed in (0..new.len()).filter(|index| old[*index] != new[*index]) {
        // A gap that does not fit into one pair is bridged by rewriting unchanged bytes.
        while position <= changed {
            let n_kept = u8::try_from(changed - position).unwrap_or(u8::MAX);
            position += usize::from(n_kept);
            patch.extend([n_kept, new[position]]);
            position += 1;
        }
    }
    (patch.len() < new.len()).then_some(patch)
}

/// Returns `old` with the changes in `patch`.
pub fn apply(old: &[u8], patch: &[u8]) -> Result<Vec<u8>, InvalidBytePatch> {
    let mut new = old.to_vec();
    let mut position = 0;

    for pair in patch.chunks(2) {
        let &[n_kept, value] = pair else { return Err(InvalidBytePatch) };
        position += usize::from(n_kept);
        *new.get_mut(position).ok_or(InvalidBytePatch)? = value;
        position += 1;
    }
    Ok(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_has_one_pair_for_each_changed_byte() {
        assert_eq!(diff(b"heartbeat", b"heartbeat"), Some(Vec::new()));
        assert_eq!(diff(b"heartbeat", b"HeartBeat"), Some(vec![0, b'H', 4, b'B']));
    }

    #[test]
    fn a_message_of_another_length_or_with_many_changes_has_no_patch() {
        assert_eq!(diff(b"beat", b"beats"), None);
        assert_eq!(diff(b"beat", b"BEat"), None);
        assert_eq!(diff(b"", b""), None);
    }

    #[test]
    fn changes_at_any_distance_are_restored() {
        let old: Vec<u8> = (0..=250).cycle().take(800).collect();
        for index in 0..old.len() {
            let mut new = old.clone();
            new[3] = 254;
            new[index] = 255;

            let patch = diff(&old, &new).unwrap();
            assert_eq!(apply(&old, &patch), Ok(new), "byte {index}");
        }
    }

    #[test]
    fn a_patch_that_is_cut_off_or_too_long_is_rejected() {
        assert_eq!(apply(b"beat", &[0]), Err(InvalidBytePatch));
        assert_eq!(apply(b"beat", &[4, b's']), Err(InvalidBytePatch));
    }
}
