//! The key files of a server: created with the cluster, or received when the server joins.
//!
//! `authority.crt` and `authority.key` are the cluster's, the same on every server. A server's own certificate is
//! issued from them at each start and kept in memory only. The files are readable by their owner only.
//!
//! Beside them is `network.json` with the network settings of the cluster, which a server needs before it can read the
//! log. If it is missing, as in clusters from before there were such settings, it is made from the stored state.
//!
//! `data-keys.json` is this server's alone (`key_vault.rs`).

use std::{
    collections::HashMap,
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use copepod_api::{ClusterNetwork, cluster_network::NetworkSettings, encryption_status::StartProblem};
use copepod_base::{Durability, create_directories, lock, replace_file};
use copepod_encryption::{DataKey, DataKeys};
use copepod_identity::{CertificateAuthority, DamagedCaPart};

use crate::{
    MembershipError,
    authority_state::AuthorityState,
    key_source::EncryptionKeySource,
    key_vault::{KeyVault, VaultContent},
};

const AUTHORITY_CERTIFICATE: &str = "authority.crt";
const AUTHORITY_KEY: &str = "authority.key";

/// Exists from the first rotation on, and then takes precedence over the two files above. Shared like them.
const AUTHORITIES: &str = "authorities.json";

/// Shared like the keys, if it exists.
const NETWORK: &str = "network.json";

/// What a joining server gets: everything that it must share with the others.
const SHARED: [&str; 2] = [AUTHORITY_CERTIFICATE, AUTHORITY_KEY];

/// Shared like a file if the server encrypts its data. Then whoever receives the state does so from the start.
const IS_ENCRYPTED: &str = "encrypted";

const VAULT: &str = "data-keys.json";

/// These are in the vault if a key source protects it.
const SECRET_FILES: [&str; 2] = [AUTHORITY_KEY, AUTHORITIES];

/// The backup that a leader writes to its data directory before an upgrade. The vault has its password.
pub const UPGRADE_BACKUP: &str = "before-upgrade.backup";

#[derive(Clone)]
pub struct KeyDirectory {
    directory: PathBuf,
    vault: Arc<Mutex<KeyVault>>,
    pub data_keys: DataKeys,
}

/// The password of a server's own backup, if `file` is one and its data directory is at hand.
pub fn password_of_upgrade_backup(file: &Path) -> Result<Option<String>, MembershipError> {
    Ok(KeyDirectory::in_directory(file.with_file_name("keys"))?.upgrade_backup_password())
}

impl KeyDirectory {
    pub fn in_directory(directory: PathBuf) -> Result<KeyDirectory, MembershipError> {
        KeyDirectory::unlock(directory, &[])
    }

    /// Writes nothing. Without `sources`, the vault is decrypted with the one that it names.
    pub fn unlock(directory: PathBuf, sources: &[EncryptionKeySource]) -> Result<KeyDirectory, MembershipError> {
        let first = sources.first().cloned().unwrap_or(EncryptionKeySource::None);
        let vault = KeyVault::read(&directory.join(VAULT), sources)
            .and_then(|vault| vault.map_or_else(|| KeyVault::new(first, VaultContent::default()), Ok))
            .map_err(MembershipError::Encryption)?;
        let data_keys = DataKeys::default();
        vault.content.data_keys.iter().for_each(|secret| data_keys.add(secret));
        Ok(KeyDirectory { directory, vault: Arc::new(Mutex::new(vault)), data_keys })
    }

    pub fn source(&self) -> EncryptionKeySource {
        lock(&self.vault).source.clone()
    }

    /// Changes to another key source, or to a plugin's newer key. Whoever had the former key may have the data key, so
    /// that changes too.
    pub fn wrap_with(&self, source: Option<&EncryptionKeySource>) -> Result<(), MembershipError> {
        let mut vault = lock(&self.vault);
        if vault.content.data_keys.is_empty() {
            return Ok(());
        }
        let source = source.unwrap_or(&vault.source).clone();
        let is_same = source == vault.source && !vault.has_moved;
        match KeyVault::new(source, vault.content.clone()) {
            Ok(next) if !is_same || next.wrapped.key_id != vault.wrapped.key_id => self.add_data_key(&mut vault, next),
            Err(why) if !is_same => Err(MembershipError::Encryption(why)),
            // The present key has just opened the vault. `check_encryption_key` tries again, and reports it.
            Err(why) => {
                tracing::warn!(why, "failed to change to the newest version of the encryption key; will retry");
                self.remove_plain_copies(&vault)
            }
            // A crash may have left these behind.
            Ok(_) => self.remove_plain_copies(&vault),
        }
    }

    /// The id of the KMS key that has wrapped the vault.
    pub fn key_id(&self) -> Option<String> {
        Some(lock(&self.vault).wrapped.key_id.clone()).filter(|id| !id.is_empty())
    }

    /// Changes to a plugin's newer key, and finds out whether a start could open the vault. Blocks, but holds no lock
    /// while it waits for a plugin.
    pub fn check_encryption_key(&self) -> Result<(), StartProblem> {
        if self.data_keys.current().is_none() {
            return Ok(());
        }
        let followed = self.follow_plugin();
        let path = self.directory.join(VAULT);
        let vault = {
            let vault = lock(&self.vault);
            vault.check_file(&path).map_err(|why| StartProblem {
                message: format!("it would not start again: {} {why}", path.display()),
                cure: "do not restart it; run `copepod encryption rotate`, which writes the file anew".to_owned(),
            })?;
            vault.clone()
        };
        let source = &vault.source;
        vault.check_source().map_err(|why| StartProblem {
            message: format!(
                "it would not start again: the encryption key {source} does not open its data keys: {why}"
            ),
            cure:
                "do not restart it; make that key available again. If it is lost, put a new key in its place and run \
                   `copepod encryption rotate`"
                    .to_owned(),
        })?;
        followed.map_err(|why| StartProblem {
            message: format!("the encryption key {source} cannot be kept up to date: {why}"),
            cure: format!("check the plugin, and keep the key {:?} enabled: the server needs it", vault.wrapped.key_id),
        })
    }

    /// In KMS v2, the `key_id` of `Status` is authoritative.
    fn follow_plugin(&self) -> Result<(), String> {
        let source = self.source();
        let Some(wanted) = source.current_key_id()? else { return Ok(()) };
        if self.key_id().as_ref() == Some(&wanted) {
            return Ok(());
        }
        let next = KeyVault::new(source, VaultContent::default())?;
        if next.wrapped.key_id != wanted {
            return Err(format!("the plugin reports the key {wanted:?}, and encrypts with {:?}", next.wrapped.key_id));
        }
        self.change_master_key(next).map_err(|error| error.to_string())?;
        tracing::info!(key_id = wanted, "changed to a new key of the KMS");
        Ok(())
    }

    fn change_master_key(&self, mut next: KeyVault) -> Result<(), MembershipError> {
        let mut vault = lock(&self.vault);
        next.content = vault.content.clone();
        self.add_data_key(&mut vault, next)
    }

    pub fn enable_encryption(&self) -> Result<(), MembershipError> {
        if self.data_keys.current().is_some() { Ok(()) } else { self.rotate_data_key() }
    }

    /// If the source has another key than the one that wrapped the vault, it wraps the vault again. Blocks.
    pub fn rotate_data_key(&self) -> Result<(), MembershipError> {
        let present = lock(&self.vault).clone();
        if present.check_source().is_err() {
            let next = KeyVault::new(present.source, VaultContent::default()).map_err(MembershipError::Encryption)?;
            return self.change_master_key(next);
        }
        let mut vault = lock(&self.vault);
        let next = vault.clone();
        self.add_data_key(&mut vault, next)
    }

    fn add_data_key(&self, vault: &mut KeyVault, mut next: KeyVault) -> Result<(), MembershipError> {
        let secret: [u8; 32] = rand::random();
        next.content.data_keys.push(secret);
        next.content.files.entry(UPGRADE_BACKUP.to_owned()).or_insert_with(|| format!("{:x}", rand::random::<u128>()));
        for name in SECRET_FILES.into_iter().filter(|_| next.source != EncryptionKeySource::None) {
            if let Some(text) = self.read_plain(name)? {
                next.content.files.entry(name.to_owned()).or_insert(text);
            }
        }
        self.store(vault, next)?;
        self.data_keys.add(&secret);
        self.remove_plain_copies(vault)
    }

    /// No file may have these keys any more.
    pub fn remove_data_keys(&self, ids: &[u64]) -> Result<(), MembershipError> {
        if ids.is_empty() {
            return Ok(());
        }
        let mut vault = lock(&self.vault);
        let mut next = vault.clone();
        next.content.data_keys.retain(|secret| !ids.contains(&DataKey::id_of_secret(secret)));
        self.store(&mut vault, next).map(|()| self.data_keys.remove(ids))
    }

    /// `None` while encryption is off.
    pub fn upgrade_backup_password(&self) -> Option<String> {
        lock(&self.vault).content.files.get(UPGRADE_BACKUP).cloned()
    }

    fn store(&self, vault: &mut KeyVault, next: KeyVault) -> Result<(), MembershipError> {
        self.write_plain(VAULT, &next.encode().map_err(|error| MembershipError::disk(&self.directory, error))?)?;
        *vault = next;
        Ok(())
    }

    fn remove_plain_copies(&self, vault: &KeyVault) -> Result<(), MembershipError> {
        let mut paths = vault.content.files.keys().map(|name| self.directory.join(name)).filter(|path| path.exists());
        paths.try_for_each(|path| fs::remove_file(&path).map_err(|error| MembershipError::disk(&path, error)))
    }

    /// The authority's certificate and key, PEM; `None` before the first start.
    pub fn authority(&self) -> Result<Option<(String, String)>, MembershipError> {
        let certificate = self.read(AUTHORITY_CERTIFICATE)?;
        let key = self.read(AUTHORITY_KEY)?;
        match (certificate, key) {
            (Some(certificate), Some(key)) => Ok(Some((certificate, key))),
            (None, None) => Ok(None),
            (Some(_), None) => Err(MembershipError::keys(self.directory.join(AUTHORITY_KEY), "is missing")),
            (None, Some(_)) => Err(MembershipError::keys(self.directory.join(AUTHORITY_CERTIFICATE), "is missing")),
        }
    }

    /// Writes the key first, so that a certificate on disk always has its key.
    pub fn keep_authority(&self, certificate: &str, key: &str) -> Result<(), MembershipError> {
        self.write(AUTHORITY_KEY, key.as_bytes())?;
        self.write(AUTHORITY_CERTIFICATE, certificate.as_bytes())
    }

    pub fn authority_state(&self) -> Result<AuthorityState, MembershipError> {
        let failed = |name: &str, what: &str| MembershipError::keys(self.directory.join(name), what);
        match self.read(AUTHORITIES)? {
            Some(text) => {
                serde_json::from_str(&text).map_err(|it| failed(AUTHORITIES, &format!("cannot be read ({it})")))
            }
            None => (self.authority()?.map(AuthorityState::first))
                .ok_or_else(|| failed(AUTHORITY_CERTIFICATE, "is missing, although this server has stored state")),
        }
    }

    /// Fails if the CA that signs certificates is not as it was written, and names the file.
    pub fn check_authority(
        &self,
        AuthorityState { current: (certificate, key), generation, .. }: &AuthorityState,
    ) -> Result<(), MembershipError> {
        let (name, what) = match CertificateAuthority::find_damage(certificate, key) {
            None => return Ok(()),
            Some(_) if *generation > 0 => (AUTHORITIES, "is damaged"),
            Some(DamagedCaPart::Certificate) => (AUTHORITY_CERTIFICATE, "is damaged"),
            Some(DamagedCaPart::Key) => (AUTHORITY_KEY, "is damaged, or not the key of authority.crt"),
        };
        Err(MembershipError::keys(self.directory.join(name), &format!("{what}; every server has the same file")))
    }

    pub fn keep_authority_state(&self, state: &AuthorityState) -> Result<(), MembershipError> {
        self.write(AUTHORITIES, serde_json::json!(state).to_string().as_bytes())
    }

    /// Replaces a retired CA in the files that other programs read.
    pub fn keep_current_authority(
        &self,
        AuthorityState { current, .. }: &AuthorityState,
    ) -> Result<(), MembershipError> {
        if self.authority()?.as_ref() == Some(current) { Ok(()) } else { self.keep_authority(&current.0, &current.1) }
    }

    pub fn shared(&self) -> Result<HashMap<String, Bytes>, MembershipError> {
        let mut files = HashMap::new();
        for name in SHARED.into_iter().chain([NETWORK, AUTHORITIES]) {
            files.extend(self.read(name)?.map(|text| (name.to_owned(), Bytes::from(text))));
        }
        files.extend(self.data_keys.current().map(|_| (IS_ENCRYPTED.to_owned(), Bytes::new())));
        Ok(files)
    }

    pub fn keep_shared(&self, files: &HashMap<String, Bytes>) -> Result<(), MembershipError> {
        if files.contains_key(IS_ENCRYPTED) {
            self.enable_encryption()?;
        }
        for name in SHARED.iter().rev() {
            let content = files.get(*name).ok_or_else(|| {
                MembershipError::keys(self.directory.join(name), "was not received when joining the cluster")
            })?;
            self.write(name, content)?;
        }
        [NETWORK, AUTHORITIES].iter().try_for_each(|name| files.get(*name).map_or(Ok(()), |it| self.write(name, it)))
    }

    pub fn has_network(&self) -> bool {
        self.directory.join(NETWORK).exists()
    }

    pub fn network(&self) -> Result<ClusterNetwork, MembershipError> {
        let Some(text) = self.read(NETWORK)? else { return Ok(ClusterNetwork::default()) };
        let settings = serde_json::from_str::<NetworkSettings>(&text).map_err(|error| error.to_string());
        settings
            .and_then(|settings| ClusterNetwork::of(&settings))
            .map_err(|why| MembershipError::keys(self.directory.join(NETWORK), &format!("cannot be read ({why})")))
    }

    pub fn keep_network(&self, network: &ClusterNetwork) -> Result<(), MembershipError> {
        let text =
            serde_json::to_vec(&network.settings()).map_err(|error| MembershipError::Identity(error.to_string()))?;
        self.write(NETWORK, &text)
    }

    fn read(&self, name: &str) -> Result<Option<String>, MembershipError> {
        let vault = lock(&self.vault);
        vault.content.files.get(name).map_or_else(|| self.read_plain(name), |text| Ok(Some(text.clone())))
    }

    fn read_plain(&self, name: &str) -> Result<Option<String>, MembershipError> {
        let path = self.directory.join(name);
        match fs::read_to_string(&path) {
            Ok(text) => Ok(Some(text)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                Err(MembershipError::keys(path, "is damaged"))
            }
            Err(error) => Err(MembershipError::disk(&path, error)),
        }
    }

    fn write(&self, name: &str, content: &[u8]) -> Result<(), MembershipError> {
        let mut vault = lock(&self.vault);
        let is_protected = vault.source != EncryptionKeySource::None && !vault.content.data_keys.is_empty();
        if vault.content.files.contains_key(name) || is_protected && SECRET_FILES.contains(&name) {
            let mut next = vault.clone();
            next.content.files.insert(name.to_owned(), String::from_utf8_lossy(content).into_owned());
            return self.store(&mut vault, next);
        }
        self.write_plain(name, content)
    }

    fn write_plain(&self, name: &str, content: &[u8]) -> Result<(), MembershipError> {
        create_private_directory(&self.directory)?;
        write_private_file(&self.directory.join(name), content)
    }
}

/// Creates a directory that only its owner can read, or makes an existing one so.
pub fn create_private_directory(directory: &Path) -> Result<(), MembershipError> {
    create_directories(directory, 0o755)
        .and_then(|()| fs::set_permissions(directory, fs::Permissions::from_mode(0o700)))
        .map_err(|error| MembershipError::disk(directory, error))
}

/// Replaces a file as a whole, durable and readable by its owner only.
pub fn write_private_file(path: &Path, content: &[u8]) -> Result<(), MembershipError> {
    replace_file(path, content, Durability::PowerCuts).map_err(|error| MembershipError::disk(path, error))
}

/// Returns the CA certificates in the files of `KeyDirectory::shared`, as PEM.
pub(crate) fn shared_authorities(files: &HashMap<String, Bytes>) -> String {
    match files.get(AUTHORITIES).map(|text| serde_json::from_slice::<AuthorityState>(text)) {
        Some(Ok(state)) => state.trusted(),
        _ => files.get(AUTHORITY_CERTIFICATE).map_or(String::new(), |pem| String::from_utf8_lossy(pem).into_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_open_with_the_right_key_only_and_follow_a_new_one() {
        let root = tempfile::tempdir().unwrap();
        let [old, new, short] = [("old", 32), ("new", 32), ("short", 3)].map(|(name, length)| {
            fs::write(root.path().join(name), name.repeat(length)).unwrap();
            EncryptionKeySource::File(root.path().join(name))
        });
        let directory = root.path().join("keys");
        let start = |sources: &[&EncryptionKeySource]| -> Result<KeyDirectory, String> {
            let sources: Vec<_> = sources.iter().copied().cloned().collect();
            let keys = KeyDirectory::unlock(directory.clone(), &sources).map_err(|error| error.to_string())?;
            keys.wrap_with(sources.first()).map(|()| keys).map_err(|error| error.to_string())
        };
        let keys = start(&[]).unwrap();
        keys.keep_authority("certificate", "the key").unwrap();
        keys.enable_encryption().unwrap();
        let first = keys.data_keys.current_id();
        assert!(start(&[&short]).err().unwrap().contains("shorter than 32 bytes"));

        assert_ne!(start(&[&old]).unwrap().data_keys.current_id(), first);
        assert!(!directory.join(AUTHORITY_KEY).exists());
        let stored = fs::read(directory.join(VAULT)).unwrap();
        for wrong in [&new, &EncryptionKeySource::None] {
            assert!(start(&[wrong]).err().unwrap().contains("it is not the right key"));
        }
        fs::write(root.path().join("old"), format!("\u{feff}{}\r\n", "old".repeat(32))).unwrap();
        assert!(start(&[]).is_ok() && fs::read(directory.join(VAULT)).unwrap() == stored);

        start(&[&new, &old]).unwrap();
        assert!(start(&[&old]).is_err());
        let keys = start(&[&new]).unwrap();
        assert_eq!(keys.authority().unwrap().unwrap().1, "the key");
        assert!(keys.data_keys.get(first).is_ok());
        keys.remove_data_keys(&[first]).unwrap();
        assert!(start(&[]).unwrap().data_keys.get(first).is_err());
    }

    #[test]
    fn a_lost_key_or_vault_is_noticed_and_a_rotation_makes_the_next_start_work() {
        let root = tempfile::tempdir().unwrap();
        let (key, directory) = (root.path().join("key"), root.path().join("keys"));
        fs::write(&key, "first".repeat(8)).unwrap();
        let keys = KeyDirectory::unlock(directory.clone(), &[EncryptionKeySource::File(key.clone())]).unwrap();
        keys.enable_encryption().unwrap();
        keys.check_encryption_key().unwrap();
        let vault = directory.join(VAULT);
        let outdated = fs::read(&vault).unwrap();
        let mend = |expected: &str| {
            let message = keys.check_encryption_key().unwrap_err().message;
            assert!(message.contains(expected), "{message}");
            keys.rotate_data_key().unwrap();
            keys.check_encryption_key().unwrap();
            let started = KeyDirectory::in_directory(directory.clone()).unwrap();
            assert_eq!(started.data_keys.current_id(), keys.data_keys.current_id());
        };
        fs::remove_file(&vault).unwrap();
        mend("cannot be read");
        fs::write(&vault, outdated).unwrap();
        mend("was replaced");
        fs::remove_file(&key).unwrap();
        assert!(keys.check_encryption_key().is_err() && keys.rotate_data_key().is_err());
        fs::write(&key, "second".repeat(8)).unwrap();
        mend("it is not the right key");
    }
}
