//! One key that signs ServiceAccount tokens: ECDSA on P-256 (`ES256`), or RSA (`RS256`).

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use copepod_api::account_keys::RSA_PREFIX;
use ring::{
    rand::SystemRandom,
    signature::{
        ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, RSA_PKCS1_2048_8192_SHA256,
        RSA_PKCS1_SHA256, RsaKeyPair, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
    },
};
use rustls::pki_types::{PrivateKeyDer, pem::PemObject};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::IdentityError;

/// The part of a P-256 public key's DER before its point (RFC 5480).
const PUBLIC_KEY_HEAD: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce,
    0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];

/// The length of a point's coordinate.
const COORDINATE_BYTES: usize = 32;

pub(crate) enum TokenSigningKey {
    Ecdsa(Box<EcdsaKeyPair>),
    Rsa(Box<RsaKeyPair>),
}

impl TokenSigningKey {
    pub fn from_pem(pem: &[u8]) -> Result<TokenSigningKey, IdentityError> {
        let rsa = |pair| TokenSigningKey::Rsa(Box::new(pair));
        let key = match PrivateKeyDer::from_pem_slice(pem) {
            Ok(PrivateKeyDer::Pkcs1(der)) => RsaKeyPair::from_der(der.secret_pkcs1_der()).map(rsa).ok(),
            Ok(PrivateKeyDer::Pkcs8(der)) => {
                let der = der.secret_pkcs8_der();
                match EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der, &SystemRandom::new()) {
                    Ok(pair) => Some(TokenSigningKey::Ecdsa(Box::new(pair))),
                    Err(_) => RsaKeyPair::from_pkcs8(der).map(rsa).ok(),
                }
            }
            _ => None,
        };
        key.ok_or_else(|| {
            let why =
                "expected an unencrypted private key in PEM: RSA with 2048, 3072 or 4096 bits, or P-256 in PKCS #8";
            IdentityError::Pem(why.to_owned())
        })
    }

    /// A hash of the public key.
    pub fn name(&self) -> String {
        let hash = |head: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest([head, self.public_key()].concat()));
        match self {
            TokenSigningKey::Ecdsa(_) => hash(&PUBLIC_KEY_HEAD),
            TokenSigningKey::Rsa(_) => format!("{RSA_PREFIX}{}", hash(&[])),
        }
    }

    pub fn algorithm(&self) -> &'static str {
        match self {
            TokenSigningKey::Ecdsa(_) => "ES256",
            TokenSigningKey::Rsa(_) => "RS256",
        }
    }

    fn public_key(&self) -> &[u8] {
        match self {
            TokenSigningKey::Ecdsa(pair) => pair.public_key().as_ref(),
            TokenSigningKey::Rsa(pair) => pair.public_key().as_ref(),
        }
    }

    pub fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        match self {
            TokenSigningKey::Ecdsa(pair) => Some(pair.sign(&SystemRandom::new(), message).ok()?.as_ref().to_vec()),
            TokenSigningKey::Rsa(pair) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), message, &mut signature).ok()?;
                Some(signature)
            }
        }
    }

    pub fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        let algorithm: &dyn VerificationAlgorithm = match self {
            TokenSigningKey::Ecdsa(_) => &ECDSA_P256_SHA256_FIXED,
            TokenSigningKey::Rsa(_) => &RSA_PKCS1_2048_8192_SHA256,
        };
        UnparsedPublicKey::new(algorithm, self.public_key()).verify(message, signature).is_ok()
    }

    /// The public key as a JSON web key (RFC 7517).
    pub fn jwk(&self) -> Value {
        let text = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
        let name = self.name();
        match self {
            TokenSigningKey::Ecdsa(_) => {
                // An uncompressed point: a prefix byte, then both coordinates.
                let (x, y) = self.public_key()[1..].split_at(COORDINATE_BYTES);
                json!({"use": "sig", "kty": "EC", "kid": name, "alg": "ES256", "crv": "P-256", "x": text(x), "y": text(y)})
            }
            TokenSigningKey::Rsa(pair) => {
                let RsaPublicKeyComponents::<Vec<u8>> { n, e } = pair.public().into();
                json!({"use": "sig", "kty": "RSA", "kid": name, "alg": "RS256", "n": text(&n), "e": text(&e)})
            }
        }
    }
}
