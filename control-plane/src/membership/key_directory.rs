//! The key files of a server: created with the cluster, or received when the server joins.
//!
//! `authority.crt` and `authority.key` are the cluster's, the same on every server. A server's own certificate is
//! issued from them at each start and kept in memory only. The files are readable by their owner only.
//!
//! Beside them is `network.json` with the network settings of the cluster, which a server needs before it can read the
//! log. Clusters that were created before there were such settings have no such file.

use std::{
    collections::HashMap,
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use copepod_api::{ClusterNetwork, cluster_network::NetworkSettings};
use copepod_base::{Durability, create_directories, replace_file};

use crate::ServerError;

const AUTHORITY_CERTIFICATE: &str = "authority.crt";
const AUTHORITY_KEY: &str = "authority.key";

/// Shared like the keys, if it exists.
const NETWORK: &str = "network.json";

/// What a joining server gets: everything that it must share with the others.
const SHARED: [&str; 2] = [AUTHORITY_CERTIFICATE, AUTHORITY_KEY];

#[derive(Clone)]
pub struct KeyDirectory {
    directory: PathBuf,
}

impl KeyDirectory {
    pub fn in_directory(directory: PathBuf) -> Result<KeyDirectory, ServerError> {
        create_private_directory(&directory)?;
        Ok(KeyDirectory { directory })
    }

    /// The authority's certificate and key, PEM; `None` before the first start.
    pub fn authority(&self) -> Result<Option<(String, String)>, ServerError> {
        let certificate = self.read(AUTHORITY_CERTIFICATE)?;
        let key = self.read(AUTHORITY_KEY)?;
        match (certificate, key) {
            (Some(certificate), Some(key)) => Ok(Some((certificate, key))),
            (None, None) => Ok(None),
            (Some(_), None) => Err(ServerError::keys(self.directory.join(AUTHORITY_KEY), "is missing")),
            (None, Some(_)) => Err(ServerError::keys(self.directory.join(AUTHORITY_CERTIFICATE), "is missing")),
        }
    }

    /// Writes the key first, so that a certificate on disk always has its key.
    pub fn keep_authority(&self, certificate: &str, key: &str) -> Result<(), ServerError> {
        self.write(AUTHORITY_KEY, key.as_bytes())?;
        self.write(AUTHORITY_CERTIFICATE, certificate.as_bytes())
    }

    pub fn shared(&self) -> Result<HashMap<String, Bytes>, ServerError> {
        let mut files = HashMap::new();
        for name in SHARED.into_iter().chain([NETWORK]) {
            files.extend(self.read(name)?.map(|text| (name.to_owned(), Bytes::from(text))));
        }
        Ok(files)
    }

    pub fn keep_shared(&self, files: &HashMap<String, Bytes>) -> Result<(), ServerError> {
        for name in SHARED.iter().rev() {
            let content = files.get(*name).ok_or_else(|| {
                ServerError::keys(self.directory.join(name), "was not received when joining the cluster")
            })?;
            self.write(name, content)?;
        }
        files.get(NETWORK).map_or(Ok(()), |content| self.write(NETWORK, content))
    }

    pub fn network(&self) -> Result<ClusterNetwork, ServerError> {
        let Some(text) = self.read(NETWORK)? else { return Ok(ClusterNetwork::default()) };
        let settings = serde_json::from_str::<NetworkSettings>(&text).map_err(|error| error.to_string());
        settings
            .and_then(|settings| ClusterNetwork::of(&settings))
            .map_err(|why| ServerError::keys(self.directory.join(NETWORK), &format!("cannot be read ({why})")))
    }

    pub fn keep_network(&self, network: &ClusterNetwork) -> Result<(), ServerError> {
        let text = serde_json::to_vec(&network.settings()).map_err(|error| ServerError::Identity(error.to_string()))?;
        self.write(NETWORK, &text)
    }

    fn read(&self, name: &str) -> Result<Option<String>, ServerError> {
        let path = self.directory.join(name);
        match fs::read_to_string(&path) {
            Ok(text) => Ok(Some(text)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(ServerError::disk(&path, error)),
        }
    }

    fn write(&self, name: &str, content: &[u8]) -> Result<(), ServerError> {
        write_private_file(&self.directory.join(name), content)
    }
}

/// Creates a directory that only its owner can read, or makes an existing one so.
pub fn create_private_directory(directory: &Path) -> Result<(), ServerError> {
    create_directories(directory, 0o755)
        .and_then(|()| fs::set_permissions(directory, fs::Permissions::from_mode(0o700)))
        .map_err(|error| ServerError::disk(directory, error))
}

/// Replaces a file as a whole, durable and readable by its owner only.
pub fn write_private_file(path: &Path, content: &[u8]) -> Result<(), ServerError> {
    replace_file(path, content, Durability::PowerCuts).map_err(|error| ServerError::disk(path, error))
}
