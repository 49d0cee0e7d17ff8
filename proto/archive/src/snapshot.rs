//! Holds a tree as it was at one moment, for a backup or a clone.
//!
//! Each pass walks the tree and copies what has changed since the pass before. Passes while the writers run do the bulk
//! of the work, so that the last one, for which the caller pauses them, is short. Copies are found by their inodes, so a
//! rename costs no copy. A file for which there is no room stays where it is, and is checked when it is read.
//!
//! A file counts as unchanged by its times only if it was *settled* when it was copied: its last change was so long ago
//! that the next one gets another time, and its pages had been written back, so that a write through a mapping sets the
//! times too. All other files are compared with their copies.

mod replay;
#[cfg(test)]
mod tests;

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

use crate::{
    ArchiveRecord, ContentId, ProgressCheck, StagingDirectory, TreeEntry, TreeEntryKind, about,
    copy::{checksum, write_back},
    size_for_people,
    staging::space_of,
    version::VersionDigest,
    walk::{InodeIdentity, RememberedFiles, fingerprint, identity, walk, walk_again},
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

#[derive(Clone, Copy, PartialEq, Eq)]
struct CopyId {
    place: usize,
    number: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum KeptContent {
    /// The receiver has this version.
    Known,
    Copy(CopyId),
    /// It stays in the tree. It has a checksum unless it is settled.
    Live(Option<u32>),
}

#[derive(Clone, Copy)]
struct KeptFile {
    version: ContentId,
    is_settled: bool,
    content: KeptContent,
    /// The last pass that saw it.
    pass: u32,
}

impl KeptFile {
    fn copy(&self) -> Option<CopyId> {
        if let KeptContent::Copy(copy) = self.content { Some(copy) } else { None }
    }
}

pub struct TreeSnapshot {
    root: PathBuf,
    settling: Option<i64>,
    /// A copy goes to the first that has room.
    places: Vec<StagingDirectory>,
    has_reflinks: bool,
    known: HashSet<ContentId>,
    /// Versions that are not copied, to leave room for files that are more likely to change.
    cold: HashSet<ContentId>,
    /// What all copies need, and what there was room for.
    space: (u64, u64),
    files: HashMap<InodeIdentity, KeptFile>,
    /// The settled ones among them, which later passes need not open.
    remembered: RememberedFiles,
    /// The tree as the last pass saw it.
    records: Vec<(ArchiveRecord, Option<KeptFile>)>,
    /// Copies that wait to be removed outside of the pause.
    stale: Vec<CopyId>,
    n_passes: u32,
    n_copies: u64,
}

impl TreeSnapshot {
    /// Files whose fingerprints are `known` need no copy. Nothing is read yet.
    pub fn new(root: &Path, places: Vec<StagingDirectory>, known: HashSet<ContentId>) -> io::Result<TreeSnapshot> {
        Ok(TreeSnapshot {
            root: root.to_owned(),
            settling: settling_seconds(root)?,
            places,
            has_reflinks: false,
            known,
            cold: HashSet::new(),
            space: (0, 0),
            files: HashMap::new(),
            remembered: RememberedFiles::new(),
            records: Vec::new(),
            stale: Vec::new(),
            n_passes: 0,
            n_copies: 0,
        })
    }

    /// Compares what the copies need with the room that there is, before the first pass.
    pub fn plan(&mut self, check: ProgressCheck<'_>) -> io::Result<()> {
        let (mut wanted, mut has_reflinks) = (Vec::new(), None);
        walk(&self.root, i64::MIN, &mut |_, file| {
            check()?;
            let Some(file) = file else { return Ok(()) };
            let found = file.metadata()?;
            if found.len() > 0 && has_reflinks.is_none() {
                has_reflinks = self.places.first().map(|place| place.reflink(0, file));
            }
            if !self.is_known(&found) {
                wanted.push((Reverse((found.ctime(), found.ctime_nsec())), space_of(&found), fingerprint(&found)));
            }
            Ok(())
        })?;
        self.has_reflinks = has_reflinks == Some(true);
        self.places.iter().for_each(|place| place.remove(0));
        let rooms = self.places.iter().map(StagingDirectory::room);
        let (needed, room) = (wanted.iter().map(|(_, n_bytes, _)| n_bytes).sum(), rooms.sum());
        self.space = (needed, room);
        if needed > room && !self.has_reflinks {
            // The rest of the room is for files that grow, or that turn out to change.
            let mut room = room / 4 * 3;
            wanted.sort_unstable();
            for (_, n_bytes, version) in wanted {
                match room.checked_sub(n_bytes) {
                    Some(rest) => room = rest,
                    None => _ = self.cold.insert(version),
                }
            }
        }
        Ok(())
    }

    /// Says so, with the numbers, if some files have no copy.
    pub fn shortage(&self) -> Option<String> {
        let is_live = |kept: &KeptFile| matches!(kept.content, KeptContent::Live(_));
        let is_short = if self.n_passes == 0 { !self.cold.is_empty() } else { self.files.values().any(is_live) };
        let [needed, room] = [self.space.0, self.space.1].map(size_for_people);
        is_short.then(|| match self.space.0 > self.space.1 {
            true => format!("a copy needs {needed}, and the node has room for {room}"),
            false => format!("the node ran out of space during a copy of {needed}, with room for {room} at its start"),
        })
    }

    /// A pass while the writers run.
    pub fn approach(&mut self, check: ProgressCheck<'_>) -> io::Result<()> {
        self.pass(false, check)?;
        let gone = self.files.extract_if(|_, kept| kept.pass != self.n_passes);
        self.stale.extend(gone.filter_map(|(_, kept)| kept.copy()));
        self.remembered
            .retain(|version, (inode, _)| self.files.get(inode).is_some_and(|kept| kept.version == *version));
        self.stale.drain(..).for_each(|copy| self.places[copy.place].remove(copy.number));
        Ok(())
    }

    /// The last pass. Returns what changed during it, if anything did: then the snapshot is of no one moment. Unless the
    /// writers are paused, it reads the files that are not settled once more to find out.
    pub fn capture(&mut self, is_paused: bool, check: ProgressCheck<'_>) -> io::Result<Option<String>> {
        self.pass(true, check)?;
        let (mut records, mut has_changed) = (self.records.iter(), false);
        let walked = walk_again(&self.root, i64::MAX, &self.remembered, &mut |mut record, file| {
            check()?;
            let before = records.next();
            if let (ArchiveRecord::Entry(entry), Some((ArchiveRecord::Entry(before), _))) = (&mut record, before) {
                entry.attributes.accessed = before.attributes.accessed;
            }
            has_changed = match (before, file) {
                (Some((before, Some(kept))), Some(file)) if *before == record && !is_paused && !kept.is_settled => {
                    Some(checksum(file, check)?) != self.checksum_of(kept, check)?
                }
                _ => before.is_none_or(|(before, _)| *before != record),
            };
            if has_changed { Err(io::Error::other("changed during the copy")) } else { Ok(()) }
        });
        match walked {
            Err(change) if has_changed => Ok(Some(change.to_string().replace("\": changed", "\" changed"))),
            walked => walked.map(|()| None),
        }
    }

    /// Whether the last pass has found all files settled, so that any write since then shows in the tree's version.
    pub fn is_settled(&self) -> bool {
        self.files.values().all(|kept| kept.pass != self.n_passes || kept.is_settled)
    }

    /// The `tree_version` of what was captured, if all of that was settled.
    pub fn version(&self) -> Option<ContentId> {
        let mut digest = self.is_settled().then(VersionDigest::new)?;
        self.records.iter().for_each(|(record, _)| digest.add(record.clone()));
        Some(digest.finish())
    }

    /// Whether a regular file was captured.
    pub fn has_files(&self) -> bool {
        self.records.iter().any(|(_, kept)| kept.is_some())
    }

    fn checksum_of(&self, kept: &KeptFile, check: ProgressCheck<'_>) -> io::Result<Option<u32>> {
        match kept.content {
            KeptContent::Known => Ok(None),
            KeptContent::Copy(copy) => checksum(&File::open(self.path_of(copy))?, check).map(Some),
            KeptContent::Live(sum) => Ok(sum),
        }
    }

    fn path_of(&self, copy: CopyId) -> PathBuf {
        self.places[copy.place].path_of(copy.number)
    }

    fn pass(&mut self, is_last: bool, check: ProgressCheck<'_>) -> io::Result<()> {
        self.n_passes += 1;
        self.records.clear();
        let (remembered, mut learnt, mut follows_loss) = (std::mem::take(&mut self.remembered), Vec::new(), false);
        let walked = walk_again(&self.root.clone(), i64::MAX, &remembered, &mut |record, file| {
            check()?;
            let mut kept = None;
            if let ArchiveRecord::Entry(TreeEntry {
                kind: TreeEntryKind::File { fingerprint: Some(version), .. },
                attributes,
                ..
            }) = &record
            {
                kept = match file {
                    None => remembered.get(version).and_then(|(inode, _)| self.files.get_mut(inode)).map(|kept| {
                        kept.pass = self.n_passes;
                        *kept
                    }),
                    Some(file) => {
                        let found = file.metadata()?;
                        let kept = self.keep(file, &found, is_last, check)?;
                        // The loss may be that of its attributes, which each pass must note again.
                        if kept.is_settled && kept.version == *version && !follows_loss {
                            learnt.push((*version, (identity(&found), attributes.extended.clone())));
                        }
                        Some(kept)
                    }
                };
                kept.ok_or_else(|| io::Error::other("the snapshot has lost track of it"))?;
            }
            follows_loss = matches!(record, ArchiveRecord::Note { is_loss: true, .. });
            if is_last {
                self.records.push((record, kept));
            }
            Ok(())
        });
        self.remembered = remembered;
        self.remembered.extend(learnt);
        walked
    }

    fn is_old(&self, found: &Metadata) -> bool {
        let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs() as i64);
        self.settling.is_some_and(|seconds| found.ctime() < now - seconds)
    }

    fn is_known(&self, found: &Metadata) -> bool {
        !self.known.is_empty() && self.is_old(found) && self.known.contains(&fingerprint(found))
    }

    /// Brings what is kept of one file up to date. The last pass waits for no write to the disk.
    fn keep(&mut self, file: &File, found: &Metadata, is_last: bool, check: ProgressCheck<'_>) -> io::Result<KeptFile> {
        let (inode, version, pass) = (identity(found), fingerprint(found), self.n_passes);
        let mut earlier = None;
        // An inode that a pass meets twice gets a second copy: the first belongs to the other name.
        if let Some(kept) = self.files.get_mut(&inode).filter(|kept| kept.pass != pass) {
            kept.pass = pass;
            if kept.is_settled && kept.version == version {
                return Ok(*kept);
            }
            // The pass may be cut off while the copy is half updated.
            kept.is_settled = false;
            earlier = kept.copy();
        }
        let is_known = self.is_known(found);
        let is_settled = is_known || (!is_last && self.is_old(found) && write_back(file).is_ok());
        let is_wanted = !is_known && !self.cold.contains(&version);
        let copy = if is_wanted { self.copy((file, found), earlier, is_last, check)? } else { None };
        let content = match copy {
            Some(copy) => KeptContent::Copy(copy),
            None if is_known => KeptContent::Known,
            None => KeptContent::Live((!is_settled).then(|| checksum(file, check)).transpose()?),
        };
        self.stale.extend(earlier.filter(|earlier| Some(*earlier) != copy));
        let kept = KeptFile { version, is_settled, content, pass };
        self.files.insert(inode, kept);
        Ok(kept)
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
        if self.has_reflinks && self.places[0].reflink(number, source.0) {
            return Ok(Some(CopyId { place: 0, number }));
        }
        for copy in earlier.into_iter().chain((0..self.places.len()).map(|place| CopyId { place, number })) {
            if let Some(target) = self.places[copy.place].copy(copy.number, source, check)? {
                if !is_last && Some(copy) != earlier && source.1.len() > WRITE_BACK_BYTES {
                    write_back(&target)?;
                }
                return Ok(Some(copy));
            }
        }
        Ok(None)
    }
}
