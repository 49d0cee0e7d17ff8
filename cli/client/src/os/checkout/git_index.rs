//! Reads the modes and hashes in Git's index (gitformat-index(5)), as desktop programs for Git install no `git` command.

use std::{collections::BTreeMap, fs, io, path::Path};

use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA1_OUTPUT_LEN};

/// Before the mode, an entry has two times, a device and an inode; after it, an owner, a group and a size.
const BYTES_BEFORE_MODE: usize = 24;
const BYTES_AFTER_MODE: usize = 12;

const HAS_EXTENDED_FLAGS: u16 = 0x4000;

/// One of the extended flags.
const SKIP_WORKTREE: u16 = 0x4000;

#[derive(Clone)]
pub struct GitIndexEntry {
    mode: u32,
    blob: [u8; SHA1_OUTPUT_LEN],
    /// A sparse checkout leaves it out.
    pub is_skipped: bool,
}

impl GitIndexEntry {
    pub fn is_executable(&self) -> bool {
        self.mode & 0o100 != 0
    }

    pub fn is_link(&self) -> bool {
        self.mode == 0o120000
    }

    pub fn is_submodule(&self) -> bool {
        self.mode == 0o160000
    }

    pub fn has_content(&self, content: &[u8]) -> bool {
        let mut hash = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
        hash.update(format!("blob {}\0", content.len()).as_bytes());
        hash.update(content);
        hash.finish().as_ref() == self.blob
    }
}

/// Entries by their paths below the top of the checkout, with slashes.
#[derive(Default)]
pub struct GitIndex(BTreeMap<String, GitIndexEntry>);

impl GitIndex {
    pub fn of_checkout(top: &Path) -> io::Result<GitIndex> {
        let mut directory = top.join(".git");
        // Worktrees and submodules name their directory in a file.
        if directory.is_file() {
            directory = top.join(fs::read_to_string(&directory)?.trim_start_matches("gitdir:").trim());
        }
        match fs::read(directory.join("index")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(GitIndex::default()),
            bytes => GitIndex::parse(&bytes?).ok_or_else(|| io::Error::other("it is split, damaged, or not for SHA-1")),
        }
    }

    pub fn get(&self, path: &str) -> Option<&GitIndexEntry> {
        self.0.get(path)
    }

    pub fn paths(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub fn entries(&self) -> impl Iterator<Item = (&String, &GitIndexEntry)> {
        self.0.iter()
    }

    fn parse(bytes: &[u8]) -> Option<GitIndex> {
        let mut rest = bytes.strip_prefix(b"DIRC")?;
        let version = Some(u32::from_be_bytes(take(&mut rest)?)).filter(|version| (2..=4).contains(version))?;
        let mut index = GitIndex::default();
        let mut path = Vec::new();
        for _ in 0..u32::from_be_bytes(take(&mut rest)?) {
            let n_bytes_before = rest.len();
            take::<BYTES_BEFORE_MODE>(&mut rest)?;
            let mode = u32::from_be_bytes(take(&mut rest)?);
            take::<BYTES_AFTER_MODE>(&mut rest)?;
            let blob = take(&mut rest)?;
            let flags = u16::from_be_bytes(take(&mut rest)?);
            let is_skipped =
                flags & HAS_EXTENDED_FLAGS != 0 && u16::from_be_bytes(take(&mut rest)?) & SKIP_WORKTREE != 0;
            // Version 4 says how much of the path before this one to remove. The others have whole paths, and padding.
            path.truncate(if version == 4 { path.len().checked_sub(take_number(&mut rest)?)? } else { 0 });
            path.extend(rest.split_off(..rest.iter().position(|byte| *byte == 0)?)?);
            rest.split_off(..if version == 4 { 1 } else { 8 - (n_bytes_before - rest.len()) % 8 })?;
            // The flags repeat the length, which shows whether the entry was understood.
            if path.is_empty() || usize::from(flags & 0xfff) != path.len().min(0xfff) {
                return None;
            }
            index.0.insert(String::from_utf8_lossy(&path).into_owned(), GitIndexEntry { mode, blob, is_skipped });
        }
        // A split index has its other entries in another file.
        (!rest.starts_with(b"link")).then_some(index)
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}

/// Seven bits a byte, the highest first. Each further byte also adds one.
fn take_number(rest: &mut &[u8]) -> Option<usize> {
    let mut number = 0_usize;
    loop {
        let [byte] = take(rest)?;
        number += usize::from(byte & 0x7f);
        if byte & 0x80 == 0 {
            return Some(number);
        }
        number = number.checked_add(1)?.checked_mul(128)?;
    }
}
