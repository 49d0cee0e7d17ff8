//! Derives the keys of a repository from its password, and changes that password.
//!
//! A key header has the salt, without which the password opens nothing. So every backup stores a copy of the header, which
//! a bucket also locks for as long as that backup.
//!
//! Each password begins a new generation, with its own header and key. The header seals the keys of all earlier generations.
//! Thus the new password opens everything and no data is rewritten, while an old password opens nothing that is written
//! later, even in a bucket that keeps the old header.

use std::{collections::BTreeSet, io, num::NonZeroU32};

use copepod_api::Timestamp;
use copepod_archive::{about, malformed};
use copepod_encryption::PieceCipher;
use serde::{Deserialize, Serialize};

use super::{BackupRepository, ITERATIONS, KEYS, SETTINGS, is_id};
use crate::{BackupStore, password, store::if_found};

const VERSION: u32 = 1;

/// Limits the work that a header can cause its reader.
const ITERATIONS_MAX: u32 = 50_000_000;

/// How many copies of a header are tried before a password counts as wrong.
const COPIES_TRIED: usize = 3;

type KeySecret = [u8; 32];

#[derive(Serialize, Deserialize)]
struct KeyHeader {
    version: u32,
    encryption: Option<Encryption>,
}

#[derive(Serialize, Deserialize)]
struct Encryption {
    salt: [u8; 16],
    iterations: NonZeroU32,
    /// The secrets of the earlier generations, sealed. It opens only with the right password.
    proof: Vec<u8>,
}

/// The keys of an opened repository.
pub(super) struct RepositoryKeys {
    /// The number of times that the password has been changed.
    generation: u32,
    /// The header that the password has opened.
    pub header: Vec<u8>,
    /// What the store had under the header's own name. It differs if a copy had to be used.
    found: Option<Vec<u8>>,
    /// The secret of each generation, the newest first. Empty without encryption.
    secrets: Vec<KeySecret>,
    /// The spelling of the password that the header was written with.
    password: Option<String>,
    current: PieceCipher,
    earlier: Vec<PieceCipher>,
}

/// An object in `keys/`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ListedHeader {
    generation: u32,
    /// The id of the backup that wrote it, if it is a copy.
    backup: Option<String>,
    name: String,
}

impl RepositoryKeys {
    /// Opens the newest generation. Fails with `NotFound` if the store has no header at all.
    pub fn load(store: &dyn BackupStore, password: Option<&str>) -> io::Result<RepositoryKeys> {
        let listed = list_headers(store)?;
        let generation = listed.last().map_or(0, |header| header.generation);
        let copies = listed.into_iter().rev().filter(|it| it.generation == generation && it.backup.is_some());

        let (found, mut failure) = match store.get(&header_name(generation), None) {
            Ok(header) => match unlock(&header, generation, password) {
                Ok((secrets, password)) => return Ok(RepositoryKeys::new(generation, header, secrets, password)),
                // An older copy must not let this version write to, or prune, a format that it does not know.
                Err(error) if error.kind() == io::ErrorKind::Unsupported => return Err(error),
                Err(error) => (Some(header), error),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => (None, about("no backup repository found")(error)),
            Err(error) => return Err(error),
        };

        let mut tried = BTreeSet::from_iter(found.clone());
        for copy in copies.take(COPIES_TRIED) {
            let Some(header) = if_found(store.get(&copy.name, None))? else { continue };
            if !tried.insert(header.clone()) {
                continue;
            }
            match unlock(&header, generation, password) {
                Ok((secrets, password)) => {
                    return Ok(RepositoryKeys { found, ..RepositoryKeys::new(generation, header, secrets, password) });
                }
                Err(error) if failure.kind() == io::ErrorKind::NotFound => failure = error,
                Err(_) => (),
            }
        }
        Err(failure)
    }

    /// Writes the first header, or the one after `previous`. Returns `None` if another writer was faster.
    pub fn create(
        store: &dyn BackupStore,
        password: Option<&str>,
        previous: Option<&RepositoryKeys>,
    ) -> io::Result<Option<RepositoryKeys>> {
        let generation = previous.map_or(0, |previous| previous.generation + 1);
        let name = header_name(generation);
        let mut secrets = previous.map(|previous| previous.secrets.clone()).unwrap_or_default();

        let mut encryption = None;
        if let Some(password) = password {
            password::check_new(password)?;
            let salt: [u8; 16] = rand::random();
            let secret = PieceCipher::secret_of_password(password, &salt, ITERATIONS);
            let proof = PieceCipher::from_secret(&secret).seal(name.as_bytes(), secrets.concat())?;
            secrets.insert(0, secret);
            encryption = Some(Encryption { salt, iterations: ITERATIONS, proof });
        }

        let header = serde_json::to_vec(&KeyHeader { version: VERSION, encryption })?;
        store.put_if_absent(&name, header.clone())?;
        if store.get(&name, None)? != header {
            return Ok(None);
        }
        Ok(Some(RepositoryKeys::new(generation, header, secrets, password.map(str::to_owned))))
    }

    pub fn seal(&self, place: &[u8], bytes: Vec<u8>) -> io::Result<Vec<u8>> {
        self.current.seal(place, bytes)
    }

    /// Opens a piece of any generation.
    pub fn open(&self, place: &[u8], sealed: &[u8]) -> io::Result<Vec<u8>> {
        let opened = self.current.open(place, sealed);
        opened.or_else(|error| self.earlier.iter().find_map(|cipher| cipher.open(place, sealed).ok()).ok_or(error))
    }

    /// Stores a copy of the header for a backup that is about to be committed. Fails if these keys are no longer current.
    pub fn store_copy(&self, store: &dyn BackupStore, backup: &str) -> io::Result<()> {
        if list_headers(store)?.last().is_some_and(|newest| newest.generation > self.generation) {
            return Err(io::Error::other("the repository's password was changed during this backup"));
        }

        let name = header_name(self.generation);
        match if_found(store.get(&name, None))? {
            None => store.put_if_absent(&name, self.header.clone())?,
            Some(header) if header == self.header || Some(&header) == self.found.as_ref() => (),
            Some(_) => return Err(io::Error::other(format!("another writer replaced {name} during this backup"))),
        }
        store.put(&format!("{KEYS}/{}-{backup}", self.generation), self.header.clone())
    }

    /// Says why a copy of the header had to be used, if it had.
    pub fn damage(&self) -> Option<String> {
        let name = header_name(self.generation);
        match &self.found {
            Some(found) if *found == self.header => None,
            Some(_) => Some(format!("{name} is damaged: delete it, and the next backup recreates it from a copy")),
            None => Some(format!("{name} was missing: backups recreate it from a copy, but find out what deleted it")),
        }
    }

    fn new(generation: u32, header: Vec<u8>, secrets: Vec<KeySecret>, password: Option<String>) -> RepositoryKeys {
        let mut ciphers = secrets.iter().map(|secret| PieceCipher::from_secret(secret));
        let current = ciphers.next().unwrap_or(PieceCipher::PLAIN);
        let earlier = ciphers.collect();
        RepositoryKeys { generation, found: Some(header.clone()), header, secrets, password, current, earlier }
    }
}

impl BackupRepository {
    pub fn is_encrypted(&self) -> bool {
        !self.keys.secrets.is_empty()
    }

    /// Returns the spelling of the password that opened the repository, which may differ from the given one.
    pub fn exact_password(&self) -> Option<&str> {
        self.keys.password.as_deref()
    }

    /// Makes this the repository's password.
    pub fn change_password(&self, password: &str) -> io::Result<BackupRepository> {
        if self.keys.secrets.is_empty() {
            let why = "the repository is not encrypted: back up to a new one with --password-file";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }

        match RepositoryKeys::create(&*self.store, Some(password), Some(&self.keys))? {
            Some(keys) => Ok(BackupRepository::new(self.store.clone(), keys)),
            None => Err(io::Error::other("somebody else has changed the password meanwhile")),
        }
    }

    /// Stores a copy of the current header, and deletes those of earlier passwords. Returns whether the store keeps them
    /// as noncurrent versions.
    pub fn delete_old_keys(&self) -> io::Result<bool> {
        self.keys.store_copy(&*self.store, &self.next_id(Timestamp::now(), &[])?)?;

        if self.keys.generation > 0 {
            self.store.delete(SETTINGS)?;
        }
        for header in list_headers(&*self.store)?.iter().filter(|it| it.generation < self.keys.generation) {
            self.store.delete(&header.name)?;
        }
        Ok(self.store.is_versioned())
    }

    /// Deletes the headers of earlier passwords that `undelete` has recovered, and returns whether there were any.
    ///
    /// `undelete` cannot skip them: until a password has opened the newest header, they may be the only usable ones.
    pub fn delete_recovered_keys(&self) -> io::Result<bool> {
        if self.keys.generation == 0 {
            return Ok(false);
        }

        let has_old_keys = list_headers(&*self.store)?.iter().any(|header| header.generation < self.keys.generation)
            || if_found(self.store.get(SETTINGS, None))?.is_some();
        if has_old_keys {
            self.delete_old_keys()?;
        }
        Ok(has_old_keys)
    }

    /// Lists the copies of headers that no longer have a backup among these sorted ids. The newest copy always stays,
    /// and so do those of backups that may be newer than the list.
    pub(super) fn unneeded_key_copies(&self, ids: &[String]) -> io::Result<Vec<String>> {
        let mut copies = list_headers(&*self.store)?;
        copies.pop();
        copies.retain(|copy| {
            copy.backup.as_ref().is_some_and(|id| ids.binary_search(id).is_err_and(|position| position < ids.len()))
        });
        Ok(copies.into_iter().map(|copy| copy.name).collect())
    }
}

fn header_name(generation: u32) -> String {
    if generation == 0 { SETTINGS.to_owned() } else { format!("{KEYS}/{generation}") }
}

/// Lists `keys/`, the oldest first.
fn list_headers(store: &dyn BackupStore) -> io::Result<Vec<ListedHeader>> {
    let mut headers = Vec::new();
    for (name, _) in store.list(KEYS)? {
        let (generation, backup) = match name.split_once('-') {
            Some((generation, id)) if is_id(id) => (generation, Some(id.to_owned())),
            _ => (name.as_str(), None),
        };
        if let Ok(generation) = generation.parse() {
            headers.push(ListedHeader { generation, backup, name: format!("{KEYS}/{name}") });
        }
    }
    headers.sort();
    Ok(headers)
}

/// Returns the secrets that a header and a password yield, the newest first, and the spelling that matched.
fn unlock(header: &[u8], generation: u32, password: Option<&str>) -> io::Result<(Vec<KeySecret>, Option<String>)> {
    let name = header_name(generation);
    let header: KeyHeader = serde_json::from_slice(header).map_err(|error| {
        let advice = if generation > 0 { "; put it back, or move it away to use the previous password" } else { "" };
        malformed(format!("{name} is damaged: {error}{advice}"))
    })?;
    if header.version != VERSION {
        let why = format!("the repository was written by a newer version of copepod, according to {name}");
        return Err(io::Error::new(io::ErrorKind::Unsupported, why));
    }

    let (encryption, password) = match (header.encryption, password) {
        (Some(encryption), Some(password)) => (encryption, password),
        (None, None) => return Ok((Vec::new(), None)),
        // Whoever can write to the store must not be able to switch the encryption off.
        (None, Some(_)) => return Err(malformed("the repository is not encrypted, but --password-file was given")),
        (Some(_), None) => {
            return Err(malformed("the repository is encrypted: pass its password with --password-file"));
        }
    };
    if encryption.iterations.get() > ITERATIONS_MAX {
        return Err(malformed(format!("{name} is damaged")));
    }

    let opened = password::spellings(password).into_iter().find_map(|password| {
        let secret = PieceCipher::secret_of_password(&password, &encryption.salt, encryption.iterations);
        let earlier = PieceCipher::from_secret(&secret).open(name.as_bytes(), &encryption.proof).ok()?;
        Some((secret, earlier, password))
    });
    let Some((secret, earlier, password)) = opened else {
        let remark = if generation > 0 { ", whose password has been changed" } else { "" };
        return Err(malformed(format!("wrong password for this repository{remark}")));
    };
    let mut secrets = vec![secret];
    secrets.extend_from_slice(earlier.as_chunks().0);
    Ok((secrets, Some(password)))
}
