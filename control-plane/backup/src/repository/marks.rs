//! Marks say that a backup is being written, so that no prune deletes the packs that it is going to refer to.
//!
//! A locked bucket refuses to overwrite an object. So a long backup adds further marks instead of changing its first one.

use std::{
    collections::BTreeMap,
    io,
    time::{Duration, Instant},
};

use copepod_api::{Timestamp, time::SignedDuration};
use copepod_archive::about;

use super::{BackupRepository, ID_BYTES, RUNNING, is_id};
use crate::store::if_found;

/// A backup adds a mark this often, and a mark counts for this long. The difference allows for clocks that disagree.
const RENEWAL: Duration = Duration::from_secs(30 * 60);
const ABANDONED: SignedDuration = SignedDuration::from_hours(6);

const TREATED_AS_ABANDONED: &str = "a prune may have treated this backup as abandoned";

pub(super) struct RunningMark {
    repository: BackupRepository,
    first: String,
    later: Vec<String>,
    renewed: Instant,
    /// The time in the newest mark. Unlike `renewed`, it ages while the machine is suspended.
    stated: Timestamp,
}

impl RunningMark {
    pub fn set(repository: &BackupRepository, id: &str) -> io::Result<RunningMark> {
        let first = format!("{RUNNING}/{id}");
        let stated = Timestamp::now();
        repository.store.put(&first, stated.to_string().into_bytes())?;
        Ok(RunningMark { repository: repository.clone(), first, later: Vec::new(), renewed: Instant::now(), stated })
    }

    pub fn keep_alive(&mut self) -> io::Result<()> {
        if self.renewed.elapsed() < RENEWAL { Ok(()) } else { self.renew() }
    }

    /// Fails if a prune has taken the backup for abandoned, because its packs may be gone then. Otherwise no prune will
    /// do so for hours.
    pub fn confirm(&mut self) -> io::Result<()> {
        if Timestamp::now().duration_since(self.stated).unsigned_abs() < RENEWAL { self.check() } else { self.renew() }
    }

    fn renew(&mut self) -> io::Result<()> {
        let name = format!("{}.{}", self.first, self.later.len() + 1);
        self.renewed = Instant::now();
        self.stated = Timestamp::now();
        self.repository.store.put(&name, self.stated.to_string().into_bytes())?;
        self.later.push(name);
        self.check()
    }

    fn check(&self) -> io::Result<()> {
        match self.repository.store.get(&self.first, None) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(about(TREATED_AS_ABANDONED)(error)),
            found => found.map(drop),
        }
    }
}

impl Drop for RunningMark {
    fn drop(&mut self) {
        // A mark that stays only delays the removal of packs.
        self.repository.try_to_delete([&self.first].into_iter().chain(&self.later));
    }
}

impl BackupRepository {
    /// Lists the names of all marks by the id of their backup.
    pub(super) fn marks(&self) -> io::Result<BTreeMap<String, Vec<String>>> {
        let mut marks = BTreeMap::<String, Vec<String>>::new();
        for (name, _) in self.store.list(RUNNING)? {
            if let Some(id) = name.get(..ID_BYTES).filter(|id| is_id(id) && !name.ends_with(".new")) {
                marks.entry(id.to_owned()).or_default().push(format!("{RUNNING}/{name}"));
            }
        }
        Ok(marks)
    }

    /// Whether a backup is running that is not among the sorted ids `finished`. If none is, this deletes all marks.
    pub(super) fn is_being_written(&self, finished: &[String], now: Timestamp) -> io::Result<bool> {
        let marks = self.marks()?;
        let unfinished = marks.iter().filter(|(id, _)| finished.binary_search(id).is_err());
        for name in unfinished.flat_map(|(_, names)| names) {
            let text = if_found(self.store.get(name, None))?.unwrap_or_default();
            let stated = String::from_utf8_lossy(&text).parse::<Timestamp>();
            if stated.is_ok_and(|stated| now.duration_since(stated).abs() < ABANDONED) {
                return Ok(true);
            }
        }

        // A backup whose mark is locked does not learn of this, but checks its packs before it writes its manifest.
        self.try_to_delete(marks.values().flatten());
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::DirectoryStore;

    #[test]
    fn a_long_backup_stays_alive_without_changing_its_first_mark() {
        let directory = tempfile::tempdir().unwrap();
        let store = Arc::new(DirectoryStore(directory.path().to_owned()));
        let repository = BackupRepository::open_or_create(store, None).unwrap();
        let mut mark = RunningMark::set(&repository, "20200101T000000.000Z-0000").unwrap();
        let first = directory.path().join(&mark.first);
        std::fs::write(&first, "2020-01-01T00:00:00Z").unwrap();

        mark.renew().unwrap();
        assert!(repository.is_being_written(&[], Timestamp::now()).unwrap());
        assert_eq!(std::fs::read(first).unwrap(), b"2020-01-01T00:00:00Z");

        drop(mark);
        assert!(repository.marks().unwrap().is_empty());
    }
}
