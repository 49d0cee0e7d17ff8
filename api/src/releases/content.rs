//! What a release applies, as Secrets keep it: compressed JSON, cut into parts.
//!
//! Manifests hold the values of Secrets. In Secrets themselves, they are hidden and protected wherever those are.
//!
//! Joined in their order, the parts are a zstd stream. It can have several frames, so that releases can share parts.

use std::io::{self, Read};

use k8s_openapi::{ByteString, api::core::v1::Secret};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{Object, RequestTarget, User, WriteOptions};

/// The type of these Secrets, and what their names begin with.
pub const SECRET_TYPE: &str = "copepod.io/release";
pub const NAME_PREFIX: &str = "copepod.release.";

/// The names of the parts that several releases can share begin with this. These parts have no owner.
pub const SHARED_PREFIX: &str = "copepod.release.part.";

/// The key of a part's content, with the version of its format.
const KEY: &str = "v1";

/// Below the limit of a Secret.
const PART_BYTES_MAX: usize = 960 << 10;

/// Several times what a transaction may hold, as a release also keeps what earlier ones applied.
const BYTES_MAX: u64 = 64 << 20;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ReleaseContent {
    /// Whose permissions the cluster carries it through with.
    pub user: User,
    pub options: WriteOptions,
    /// One for each of `ReleaseSpec::objects`.
    pub manifests: Vec<Value>,
    /// What its last step deletes, each with its uid.
    pub deletions: Vec<(RequestTarget, String)>,
    /// As `ReleaseOrder::source`.
    pub source: Value,
    /// The objects that it changes, each with its state just before. Releases that 0.3.0 stored do not have this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changes: Option<Vec<(RequestTarget, PreviousState)>>,
}

/// The state of an object just before a release changed it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PreviousState {
    Absent,
    /// It matched its manifest in the release with this number.
    Released(u64),
    /// Applying this manifest restores it.
    Manifest(Value),
}

/// The data of one Secret: a zstd frame, or a section of a long one.
pub struct ContentPart(Vec<u8>);

impl ContentPart {
    /// Compresses a section of the JSON text independently of the other sections.
    pub fn compress(text: &str) -> io::Result<Vec<ContentPart>> {
        let frame = zstd::bulk::compress(text.as_bytes(), 1)?;
        Ok(frame.chunks(PART_BYTES_MAX).map(|part| ContentPart(part.to_vec())).collect())
    }

    /// Returns the hash that a stored Secret states. Those of 0.3.0 have none.
    pub fn stored_hash(secret: &Object) -> Option<Vec<u8>> {
        #[derive(Deserialize)]
        struct Stored {
            data: Data,
        }
        #[derive(Deserialize)]
        struct Data {
            sha256: ByteString,
        }

        Some(secret.part::<Stored>().ok()?.data.sha256.0)
    }

    pub fn hash(&self) -> Vec<u8> {
        Sha256::digest(&self.0).to_vec()
    }

    /// Returns the size of the data in a Secret, which is base64.
    pub fn stored_size(&self) -> usize {
        self.0.len().div_ceil(3) * 4
    }

    /// The hash is part of the data, which nobody can change. In the name, the role `view` could read it from the
    /// Release, and test guesses of a password against it.
    pub fn into_secret(self, name: &str) -> Value {
        let hash = ByteString(self.hash());
        json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"name": name},
            "type": SECRET_TYPE, "immutable": true, "data": {KEY: ByteString(self.0), "sha256": hash},
        })
    }
}

impl ReleaseContent {
    pub fn to_json(&self) -> io::Result<String> {
        let text = serde_json::to_string(self)?;
        if text.len() as u64 > BYTES_MAX {
            return Err(io::Error::other(format!("its manifests exceed {} MiB", BYTES_MAX >> 20)));
        }
        Ok(text)
    }

    pub fn from_secrets(secrets: Vec<Secret>) -> io::Result<ReleaseContent> {
        let mut packed = Vec::new();
        for secret in secrets {
            let part = secret.data.and_then(|mut data| data.remove(KEY));
            let part = part.filter(|_| secret.type_.as_deref() == Some(SECRET_TYPE));
            packed.extend(part.ok_or_else(|| io::Error::other("a Secret has an unknown format"))?.0);
        }
        let mut text = Vec::new();
        zstd::stream::read::Decoder::new(&packed[..])?.take(BYTES_MAX).read_to_end(&mut text)?;
        Ok(serde_json::from_slice(&text)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FromJson;

    #[test]
    fn large_content_is_cut_into_secrets_and_needs_them_all() {
        let noise: String = (0..40_000_u32).map(|n| crate::hex(&Sha256::digest(n.to_be_bytes()))).collect();
        let content = ReleaseContent { manifests: vec![json!(noise)], ..ReleaseContent::default() };
        let parts = ContentPart::compress(&content.to_json().unwrap()).unwrap().into_iter();
        let secrets: Vec<Secret> = parts.map(|part| Secret::from_value(&part.into_secret("a")).unwrap()).collect();
        assert_eq!(secrets.len(), 2);
        assert!(ReleaseContent::from_secrets(secrets[..1].to_vec()).is_err());
        assert!(ReleaseContent::from_secrets(secrets).unwrap() == content);
    }
}
