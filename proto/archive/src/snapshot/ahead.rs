//! Sends the settled files of a tree before its snapshot takes a pass. From then on they are files that the receiver has:
//! a pass neither opens nor copies them, unless they change.

use std::{fs::File, io};

use super::{
    SETTLING_SECONDS, TreeSnapshot,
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

impl TreeSnapshot {
    /// Sends the data of the settled files that the receiver lacks, and an `End`. Returns whether the receiver had all
    /// files already: then there is nothing to `plan` or to `approach`.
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
            digest: Some(VersionDigest::new()),
        };
        walk_with(&root, i64::MAX, &mut walk)?;
        let AheadWalk { sender, has_reflinks, digest, .. } = walk;
        sender.finish()?;
        self.has_reflinks = has_reflinks == Some(true);
        self.version_ahead = digest.map(VersionDigest::finish);
        self.space = (0, self.places.iter().map(StagingDirectory::room).sum());
        link.send(&ArchiveRecord::End).map(|()| self.version_ahead.is_some())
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
    /// Of the records so far, for as long as the receiver has all files.
    digest: Option<VersionDigest>,
}

impl AheadWalk<'_> {
    /// Returns the status and version of the file if the receiver has it now.
    fn offer(&mut self, file: &File) -> io::Result<Option<(FileStatus, ContentId)>> {
        let found = FileStatus::from(&file.metadata()?);
        let version = found.fingerprint();
        if self.has_reflinks.is_none() && found.size > 0 {
            self.has_reflinks = Some(self.snapshot.places.first().is_some_and(|place| place.can_reflink(file)));
        }
        if self.snapshot.is_known(&found, &version) {
            return Ok(Some((found, version)));
        }
        self.digest = None;
        let is_sent = self.snapshot.send_settled(&mut self.sender, file, &found, version)?;
        Ok(is_sent.then_some((found, version)))
    }
}

impl WalkObserver for AheadWalk<'_> {
    fn recall(&mut self, _: &FileStatus, _: &ContentId) -> Option<ExtendedAttributes> {
        None
    }

    fn can_recall(&self) -> bool {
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
            // The loss may be that of its attributes, which each pass must note again.
            if let Some((found, version)) = known.filter(|_| !self.follows_loss) {
                let kept = KeptFile { version, is_settled: true, content: KeptContent::Known, pass: 0, extended: None };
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
