//! Rotation of the key that signs service account tokens, while tokens signed with older keys remain valid.
//!
//! A key goes through three states. When it is *published*, servers verify tokens with it and publish it to others, but
//! do not sign with it. Then it *signs*. When it is *retired*, the tokens that it signed remain valid until they
//! expire. After that the key is removed, and tokens that it signed are rejected. If no program outside the cluster
//! verifies tokens, a rotation can skip the first state: a server that sees an unknown key asks the others before it
//! rejects a token.

use std::collections::{BTreeMap, BTreeSet};

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::{
    CollectMap, Timestamp,
    account_keys::{ISSUER, RSA_PREFIX},
    json::{self, set_field},
    time,
};
use serde_json::{Value, json};

use crate::{
    AccountKeys, IdentityError,
    service_account_tokens::{FORMER_ISSUERS, generate},
    signing_key::TokenSigningKey,
};

/// The annotation that records when keys were retired: a JSON object of names and times.
const RETIRED: &str = "copepod.io/retired-keys";

/// The state of a signing key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SigningKeyState {
    Published,
    Signs,
    /// Since this time.
    Retired(String),
}

/// Changes the Secret with the signing keys.
pub struct KeyRotation {
    secret: Value,
}

impl KeyRotation {
    pub fn of(secret: Value) -> KeyRotation {
        KeyRotation { secret }
    }

    /// The changed Secret, to be written back.
    pub fn into_secret(self) -> Value {
        self.secret
    }

    /// The states of the keys, by their names.
    pub fn keys(&self) -> BTreeMap<String, SigningKeyState> {
        let active = self.active();
        let retired = self.retired();
        let names = self.secret["data"].as_object().into_iter().flatten().map(|(name, _)| name);
        let standing = |name: &String| match retired.get(name) {
            _ if *name == active => SigningKeyState::Signs,
            Some(since) => SigningKeyState::Retired(since.clone()),
            None => SigningKeyState::Published,
        };
        names.map(|name| (name.clone(), standing(name))).collect_map()
    }

    /// Adds a key that does not sign yet, and returns its name.
    pub fn publish(&mut self) -> Result<String, IdentityError> {
        let (name, pem) = generate()?;
        set_field(&mut self.secret, ["data", &name], json!(pem));
        Ok(name)
    }

    /// Adds a user's key, which does not sign yet unless it is there already, and returns its name.
    pub fn import(&mut self, pem: &[u8]) -> Result<String, IdentityError> {
        let name = TokenSigningKey::from_pem(pem)?.name();
        set_field(&mut self.secret, ["data", &name], json!(BASE64_STANDARD.encode(pem)));
        Ok(name)
    }

    /// The key that the next rotation activates, if there is one.
    pub fn published(&self) -> Option<String> {
        self.keys().into_iter().find(|(_, state)| *state == SigningKeyState::Published).map(|(name, _)| name)
    }

    /// Only a user can supply the successor of such a key: generated ones are ECDSA keys.
    pub fn signs_with_rsa(&self) -> bool {
        self.active().starts_with(RSA_PREFIX)
    }

    /// Makes another key the signing one: a published key, or a new one. Returns its name.
    pub fn rotate(&mut self, now: Timestamp) -> Result<String, IdentityError> {
        let name = self.published().map_or_else(|| self.publish(), Ok)?;
        self.activate(&name, now);
        Ok(name)
    }

    /// Makes this key the signing one, and retires the one before.
    pub fn activate(&mut self, name: &str, now: Timestamp) {
        let mut retired = self.retired();
        retired.insert(self.active(), time::rfc3339(now));
        retired.remove(name);
        self.note(AccountKeys::ACTIVE, name.to_owned());
        self.note(RETIRED, json!(retired).to_string());
    }

    pub fn issuer(&self) -> Option<&str> {
        Some(self.annotation(ISSUER)).filter(|issuer| !issuer.is_empty())
    }

    /// Sets the issuer of new tokens; `None` is the default one. Tokens of the issuer before stay valid.
    pub fn set_issuer(&mut self, issuer: Option<&str>) {
        if let Some(before) = self.issuer() {
            let former: BTreeSet<&str> = self.annotation(FORMER_ISSUERS).split_whitespace().chain([before]).collect();
            let former = Vec::from_iter(former).join(" ");
            self.note(FORMER_ISSUERS, former);
        }
        if let Some(issuer) = issuer {
            self.note(ISSUER, issuer.to_owned());
        } else if let Some(annotations) = json::find_mut(&mut self.secret, "metadata.annotations") {
            json::remove(annotations, ISSUER);
        }
    }

    /// Removes a key. Tokens that it signed are rejected from then on.
    pub fn remove(&mut self, name: &str) -> Result<(), String> {
        match self.keys().get(name) {
            None => return Err(format!("key {name:?} not found")),
            Some(SigningKeyState::Signs) => {
                return Err(format!("{name:?} is the active signing key; rotate the keys first"));
            }
            Some(_) => {}
        }
        if let Some(keys) = json::find_mut(&mut self.secret, "data").and_then(Value::as_object_mut) {
            keys.remove(name);
        }
        let mut retired = self.retired();
        retired.remove(name);
        self.note(RETIRED, json!(retired).to_string());
        Ok(())
    }

    fn active(&self) -> String {
        self.annotation(AccountKeys::ACTIVE).to_owned()
    }

    /// If the record is damaged, all keys but the active one count as retired, so that none of them signs again.
    fn retired(&self) -> BTreeMap<String, String> {
        match self.annotation(RETIRED) {
            "" => BTreeMap::new(),
            record => serde_json::from_str(record).unwrap_or_else(|_| {
                let others = json::map_at(&self.secret, "data").filter(|(name, _)| *name != self.active());
                others.map(|(name, _)| (name.to_owned(), "an unknown time".to_owned())).collect_map()
            }),
        }
    }

    fn annotation(&self, name: &str) -> &str {
        self.secret["metadata"]["annotations"][name].as_str().unwrap_or_default()
    }

    fn note(&mut self, name: &str, text: String) {
        set_field(&mut self.secret, ["metadata", "annotations", name], json!(text));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Timestamp {
        "2026-11-23T10:00:00Z".parse().unwrap()
    }

    #[test]
    fn tokens_outlive_a_rotation_and_end_with_their_key() {
        let mut rotation = KeyRotation::of(AccountKeys::create().unwrap());
        let (first, _) = rotation.keys().pop_first().unwrap();
        let token = AccountKeys::read(&rotation.secret).unwrap().sign(&json!({"sub": "a"})).unwrap();
        let second = rotation.rotate(now()).unwrap();
        let standings = rotation.keys();
        assert_eq!(standings[&second], SigningKeyState::Signs);
        assert_eq!(standings[&first], SigningKeyState::Retired("2026-11-23T10:00:00Z".to_owned()));
        let keys = AccountKeys::read(&rotation.secret).unwrap();
        assert!(keys.verify(&token).is_some());
        assert_ne!(keys.sign(&json!({"sub": "a"})).unwrap().split('.').next(), token.split('.').next());

        assert!(rotation.remove(&second).unwrap_err().contains("active signing key"));
        assert!(rotation.remove("other").unwrap_err().contains("key \"other\" not found"));
        rotation.remove(&first).unwrap();
        let keys = AccountKeys::read(&rotation.into_secret()).unwrap();
        assert!(keys.verify(&token).is_none() && !keys.has_signed(&token));
    }

    #[test]
    fn a_retired_key_does_not_sign_again_when_the_record_is_damaged() {
        let mut rotation = KeyRotation::of(AccountKeys::create().unwrap());
        let (first, _) = rotation.keys().pop_first().unwrap();
        rotation.rotate(now()).unwrap();
        rotation.note(RETIRED, "{".to_owned());
        assert_ne!(rotation.rotate(now()).unwrap(), first);
    }

    #[test]
    fn a_published_key_is_the_next_to_sign() {
        let mut rotation = KeyRotation::of(AccountKeys::create().unwrap());
        let published = rotation.publish().unwrap();
        assert_eq!(rotation.keys()[&published], SigningKeyState::Published);
        assert_eq!(AccountKeys::read(&rotation.secret).unwrap().public()["keys"].as_array().unwrap().len(), 2);
        assert_eq!(rotation.rotate(now()).unwrap(), published);
        assert_eq!(rotation.keys().len(), 2);
    }
}
