//! Finds the paths at which the passes of a snapshot have seen an inode. A volume may have millions, so this is compact.
//!
//! Nothing is ever removed. A path that is out of date, or that of another inode with the same key, only costs a visit.

use std::{collections::HashMap, hash::BuildHasher};

/// A hash of the handle of an inode.
pub(super) type InodeKey = u64;

const NO_NAME: u32 = u32::MAX;

#[derive(Default)]
pub(super) struct InodePaths {
    /// The number of the last name that was added for each inode.
    latest: HashMap<InodeKey, u32>,
    names: Vec<InodeName>,
    /// The bytes of all names, one after the other.
    text: Vec<u8>,
    /// The names on the path that was added last, beginning with the root's.
    current: Vec<u32>,
}

struct InodeName {
    parent: u32,
    /// The name that was added before for the same inode.
    previous: u32,
    text_end: usize,
}

impl InodePaths {
    pub fn with_capacity(n_inodes: usize) -> InodePaths {
        InodePaths {
            latest: HashMap::with_capacity(n_inodes),
            names: Vec::with_capacity(n_inodes),
            ..InodePaths::default()
        }
    }

    pub fn key(&self, handle: &[u8]) -> InodeKey {
        self.latest.hasher().hash_one(handle)
    }

    pub fn n_inodes(&self) -> usize {
        self.latest.len()
    }

    pub fn contains(&self, inode: InodeKey) -> bool {
        self.latest.contains_key(&inode)
    }

    /// Adds a path. Paths must come in the order of a walk, so that the directory above is the last one of its depth.
    pub fn add(&mut self, inode: InodeKey, path: &[Vec<u8>]) {
        self.current.truncate(path.len());
        let parent = self.current.last().copied().unwrap_or(NO_NAME);
        let text = path.last().map_or(&[][..], Vec::as_slice);

        let previous = self.latest.get(&inode).copied().unwrap_or(NO_NAME);
        if self.names.get(previous as usize).is_some_and(|name| name.parent == parent) && self.text_of(previous) == text
        {
            self.current.push(previous);
            return;
        }

        let number = self.names.len() as u32;
        self.text.extend_from_slice(text);
        self.names.push(InodeName { parent, previous, text_end: self.text.len() });
        self.latest.insert(inode, number);
        self.current.push(number);
    }

    pub fn of(&self, inode: InodeKey) -> impl Iterator<Item = Vec<Vec<u8>>> {
        let numbers = std::iter::successors(self.latest.get(&inode).copied(), |number| {
            Some(self.names[*number as usize].previous).filter(|previous| *previous != NO_NAME)
        });
        numbers.map(|number| self.path_of(number))
    }

    fn path_of(&self, mut number: u32) -> Vec<Vec<u8>> {
        let mut path = Vec::new();
        while self.names[number as usize].parent != NO_NAME {
            path.push(self.text_of(number).to_vec());
            number = self.names[number as usize].parent;
        }
        path.reverse();
        path
    }

    fn text_of(&self, number: u32) -> &[u8] {
        let start = number.checked_sub(1).map_or(0, |before| self.names[before as usize].text_end);
        &self.text[start..self.names[number as usize].text_end]
    }
}
