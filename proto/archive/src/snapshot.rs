//! Holds a tree as it was at one moment, for a backup or a clone.
//!
//! Each pass walks the tree and copies what has changed since the pass before. Passes while the writers run do the bulk
//! of the work, so that the last one, for which the caller pauses them, is short. Copies are found by their inodes, so a
//! rename costs no copy. A file for which there is no room stays where it is, and is checked when it is read.
//! Only the first pass visits the files at rest, as long as the kernel reports what changes (`snapshot/watch.rs`).
//!
//! A file counts as unchanged by its times only if it was *settled* when it was copied: its last change was so long ago
//! that the next one gets another time, and its pages had been written back, so that a write through a mapping sets the
//! times too. All other files are compared with their copies.
//!
//! A settled file that the receiver has needs no copy until it changes. So a receiver that can take them gets such files
//! before the first pass, straight from the tree (`snapshot/ahead.rs`). It also gets the files that are rewritten in
//! place, and the other large ones if their copies would not fit. Of those, only the blocks that change afterwards are
//! staged (`snapshot/blocks.rs`), and only the pages that the kernel reports are read again (`snapshot/page_trace.rs`).

mod ahead;
mod block_list;
mod blocks;
mod fanotify;
mod in_place;
mod inode_paths;
mod kept_files;
mod listing;
mod page_trace;
mod passes;
mod replay;
#[cfg(test)]
mod tests;
mod traced_files;
mod tracepoints;
mod walks;
mod watch;

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
    fs::{File, Metadata},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::SystemTime,
};

use nix::sys::statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, TMPFS_MAGIC, XFS_SUPER_MAGIC, statfs};

use self::{
    blocks::BLOCKWISE_BYTES_MIN,
    kept_files::{CopyId, FileSlot, KeptContent, KeptFile, KeptFiles},
    listing::{ListedRecords, ListingLayer},
    page_trace::PageTrace,
    walks::PlanningWalk,
    watch::TreeWatch,
};
pub(crate) use self::{
    blocks::{BlockwiseFiles, FileBlock},
    replay::CapturedBlocks,
};
pub use self::{
    in_place::{is_block, placement_id},
    traced_files::LastPassReads,
};
use crate::{
    ContentId, FREE_SPACE_ADVICE, ProgressCheck, StagingDirectory, about,
    copy::{checksum, write_back},
    file_status::FileStatus,
    sender::KnownIds,
    size_for_people,
    version::VersionDigest,
    walk::walk_with,
};

/// On ext4, XFS and btrfs, whose times are at worst whole seconds.
const SETTLING_SECONDS: i64 = 2;

/// On other file systems, which may set the times of a mapped file only when they write it back by themselves.
const SETTLING_SECONDS_ELSEWHERE: i64 = 120;

/// A larger copy is written back at once. Its dirty pages would make the kernel throttle the last pass.
const WRITE_BACK_BYTES: u64 = 64 << 20;

/// How long after its last change a file below `root` is settled; `None` where times never show all writes.
pub(crate) fn settling_seconds(root: &Path) -> io::Result<Option<i64>> {
    Ok(match statfs(root).map_err(|error| about(root.display())(error.into()))?.filesystem_type() {
        EXT4_SUPER_MAGIC | XFS_SUPER_MAGIC | BTRFS_SUPER_MAGIC => Some(SETTLING_SECONDS),
        TMPFS_MAGIC => None,
        _ => Some(SETTLING_SECONDS_ELSEWHERE),
    })
}

fn device_and_inode(root: &Path) -> io::Result<(u64, u64)> {
    let found = root.metadata().map_err(about(root.display()))?;
    Ok((found.dev(), found.ino()))
}

pub struct TreeSnapshot {
    root: PathBuf,
    /// Of the directory that was at `root` when the caller checked it. The last pass may come hours later.
    root_identity: (u64, u64),
    settling: Option<i64>,
    /// A copy goes to the first that has room.
    places: Vec<StagingDirectory>,
    has_reflinks: bool,
    known: KnownIds,
    /// The block size of the changed files that are rewritten in place, by device and inode.
    in_place: HashMap<(u64, u64), u64>,
    /// Is set if large files are captured block by block.
    blockwise: Option<BlockwiseFiles>,
    /// Versions that are not copied, to leave room for files that are more likely to change.
    cold: HashSet<ContentId>,
    /// What all copies need, and what there was room for.
    space: (u64, u64),
    files: KeptFiles,
    /// The latest pass has left files to the last one.
    has_deferred: bool,
    /// The oldest layer comes first, and has the complete tree.
    listing: Vec<ListingLayer>,
    /// Knows what has changed since the latest pass.
    watch: Option<TreeWatch>,
    watch_failure: Option<String>,
    /// Knows which pages of the files in blocks have changed. Otherwise this is the reason, if a trace was tried.
    trace: Result<PageTrace, Option<String>>,
    /// Of the latest capture.
    reads: LastPassReads,
    /// The `tree_version` that `send_ahead` saw, if it left the receiver with all files.
    version_ahead: Option<ContentId>,
    /// Copies that wait to be removed outside of the pause.
    stale: Vec<CopyId>,
    n_passes: u16,
    n_copies: u32,
}

impl TreeSnapshot {
    /// Files whose fingerprints are `known` need no copy. Nothing is read yet.
    pub fn new(root: &Path, places: Vec<StagingDirectory>, known: KnownIds) -> io::Result<TreeSnapshot> {
        Ok(TreeSnapshot {
            root: root.to_owned(),
            root_identity: device_and_inode(root)?,
            settling: settling_seconds(root)?,
            places,
            has_reflinks: false,
            known,
            in_place: HashMap::new(),
            blockwise: None,
            cold: HashSet::new(),
            space: (0, 0),
            files: KeptFiles::default(),
            has_deferred: false,
            listing: Vec::new(),
            watch: None,
            watch_failure: None,
            trace: Err(None),
            reads: LastPassReads::default(),
            version_ahead: None,
            stale: Vec::new(),
            n_passes: 0,
            n_copies: 0,
        })
    }

    /// Compares what the copies need with the room that there is, before the first pass.
    pub fn plan(&mut self, check: ProgressCheck<'_>) -> io::Result<()> {
        let mut changed = self.plan_and_list_large(check)?;
        changed.retain(|found| self.is_blockwise(found));
        self.trace_pages(changed);
        Ok(())
    }

    /// Plans without a trace, and returns the changed files that are large enough to be captured in blocks.
    pub(crate) fn plan_and_list_large(&mut self, check: ProgressCheck<'_>) -> io::Result<Vec<FileStatus>> {
        let mut n_files = 0;
        let mut needed = 0;
        let mut large = Vec::new();
        self.has_reflinks = self.survey(check, &mut |found, version| {
            n_files += 1;
            if self.needs_whole_copy(found, version) {
                needed += found.space();
            }
            if found.space() >= BLOCKWISE_BYTES_MIN && !self.is_known(found, version) {
                large.push(*found);
            }
        })?;
        let room = self.places.iter().map(StagingDirectory::room).sum();
        self.space = (needed, room);
        if needed > room && !self.has_reflinks {
            // The rest of the room is for files that grow, or that turn out to change.
            self.cold = self.oldest_beyond(room / 4 * 3, check)?;
        }
        self.files.reserve(n_files);
        Ok(large)
    }

    /// Returns whether the planned copies would take more than half of the room. The other half is for files that begin
    /// to change later, and for the application.
    pub(crate) fn is_cramped(&self) -> bool {
        !self.has_reflinks && self.space.0 > self.space.1 / 2
    }

    pub(crate) fn has_reflinks(&self) -> bool {
        self.has_reflinks
    }

    /// Plans again, to stage only those blocks of large files that the receiver is missing.
    pub(crate) fn plan_blockwise(&mut self, blockwise: BlockwiseFiles, check: ProgressCheck<'_>) -> io::Result<()> {
        self.blockwise = Some(blockwise);
        self.cold.clear();
        self.plan_and_list_large(check).map(drop)
    }

    /// The versions for which `room` does not suffice, if the files that changed last come first.
    fn oldest_beyond(&self, mut room: u64, check: ProgressCheck<'_>) -> io::Result<HashSet<ContentId>> {
        let mut wanted = Vec::new();
        self.survey(check, &mut |found, version| {
            if self.needs_whole_copy(found, version) {
                wanted.push((Reverse((found.changed.seconds, found.changed.nanoseconds)), found.space(), *version));
            }
        })?;
        wanted.sort_unstable();
        let mut cold = HashSet::new();
        for (_, n_bytes, version) in wanted {
            match room.checked_sub(n_bytes) {
                Some(rest) => room = rest,
                None => _ = cold.insert(version),
            }
        }
        Ok(cold)
    }

    /// Returns whether copies can be reflinks.
    fn survey(&self, check: ProgressCheck<'_>, take: &mut dyn FnMut(&FileStatus, &ContentId)) -> io::Result<bool> {
        let mut walk = PlanningWalk { place: self.places.first(), has_reflinks: None, take, check };
        walk_with(&self.root, i64::MIN, &mut walk)?;
        Ok(walk.has_reflinks == Some(true))
    }

    /// Says so, with the numbers, if some files have no copy.
    pub fn shortage(&self) -> Option<String> {
        let is_live = |kept: &KeptFile| matches!(kept.content, KeptContent::Live(_));
        let is_short = if self.n_passes == 0 { !self.cold.is_empty() } else { self.files.iter().any(is_live) };
        let [needed, room] = [self.space.0, self.space.1].map(size_for_people);
        let why = if self.space.0 > self.space.1 {
            format!("a copy needs {needed}, and the node has room for {room}")
        } else if self.blockwise.is_some() {
            format!("the files change faster than they can be sent, and the node has room for {room} of changes")
        } else {
            format!("the node ran out of space during a copy of {needed}, with room for {room} at its start")
        };
        is_short.then(|| format!("{why}; {FREE_SPACE_ADVICE}"))
    }

    /// Whether the last pass has found all files settled, so that any write since then shows in the tree's version.
    pub fn is_settled(&self) -> bool {
        !self.has_deferred && self.files.iter().all(|kept| kept.pass != self.n_passes || kept.is_settled)
    }

    /// The `tree_version` of what was captured, if all of that was settled.
    pub fn version(&self) -> Option<ContentId> {
        let mut digest = self.is_settled().then(VersionDigest::new)?;
        for listed in self.records() {
            digest.add(listed.ok()?.0);
        }
        Some(digest.finish())
    }

    /// Whether a regular file was captured.
    pub fn has_files(&self) -> bool {
        self.records().map_while(Result::ok).any(|(_, kept)| kept.is_some())
    }

    fn records(&self) -> ListedRecords<'_> {
        ListedRecords::of(&self.listing, &self.files)
    }

    /// Reads a file that is not settled, and returns whether it has the content that was kept.
    fn has_content(&self, file: &File, kept: &KeptFile, check: ProgressCheck<'_>) -> io::Result<bool> {
        let sum = match (kept.content, &self.blockwise) {
            (KeptContent::Blocks(copy), Some(blockwise)) => return blockwise.is_unchanged(copy.number, file, check),
            (KeptContent::Copy(copy), _) => checksum(&File::open(self.path_of(copy))?, check)?,
            (KeptContent::Live(Some(sum)), _) => sum,
            _ => return Ok(false),
        };
        Ok(sum == checksum(file, check)?)
    }

    fn path_of(&self, copy: CopyId) -> PathBuf {
        self.places[copy.place as usize].path_of(copy.number.into())
    }

    fn remove(&self, copy: CopyId) {
        self.places[copy.place as usize].remove(copy.number.into());
    }

    /// Fails if the copies have been given up to leave their space to applications.
    fn check_kept(&self) -> io::Result<()> {
        self.places.iter().try_for_each(StagingDirectory::check_kept)
    }

    /// An unmount leaves an empty directory, which would pass for an empty volume.
    fn check_root(&self) -> io::Result<()> {
        if device_and_inode(&self.root)? == self.root_identity {
            return Ok(());
        }
        Err(io::Error::other(format!("{} was unmounted or replaced during the copy", self.root.display())))
    }

    fn is_old(&self, found: &FileStatus) -> bool {
        let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs() as i64);
        self.settling.is_some_and(|seconds| found.changed.seconds < now - seconds)
    }

    pub(crate) fn is_known(&self, found: &FileStatus, version: &ContentId) -> bool {
        self.known.contains(version) && self.is_old(found)
    }

    fn needs_whole_copy(&self, found: &FileStatus, version: &ContentId) -> bool {
        !self.is_known(found, version) && !self.is_blockwise(found)
    }

    /// Returns whether a file that is being written to can wait for the last pass, which makes a new reflink anyway. An
    /// earlier one would block the writers while it writes their pages back, and then make them copy each block.
    fn defer(&mut self, file: &File, found: &Metadata) -> bool {
        let can_wait = self.has_reflinks
            && !self.is_blockwise(&found.into())
            && !self.is_old(&found.into())
            && write_back(file).is_ok()
            && self.places[0].can_reflink(file);
        self.has_deferred |= can_wait;
        can_wait
    }

    /// Brings what is kept of one file up to date. The last pass waits for no write to the disk.
    fn keep(&mut self, file: &File, found: &Metadata, is_last: bool, check: ProgressCheck<'_>) -> io::Result<FileSlot> {
        let status = FileStatus::from(found);
        let version = status.fingerprint();
        let pass = self.n_passes;
        // An inode that a pass meets twice gets a second copy: the first belongs to the other name.
        let before = self.files.find(&status).filter(|(_, kept)| kept.pass != pass);
        if let Some((slot, kept)) = before {
            // The pass may be cut off while the copy is half updated.
            let is_settled = kept.is_settled && kept.version == version;
            self.files.set(slot, KeptFile { is_settled, pass, ..kept });
            if is_settled {
                return Ok(slot);
            }
        }
        let earlier = before.map(|(_, kept)| kept);
        let is_known = self.is_known(&status, &version);
        let earlier_copy = earlier.and_then(|kept| kept.staged());
        let changes = self.changed_pages(&status, earlier_copy).filter(|_| self.is_blockwise(&status));

        // Later backups and rounds skip a settled file. So it must have been read completely, without trust in a trace.
        let is_settled =
            is_known || (!is_last && changes.is_none() && self.is_old(&status) && write_back(file).is_ok());
        let is_wanted = !is_known && !self.cold.contains(&version);
        let in_blocks = self.is_blockwise(&status) && !(is_last && self.prefers_reflink(changes.as_ref()));
        let mut staged = None;
        if is_wanted && in_blocks {
            staged =
                self.stage_blocks((file, &status), earlier_copy, changes, is_last, check)?.map(KeptContent::Blocks);
        }
        if is_wanted && staged.is_none() && (!in_blocks || self.has_reflinks) {
            staged =
                self.copy((file, found), earlier.and_then(|kept| kept.copy()), is_last, check)?.map(KeptContent::Copy);
        }
        let content = match staged {
            Some(staged) => staged,
            None if is_known => KeptContent::Known,
            None => KeptContent::Live((!is_settled).then(|| checksum(file, check)).transpose()?),
        };
        let block_kib = self.in_place.get(&(status.device, status.inode)).map(|bytes| (bytes >> 10) as u8);
        let kept = KeptFile { version, is_settled, content, block_kib, pass, extended: None };
        self.stale.extend(earlier.and_then(|earlier| earlier.staged()).filter(|copy| Some(*copy) != kept.staged()));
        let Some((slot, _)) = before else { return Ok(self.files.add(&status, kept)) };
        self.files.set(slot, kept);
        Ok(slot)
    }

    /// `None` if there is no room.
    fn copy(
        &mut self,
        source: (&File, &Metadata),
        earlier: Option<CopyId>,
        is_last: bool,
        check: ProgressCheck<'_>,
    ) -> io::Result<Option<CopyId>> {
        self.n_copies += 1;
        let number = self.n_copies;
        let is_reflink = self.has_reflinks && self.places[0].reflink(number.into(), source.0);
        self.note_whole_copy(&source.1.into(), is_reflink);
        if is_reflink {
            return Ok(Some(CopyId { place: 0, number }));
        }
        for copy in earlier.into_iter().chain((0..self.places.len() as u32).map(|place| CopyId { place, number })) {
            if let Some(target) = self.places[copy.place as usize].copy(copy.number.into(), source, check)? {
                if !is_last && Some(copy) != earlier && source.1.len() > WRITE_BACK_BYTES {
                    write_back(&target)?;
                }
                return Ok(Some(copy));
            }
        }
        Ok(None)
    }
}
