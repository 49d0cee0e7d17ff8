//! What a snapshot does with each entry of its tree: to plan, to take a pass, and to check the last one.

use std::{
    collections::HashMap,
    fs::{File, Metadata},
    io,
};

use super::{
    TreeSnapshot,
    kept_files::{FileSlot, KeptFiles},
    listing::{ListedRecords, PackedRecords},
    watch::TreeWatch,
};
use crate::{
    ArchiveRecord, ContentId, ProgressCheck, StagingDirectory, TreeEntry, TreeEntryKind,
    file_status::FileStatus,
    record::printable,
    walk::{ExtendedAttributes, LinkNumbers, WalkObserver},
};

/// Passes on what the inodes of files say. It opens only one, to try a reflink.
pub(super) struct PlanningWalk<'a> {
    pub place: Option<&'a StagingDirectory>,
    pub has_reflinks: Option<bool>,
    pub take: &'a mut dyn FnMut(&FileStatus, &ContentId),
    pub check: ProgressCheck<'a>,
}

impl WalkObserver for PlanningWalk<'_> {
    fn recall(&mut self, found: &FileStatus, version: &ContentId) -> Option<ExtendedAttributes> {
        (self.take)(found, version);
        let is_tried = self.place.is_some() && self.has_reflinks.is_none() && found.size > 0;
        (!is_tried).then(Vec::new)
    }

    fn visit(&mut self, _: ArchiveRecord, file: Option<&File>) -> io::Result<()> {
        if let Some((place, file)) = self.place.zip(file) {
            self.has_reflinks = Some(place.can_reflink(file));
        }
        (self.check)()
    }
}

pub(super) struct CopyingWalk<'a> {
    pub snapshot: &'a mut TreeSnapshot,
    pub watch: Option<TreeWatch>,
    pub is_last: bool,
    pub check: ProgressCheck<'a>,
    pub records: PackedRecords,
    /// What the next entry or note is about.
    pub path: Vec<Vec<u8>>,
    /// The slots of the files with several names that this pass has seen, by their numbers.
    pub linked: HashMap<u32, Option<FileSlot>>,
    /// The file whose entry comes next.
    pub recalled: Option<FileSlot>,
    pub follows_loss: bool,
}

impl CopyingWalk<'_> {
    /// Brings what is kept of a file up to date, once for all its names. A file that is deferred has no slot.
    fn keep(&mut self, entry: &TreeEntry, version: &ContentId, file: Option<&File>) -> io::Result<Option<FileSlot>> {
        let mut slot = self.recalled.take();
        if let Some(earlier) = self.linked.get(&entry.inode) {
            return Ok(*earlier);
        }

        if let Some(file) = file {
            let found = file.metadata()?;
            if self.is_last || !self.snapshot.defer(file, &found) {
                slot = Some(self.snapshot.keep(file, &found, self.is_last, self.check)?);
            }
            // The loss may be that of its attributes, which each pass must note again.
            if let Some(slot) = slot.filter(|_| !self.follows_loss) {
                self.snapshot.files.remember(slot, version, &entry.attributes.extended);
            }
        }

        if entry.inode != 0 {
            self.linked.insert(entry.inode, slot);
        }
        Ok(slot)
    }
}

impl WalkObserver for CopyingWalk<'_> {
    fn arrive(&mut self, path: &[Vec<u8>]) {
        path.clone_into(&mut self.path);
    }

    fn status_of(&mut self, inode: &File) -> io::Result<Metadata> {
        let Some(watch) = &mut self.watch else { return inode.metadata() };
        watch.register(inode, &self.path);

        let found = inode.metadata()?;
        if !self.is_last {
            watch.inspect(inode, &found, &self.path, self.snapshot.is_old(&FileStatus::from(&found)));
        }
        Ok(found)
    }

    fn link_numbers(&mut self) -> Option<&mut LinkNumbers> {
        self.watch.as_mut().map(|watch| &mut watch.links)
    }

    fn can_recall_by_name(&self) -> bool {
        self.watch.is_none()
    }

    fn recall(&mut self, found: &FileStatus, version: &ContentId) -> Option<ExtendedAttributes> {
        let TreeSnapshot { files, n_passes, .. } = &mut *self.snapshot;
        let (slot, mut kept, extended) = files.recall(found, version).filter(|(_, kept, _)| kept.pass != *n_passes)?;
        kept.pass = *n_passes;
        files.set(slot, kept);
        self.recalled = Some(slot);
        Some(extended)
    }

    fn visit(&mut self, record: ArchiveRecord, file: Option<&File>) -> io::Result<()> {
        (self.check)()?;

        let mut slot = None;
        if let ArchiveRecord::Entry(entry) = &record
            && let TreeEntryKind::File { fingerprint: Some(version), .. } = &entry.kind
        {
            slot = self.keep(entry, version, file)?;
            let kept = slot.and_then(|slot| self.snapshot.files.get(slot));
            let is_at_rest = kept.is_some_and(|kept| kept.is_settled && kept.version == *version);
            if !is_at_rest && let Some(watch) = &mut self.watch {
                watch.revisit_inode();
            }
        }

        // The cause of a note, such as a mount or a read error, can end without an event.
        if let (ArchiveRecord::Note { .. }, Some(watch)) = (&record, &mut self.watch) {
            watch.revisit_tree(&self.path);
        }

        self.follows_loss = matches!(record, ArchiveRecord::Note { is_loss: true, .. });
        if self.is_last || self.watch.is_some() {
            self.records.push(&self.path, record, slot, &self.snapshot.files)?;
        }
        Ok(())
    }
}

/// Finds out whether files still have the versions that were kept. It opens none.
pub(super) struct OpenedFilesWalk<'a> {
    pub files: &'a KeptFiles,
    pub check: ProgressCheck<'a>,
    pub has_changed: bool,
}

impl WalkObserver for OpenedFilesWalk<'_> {
    fn recall(&mut self, found: &FileStatus, version: &ContentId) -> Option<ExtendedAttributes> {
        self.has_changed |= self.files.find(found).is_none_or(|(_, kept)| kept.version != *version);
        Some(Vec::new())
    }

    fn visit(&mut self, _: ArchiveRecord, _: Option<&File>) -> io::Result<()> {
        (self.check)()
    }
}

/// Fails at the first entry that is not as the last pass saw it.
pub(super) struct CheckingWalk<'a> {
    pub snapshot: &'a TreeSnapshot,
    pub listed: ListedRecords<'a>,
    pub is_paused: bool,
    pub check: ProgressCheck<'a>,
    pub has_changed: bool,
}

impl WalkObserver for CheckingWalk<'_> {
    fn recall(&mut self, found: &FileStatus, version: &ContentId) -> Option<ExtendedAttributes> {
        self.snapshot.files.recall(found, version).map(|(.., extended)| extended)
    }

    fn visit(&mut self, mut record: ArchiveRecord, file: Option<&File>) -> io::Result<()> {
        (self.check)()?;
        let before = self.listed.next().transpose()?;
        match (&mut record, &before) {
            (ArchiveRecord::Entry(entry), Some((ArchiveRecord::Entry(before), _))) => {
                entry.attributes.accessed = before.attributes.accessed;
            }
            // As it comes back from the listing.
            (ArchiveRecord::Note { text, .. }, _) => *text = printable(text.as_bytes()),
            _ => (),
        }
        self.has_changed = match (before, file) {
            (Some((before, Some(kept))), Some(file)) if before == record && !self.is_paused && !kept.is_settled => {
                !self.snapshot.has_content(file, &kept, self.check)?
            }
            (before, _) => before.is_none_or(|(before, _)| before != record),
        };
        if self.has_changed { Err(io::Error::other("changed during the copy")) } else { Ok(()) }
    }
}
