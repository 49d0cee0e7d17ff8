//! Finds a certificate and key that no server could start with. The messages are those of Go's TLS library.

use super::{
    der::{self, DerReader},
    pem::{self, PemBlock},
};

/// Object identifiers of algorithms, DER-encoded.
const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01];
const ELLIPTIC_CURVE: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01];

/// The tag of the public half in an `ECPrivateKey` (RFC 5915).
const PUBLIC_POINT: u8 = 0xa1;

struct PublicKey<'a> {
    algorithm: &'a [u8],
    /// The modulus or the point. A private key need not carry it, and Ed25519's never does.
    number: Option<&'a [u8]>,
}

pub fn check(certificate: &[u8], key: &[u8]) -> Result<(), String> {
    let blocks = |bytes| pem::blocks(&String::from_utf8_lossy(bytes)).unwrap_or_default();
    let (certificates, keys) = (blocks(certificate), blocks(key));
    let certified = certified_key(certificate_among(&certificates)?);
    let held = public_half(key_among(&keys)?);
    let certified = certified.map_err(|_| "x509: malformed certificate")?;
    let held = held.map_err(|_| "tls: failed to parse private key")?;
    if certified.algorithm != held.algorithm {
        return Err("tls: private key type does not match public key type".to_owned());
    }
    match held.number.is_some() && held.number != certified.number {
        true => Err("tls: private key does not match public key".to_owned()),
        false => Ok(()),
    }
}

fn is_key(block: &PemBlock) -> bool {
    block.label.ends_with("PRIVATE KEY")
}

fn skipped(blocks: &[PemBlock]) -> String {
    let labels: Vec<&str> = blocks.iter().map(|block| block.label.as_str()).collect();
    format!("after skipping PEM blocks of the following types: [{}]", labels.join(" "))
}

fn certificate_among(blocks: &[PemBlock]) -> Result<&[u8], String> {
    let found = blocks.iter().find(|block| block.label == "CERTIFICATE");
    found.map(|block| &block.content[..]).ok_or_else(|| match blocks {
        [] => "tls: failed to find any PEM data in certificate input".to_owned(),
        [only] if is_key(only) => {
            "tls: failed to find certificate PEM data in certificate input, but did find a private \
                                   key; PEM inputs may have been switched"
                .to_owned()
        }
        _ => format!("tls: failed to find \"CERTIFICATE\" PEM block in certificate input {}", skipped(blocks)),
    })
}

fn key_among(blocks: &[PemBlock]) -> Result<&[u8], String> {
    blocks.iter().find(|block| is_key(block)).map(|block| &block.content[..]).ok_or_else(|| match blocks {
        [] => "tls: failed to find any PEM data in key input".to_owned(),
        [only] if only.label == "CERTIFICATE" => {
            "tls: found a certificate rather than a key in the PEM for the private key".to_owned()
        }
        _ => format!(
            "tls: failed to find PEM block with type ending in \"PRIVATE KEY\" in key input {}",
            skipped(blocks)
        ),
    })
}

/// RFC 5280, section 4.1.
fn certified_key(certificate: &[u8]) -> Result<PublicKey<'_>, String> {
    let mut fields = DerReader::new(certificate).inside(der::SEQUENCE)?.inside(der::SEQUENCE)?;
    if fields.item()?.tag == der::VERSION {
        fields.expect(der::INTEGER)?;
    }
    for _ in ["signature", "issuer", "validity", "subject"] {
        fields.expect(der::SEQUENCE)?;
    }
    let mut key = fields.inside(der::SEQUENCE)?;
    let algorithm = key.inside(der::SEQUENCE)?.expect(der::OBJECT_IDENTIFIER)?.content;
    let bits = key.expect(der::BIT_STRING)?.content;
    let number = match algorithm {
        RSA => DerReader::new(bits.get(1..).unwrap_or_default()).inside(der::SEQUENCE)?.expect(der::INTEGER)?.content,
        _ => bits,
    };
    Ok(PublicKey { algorithm, number: Some(number) })
}

/// Of a private key in PKCS #8, or in one of the two forms that this wraps.
fn public_half(key: &[u8]) -> Result<PublicKey<'_>, String> {
    let mut fields = DerReader::new(key).inside(der::SEQUENCE)?;
    fields.expect(der::INTEGER)?;
    let Ok(mut algorithm) = fields.inside(der::SEQUENCE) else { return public_half_of_bare(key) };
    match algorithm.expect(der::OBJECT_IDENTIFIER)?.content {
        RSA | ELLIPTIC_CURVE => public_half_of_bare(fields.expect(der::OCTET_STRING)?.content),
        algorithm => Ok(PublicKey { algorithm, number: None }),
    }
}

/// PKCS #1 has the modulus where RFC 5915 has the secret.
fn public_half_of_bare(key: &[u8]) -> Result<PublicKey<'_>, String> {
    let mut fields = DerReader::new(key).inside(der::SEQUENCE)?;
    fields.expect(der::INTEGER)?;
    let second = fields.item()?;
    if second.tag == der::INTEGER {
        return Ok(PublicKey { algorithm: RSA, number: Some(second.content) });
    }
    let point = std::iter::from_fn(|| fields.item().ok()).find(|field| field.tag == PUBLIC_POINT);
    let point = point.map(|point| DerReader::new(point.content).expect(der::BIT_STRING)).transpose()?;
    Ok(PublicKey { algorithm: ELLIPTIC_CURVE, number: point.map(|point| point.content) })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    const ED25519: &[u8] = &[0x2b, 0x65, 0x70];

    fn sequence(parts: &[&[u8]]) -> Vec<u8> {
        der::value(der::SEQUENCE, parts)
    }

    fn integer(number: u8) -> Vec<u8> {
        der::value(der::INTEGER, &[&[number]])
    }

    fn bits(bytes: &[u8]) -> Vec<u8> {
        der::value(der::BIT_STRING, &[&[0], bytes])
    }

    fn named(algorithm: &[u8]) -> Vec<u8> {
        sequence(&[&der::value(der::OBJECT_IDENTIFIER, &[algorithm])])
    }

    fn block(label: &str, content: Vec<u8>) -> String {
        let text = serde_json::to_value(ByteString(content)).unwrap();
        format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", text.as_str().unwrap())
    }

    /// With only those fields filled in that are read.
    fn certificate(algorithm: &[u8], key: &[u8]) -> String {
        let (version, key) = (der::value(der::VERSION, &[&integer(2)]), sequence(&[&named(algorithm), &bits(key)]));
        block("CERTIFICATE", sequence(&[&sequence(&[&version, &integer(1), &sequence(&[]).repeat(4), &key])]))
    }

    fn pkcs8(algorithm: &[u8], bare: &[u8]) -> String {
        block("PRIVATE KEY", sequence(&[&integer(0), &named(algorithm), &der::value(der::OCTET_STRING, &[bare])]))
    }

    #[test]
    fn a_key_is_compared_with_its_certificate() {
        let rsa_key = |modulus| sequence(&[&integer(0), &integer(modulus), &integer(3)]);
        let curve_key = |point: &[u8]| {
            let secret = der::value(der::OCTET_STRING, &[b"secret"]);
            sequence(&[&integer(1), &secret, &der::value(PUBLIC_POINT, &[&bits(point)])])
        };
        let (rsa, curve) =
            (certificate(RSA, &sequence(&[&integer(77), &integer(3)])), certificate(ELLIPTIC_CURVE, b"a"));
        for (certificate, key, expected) in [
            (&rsa, pkcs8(RSA, &rsa_key(77)), ""),
            (&rsa, block("RSA PRIVATE KEY", rsa_key(77)), ""),
            (&rsa, pkcs8(RSA, &rsa_key(91)), "tls: private key does not match public key"),
            (&curve, pkcs8(ELLIPTIC_CURVE, &curve_key(b"a")), ""),
            (&curve, block("EC PARAMETERS", vec![1]) + &block("EC PRIVATE KEY", curve_key(b"a")), ""),
            (&curve, block("EC PRIVATE KEY", curve_key(b"b")), "tls: private key does not match public key"),
            (&certificate(ED25519, b"a"), pkcs8(ED25519, b"secret"), ""),
            (&curve, pkcs8(ED25519, b"secret"), "tls: private key type does not match public key type"),
            (&rsa, block("PRIVATE KEY", vec![1]), "tls: failed to parse private key"),
            (&block("CERTIFICATE", vec![1]), pkcs8(RSA, &rsa_key(77)), "x509: malformed certificate"),
            (&rsa, rsa.clone(), "tls: found a certificate rather than a key in the PEM for the private key"),
        ] {
            assert_eq!(check(certificate.as_bytes(), key.as_bytes()).err().unwrap_or_default(), expected, "{key}");
        }
    }
}
