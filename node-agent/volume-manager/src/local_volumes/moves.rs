//! The directories of volumes that come from another node or have gone to one.

use std::{io, path::PathBuf};

use copepod_api::volume_copies::{CopyMarker, CopyRole, CopySuccessor};
use copepod_archive::ProgressCheck;

use super::{
    LocalVolumes,
    markers::{CopyPlace, CopyRecord},
    old_copies::unless_full,
};

impl LocalVolumes {
    /// Fails if a volume that is about to come here would displace a copy that may be its newest.
    pub fn check_absent(&self, name: &str) -> io::Result<()> {
        let path = self.path(name)?;
        if self.marker(name)?.is_none_or(|marker| marker.successor.is_some()) {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "{} is another copy of the volume, and may have data that exists nowhere else; `copepod volume list` shows \
             its ID, and `copepod volume delete COPY` removes it",
            path.display()
        )))
    }

    /// Creates the directories of volumes that arrive. They get their names only if `fill` succeeds.
    pub fn receive(
        &self,
        names: &[&str],
        admit: ProgressCheck<'_>,
        fill: &mut dyn FnMut(&[PathBuf]) -> io::Result<()>,
    ) -> io::Result<()> {
        let _busy = self.occupy(names);
        admit()?;

        for name in names {
            self.set_aside(name, |CopyRecord { marker, .. }| {
                marker.role = if marker.successor.is_some() { CopyRole::Abandoned } else { CopyRole::Moved };
            })?;
        }
        self.create_all_with(names, true, |directories| {
            fill(directories)?;
            for (name, new) in names.iter().zip(directories) {
                let marker = CopyMarker { role: CopyRole::Arriving, ..CopyMarker::default() };
                let record = CopyRecord { handle: (*name).to_owned(), marker, ..CopyRecord::default() };
                CopyPlace::Live((*name).to_owned()).write(&self.dir, new, record)?;
            }
            Ok(())
        })
    }

    /// Sets the directory of a volume aside that is in use elsewhere, and removes what an unfinished move has left.
    pub fn retire(&self, name: &str, successor: CopySuccessor, admit: ProgressCheck<'_>) -> io::Result<()> {
        let _busy = self.occupy(&[name]);
        admit()?;

        self.check_not_newer(name, &successor)?;
        self.set_aside(name, |CopyRecord { marker, .. }| {
            // One that was superseded before is not what a move has left, and may have writes that its successor lacks.
            let has_own_writes = marker.role == CopyRole::Live && marker.successor.is_some();
            marker.role = if has_own_writes { CopyRole::Abandoned } else { CopyRole::Moved };
            marker.successor = Some(successor);
        })
        .or_else(unless_full)?;
        self.remove_files(name)
    }

    pub(super) fn check_not_newer(&self, name: &str, successor: &CopySuccessor) -> io::Result<()> {
        match self.marker(name)?.and_then(|marker| marker.generation) {
            Some(own) if own > successor.generation => {
                Err(io::Error::other(format!("its copy of {name} is newer than that of node {}", successor.node)))
            }
            _ => Ok(()),
        }
    }
}
