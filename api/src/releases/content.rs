//! What a release applies, as Secrets keep it: compressed JSON, cut into parts.
//!
//! Manifests hold the values of Secrets. In Secrets themselves, they are hidden and protected wherever those are.

use std::io::{self, Read};

use k8s_openapi::{ByteString, api::core::v1::Secret};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{RequestTarget, User, WriteOptions};

/// The type of these Secrets, and what their names begin with.
pub const SECRET_TYPE: &str = "copepod.io/release";
pub const NAME_PREFIX: &str = "copepod.release.";

/// The one key of a part, with the version of its format.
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
    /// The objects that it changes, each with its state just before. Servers of 0.3.0 neither write nor read this.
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

impl ReleaseContent {
    /// The Secrets, whose names have `stem` in them.
    pub fn to_secrets(&self, stem: &str) -> io::Result<Vec<Value>> {
        let text = serde_json::to_vec(self)?;
        if text.len() as u64 > BYTES_MAX {
            return Err(io::Error::other(format!("its manifests exceed {} MiB", BYTES_MAX >> 20)));
        }
        let secret = |(index, part): (usize, &[u8])| {
            json!({
                "apiVersion": "v1", "kind": "Secret", "metadata": {"name": format!("{NAME_PREFIX}{stem}.{index}")},
                "type": SECRET_TYPE, "immutable": true, "data": {KEY: ByteString(part.to_vec())},
            })
        };
        Ok(zstd::bulk::compress(&text, 1)?.chunks(PART_BYTES_MAX).enumerate().map(secret).collect())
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
    use sha2::{Digest, Sha256};

    use super::*;
    use crate::FromJson;

    #[test]
    fn large_content_is_cut_into_secrets_and_needs_them_all() {
        let noise: String = (0..40_000_u32).map(|n| crate::hex(&Sha256::digest(n.to_be_bytes()))).collect();
        let content = ReleaseContent { manifests: vec![json!(noise)], ..ReleaseContent::default() };
        let secrets = content.to_secrets("shop-1").unwrap();
        let secrets: Vec<Secret> = secrets.iter().map(|secret| Secret::from_value(secret).unwrap()).collect();
        assert_eq!(secrets.len(), 2);
        assert!(ReleaseContent::from_secrets(secrets[..1].to_vec()).is_err());
        assert!(ReleaseContent::from_secrets(secrets).unwrap() == content);
    }
}
