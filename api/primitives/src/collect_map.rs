//! Collects pairs into an ordered map without compiling a sorting algorithm for each call.
//!
//! `collect()` into a `BTreeMap` or a `serde_json::Map` sorts the pairs first, and each iterator type gets its own copy
//! of the stable sort. Insertion is compiled once for each type of map. Sets do not need this, because their sort
//! depends only on the element type.

/// Adds [`collect_map`](CollectMap::collect_map) to iterators of pairs.
pub trait CollectMap<K, V>: Iterator<Item = (K, V)> + Sized {
    /// Builds a map by inserting each pair. As with `collect()`, the last value of a repeated key wins.
    ///
    /// Use `collect()` for large maps on hot paths, because it builds them faster and packs them more densely.
    fn collect_map<M>(self) -> M
    where
        // `FromIterator` is never called. It lets callers infer the same types as with `collect()`.
        M: Default + Extend<(K, V)> + FromIterator<(K, V)>,
    {
        let mut map = M::default();
        map.extend(self);
        map
    }
}

impl<K, V, I: Iterator<Item = (K, V)>> CollectMap<K, V> for I {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn the_last_value_of_a_repeated_key_wins() {
        let map: BTreeMap<_, _> = [("b", 1), ("a", 2), ("b", 3)].into_iter().collect_map();

        assert_eq!(Vec::from_iter(map), [("a", 2), ("b", 3)]);
    }
}
