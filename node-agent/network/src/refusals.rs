//! Finds the Services and NetworkPolicies whose rules the kernel rejects.
//!
//! A transaction fails as a whole, and may fail for its size as well as for one rule. So parts of the ruleset are tried
//! without being committed, and halved until the objects at fault are known.

use std::{collections::BTreeMap, io, sync::Arc};

use crate::PolicyRules;

/// A part of the data path that can be left out by itself.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DataPathPart {
    /// By `NAMESPACE/NAME`.
    Service(Arc<str>),
    /// Its pods stay isolated, without the traffic that it allows.
    Policy(Arc<PolicyRules>),
}

/// The parts that `check` rejects beside those that it has accepted, with its error. Earlier groups have precedence.
pub fn sift<T: Clone + Ord>(groups: [&[T]; 2], mut check: impl FnMut(&[T]) -> io::Result<()>) -> BTreeMap<T, String> {
    let (mut accepted, mut rejected) = (Vec::new(), BTreeMap::new());
    let mut open: Vec<&[T]> = groups.into_iter().rev().filter(|group| !group.is_empty()).collect();
    while let Some(group) = open.pop() {
        accepted.extend_from_slice(group);
        let Err(error) = check(&accepted) else { continue };
        accepted.truncate(accepted.len() - group.len());
        match group {
            [part] => drop(rejected.insert(part.clone(), error.to_string())),
            _ => open.extend([&group[group.len() / 2..], &group[..group.len() / 2]]),
        }
    }
    rejected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_part_is_found_in_few_tries_and_old_parts_keep_their_room() {
        let old: Vec<u32> = (0..1000).collect();
        let mut n_tries = 0;
        let rejected = sift([&old, &[2000, 2001, 2002]], |parts| {
            n_tries += 1;
            if parts.contains(&77) || parts.len() > 1001 { Err(io::Error::other("no")) } else { Ok(()) }
        });
        assert_eq!(rejected.into_keys().collect::<Vec<_>>(), [77, 2002]);
        assert!(n_tries < 30, "{n_tries}");
    }
}
