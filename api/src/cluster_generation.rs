//! The generation of a cluster, which tells it apart from what it was before a recovery or a restore.
//!
//! A recovered cluster keeps its id and its CA, and so do its former servers, which may start again at any time. So each
//! recovery and each restore begins a later generation, and whoever knows of one refuses all earlier ones.

use std::{cmp::Ordering, fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{Revision, Timestamp};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterGeneration {
    /// Random, from the creation of the cluster.
    pub cluster_id: String,
    /// Zero until the first recovery or restore.
    pub number: u64,
}

/// How another's generation relates to one's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GenerationRelation {
    Same,
    Earlier,
    Later,
    OtherCluster,
}

impl ClusterGeneration {
    /// How far revisions jump with a generation: beyond every one that the former cluster may have assigned since. At fifty
    /// thousand writes a second this is enough for half a year. The integers that JSON holds exactly have room for nine
    /// thousand such jumps.
    pub const REVISION_JUMP: u64 = 1_000_000_000_000;

    /// The generation of a stored state, from the text that it has for its cluster. Up to version 0.2.0 that is the id
    /// alone, and only the revision shows that there was a recovery.
    pub fn of_state(stored: &str, revision: Revision) -> ClusterGeneration {
        let unnumbered = |_| ClusterGeneration { cluster_id: stored.to_owned(), number: Self::jumps_before(revision) };
        stored.parse().unwrap_or_else(unnumbered)
    }

    /// How many recoveries and restores have led to a revision.
    fn jumps_before(revision: Revision) -> u64 {
        revision.0 / Self::REVISION_JUMP
    }

    /// The generation that a recovery or restore begins. Its number is the time: a backup knows nothing of the generations
    /// that began after it was taken, and its restore has to supersede them too.
    pub fn next(&self, now: Timestamp) -> ClusterGeneration {
        let seconds = u64::try_from(now.as_second()).unwrap_or(0);
        ClusterGeneration { cluster_id: self.cluster_id.clone(), number: seconds.max(self.number.saturating_add(1)) }
    }

    pub fn relation_to(&self, own: &ClusterGeneration) -> GenerationRelation {
        if self.cluster_id != own.cluster_id {
            return GenerationRelation::OtherCluster;
        }
        match self.number.cmp(&own.number) {
            Ordering::Less => GenerationRelation::Earlier,
            Ordering::Equal => GenerationRelation::Same,
            Ordering::Greater => GenerationRelation::Later,
        }
    }
}

impl fmt::Display for ClusterGeneration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.cluster_id, self.number)
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected CLUSTER_ID.GENERATION")]
pub struct GenerationSyntaxError;

impl FromStr for ClusterGeneration {
    type Err = GenerationSyntaxError;

    fn from_str(text: &str) -> Result<ClusterGeneration, GenerationSyntaxError> {
        let (cluster_id, number) = text.split_once('.').ok_or(GenerationSyntaxError)?;
        let number = number.parse().map_err(|_| GenerationSyntaxError)?;
        Ok(ClusterGeneration { cluster_id: cluster_id.to_owned(), number })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    #[test]
    fn the_restore_of_an_old_backup_supersedes_the_recoveries_since() {
        let backup = ClusterGeneration::of_state("ab", Revision(7));
        let recovered_twice = backup.next(at(1000)).next(at(2000));
        assert_eq!(backup.relation_to(&recovered_twice), GenerationRelation::Earlier);
        assert_eq!(backup.next(at(3000)).relation_to(&recovered_twice), GenerationRelation::Later);
    }

    #[test]
    fn a_clock_that_is_behind_raises_the_generation_too() {
        let current = ClusterGeneration::of_state("ab.5000", Revision(7));
        assert_eq!(current.next(at(10)).to_string(), "ab.5001");
    }

    #[test]
    fn a_recovery_by_an_earlier_release_counts() {
        let recovered = ClusterGeneration::of_state("ab", Revision(ClusterGeneration::REVISION_JUMP + 7));
        assert_eq!(recovered.to_string(), "ab.1");
        let other = ClusterGeneration::of_state("cd", Revision(7));
        assert_eq!(other.relation_to(&recovered), GenerationRelation::OtherCluster);
    }
}
