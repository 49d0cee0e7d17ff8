//! The data keys of one server. Each file names the one key that it is encrypted with.
//!
//! A rotation only adds a key. The owners of files notice that, and rewrite what has another one. Whoever reads or
//! writes a file holds its key, so a key that nobody holds and no file names can go.

use std::{
    io,
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard},
};

use crate::PieceCipher;

pub struct DataKey {
    pub id: u64,
    pub cipher: PieceCipher,
}

impl DataKey {
    /// Stands for the key of a file that is not encrypted.
    pub const NONE: u64 = 0;

    pub fn id_of_secret(secret: &[u8]) -> u64 {
        let hash = crate::sha256(&[&b"data key id\n"[..], secret].concat());
        hash.iter().take(8).fold(0, |id, byte| (id << 8) | u64::from(*byte)) | 1
    }

    pub fn id_of(key: &Option<Arc<DataKey>>) -> u64 {
        key.as_ref().map_or(DataKey::NONE, |key| key.id)
    }
}

/// Clones share the keys. Without any key, files are written as plain text.
#[derive(Clone, Default)]
pub struct DataKeys(Arc<RwLock<Vec<Arc<DataKey>>>>);

impl DataKeys {
    /// Makes a key the current one. It must be durable before, because files are written with it at once.
    pub fn add(&self, secret: &[u8]) {
        let key = DataKey { id: DataKey::id_of_secret(secret), cipher: PieceCipher::from_secret(secret) };
        self.0.write().unwrap_or_else(PoisonError::into_inner).push(Arc::new(key));
    }

    pub fn current(&self) -> Option<Arc<DataKey>> {
        self.all().last().cloned()
    }

    pub fn current_id(&self) -> u64 {
        self.all().last().map_or(DataKey::NONE, |key| key.id)
    }

    /// The key that a file names.
    pub fn get(&self, id: u64) -> io::Result<Option<Arc<DataKey>>> {
        match self.all().iter().find(|key| key.id == id) {
            None if id != DataKey::NONE => Err(io::Error::new(io::ErrorKind::InvalidData, DataKeys::MISSING)),
            key => Ok(key.cloned()),
        }
    }

    pub const MISSING: &str = "it is encrypted with a data key that is not in keys/data-keys.json; put back the keys \
                               directory that belongs to this data";

    /// The ids of former keys, each with whether somebody holds it. Ask this before looking at the files: nobody can
    /// begin a file with a former key that is not held.
    pub fn former(&self) -> Vec<(u64, bool)> {
        self.all().iter().rev().skip(1).map(|key| (key.id, Arc::strong_count(key) > 1)).collect()
    }

    pub fn remove(&self, ids: &[u64]) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).retain(|key| !ids.contains(&key.id));
    }

    fn all(&self) -> RwLockReadGuard<'_, Vec<Arc<DataKey>>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }
}
