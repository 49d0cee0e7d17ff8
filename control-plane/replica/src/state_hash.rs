//! Hashes of the state at checkpoints, by which servers find out that they differ.
//!
//! All servers apply the same log, so they have the same state after the same entry, unless there is a bug or bad memory. A
//! checkpoint is the first transaction of a period, by the time in the log. So all choose the same ones without a message.
//! While there are no transactions, all servers are at the same entry, and repeat a checkpoint there once in a period.

use std::{collections::BTreeMap, time::Duration};

use copepod_api::CollectMap;
use copepod_store::View;

use crate::crc32c_append;

/// The period of checkpoints, in seconds. It doubles for each doubling of the state beyond `OBJECTS_A_PERIOD`, so that hashing
/// takes the same small share of a core in a cluster of any size.
const PERIOD_SECONDS: i64 = 30;
const OBJECTS_A_PERIOD: usize = 5000;

/// The state after an entry of the log.
#[derive(Clone)]
pub struct StateCheckpoint {
    pub index: u64,
    pub view: View,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateHash {
    pub index: u64,
    /// By the name of each resource that has objects.
    pub resources: BTreeMap<String, u32>,
}

impl StateCheckpoint {
    /// Whether the transaction between two views is a checkpoint.
    pub(crate) fn is_due(before: &View, after: &View) -> bool {
        let begins = |period: i64| before.at().as_second() / period != after.at().as_second() / period;
        begins(PERIOD_SECONDS) && begins(period_seconds(after))
    }

    /// Returns whether a view is hashed again after this time without a transaction or a checkpoint.
    pub(crate) fn is_due_when_idle(view: &View, idle: Duration) -> bool {
        idle.as_secs() >= period_seconds(view).unsigned_abs()
    }

    /// Reads every object. This may take long: call it on a thread that may block.
    pub fn hash(&self) -> StateHash {
        let resources = self.view.resources().map(|resource| {
            // The text of an object has its name and its revision.
            let objects = self.view.objects(resource, None);
            (resource.to_string(), objects.fold(0, |hash, object| crc32c_append(hash, &object.bytes())))
        });
        StateHash { index: self.index, resources: resources.collect_map() }
    }
}

fn period_seconds(view: &View) -> i64 {
    let n_objects: usize = view.resources().map(|resource| view.count(resource)).sum();
    PERIOD_SECONDS * n_objects.div_ceil(OBJECTS_A_PERIOD).next_power_of_two() as i64
}
