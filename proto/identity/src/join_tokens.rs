//! Join tokens: `copepod.<role>.<id>.<secret>.<fingerprint>`.
//!
//! A token contains everything that a machine needs to join: a secret that authorizes it, and the fingerprint of the
//! cluster's certificate authority, which lets the machine verify the cluster from the first connection. The cluster
//! stores only a hash of the secret, in a Secret in kube-system that is named after the id. So nobody can obtain a
//! token by reading the store.
//!
//! A token can be restricted to one machine, and one for nodes to one name ([`JoinTokenTerms`]). The hash covers these
//! terms, so nobody can relax them, and a server that does not know them rejects the token.
//!
//! A machine that joins as a server receives the authority's key, so the permission to write Secrets must not be enough
//! to become a server. The Secret of a server token therefore has a seal. Only servers can make one, and they make it
//! for administrators.

use std::{collections::BTreeMap, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::{CollectMap, Timestamp, certificates::SigningRequest, time::rfc3339};
use rand::Rng;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{CertificateAuthority, IdentityError, certificate_authority};

/// 160 bits, which cannot be guessed.
const SECRET_BYTES: usize = 20;
const ID_BYTES: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoiningRole {
    Node,
    Server,
}

impl JoiningRole {
    fn word(self) -> &'static str {
        match self {
            JoiningRole::Node => "node",
            JoiningRole::Server => "server",
        }
    }
}

#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    pub role: JoiningRole,
    pub id: String,
    secret: String,
    /// The SHA-256 of the authority's certificate, in hexadecimal.
    pub fingerprint: String,
}

impl JoinToken {
    /// The name of the Secret in [`JoinTokens::NAMESPACE`] with the hash.
    pub fn secret_name(&self) -> String {
        format!("join-token-{}", self.id)
    }
}

/// Restrictions of a token. Without any, any number of machines may join with it, under any name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JoinTokenTerms {
    /// The only node name that may join with the token.
    pub node: Option<String>,
    /// Only the first machine that joins with the token may use it.
    pub is_single_use: bool,
}

impl JoinTokenTerms {
    /// The terms in the Secret of a token.
    pub fn of(secret: &Value) -> JoinTokenTerms {
        JoinTokenTerms { node: field(secret, "node"), is_single_use: field(secret, "uses").is_some() }
    }
}

/// A new token: `text` is shown to the user once, `data` is stored.
pub struct MintedJoinToken {
    pub text: String,
    pub secret_name: String,
    /// `stringData` of the Secret.
    pub data: BTreeMap<String, String>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinTokenError {
    #[error("invalid token: expected copepod.<role>.<id>.<secret>.<fingerprint>; copy the whole token")]
    Form,
}

pub struct JoinTokens;

impl JoinTokens {
    pub const NAMESPACE: &str = "kube-system";
    pub const SECRET_TYPE: &str = "copepod.io/join-token";

    pub fn mint(
        role: JoiningRole,
        authority_pem: &str,
        good_for: Duration,
        now: Timestamp,
    ) -> Result<MintedJoinToken, IdentityError> {
        JoinTokens::mint_with_terms(role, &JoinTokenTerms::default(), authority_pem, good_for, now)
    }

    /// Like `mint`, with restrictions.
    pub fn mint_with_terms(
        role: JoiningRole,
        terms: &JoinTokenTerms,
        authority_pem: &str,
        good_for: Duration,
        now: Timestamp,
    ) -> Result<MintedJoinToken, IdentityError> {
        let random = |n_bytes: usize| {
            let mut bytes = vec![0; n_bytes];
            rand::rng().fill_bytes(&mut bytes);
            certificate_authority::hex(&bytes)
        };
        let token = JoinToken {
            role,
            id: random(ID_BYTES),
            secret: random(SECRET_BYTES),
            fingerprint: certificate_authority::fingerprint(&certificate_authority::der(authority_pem)?),
        };
        let expires = now.checked_add(good_for).unwrap_or(Timestamp::MAX);
        let mut data = BTreeMap::from([
            ("role".to_owned(), role.word().to_owned()),
            ("hash".to_owned(), hash(&token, terms)),
            ("expires".to_owned(), rfc3339(expires)),
        ]);
        data.extend(terms.node.clone().map(|node| ("node".to_owned(), node)));
        data.extend(terms.is_single_use.then(|| ("uses".to_owned(), "1".to_owned())));
        let text = format!("copepod.{}.{}.{}.{}", role.word(), token.id, token.secret, token.fingerprint);
        Ok(MintedJoinToken { text, secret_name: token.secret_name(), data })
    }

    /// The entry of a Secret with the seal of all others.
    pub const SEAL: &str = "seal";

    /// The seal of a Secret with these entries. It omits the record of the token's use, so that the machine can retry.
    pub fn seal(authority: &CertificateAuthority, secret_name: &str, data: &BTreeMap<String, String>) -> String {
        let rest: BTreeMap<_, _> =
            data.iter().filter(|(entry, _)| ![JoinTokens::SEAL, USED_BY].contains(&entry.as_str())).collect_map();
        authority.seal(json!(["join token", secret_name, rest]).to_string().as_bytes())
    }

    /// Whether a server of the cluster has sealed the Secret with its current content.
    pub fn is_sealed(secret: &Value, authority: &CertificateAuthority) -> bool {
        let name = secret["metadata"]["name"].as_str().unwrap_or_default();
        let entries = secret["data"].as_object().into_iter().flatten();
        let data: Option<BTreeMap<String, String>> =
            entries.map(|(entry, _)| Some((entry.clone(), field(secret, entry)?))).collect();
        let seals = data.map(|data| (JoinTokens::seal(authority, name, &data), data));
        // Comparing hashes reveals nothing about the seal through timing.
        let hashed = |seal: &String| Sha256::digest(seal);
        seals.is_some_and(|(seal, data)| data.get(JoinTokens::SEAL).map(hashed) == Some(hashed(&seal)))
    }

    pub fn parse(text: &str) -> Result<JoinToken, JoinTokenError> {
        let parts: Vec<&str> = text.trim().split('.').collect();
        let ["copepod", role, id, secret, fingerprint] = parts.as_slice() else { return Err(JoinTokenError::Form) };
        let role = match *role {
            "node" => JoiningRole::Node,
            "server" => JoiningRole::Server,
            _ => return Err(JoinTokenError::Form),
        };
        let is_hex =
            |part: &str, n_bytes: usize| part.len() == 2 * n_bytes && part.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_hex(id, ID_BYTES) || !is_hex(secret, SECRET_BYTES) || !is_hex(fingerprint, 32) {
            return Err(JoinTokenError::Form);
        }
        Ok(JoinToken {
            role,
            id: (*id).to_owned(),
            secret: (*secret).to_owned(),
            fingerprint: (*fingerprint).to_owned(),
        })
    }

    /// Whether the Secret belongs to this token, and the token has not expired.
    pub fn verify(secret: &Value, token: &JoinToken, now: Timestamp) -> bool {
        let is_good = field(secret, "expires").and_then(|at| at.parse::<Timestamp>().ok()).is_some_and(|at| now < at);
        let is_of_role = field(secret, "role").as_deref() == Some(token.role.word());
        // Comparing hashes reveals nothing about the secret through timing.
        is_good
            && is_of_role
            && field(secret, "hash").as_deref() == Some(hash(token, &JoinTokenTerms::of(secret)).as_str())
    }

    /// The machine that has used a single-use token.
    pub fn used_by(secret: &Value) -> Option<String> {
        field(secret, USED_BY)
    }

    /// The `data` that records in its Secret who has used a token.
    pub fn mark_used_by(machine: &str) -> Value {
        json!({ USED_BY: BASE64_STANDARD.encode(machine) })
    }
}

const USED_BY: &str = "usedBy";

fn field(secret: &Value, name: &str) -> Option<String> {
    let text = secret["data"][name].as_str()?;
    String::from_utf8(BASE64_STANDARD.decode(text).ok()?).ok()
}

fn hash(token: &JoinToken, terms: &JoinTokenTerms) -> String {
    let mut text = format!("{}.{}.{}", token.role.word(), token.id, token.secret);
    if let Some(node) = &terms.node {
        text.push_str(&format!("/node={node}"));
    }
    if terms.is_single_use {
        text.push_str("/uses=1");
    }
    certificate_authority::hex(&Sha256::digest(text))
}

/// The SHA-256 of the public key in a signing request (PEM), in hexadecimal. It identifies a machine across repeated
/// requests.
pub fn requested_key(request: &str) -> Result<String, IdentityError> {
    let request = SigningRequest::read(request).map_err(|why| IdentityError::Pem(format!("invalid CSR: {why}")))?;
    Ok(certificate_authority::hex(&Sha256::digest(&request.public_key)))
}
