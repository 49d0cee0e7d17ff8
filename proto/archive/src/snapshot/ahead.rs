//! Sends the settled files of a tree before its snapshot takes a pass. From then on they are files that the receiver has:
//! a pass neither opens nor copies them, unless they change.
//!
//! A file that is rewritten in place is sent in blocks (`blocks.rs`). With reflinks it is not sent ahead: its reflink is
//! cut into the same blocks after the capture, so that the pause need not read it.
//!
//! Any other file that an application keeps writing will probably change, even if it is settled right now. Such files wait
//! until it is known whether copies of all changed files would fit. If not, they are sent in blocks too.

use std::{
    collections::HashMap,
    fs::{File, Metadata},
    io,
    time::Duration,
};

use super::{
    SETTLING_SECONDS, TreeSnapshot,
    blocks::{BLOCKWISE_BYTES_MIN, BlockwiseFiles},
    in_place::{IN_PLACE_BYTES_MAX, InPlaceFile, block_size_for, has_pages, is_modified_late},
    kept_files::{KeptContent, KeptFile},
};
use crate::{
    ArchiveRecord, ContentId, ProgressCheck, StagingDirectory, TreeEntry, TreeEntryKind, VolumeLink,
    copy::write_back,
    file_status::FileStatus,
    sender::TreeSender,
    version::VersionDigest,
    walk::{ExtendedAttributes, WalkObserver, fingerprint, walk_with},
};

/// A file that was modified within this time may still be in use.
const BUSY_WITHIN: Duration = Duration::from_secs(3600);

/// How often the changed blocks are sent at most. Each pass sends what has changed during the one before.
const BLOCK_PASSES_MAX: usize = 8;

impl TreeSnapshot {
    /// Sends the data of the settled files that the receiver lacks, and an `End`. Returns whether the receiver now has
    /// all files: then there is nothing to `plan`.
    ///
    /// After a failure the snapshot is of no use, as it may count on data that has not arrived.
    pub fn send_ahead(&mut self, link: &mut VolumeLink, check: ProgressCheck<'_>) -> io::Result<bool> {
        let root = self.root.clone();
        let mut walk = AheadWalk {
            sender: TreeSender::new(link, self.known.clone(), true)?,
            snapshot: self,
            check,
            unopened: None,
            follows_loss: false,
            has_reflinks: None,
            has_postponed: false,
            was_complete: true,
            in_place: HashMap::new(),
            n_paged_bytes: 0,
            digest: Some(VersionDigest::new()),
        };
        walk_with(&root, i64::MAX, &mut walk)?;
        let AheadWalk { sender, has_reflinks, has_postponed, was_complete, in_place, n_paged_bytes, digest, .. } = walk;
        sender.finish()?;
        if n_paged_bytes <= IN_PLACE_BYTES_MAX {
            let wanted = block_size_for(n_paged_bytes);
            self.in_place = in_place.into_iter().map(|(inode, file)| (inode, file.block_bytes(wanted))).collect();
        }
        self.has_reflinks = has_reflinks == Some(true);
        self.version_ahead = digest.map(VersionDigest::finish);
        if !was_complete && !self.has_reflinks {
            self.send_busy_files(link, has_postponed, check)?;

            // Sending may have taken hours. Files that have changed meanwhile need a plan for their copies.
            if self.space.0 > 0 {
                self.version_ahead = None;
            }
        }
        self.space = (0, self.places.iter().map(StagingDirectory::room).sum());
        link.send(&ArchiveRecord::End).map(|()| self.version_ahead.is_some())
    }

    /// Sends the large files that the receiver is still missing: in blocks if they are rewritten in place, or if their
    /// copies would take too much room.
    fn send_busy_files(
        &mut self,
        link: &mut VolumeLink,
        has_postponed: bool,
        check: ProgressCheck<'_>,
    ) -> io::Result<()> {
        let mut needed = 0;
        let mut n_in_place_bytes = 0;
        link.keep_alive_during(|| {
            self.survey(check, &mut |found, version| {
                if self.in_place.contains_key(&(found.device, found.inode)) {
                    n_in_place_bytes += found.space();
                } else if !self.is_known(found, version) {
                    needed += found.space();
                }
            })
        })?;

        let room = self.places.first().map_or(0, StagingDirectory::room);
        self.space = (needed, room);
        if !self.is_cramped() && self.in_place.is_empty() {
            return if has_postponed { self.send_large_files(link, check).map(drop) } else { Ok(()) };
        }

        let other_block_bytes = self.is_cramped().then(|| block_size_for(needed + n_in_place_bytes));
        self.blockwise = Some(BlockwiseFiles::new(self.in_place.clone(), other_block_bytes)?);
        let mut n_before = u64::MAX;
        for _ in 0..BLOCK_PASSES_MAX {
            let n_sent = self.send_large_files(link, check)?;
            if n_sent <= room / 8 || n_sent > n_before / 10 * 9 {
                break;
            }
            n_before = n_sent;
        }
        Ok(())
    }

    /// Walks the tree once. Returns the size of the blocks that were sent.
    fn send_large_files(&mut self, link: &mut VolumeLink, check: ProgressCheck<'_>) -> io::Result<u64> {
        let root = self.root.clone();
        let sender = TreeSender::new(link, self.known.clone(), true)?;
        let mut walk = LargeFileWalk { snapshot: self, sender, check, n_sent: 0 };
        walk_with(&root, i64::MAX, &mut walk)?;

        walk.sender.finish()?;
        Ok(walk.n_sent)
    }

    /// Returns whether this version of the file is settled, and was sent whole.
    fn send_settled(
        &self,
        sender: &mut TreeSender<'_>,
        file: &File,
        found: &FileStatus,
        version: ContentId,
    ) -> io::Result<bool> {
        if !self.is_old(found) || write_back(file).is_err() {
            return Ok(false);
        }
        sender.send_ahead(file, found.size, version, &|| file.metadata().is_ok_and(|now| fingerprint(&now) == version))
    }
}

struct AheadWalk<'a> {
    snapshot: &'a mut TreeSnapshot,
    sender: TreeSender<'a>,
    check: ProgressCheck<'a>,
    /// The file whose entry comes next, if the receiver has it.
    unopened: Option<FileStatus>,
    follows_loss: bool,
    has_reflinks: Option<bool>,
    /// A settled file was not sent, because it is being rewritten.
    has_postponed: bool,
    /// The receiver had all files so far before this walk.
    was_complete: bool,
    in_place: HashMap<(u64, u64), InPlaceFile>,
    /// The size of all files that may be stored in blocks, whether they have changed or not.
    n_paged_bytes: u64,
    /// Of the records so far, for as long as the receiver has all files.
    digest: Option<VersionDigest>,
}

impl AheadWalk<'_> {
    /// Returns the status and version of the file if the receiver has it now.
    fn offer(&mut self, file: &File) -> io::Result<Option<(FileStatus, ContentId)>> {
        let metadata = file.metadata()?;
        let found = FileStatus::from(&metadata);
        let version = found.fingerprint();
        if self.has_reflinks.is_none() && found.size > 0 {
            self.has_reflinks = Some(self.snapshot.places.first().is_some_and(|place| place.can_reflink(file)));
        }
        if self.snapshot.is_known(&found, &version) {
            return Ok(Some((found, version)));
        }
        self.was_complete = false;

        if let Some(in_place) = self.examine(file, &metadata)? {
            self.in_place.insert((found.device, found.inode), in_place);
            self.n_paged_bytes += found.space();
            self.has_postponed |= self.snapshot.is_old(&found);
            return Ok(None);
        }
        if self.has_reflinks == Some(false) && found.space() >= BLOCKWISE_BYTES_MIN && is_busy(&metadata) {
            self.has_postponed |= self.snapshot.is_old(&found);
            return Ok(None);
        }
        let is_sent = self.snapshot.send_settled(&mut self.sender, file, &found, version)?;
        Ok(is_sent.then_some((found, version)))
    }

    fn examine(&mut self, file: &File, metadata: &Metadata) -> io::Result<Option<InPlaceFile>> {
        let found = FileStatus::from(metadata);
        let may_be_rewritten = is_modified_late(metadata) || has_pages(&found) && !self.in_place.is_empty();

        // This may read a large file, during which the receiver must not time out.
        let mut keep_going = || (self.check)().and_then(|()| self.sender.keep_alive());
        InPlaceFile::examine((file, &found), may_be_rewritten, &self.snapshot.known, &mut keep_going)
    }
}

impl WalkObserver for AheadWalk<'_> {
    fn recall(&mut self, _: &FileStatus, _: &ContentId) -> Option<ExtendedAttributes> {
        None
    }

    fn can_recall_by_name(&self) -> bool {
        false
    }

    fn needs_file(&mut self, found: &FileStatus, version: &ContentId) -> bool {
        // Elsewhere, as on NFS, the times may come from a cache until the file is opened.
        let has_present_times = self.snapshot.settling == Some(SETTLING_SECONDS);
        let can_skip = has_present_times && self.has_reflinks.is_some() && self.snapshot.is_known(found, version);
        self.unopened = can_skip.then_some(*found);
        !can_skip
    }

    fn visit(&mut self, record: ArchiveRecord, file: Option<&File>) -> io::Result<()> {
        (self.check)()?;
        self.sender.keep_alive()?;
        if let ArchiveRecord::Entry(TreeEntry { kind, attributes, .. }) = &record
            && let TreeEntryKind::File { fingerprint: Some(listed), .. } = kind
        {
            let known = match file {
                Some(file) => self.offer(file)?,
                None => self.unopened.take().map(|found| (found, *listed)),
            };
            if known.is_none() {
                self.digest = None;
            }
            self.n_paged_bytes += known.filter(|(found, _)| has_pages(found)).map_or(0, |(found, _)| found.space());

            // The loss may be that of its attributes, which each pass must note again.
            if let Some((found, version)) = known.filter(|_| !self.follows_loss) {
                let kept = KeptFile {
                    version,
                    is_settled: true,
                    content: KeptContent::Known,
                    block_kib: None,
                    pass: 0,
                    extended: None,
                };
                let slot = self.snapshot.files.add(&found, kept);
                self.snapshot.files.remember(slot, listed, &attributes.extended);
            }
        }
        self.follows_loss = matches!(record, ArchiveRecord::Note { is_loss: true, .. });
        if let Some(digest) = &mut self.digest {
            digest.add(record);
        }
        Ok(())
    }
}

/// Opens only the large files that the receiver is missing.
struct LargeFileWalk<'a> {
    snapshot: &'a mut TreeSnapshot,
    sender: TreeSender<'a>,
    check: ProgressCheck<'a>,
    n_sent: u64,
}

impl WalkObserver for LargeFileWalk<'_> {
    fn recall(&mut self, found: &FileStatus, version: &ContentId) -> Option<ExtendedAttributes> {
        let is_skipped = found.space() < BLOCKWISE_BYTES_MIN || self.snapshot.is_known(found, version);
        is_skipped.then(Vec::new)
    }

    fn visit(&mut self, _: ArchiveRecord, file: Option<&File>) -> io::Result<()> {
        (self.check)()?;
        self.sender.keep_alive()?;
        let Some(file) = file else { return Ok(()) };

        let found = FileStatus::from(&file.metadata()?);
        match self.snapshot.blockwise.as_mut().filter(|blockwise| blockwise.covers(&found)) {
            Some(blockwise) => self.n_sent += blockwise.send_ahead(&mut self.sender, file, &found, self.check)?,
            None => _ = self.snapshot.send_settled(&mut self.sender, file, &found, found.fingerprint())?,
        }
        Ok(())
    }
}

/// Tells files that are still being written from uploads, which are written once.
fn is_busy(file: &Metadata) -> bool {
    is_modified_late(file) && file.modified().is_ok_and(|modified| modified.elapsed().unwrap_or_default() < BUSY_WITHIN)
}
