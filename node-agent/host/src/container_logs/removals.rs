//! Records which retained logs were removed, so that a search can report the period that is gone.

use std::{fs, io, path::Path};

use copepod_base::{Durability, replace_file};
use serde::{Deserialize, Serialize};

use super::origin::LogOrigin;

/// The name includes the version of the format.
const FILE: &str = "removed-logs.v1.json";

/// The size limit of the record.
const BYTES_MAX: usize = 256 << 10;

/// All times are in seconds since 1970.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct LogRemovals {
    /// When each removed log ended, and its pod.
    pub(super) pods: Vec<(i64, LogOrigin)>,
    /// The end of the newest removed log that `pods` does not account for.
    pub(super) unlisted_until: Option<i64>,
}

impl LogRemovals {
    pub(super) fn load(data_dir: &Path) -> io::Result<LogRemovals> {
        match fs::read(data_dir.join(FILE)) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(LogRemovals::default()),
            Err(error) => Err(error),
        }
    }

    pub(super) fn add(&mut self, ended: i64, origin: Option<LogOrigin>) {
        match origin {
            Some(origin) => self.pods.push((ended, origin)),
            None => self.unlisted_until = self.unlisted_until.max(Some(ended)),
        }
    }

    /// Writes the record. If it is too large, the newest pod of each workload stands for the others. If that is not
    /// enough, the oldest workloads are dropped.
    pub(super) fn save(mut self, data_dir: &Path) -> io::Result<()> {
        self.pods.sort_by_key(|(ended, _)| std::cmp::Reverse(*ended));
        if serde_json::to_vec(&self)?.len() > BYTES_MAX {
            let mut seen = std::collections::BTreeSet::new();
            self.pods.retain(|(_, pod)| seen.insert((pod.namespace.clone(), pod.owner.clone())));
        }

        loop {
            let bytes = serde_json::to_vec(&self)?;
            if bytes.len() <= BYTES_MAX {
                return replace_file(&data_dir.join(FILE), &bytes, Durability::Processes);
            }
            for (ended, _) in self.pods.split_off(self.pods.len() / 2) {
                self.add(ended, None);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_is_bounded_and_covers_what_it_drops() {
        let dir = tempfile::tempdir().unwrap();
        let mut removals = LogRemovals::default();
        for second in 0..5000 {
            removals.add(second, Some(LogOrigin { owner: format!("Job/{second}"), ..LogOrigin::default() }));
        }
        removals.save(dir.path()).unwrap();

        let saved = LogRemovals::load(dir.path()).unwrap();
        assert!(fs::read(dir.path().join(FILE)).unwrap().len() <= BYTES_MAX);
        assert_eq!(saved.unlisted_until, Some(4999 - saved.pods.len() as i64));
    }
}
