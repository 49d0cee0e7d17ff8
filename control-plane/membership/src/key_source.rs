//! Where a server's key encryption key is: in a file, in a systemd credential, or behind a KMS v2 plugin.

use std::{
    collections::BTreeMap,
    fmt, fs,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use copepod_api::error_chain;
use copepod_base::task;
use copepod_encryption::PieceCipher;
use copepod_identity::random_uuid;
use copepod_transport::grpc;
use http::uri::PathAndQuery;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;

/// 256 bits, if they are random. A key file is not a password: nothing slows down guessing it.
const KEY_BYTES_MIN: usize = 32;

/// A plugin may have to reach a remote service first.
const KMS_MAX: Duration = Duration::from_secs(15);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EncryptionKeySource {
    /// The data keys are stored as plain text.
    None,
    File(PathBuf),
    Credential(String),
    Kms(PathBuf),
}

impl FromStr for EncryptionKeySource {
    type Err = String;

    fn from_str(text: &str) -> Result<EncryptionKeySource, String> {
        match text.split_once(':') {
            None if text == "none" => Ok(EncryptionKeySource::None),
            Some(("file", path)) if path.starts_with('/') => Ok(EncryptionKeySource::File(path.into())),
            Some(("kms", path)) if path.starts_with('/') => Ok(EncryptionKeySource::Kms(path.into())),
            Some(("credential", name)) if !name.is_empty() && !name.contains('/') => {
                Ok(EncryptionKeySource::Credential(name.to_owned()))
            }
            _ => Err("expected file:/PATH, credential:NAME, kms:/SOCKET or none".to_owned()),
        }
    }
}

impl fmt::Display for EncryptionKeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EncryptionKeySource::None => f.write_str("none"),
            EncryptionKeySource::File(path) => write!(f, "file:{}", path.display()),
            EncryptionKeySource::Credential(name) => write!(f, "credential:{name}"),
            EncryptionKeySource::Kms(path) => write!(f, "kms:{}", path.display()),
        }
    }
}

/// An encrypted key. It is also KMS v2's `EncryptResponse`.
#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WrappedKey {
    #[prost(bytes = "vec", tag = "1")]
    ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    pub key_id: String,
    #[prost(btree_map = "string, bytes", tag = "3")]
    annotations: BTreeMap<String, Vec<u8>>,
}

/// KMS v2's `DecryptRequest`. `EncryptRequest` has only its first two fields, `DecryptResponse` only the first, and
/// `StatusRequest` none.
#[derive(Clone, PartialEq, prost::Message)]
struct KmsMessage {
    #[prost(bytes = "vec", tag = "1")]
    data: Vec<u8>,
    #[prost(string, tag = "2")]
    uid: String,
    #[prost(string, tag = "3")]
    key_id: String,
    #[prost(btree_map = "string, bytes", tag = "4")]
    annotations: BTreeMap<String, Vec<u8>>,
}

/// KMS v2's `StatusResponse`.
#[derive(Clone, PartialEq, prost::Message)]
struct KmsStatus {
    #[prost(string, tag = "1")]
    version: String,
    #[prost(string, tag = "2")]
    healthz: String,
    #[prost(string, tag = "3")]
    key_id: String,
}

impl KmsStatus {
    fn current_key(self) -> Result<String, String> {
        if !["v2", "v2beta1"].contains(&self.version.as_str()) {
            return Err(format!("the plugin has the API version {:?}, not v2", self.version));
        }
        if self.healthz != "ok" {
            return Err(format!("the plugin is not healthy: {:?}", self.healthz));
        }
        if self.key_id.is_empty() { Err("the plugin reports no key_id".to_owned()) } else { Ok(self.key_id) }
    }
}

const PLACE: &[u8] = b"master key";

impl EncryptionKeySource {
    /// The id of the key that a plugin wants to be used; `None` for other sources. Blocks.
    pub(crate) fn current_key_id(&self) -> Result<Option<String>, String> {
        let EncryptionKeySource::Kms(socket) = self else { return Ok(None) };
        call::<KmsStatus>(socket, "Status", KmsMessage::default())?.current_key().map(Some)
    }

    /// Also checks that the result can be unwrapped: a plugin may be allowed to encrypt only. Blocks.
    pub(crate) fn wrap(&self, key: &[u8]) -> Result<WrappedKey, String> {
        let wrapped = match self {
            EncryptionKeySource::Kms(socket) => {
                call(socket, "Encrypt", KmsMessage { data: key.to_vec(), uid: random_uuid(), ..KmsMessage::default() })?
            }
            _ => {
                let ciphertext = self.cipher()?.seal(PLACE, key.to_vec()).map_err(|error| error.to_string())?;
                WrappedKey { ciphertext, ..WrappedKey::default() }
            }
        };
        if self.unwrap_key(&wrapped)? == key { Ok(wrapped) } else { Err("it decrypts to another key".to_owned()) }
    }

    pub(crate) fn unwrap_key(&self, wrapped: &WrappedKey) -> Result<Vec<u8>, String> {
        let WrappedKey { ciphertext: data, key_id, annotations } = wrapped.clone();
        match self {
            EncryptionKeySource::Kms(socket) => {
                let request = KmsMessage { data, uid: random_uuid(), key_id, annotations };
                call(socket, "Decrypt", request).map(|reply: KmsMessage| reply.data)
            }
            _ => self.cipher()?.open(PLACE, &data).map_err(|_| "it is not the right key".to_owned()),
        }
    }

    fn cipher(&self) -> Result<PieceCipher, String> {
        let path = match self {
            EncryptionKeySource::File(path) => path.clone(),
            EncryptionKeySource::Credential(name) => match std::env::var_os("CREDENTIALS_DIRECTORY") {
                Some(directory) => Path::new(&directory).join(name),
                None => {
                    return Err("systemd passed no credentials; set LoadCredentialEncrypted= in the unit".to_owned());
                }
            },
            _ => return Ok(PieceCipher::PLAIN),
        };
        let bytes = fs::read(path).map_err(|error| error.to_string())?;
        // Editors and password managers add line ends to a text. A key may also be binary, and begin with the bytes of a
        // UTF-16 mark, so `decode_text` would change the key of stored data.
        let key =
            str::from_utf8(&bytes).map_or(&bytes[..], |text| text.trim_start_matches('\u{feff}').trim().as_bytes());
        if key.len() < KEY_BYTES_MIN {
            return Err(format!("it is shorter than {KEY_BYTES_MIN} bytes; create one with `openssl rand -base64 32`"));
        }
        Ok(PieceCipher::from_secret(key))
    }
}

/// Calls the plugin on a thread of its own, so that callers with and without an async runtime can wait for it.
fn call<R: prost::Message + Default + 'static>(socket: &Path, method: &str, request: KmsMessage) -> Result<R, String> {
    let path = PathAndQuery::try_from(format!("/v2.KeyManagementService/{method}")).map_err(|it| it.to_string())?;
    let socket = socket.to_owned();
    let exchange = async move {
        let channel = grpc::connect(grpc::local(), move || UnixStream::connect(socket.clone())).await;
        let mut client = tonic::client::Grpc::new(channel.map_err(|error| error_chain(&error))?);
        client.ready().await.map_err(|error| error_chain(&error))?;
        let codec = tonic_prost::ProstCodec::<KmsMessage, R>::default();
        let reply = client.unary(tonic::Request::new(request), path, codec).await;
        reply.map(tonic::Response::into_inner).map_err(|status| format!("the plugin answers: {status}"))
    };
    let wait = move || -> Result<R, String> {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|it| it.to_string())?;
        let answer = runtime.block_on(async { tokio::time::timeout(KMS_MAX, exchange).await });
        answer.unwrap_or_else(|_| Err(format!("the plugin did not answer within {} s", KMS_MAX.as_secs())))
    };
    let asking = task::isolated_thread("KMS request", wait).map_err(|error| error.to_string())?;
    asking.join().unwrap_or_else(|_| Err("internal error".to_owned()))
}

#[cfg(test)]
mod tests;
