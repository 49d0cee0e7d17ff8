//! The Secrets that were assigned to this node, in one file each, on a tmpfs.
//!
//! The journal (`journal.rs`) is on disk, where replaced values stay readable until the file is rewritten, so it only
//! has the names of Secrets. A restarted agent reads them here without asking a server. After a reboot it requests them
//! again.
//!
//! The tmpfs also has the token and Secret volumes of all pods, so no namespace may fill it. A namespace may use as much
//! as it leaves free: the first gets up to half, the next up to half of the rest, and small ones always find room.
//! Certificates that only the gateway needs share a quarter of the tmpfs by the same rule.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Write},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use copepod_base::{AtomicFile, Durability, entries_if_exists, remove_if_exists};
use copepod_oci::Digest;

use crate::{left_out::AssignedObjectHeader, objects::AssignedObjectKey};

/// Certificates get one part in this many of the tmpfs.
const CERTIFICATES_PART: u64 = 4;

/// A file on a tmpfs takes whole pages.
const PAGE_BYTES: u64 = 4096;

/// Longer file names are replaced by a digest. The files outlive an upgrade of the agent, so this must not change.
const PLAIN_NAME_BYTES_MAX: usize = 251;

/// Every Secret's file has a `_` in its name.
const TEMPORARY: &str = "new";

pub struct SecretStore {
    /// Created with the first Secret.
    dir: PathBuf,
    files: BTreeMap<AssignedObjectKey, SecretFile>,
    /// The bytes of each namespace: for its pods (`false`), and for the gateway alone.
    used: BTreeMap<(bool, String), u64>,
    used_by_certificates: u64,
}

#[derive(Clone, Copy)]
struct SecretFile {
    n_bytes: u64,
    is_gateway_only: bool,
}

impl SecretFile {
    fn new(object: &[u8], is_gateway_only: bool) -> SecretFile {
        SecretFile { n_bytes: (object.len() as u64).next_multiple_of(PAGE_BYTES), is_gateway_only }
    }
}

impl SecretStore {
    pub fn new(dir: PathBuf) -> SecretStore {
        SecretStore { dir, files: BTreeMap::new(), used: BTreeMap::new(), used_by_certificates: 0 }
    }

    /// Reads a Secret that an earlier agent has stored, and counts it.
    pub fn load(&mut self, place: &AssignedObjectKey) -> io::Result<Option<Vec<u8>>> {
        let object = match fs::read(self.dir.join(name(place))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        self.count(place, Some(SecretFile::new(&object, AssignedObjectHeader::of(&object).gateway_only)));
        Ok(Some(object))
    }

    pub fn is_gateway_only(&self, place: &AssignedObjectKey) -> bool {
        self.files.get(place).is_some_and(|file| file.is_gateway_only)
    }

    /// After an error, the previous version is still there.
    pub fn put(&mut self, place: &AssignedObjectKey, object: &[u8], is_gateway_only: bool) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        let new = SecretFile::new(object, is_gateway_only);
        self.check_share(place, new, room(&self.dir)?).map_err(io::Error::other)?;
        let mut file = AtomicFile::create_via(&self.dir.join(name(place)), &self.dir.join(TEMPORARY), 0o600)?;
        file.write_all(object)?;
        file.commit(Durability::Processes)?;
        self.count(place, Some(new));
        Ok(())
    }

    pub fn remove(&mut self, place: &AssignedObjectKey) -> io::Result<()> {
        self.count(place, None);
        remove_if_exists(&self.dir.join(name(place)))
    }

    /// A Secret that does not grow always passes, so certificates are renewed in a namespace that is at its limit.
    fn check_share(&self, place: &AssignedObjectKey, new: SecretFile, (size, free): (u64, u64)) -> Result<(), String> {
        let old = self.files.get(place);
        if old.is_some_and(|old| new.n_bytes <= old.n_bytes) {
            return Ok(());
        }
        let replaced = old.filter(|old| old.is_gateway_only == new.is_gateway_only).map_or(0, |old| old.n_bytes);
        let growth = new.n_bytes - replaced;
        let used = self.used.get(&(new.is_gateway_only, place.namespace.clone())).copied().unwrap_or(0);
        let (what, free) = match new.is_gateway_only {
            true => {
                ("gateway certificates", free.min((size / CERTIFICATES_PART).saturating_sub(self.used_by_certificates)))
            }
            false => ("Secrets of pods", free),
        };
        let share = (used + free) / 2;
        if used + growth <= share {
            return Ok(());
        }
        let [needed, used, share] = [new.n_bytes, used, share].map(|n_bytes| n_bytes / 1024);
        Err(format!(
            "it needs {needed} KiB, and namespace {} uses {used} of its {share} KiB for {what} on the node's tmpfs",
            place.namespace
        ))
    }

    fn count(&mut self, place: &AssignedObjectKey, new: Option<SecretFile>) {
        let old = match new {
            Some(new) => self.files.insert(place.clone(), new),
            None => self.files.remove(place),
        };
        for (file, sign) in new.map(|file| (file, 1)).into_iter().chain(old.map(|file| (file, -1))) {
            let (key, change) = ((file.is_gateway_only, place.namespace.clone()), sign * file.n_bytes as i64);
            match self.used.get(&key).copied().unwrap_or(0).saturating_add_signed(change) {
                0 => self.used.remove(&key),
                used => self.used.insert(key, used),
            };
            if file.is_gateway_only {
                self.used_by_certificates = self.used_by_certificates.saturating_add_signed(change);
            }
        }
    }

    /// Removes the files that were not loaded, which may be left if an agent ended between two steps.
    pub fn remove_others(&self) -> io::Result<()> {
        let entries = entries_if_exists(&self.dir)?.collect::<io::Result<Vec<_>>>()?;
        let names: BTreeSet<String> = self.files.keys().map(name).collect();
        let others = entries.iter().filter(|entry| entry.file_name().to_str().is_none_or(|name| !names.contains(name)));
        others.map(fs::DirEntry::path).try_for_each(|path| remove_if_exists(&path))
    }
}

/// The size of a file system, and its free bytes.
fn room(dir: &Path) -> io::Result<(u64, u64)> {
    let stat = nix::sys::statvfs::statvfs(dir)?;
    let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size());
    // A tmpfs without a size limit reports no blocks.
    Ok(if stat.blocks() == 0 {
        (u64::MAX / 2, u64::MAX / 2)
    } else {
        (bytes(stat.blocks()), bytes(stat.blocks_available()))
    })
}

/// Neither namespace nor name contains `_` (`files::is_safe`), so a digest is no other Secret's name.
fn name(place: &AssignedObjectKey) -> String {
    match format!("{}_{}", place.namespace, place.name) {
        plain if plain.len() <= PLAIN_NAME_BYTES_MAX => plain,
        plain => format!("{}__{}", place.namespace, Digest::of(plain.as_bytes()).hex()),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Secret;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn key(namespace: &str, name: &str) -> AssignedObjectKey {
        AssignedObjectKey::of::<Secret>(namespace, name)
    }

    #[test]
    fn every_name_has_a_file_of_its_own() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = SecretStore::new(dir.path().into());
        let long = |last: &str| format!("{}{last}", "n".repeat(252));
        let keys =
            ["a.new".into(), "a.tmp".into(), "a".into(), long("1"), long("2")].map(|name| key(&"d".repeat(63), &name));
        keys.iter().for_each(|key| store.put(key, key.name.as_bytes(), false).unwrap());
        let mut again = SecretStore::new(dir.path().into());
        keys.iter().for_each(|key| assert_eq!(again.load(key).unwrap().unwrap(), key.name.as_bytes()));
        assert_eq!(name(&key("d", &"n".repeat(249))), format!("d_{}", "n".repeat(249)), "the longest plain name");
    }

    /// Adds Secrets of 1 MiB to a tmpfs of 64 MiB until one is refused. Returns how many were taken.
    fn fill(store: &mut SecretStore, namespace: &str, is_gateway_only: bool) -> usize {
        let file = SecretFile { n_bytes: MIB, is_gateway_only };
        let add = |number: &usize| {
            let place = key(namespace, &format!("{is_gateway_only}-{number}"));
            let free = 64 * MIB - store.used.values().sum::<u64>();
            store.check_share(&place, file, (64 * MIB, free)).map(|()| store.count(&place, Some(file))).is_ok()
        };
        (0..).take_while(add).count()
    }

    #[test]
    fn no_namespace_and_no_number_of_certificates_takes_all_the_room() {
        let mut store = SecretStore::new(PathBuf::new());
        assert_eq!(["a", "b", "c", "d", "e"].map(|namespace| fill(&mut store, namespace, true)), [8, 4, 2, 1, 0]);
        assert_eq!(["a", "b"].map(|namespace| fill(&mut store, namespace, false)), [24, 12]);
        let check = |store: &SecretStore, namespace, name, n_bytes| {
            store.check_share(
                &key(namespace, name),
                SecretFile { n_bytes, is_gateway_only: true },
                (64 * MIB, 13 * MIB),
            )
        };
        assert_eq!(check(&store, "e", "usual", 2 * PAGE_BYTES), Ok(()));
        assert_eq!(check(&store, "a", "true-0", MIB), Ok(()), "a renewal");
        assert!(check(&store, "a", "more", PAGE_BYTES).unwrap_err().contains("namespace a uses 8192 of its 4608 KiB"));
        (0..8).for_each(|number| store.count(&key("a", &format!("true-{number}")), None));
        assert_eq!(check(&store, "a", "more", MIB), Ok(()));
    }
}
