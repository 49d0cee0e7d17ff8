//! Signatures of releases, as minisign makes them.

use std::io;

use minisign_verify::{PublicKey, Signature};

use crate::identity::for_each_block;

/// Validates a minisign public key.
pub fn parse_key(text: &str) -> Result<String, String> {
    let why = "expected a minisign public key: the second line of minisign.pub, which begins with RW";
    PublicKey::from_base64(text.trim()).map(|_| text.trim().to_owned()).map_err(|_| why.to_owned())
}

pub fn verify_signature(keys: &[String], signature: &str, content: impl io::Read) -> Result<(), String> {
    let signature = Signature::decode(signature).map_err(|_| "the signature is not a minisign signature")?;
    let keys: Vec<PublicKey> = keys.iter().filter_map(|key| PublicKey::from_base64(key).ok()).collect();
    let verifier = keys.iter().find_map(|key| key.verify_stream(&signature).ok());
    let mut verifier =
        verifier.ok_or("the signature is not from a key in upgradeKey, or is in minisign's legacy format")?;
    for_each_block(content, |block| verifier.update(block)).map_err(|error| error.to_string())?;
    verifier.finalize().map_err(|_| "the signature does not match the binary".to_owned())
}
