//! Checks that the sender of a certificate signing request holds the private key.

use copepod_api::certificates::{
    SigningRequest, bit_string_bytes,
    der::{self, DerReader},
};
use ring::signature::{self, UnparsedPublicKey, VerificationAlgorithm};

const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01];
const ELLIPTIC: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01];
const ED25519: &[u8] = &[0x2b, 0x65, 0x70];

const ON_P256: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];
const ON_P384: &[u8] = &[0x2b, 0x81, 0x04, 0x00, 0x22];

const RSA_SHA256: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x0b];
const RSA_SHA384: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x0c];
const RSA_SHA512: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x0d];
const ECDSA_SHA256: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 0x02];
const ECDSA_SHA384: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 0x03];

/// The key type, its curve, the signature algorithm, and its verifier.
type SignatureAlgorithm = (&'static [u8], &'static [u8], &'static [u8], &'static dyn VerificationAlgorithm);

/// The algorithms that ring verifies. With any other key, a client could not connect to a server either.
static SIGNATURE_ALGORITHMS: [SignatureAlgorithm; 8] = [
    (ELLIPTIC, ON_P256, ECDSA_SHA256, &signature::ECDSA_P256_SHA256_ASN1),
    (ELLIPTIC, ON_P256, ECDSA_SHA384, &signature::ECDSA_P256_SHA384_ASN1),
    (ELLIPTIC, ON_P384, ECDSA_SHA256, &signature::ECDSA_P384_SHA256_ASN1),
    (ELLIPTIC, ON_P384, ECDSA_SHA384, &signature::ECDSA_P384_SHA384_ASN1),
    (RSA, &[], RSA_SHA256, &signature::RSA_PKCS1_2048_8192_SHA256),
    (RSA, &[], RSA_SHA384, &signature::RSA_PKCS1_2048_8192_SHA384),
    (RSA, &[], RSA_SHA512, &signature::RSA_PKCS1_2048_8192_SHA512),
    (ED25519, &[], ED25519, &signature::ED25519),
];

/// The error says why the request does not prove that its sender holds the key.
pub fn verify(request: &SigningRequest) -> Result<(), String> {
    let mut key = DerReader::new(&request.public_key).inside(der::SEQUENCE)?;
    let (kind, curve) = algorithm(key.inside(der::SEQUENCE)?)?;
    let point = bit_string_bytes(key.expect(der::BIT_STRING)?.content)?;
    key.end()?;
    let proof = &request.proof;
    let (signed_by, _) = algorithm(DerReader::new(&proof.algorithm).inside(der::SEQUENCE)?)?;

    let way = SIGNATURE_ALGORITHMS.iter().find(|(of, on, by, _)| (*of, *on, *by) == (kind, curve, signed_by));
    let (.., way) = way.ok_or(
        "unsupported key or signature algorithm: use RSA, ECDSA (P-256 or P-384) or Ed25519, with SHA-256 or SHA-384 \
         (or SHA-512 for RSA)",
    )?;
    let holds = UnparsedPublicKey::new(*way, &point).verify(&proof.message, &proof.signature).is_ok();
    match holds {
        true => Ok(()),
        false if kind == RSA => {
            Err("the signature does not match the key, or the key has fewer than 2048 bits".to_owned())
        }
        false => Err("the signature does not match the key".to_owned()),
    }
}

/// The key type, and for elliptic curves the name of the curve. For RSA there is a NULL or nothing in its place.
fn algorithm(mut parts: DerReader<'_>) -> Result<(&[u8], &[u8]), String> {
    let name = parts.expect(der::OBJECT_IDENTIFIER)?.content;
    let more = if parts.is_at_end() { None } else { Some(parts.item()?) };
    Ok((name, more.filter(|more| more.tag == der::OBJECT_IDENTIFIER).map_or(&[][..], |more| more.content)))
}
