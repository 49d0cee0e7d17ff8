//! Tokens of service accounts: JSON web tokens (RFC 7519).
//!
//! The signing keys are stored in a Secret in kube-system, so every server can issue and verify tokens. The Secret may
//! hold several keys: an annotation names the one that signs, and tokens signed with any of them are accepted
//! (`key_rotation.rs`). The same goes for issuers.

use std::collections::{BTreeMap, BTreeSet};

use base64::{
    Engine,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD},
};
use copepod_api::account_keys;
use rcgen::KeyPair;
use serde_json::{Value, json};

use crate::{IdentityError, signing_key::TokenSigningKey};

/// The annotation with the issuers that were set earlier, separated by spaces.
pub(crate) const FORMER_ISSUERS: &str = "copepod.io/former-issuers";

/// Longer tokens are rejected unread: a token with a few audiences has a kilobyte and a half.
const TOKEN_BYTES_MAX: usize = 64 * 1024;

/// The keys that sign and verify service account tokens.
pub struct AccountKeys {
    keys: BTreeMap<String, TokenSigningKey>,
    active: String,
    issuer: Option<String>,
    former_issuers: Vec<String>,
}

impl AccountKeys {
    pub const NAMESPACE: &str = "kube-system";
    pub const SECRET: &str = "service-account-keys";
    pub const SECRET_TYPE: &str = account_keys::SECRET_TYPE;
    /// The annotation that names the signing key.
    pub const ACTIVE: &str = "copepod.io/signing-key";

    /// The Secret with one new key.
    pub fn create() -> Result<Value, IdentityError> {
        let (name, pem) = generate()?;
        Ok(json!({
            "apiVersion": "v1", "kind": "Secret", "type": AccountKeys::SECRET_TYPE,
            "metadata": {
                "name": AccountKeys::SECRET, "namespace": AccountKeys::NAMESPACE,
                "annotations": {AccountKeys::ACTIVE: name},
            },
            "data": {name: pem},
        }))
    }

    /// Reads the keys in a Secret. Invalid entries are skipped, so that one mistake does not invalidate all tokens.
    pub fn read(secret: &Value) -> Result<AccountKeys, IdentityError> {
        let mut keys = BTreeMap::new();
        for value in secret["data"].as_object().into_iter().flatten().map(|(_, value)| value) {
            let pem = BASE64_STANDARD.decode(value.as_str().unwrap_or_default()).unwrap_or_default();
            if let Ok(key) = TokenSigningKey::from_pem(&pem) {
                keys.insert(key.name(), key);
            }
        }
        let annotation = |name: &str| secret["metadata"]["annotations"][name].as_str().unwrap_or_default();
        let issuer = Some(annotation(account_keys::ISSUER).to_owned()).filter(|issuer| !issuer.is_empty());
        let former_issuers = annotation(FORMER_ISSUERS).split_whitespace().map(str::to_owned).collect();
        let named = annotation(AccountKeys::ACTIVE);
        match keys.contains_key(named) {
            true => Ok(AccountKeys { keys, active: named.to_owned(), issuer, former_issuers }),
            false => Err(IdentityError::Pem(format!(
                "the Secret {}/{} has no key {named:?}, which its annotation {} names",
                AccountKeys::NAMESPACE,
                AccountKeys::SECRET,
                AccountKeys::ACTIVE
            ))),
        }
    }

    /// The issuer of new tokens, if one was set.
    pub fn issuer(&self) -> Option<&str> {
        self.issuer.as_deref()
    }

    /// Whether this issuer is set, or was set earlier.
    pub fn has_issuer(&self, issuer: &str) -> bool {
        self.issuer.iter().chain(&self.former_issuers).any(|own| own == issuer)
    }

    /// The signature algorithms of the keys.
    pub fn algorithms(&self) -> BTreeSet<&'static str> {
        self.keys.values().map(TokenSigningKey::algorithm).collect()
    }

    /// Signs a token with these claims.
    pub fn sign(&self, claims: &Value) -> Result<String, IdentityError> {
        let unsigned = || IdentityError::Pem("failed to sign a token".to_owned());
        let key = self.keys.get(&self.active).ok_or_else(unsigned)?;
        let head = json!({"alg": key.algorithm(), "kid": self.active});
        let part = |value: &Value| BASE64_URL_SAFE_NO_PAD.encode(value.to_string());
        let content = format!("{}.{}", part(&head), part(claims));
        let signature = key.sign(content.as_bytes()).ok_or_else(unsigned)?;
        Ok(format!("{content}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Whether the token names one of these keys as its signer.
    pub fn has_signed(&self, token: &str) -> bool {
        let head = || -> Option<Value> {
            let head = token.split_once('.').filter(|_| token.len() <= TOKEN_BYTES_MAX)?.0;
            serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(head).ok()?).ok()
        };
        head().is_some_and(|head| head["kid"].as_str().is_some_and(|id| self.keys.contains_key(id)))
    }

    /// The claims of a token, if one of these keys signed it. The caller checks the expiry and the audience.
    pub fn verify(&self, token: &str) -> Option<Value> {
        if token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let (content, signature) = token.rsplit_once('.')?;
        let (head, claims) = content.split_once('.')?;
        let bytes = |part: &str| BASE64_URL_SAFE_NO_PAD.decode(part).ok();
        let head: Value = serde_json::from_slice(&bytes(head)?).ok()?;
        let key = self.keys.get(head["kid"].as_str()?).filter(|key| head["alg"] == key.algorithm())?;
        key.has_signed(content.as_bytes(), &bytes(signature)?).then_some(())?;
        serde_json::from_slice(&bytes(claims)?).ok()
    }

    /// The public keys as a JSON web key set (RFC 7517), for programs that verify tokens themselves.
    pub fn public(&self) -> Value {
        let keys: Vec<Value> = self.keys.values().map(TokenSigningKey::jwk).collect();
        json!({ "keys": keys })
    }
}

/// Generates a key. Returns its name, and the value to store in the Secret.
pub(crate) fn generate() -> Result<(String, String), IdentityError> {
    let pem = KeyPair::generate()?.serialize_pem();
    let name = TokenSigningKey::from_pem(pem.as_bytes())?.name();
    Ok((name, BASE64_STANDARD.encode(pem)))
}

/// The issuer of tokens that are stored in Secrets and never expire.
pub const LEGACY_ISSUER: &str = "kubernetes/serviceaccount";

/// The claims of a token in a Secret. It is valid as long as the Secret contains it.
pub fn legacy_claims(namespace: &str, account: &str, uid: &str, secret: &str) -> Value {
    json!({
        "iss": LEGACY_ISSUER, "sub": format!("system:serviceaccount:{namespace}:{account}"),
        "kubernetes.io/serviceaccount/namespace": namespace,
        "kubernetes.io/serviceaccount/secret.name": secret,
        "kubernetes.io/serviceaccount/service-account.name": account,
        "kubernetes.io/serviceaccount/service-account.uid": uid,
    })
}

/// A random UUID (RFC 9562, version 4), used as the id of a token.
pub fn random_uuid() -> String {
    copepod_api::uuid_v4(rand::random())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_says_what_was_signed_and_nothing_else() {
        let keys = AccountKeys::read(&AccountKeys::create().unwrap()).unwrap();
        let claims = json!({"sub": "system:serviceaccount:a:b"});
        let token = keys.sign(&claims).unwrap();
        assert_eq!(keys.verify(&token), Some(claims));

        let (content, signature) = token.rsplit_once('.').unwrap();
        let (head, _) = content.split_once('.').unwrap();
        let other = BASE64_URL_SAFE_NO_PAD.encode(r#"{"sub":"system:serviceaccount:a:root"}"#);
        assert_eq!(keys.verify(&format!("{head}.{other}.{signature}")), None);
        let unsigned = BASE64_URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#);
        assert_eq!(keys.verify(&format!("{unsigned}.{other}.")), None);
        let others = AccountKeys::read(&AccountKeys::create().unwrap()).unwrap();
        assert_eq!(others.verify(&token), None);
    }

    #[test]
    fn tokens_outlive_a_change_of_the_key() {
        let (old, new) = (AccountKeys::create().unwrap(), AccountKeys::create().unwrap());
        let token = AccountKeys::read(&old).unwrap().sign(&json!({"sub": "a"})).unwrap();
        let mut both = new.clone();
        for (name, key) in old["data"].as_object().unwrap() {
            both["data"][name] = key.clone();
        }
        let both = AccountKeys::read(&both).unwrap();
        assert!(both.verify(&token).is_some());
        let fresh = both.sign(&json!({"sub": "a"})).unwrap();
        assert!(AccountKeys::read(&new).unwrap().verify(&fresh).is_some());
        assert_eq!(both.public()["keys"].as_array().unwrap().len(), 2);
        assert!(AccountKeys::read(&new).unwrap().verify(&token).is_none());
    }

    #[test]
    fn a_missing_key_is_named() {
        let mut secret = AccountKeys::create().unwrap();
        secret["metadata"]["annotations"][AccountKeys::ACTIVE] = json!("gone");
        let error = AccountKeys::read(&secret).err().unwrap().to_string();
        assert!(error.contains("no key \"gone\""), "{error}");
    }
}
