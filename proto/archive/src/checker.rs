//! Decides whether records form a tree that can be written, and counts what is in it. Whoever takes records from a
//! node or from a backup passes them through here first.

use std::io;

use serde::{Deserialize, Serialize};

use crate::{
    ArchiveRecord, ConsistencyLevel, FileChunk, TreeEntry, TreeEntryKind, VolumeConsistency, chunks::CHUNK_BYTES_MAX,
    malformed,
};

/// An incremental backup keeps some hundred bytes in memory for each entry and each chunk of one volume.
pub const ENTRIES_MAX: u64 = 5_000_000;
pub const CHUNKS_MAX: u64 = 10_000_000;

/// Each directory on the way takes a file descriptor, of which a process may have as few as 1,024.
pub(crate) const DEPTH_MAX: usize = 200;

/// The directory in a volume in which a restore builds the new tree.
pub(crate) const STAGING: &str = ".copepod-restore";

/// Linux' `NAME_MAX` and `PATH_MAX`.
const NAME_BYTES_MAX: usize = 255;
const TARGET_BYTES_MAX: usize = 4095;

/// As many notes as people read. Losses and others have that many each.
const NOTES_MAX: usize = 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TreeTotals {
    /// Without the root.
    pub n_entries: u64,
    /// Without holes.
    pub n_bytes: u64,
    pub n_losses: u64,
    pub n_notes: u64,
    /// The first ones.
    pub losses: Vec<String>,
    pub notes: Vec<String>,
    /// Older backups have none: ask `consistency()`.
    #[serde(default, rename = "consistency", skip_serializing_if = "Option::is_none")]
    pub verdict: Option<VolumeConsistency>,
}

impl TreeTotals {
    /// Whether the files are of one moment. A tree without a verdict is judged by its notes.
    pub fn consistency(&self) -> VolumeConsistency {
        let noted = || self.notes.iter().find_map(|note| VolumeConsistency::from_change(note));
        self.verdict.clone().or_else(noted).unwrap_or_else(|| {
            VolumeConsistency::new(ConsistencyLevel::Unknown, "an older version saved it without pausing its pods")
        })
    }

    /// Why the tree is no good copy of the claim `label`: it lacks files, or they are not of one moment.
    pub fn problem(&self, label: &str) -> Option<String> {
        let consistency = self.consistency();
        // A loss that names no file is about the backup itself, such as a hook that failed.
        let lacks = self.losses.first().map(|first| match first.starts_with('"') {
            true => format!("{label} lacks files: {first}"),
            false => format!("{label}: {first}"),
        });
        lacks.or_else(|| consistency.is_inconsistent().then(|| format!("{label} is {consistency}")))
    }

    pub(crate) fn note(&mut self, is_loss: bool, text: &str) {
        if let Some(verdict) = VolumeConsistency::from_note(text) {
            self.verdict = Some(verdict);
            return;
        }
        if self.verdict.is_none() {
            self.verdict = VolumeConsistency::from_change(text);
        }
        let (count, texts) =
            if is_loss { (&mut self.n_losses, &mut self.losses) } else { (&mut self.n_notes, &mut self.notes) };
        *count += 1;
        if texts.len() < NOTES_MAX {
            texts.push(text.to_owned());
        }
    }
}

#[derive(Default)]
pub struct TreeChecker {
    /// The last name in each directory that is open.
    names: Vec<Vec<u8>>,
    has_root: bool,
    /// What is left of the file that chunks belong to.
    file: Option<std::ops::Range<u64>>,
    n_inodes: u32,
    n_chunks: u64,
    pub totals: TreeTotals,
}

impl TreeChecker {
    /// Returns whether the tree goes on after this record.
    pub fn check(&mut self, record: &ArchiveRecord) -> io::Result<bool> {
        match record {
            ArchiveRecord::Entry(entry) => self.entry(entry)?,
            ArchiveRecord::Chunk(chunk) => self.chunk(chunk)?,
            ArchiveRecord::Up if self.names.pop().is_some() => self.file = None,
            ArchiveRecord::Note { is_loss, text } if self.totals.n_losses + self.totals.n_notes < ENTRIES_MAX => {
                self.totals.note(*is_loss, text);
            }
            ArchiveRecord::End if self.has_root && self.names.is_empty() => return Ok(false),
            ArchiveRecord::Failed(why) => return Err(io::Error::other(why.clone())),
            _ => return Err(malformed("a record is out of place")),
        }
        Ok(true)
    }

    /// The path of the last entry, for people.
    pub fn path(&self) -> String {
        shown(&self.names)
    }

    fn entry(&mut self, entry: &TreeEntry) -> io::Result<()> {
        let TreeEntry { name, kind, inode, attributes } = entry;
        let is_top = self.names.len() == 1;
        match self.names.last_mut() {
            None if !self.has_root && name.is_empty() && *kind == TreeEntryKind::Directory => self.has_root = true,
            Some(last) if is_name(name) && name > last && !(is_top && name == STAGING.as_bytes()) => {
                last.clone_from(name);
                self.totals.n_entries += 1;
            }
            _ => return Err(malformed(format!("the name {} is invalid or out of order", shown(&[name])))),
        }
        if self.totals.n_entries > ENTRIES_MAX {
            return Err(too_many_entries());
        }
        self.file = None;
        let is_first_name = *inode == self.n_inodes + 1;
        let is_valid = match kind {
            TreeEntryKind::HardLink => (1..=self.n_inodes).contains(inode),
            _ if *inode != 0 && !is_first_name => false,
            TreeEntryKind::Directory => *inode == 0 && self.names.len() <= DEPTH_MAX,
            TreeEntryKind::File { size, .. } => i64::try_from(*size).is_ok(),
            TreeEntryKind::Symlink(target) => (1..=TARGET_BYTES_MAX).contains(&target.len()) && !target.contains(&0),
            TreeEntryKind::Fifo => true,
        };
        let has_times = [attributes.modified, attributes.accessed].iter().all(|time| time.nanoseconds < 1_000_000_000);
        if !is_valid || !has_times || attributes.mode > 0o7777 {
            return Err(malformed(format!("the entry {} is invalid", self.path())));
        }
        self.n_inodes += u32::from(is_first_name);
        match kind {
            TreeEntryKind::Directory => self.names.push(Vec::new()),
            TreeEntryKind::File { size, .. } => self.file = Some(0..*size),
            _ => (),
        }
        Ok(())
    }

    fn chunk(&mut self, chunk: &FileChunk) -> io::Result<()> {
        let end = chunk.offset.saturating_add(chunk.length.into());
        let has_length = (1..=CHUNK_BYTES_MAX).contains(&(chunk.length as usize));
        match &mut self.file {
            Some(rest) if has_length && rest.start <= chunk.offset && end <= rest.end => rest.start = end,
            _ => return Err(malformed(format!("a chunk lies outside of {}", self.path()))),
        }
        self.n_chunks += 1;
        self.totals.n_bytes += u64::from(chunk.length);
        match self.n_chunks > CHUNKS_MAX {
            true => {
                Err(io::Error::other(format!("a volume may have {CHUNKS_MAX} chunks; spread the data over several")))
            }
            false => Ok(()),
        }
    }
}

pub(crate) fn too_many_entries() -> io::Error {
    io::Error::other(format!("a volume may have {ENTRIES_MAX} files and directories; spread them over several"))
}

fn is_name(name: &[u8]) -> bool {
    let is_special = name == b"." || name == b"..";
    (1..=NAME_BYTES_MAX).contains(&name.len()) && !is_special && !name.contains(&b'/') && !name.contains(&0)
}

/// A path in quotes, of which only the end is shown if it is long.
pub(crate) fn shown(names: &[impl AsRef<[u8]>]) -> String {
    const NAMES_MAX: usize = 8;
    let names: Vec<_> = names.iter().map(|name| String::from_utf8_lossy(name.as_ref())).collect();
    let skipped = names.len().saturating_sub(NAMES_MAX);
    format!("{:?}", format!("{}/{}", if skipped > 0 { "…" } else { "" }, names[skipped..].join("/")))
}
