//! What a snapshot does with each entry of its tree: to plan, to take a pass, and to check the last one.

use std::{fs::File, io};

use super::{TreeSnapshot, kept_files::FileSlot, listing::ListedRecords};
use crate::{
    ArchiveRecord, ContentId, ProgressCheck, StagingDirectory, TreeEntry, TreeEntryKind,
    file_status::FileStatus,
    record::printable,
    walk::{ExtendedAttributes, WalkObserver},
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
    pub is_last: bool,
    pub check: ProgressCheck<'a>,
    /// The file whose entry comes next.
    pub recalled: Option<FileSlot>,
    pub follows_loss: bool,
}

impl WalkObserver for CopyingWalk<'_> {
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
        let mut slot = self.recalled.take();
        if let Some(file) = file
            && let ArchiveRecord::Entry(TreeEntry { kind, attributes, .. }) = &record
            && let TreeEntryKind::File { fingerprint: Some(version), .. } = kind
        {
            let found = file.metadata()?;
            if self.is_last || !self.snapshot.defer(file, &found) {
                slot = Some(self.snapshot.keep(file, &found, self.is_last, self.check)?);
            }
            // The loss may be that of its attributes, which each pass must note again.
            if let Some(slot) = slot.filter(|_| !self.follows_loss) {
                self.snapshot.files.remember(slot, version, &attributes.extended);
            }
        }
        self.follows_loss = matches!(record, ArchiveRecord::Note { is_loss: true, .. });
        if self.is_last {
            self.snapshot.listing.push(record, slot, &self.snapshot.files)?;
        }
        Ok(())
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
