//! Reads JSON Web Tokens, and verifies their signatures with the keys of a JWK set (RFC 7515, 7517 and 7518).

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use serde_json::Value;

/// A token whose claims may be trusted only if `is_signed_by` says so.
pub struct Jwt<'a> {
    header: Value,
    pub claims: Value,
    signed: &'a str,
    signature: Vec<u8>,
}

impl<'a> Jwt<'a> {
    pub fn parse(token: &'a str) -> Option<Jwt<'a>> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let object = |part: &str| serde_json::from_slice::<Value>(&decode(part)?).ok().filter(Value::is_object);
        Some(Jwt { header: object(header)?, claims: object(claims)?, signed, signature: decode(signature)? })
    }

    /// Only asymmetric algorithms are accepted, each with keys of its own type. Keys in the header are ignored.
    pub fn is_signed_by(&self, keys: &[Value]) -> bool {
        let id = &self.header["kid"];
        let mut candidates = keys.iter().filter(|key| id.is_null() || *id == "" || key["kid"] == *id);
        // `crit` names extensions that a verifier must implement, and there are none here.
        self.header["crit"].is_null() && candidates.any(|key| self.verify(key).is_some())
    }

    fn verify(&self, key: &Value) -> Option<()> {
        let (message, signed_as) = (self.signed.as_bytes(), self.signature.as_slice());
        let part = |name: &str| decode(key[name].as_str()?.trim_end_matches('='));
        let rsa = |parameters: &signature::RsaParameters| -> Option<()> {
            // Some providers write the sign byte of the modulus.
            let number = |name: &str| Some(part(name)?.into_iter().skip_while(|byte| *byte == 0).collect::<Vec<u8>>());
            RsaPublicKeyComponents { n: number("n")?, e: number("e")? }.verify(parameters, message, signed_as).ok()
        };
        let ecdsa = |algorithm: &'static signature::EcdsaVerificationAlgorithm| -> Option<()> {
            let uncompressed_point = [vec![4], part("x")?, part("y")?].concat();
            UnparsedPublicKey::new(algorithm, uncompressed_point).verify(message, signed_as).ok()
        };
        match (key["kty"].as_str()?, self.header["alg"].as_str()?) {
            ("RSA", "RS256") => rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            ("RSA", "RS384") => rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            ("RSA", "RS512") => rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            ("RSA", "PS256") => rsa(&signature::RSA_PSS_2048_8192_SHA256),
            ("RSA", "PS384") => rsa(&signature::RSA_PSS_2048_8192_SHA384),
            ("RSA", "PS512") => rsa(&signature::RSA_PSS_2048_8192_SHA512),
            ("EC", "ES256") => ecdsa(&signature::ECDSA_P256_SHA256_FIXED),
            ("EC", "ES384") => ecdsa(&signature::ECDSA_P384_SHA384_FIXED),
            _ => None,
        }
    }
}

fn decode(part: &str) -> Option<Vec<u8>> {
    BASE64_URL_SAFE_NO_PAD.decode(part).ok()
}
