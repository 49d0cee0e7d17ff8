//! What a snapshot keeps of each file between its passes. A volume may have millions, so that is little.

use std::{collections::HashMap, hash::BuildHasher};

use crate::{ContentId, file_status::FileStatus, walk::ExtendedAttributes};

/// Most files have the same extended attributes, or none. Files with others than the first so many bytes of them are
/// opened in each pass.
const EXTENDED_BYTES_MAX: usize = 256 << 10;

/// Files are stored in pages of so many, so that their table grows without being copied.
const PAGE_FILES: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct CopyId {
    pub place: u32,
    pub number: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeptContent {
    /// The receiver has this version.
    Known,
    Copy(CopyId),
    /// The copy has only the blocks that the receiver is missing.
    Blocks(CopyId),
    /// It stays in the tree. It has a checksum unless it is settled.
    Live(Option<u32>),
}

#[derive(Clone, Copy)]
pub(super) struct KeptFile {
    pub version: ContentId,
    pub is_settled: bool,
    pub content: KeptContent,
    /// The size of its blocks in KiB, if it is rewritten in place.
    pub block_kib: Option<u8>,
    /// The last pass that saw it.
    pub pass: u16,
    /// The number of its extended attributes, if they are remembered.
    pub extended: Option<u16>,
}

impl KeptFile {
    pub fn copy(&self) -> Option<CopyId> {
        if let KeptContent::Copy(copy) = self.content { Some(copy) } else { None }
    }

    /// Returns what is staged of the file, whether that is all of it or some blocks.
    pub fn staged(&self) -> Option<CopyId> {
        if let KeptContent::Copy(copy) | KeptContent::Blocks(copy) = self.content { Some(copy) } else { None }
    }
}

/// The place of a file among the `KeptFiles`. It is never given to another inode.
pub(super) type FileSlot = u32;

#[derive(Default)]
pub(super) struct KeptFiles {
    pages: Vec<Vec<Option<KeptFile>>>,
    n_slots: usize,
    /// By a hash of the inode. Two with the same would only cost a copy, as their versions differ.
    slots: HashMap<u64, FileSlot>,
    extended: Vec<ExtendedAttributes>,
    extended_numbers: HashMap<ExtendedAttributes, u16>,
    n_extended_bytes: usize,
}

impl KeptFiles {
    /// A table that grows needs its old and its new memory at once.
    pub fn reserve(&mut self, n_files: usize) {
        self.slots.reserve((n_files + n_files / 16).saturating_sub(self.n_slots));
    }

    /// Returns about how many files the tree has, as far as that is known.
    pub fn capacity(&self) -> usize {
        self.slots.capacity()
    }

    fn key(&self, found: &FileStatus) -> u64 {
        self.slots.hasher().hash_one((found.device, found.inode))
    }

    pub fn find(&self, found: &FileStatus) -> Option<(FileSlot, KeptFile)> {
        let slot = *self.slots.get(&self.key(found))?;
        Some((slot, self.get(slot)?))
    }

    pub fn get(&self, slot: FileSlot) -> Option<KeptFile> {
        self.pages.get(slot as usize / PAGE_FILES)?[slot as usize % PAGE_FILES]
    }

    pub fn set(&mut self, slot: FileSlot, kept: KeptFile) {
        self.pages[slot as usize / PAGE_FILES][slot as usize % PAGE_FILES] = Some(kept);
    }

    /// A slot that the inode had before keeps its content.
    pub fn add(&mut self, found: &FileStatus, kept: KeptFile) -> FileSlot {
        if self.n_slots.is_multiple_of(PAGE_FILES) {
            self.pages.push(vec![None; PAGE_FILES]);
        }
        let slot = self.n_slots as FileSlot;
        self.n_slots += 1;

        self.set(slot, kept);
        self.slots.insert(self.key(found), slot);
        slot
    }

    pub fn iter(&self) -> impl Iterator<Item = &KeptFile> {
        self.pages.iter().flatten().flatten()
    }

    /// Forgets the files that this pass would have seen if they still existed, and returns their copies. A pass that
    /// is not complete skips only settled files.
    pub fn forget_unseen(&mut self, pass: u16, is_complete: bool) -> impl Iterator<Item = CopyId> {
        self.pages.iter_mut().flatten().filter_map(move |file| {
            file.take_if(|kept| kept.pass != pass && (is_complete || !kept.is_settled))?.staged()
        })
    }

    /// Lets later passes take this version of a settled file without opening it.
    pub fn remember(&mut self, slot: FileSlot, version: &ContentId, extended: &ExtendedAttributes) {
        if let Some(kept) = self.get(slot).filter(|kept| kept.is_settled && kept.version == *version) {
            let extended = self.number_of(extended);
            self.set(slot, KeptFile { extended, ..kept });
        }
    }

    /// A file that is remembered in this version, with its extended attributes.
    pub fn recall(&self, found: &FileStatus, version: &ContentId) -> Option<(FileSlot, KeptFile, ExtendedAttributes)> {
        let (slot, kept) = self.find(found).filter(|(_, kept)| kept.is_settled && kept.version == *version)?;
        Some((slot, kept, self.extended[usize::from(kept.extended?)].clone()))
    }

    fn number_of(&mut self, extended: &ExtendedAttributes) -> Option<u16> {
        if let Some(number) = self.extended_numbers.get(extended) {
            return Some(*number);
        }
        let n_own: usize = extended.iter().map(|pair| size_of_val(pair) + pair.0.len() + pair.1.len()).sum();
        let n_bytes = Some(self.n_extended_bytes + n_own).filter(|n_bytes| *n_bytes <= EXTENDED_BYTES_MAX)?;
        let number = u16::try_from(self.extended.len()).ok()?;
        self.n_extended_bytes = n_bytes;
        self.extended.push(extended.clone());
        self.extended_numbers.insert(extended.clone(), number);
        Some(number)
    }
}
