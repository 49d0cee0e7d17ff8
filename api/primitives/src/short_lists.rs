//! Lists in messages, which must stay short in a cluster of any size.

use std::borrow::Borrow;

/// Joins at most `shown_max` names, and counts the others: `a, b and 7 more`.
pub fn join_first(names: &[impl Borrow<str>], shown_max: usize) -> String {
    if names.len() <= shown_max {
        return names.join(", ");
    }
    format!("{} and {} more", names[..shown_max].join(", "), names.len() - shown_max)
}

/// Returns at most `shown_max` items, followed by one that counts the others: `and 7 more`.
pub fn keep_first(items: impl IntoIterator<Item = impl ToString>, shown_max: usize) -> Vec<String> {
    let mut items = items.into_iter();
    let mut shown: Vec<String> = items.by_ref().take(shown_max).map(|item| item.to_string()).collect();
    let n_more = items.count();
    shown.extend((n_more > 0).then(|| format!("and {n_more} more")));
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_items_beyond_the_limit_are_counted() {
        assert_eq!(join_first(&["a", "b"], 2), "a, b");
        assert_eq!(join_first(&["a", "b", "c"], 2), "a, b and 1 more");
        assert_eq!(keep_first(["a", "b"], 2), ["a", "b"]);
        assert_eq!(keep_first(["a", "b", "c"], 2), ["a", "b", "and 1 more"]);
    }
}
