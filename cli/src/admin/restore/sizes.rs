//! Learns how large the volumes of a backup are before any is restored.
//!
//! A repository records its sizes, but a file does not, and so is read an extra time. Before old files are discarded, either
//! kind is read and verified in full: a restore that failed afterwards would leave nothing.

use std::{collections::BTreeMap, io};

use copepod_api::backups::ClaimSelector;
use copepod_archive::DiskSpace;
use copepod_backup::{BackupReader, SavedVolume};

/// What the first reading has found, by the labels of the saved PVCs.
#[derive(Default)]
pub struct VolumeSizes {
    found: BTreeMap<String, io::Result<DiskSpace>>,
    /// Why the backup has no data of a PVC. A file's list of claims does not say that.
    pub failures: BTreeMap<String, String>,
}

impl VolumeSizes {
    /// Reads the selected volumes. With `verifies`, a volume has a size only if it is a good copy.
    pub fn read(backup: &mut dyn BackupReader, selector: &ClaimSelector, verifies: bool) -> VolumeSizes {
        let mut found = BTreeMap::new();
        let mut failures = BTreeMap::new();
        let mut n_left = backup.claims().iter().filter(|saved| saved.is_selected_by(selector)).count();

        // If the backup is damaged between two volumes, the restore reports that when it gets there.
        while n_left > 0
            && let Ok(Some(saved)) = backup.next_volume()
        {
            if !saved.is_selected_by(selector) {
                continue;
            }
            n_left -= 1;
            failures.extend(saved.failure.clone().map(|why| (saved.label(), why)));
            let size = if verifies { verified_size(backup) } else { copepod_backup::measure_volume(backup) };
            found.insert(saved.label(), size);
        }
        VolumeSizes { found, failures }
    }

    /// Returns the size of a volume as far as it is known.
    pub fn estimate(&self, saved: &SavedVolume) -> DiskSpace {
        match self.found.get(&saved.label()) {
            Some(Ok(size)) => *size,
            _ => saved.totals.estimated_space(),
        }
    }

    /// Returns the size of a volume that was read to its end.
    pub fn exact(&self, saved: &SavedVolume) -> io::Result<DiskSpace> {
        match self.found.get(&saved.label()) {
            Some(Ok(size)) => Ok(*size),
            Some(Err(error)) => Err(io::Error::new(error.kind(), error.to_string())),
            None => Err(copepod_archive::malformed("the backup could not be read as far as this volume")),
        }
    }
}

fn verified_size(backup: &mut dyn BackupReader) -> io::Result<DiskSpace> {
    let (totals, size) = copepod_backup::check_and_measure_volume(backup)?;
    match totals.problem("its backup") {
        Some(problem) => Err(copepod_archive::malformed(problem)),
        None => Ok(size),
    }
}
