//! A remote store with faults that a test switches on. It panics if an object is overwritten.

use std::{
    ops::Range,
    sync::{Mutex, MutexGuard},
};

use super::*;

pub struct FaultyStore {
    directory: DirectoryStore,
    state: Mutex<FaultyStoreState>,
}

#[derive(Default)]
pub struct FaultyStoreState {
    /// The first write to a name with this beginning fails, and so does every later request.
    pub dies_at: Option<&'static str>,
    pub is_dead: bool,
    /// The first write to a name with this beginning finds the disk full.
    pub is_full_at: Option<&'static str>,
    pub delete_error: Option<io::ErrorKind>,
    pub n_outages: usize,
    pub n_uploaded: usize,
    pub n_downloaded: usize,
}

impl FaultyStore {
    pub fn of(cluster: &Cluster) -> Arc<FaultyStore> {
        Arc::new(FaultyStore { directory: DirectoryStore(cluster.path("repository")), state: Mutex::default() })
    }

    pub fn open(self: &Arc<Self>, password: Option<&str>) -> BackupRepository {
        BackupRepository::open_or_create(self.clone(), password).unwrap()
    }

    pub fn state(&self) -> MutexGuard<'_, FaultyStoreState> {
        self.state.lock().unwrap()
    }

    /// Ends all faults, and returns the counts so far.
    pub fn reset(&self) -> FaultyStoreState {
        std::mem::take(&mut self.state())
    }

    pub fn n_bytes_in(&self, folder: &str) -> u64 {
        self.directory.list(folder).unwrap().iter().map(|(_, size)| size).sum()
    }

    fn reach(&self) -> io::Result<&DirectoryStore> {
        if self.state().is_dead { Err(io::Error::other("the store is unreachable")) } else { Ok(&self.directory) }
    }
}

impl BackupStore for FaultyStore {
    fn put(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        assert!(!self.directory.0.join(name).exists(), "{name} is overwritten");
        self.put_if_absent(name, bytes)
    }

    fn put_if_absent(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        let mut state = self.state();
        if state.is_full_at.take_if(|start| name.starts_with(*start)).is_some() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        state.is_dead |= state.dies_at.is_some_and(|start| name.starts_with(start));
        state.n_uploaded += bytes.len();
        drop(state);

        self.reach()?.put_if_absent(name, bytes)
    }

    fn get(&self, name: &str, range: Option<Range<u64>>) -> io::Result<Vec<u8>> {
        self.reach()?.get(name, range).inspect(|bytes| self.state().n_downloaded += bytes.len())
    }

    fn list(&self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        self.reach()?.list(folder)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        if let Some(kind) = self.state().delete_error {
            return Err(kind.into());
        }
        self.reach()?.delete(name)
    }

    fn is_remote(&self) -> bool {
        true
    }

    fn n_outages(&self) -> usize {
        self.state().n_outages
    }
}
