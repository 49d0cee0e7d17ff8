//! Encodes certificates for keys that other parties hold (RFC 5280).
//!
//! They are encoded from parsed values, so a certificate contains nothing that was not checked. The key is copied as it
//! was sent, so its algorithm need not be known here.

use std::net::IpAddr;

use copepod_api::certificates::{
    AlternativeName, SUBJECT_ALTERNATIVE_NAME, SubjectAttribute,
    der::{self, DerReader, value},
    pem,
};
use rand::Rng;
use rcgen::{KeyPair, SigningKey};
use time::OffsetDateTime;

const KEY_USAGE: &[u8] = &[0x55, 0x1d, 0x0f];
const EXTENDED_KEY_USAGE: &[u8] = &[0x55, 0x1d, 0x25];
const BASIC_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 0x13];
const OWN_KEY_ID: &[u8] = &[0x55, 0x1d, 0x0e];
const AUTHORITY_KEY_ID: &[u8] = &[0x55, 0x1d, 0x23];

const SERVER_AUTH: &[u8] = &[0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x03, 0x01];
const CLIENT_AUTH: &[u8] = &[0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x03, 0x02];

/// Subject attributes that may not be UTF-8: country, serial number and qualifier; mail address and domain component.
const PRINTABLE: [&[u8]; 3] = [&[0x55, 0x04, 0x06], &[0x55, 0x04, 0x05], &[0x55, 0x04, 0x2e]];
const IA5: [&[u8]; 2] = [
    &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x09, 0x01],
    &[0x09, 0x92, 0x26, 0x89, 0x93, 0xf2, 0x2c, 0x64, 0x01, 0x19],
];

const SERIAL_BYTES: usize = 16;

/// Context-specific tags within a certificate.
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;
const KEY_ID: u8 = 0x80;

/// The key usages of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateUsages {
    pub server: bool,
    pub client: bool,
    /// The key may be used to encrypt other keys, as older versions of TLS did with RSA.
    pub encipherment: bool,
}

/// The content of a certificate that describes its holder.
pub struct CertificateContent<'a> {
    pub subject: &'a [SubjectAttribute],
    pub names: &'a [AlternativeName],
    /// `SubjectPublicKeyInfo`.
    pub public_key: &'a [u8],
    pub usages: CertificateUsages,
}

/// The fields that are the same in all certificates of an issuer.
pub struct IssuerFields {
    name: Vec<u8>,
    key_id: Option<Vec<u8>>,
    /// The signature algorithm.
    algorithm: Vec<u8>,
}

impl IssuerFields {
    /// Reads them from the authority's own certificate, which it signed itself.
    pub fn read(certificate: &[u8]) -> Result<IssuerFields, String> {
        let mut certificate = DerReader::new(certificate).inside(der::SEQUENCE)?;
        let mut parts = certificate.inside(der::SEQUENCE)?;
        let algorithm = certificate.expect(der::SEQUENCE)?.whole.to_vec();
        for tag in [VERSION, der::INTEGER, der::SEQUENCE, der::SEQUENCE, der::SEQUENCE] {
            parts.expect(tag)?;
        }
        let name = parts.expect(der::SEQUENCE)?.whole.to_vec();
        let mut key_id = None;
        while !parts.is_at_end() {
            let part = parts.item()?;
            if part.tag != EXTENSIONS {
                continue;
            }
            let mut extensions = DerReader::new(part.content).inside(der::SEQUENCE)?;
            while !extensions.is_at_end() {
                let mut extension = extensions.inside(der::SEQUENCE)?;
                if extension.expect(der::OBJECT_IDENTIFIER)?.content == OWN_KEY_ID {
                    let id = extension.inside(der::OCTET_STRING)?.expect(der::OCTET_STRING)?;
                    key_id = Some(id.content.to_vec());
                }
            }
        }
        Ok(IssuerFields { name, key_id, algorithm })
    }

    /// Issues a certificate (PEM), signed with the authority's key.
    pub fn certify(
        &self,
        key: &KeyPair,
        content: &CertificateContent<'_>,
        (from, until): (OffsetDateTime, OffsetDateTime),
    ) -> Result<String, IdentityError> {
        let version = value(VERSION, &[&value(der::INTEGER, &[&[2]])]);
        let information = value(
            der::SEQUENCE,
            &[
                &version,
                &value(der::INTEGER, &[&serial()]),
                &self.algorithm,
                &self.name,
                &value(der::SEQUENCE, &[&der_time(from), &der_time(until)]),
                &subject(content.subject),
                content.public_key,
                &value(EXTENSIONS, &[&value(der::SEQUENCE, &[&self.extensions(content)])]),
            ],
        );
        let signature = value(der::BIT_STRING, &[&[0], &key.sign(&information)?]);
        let certificate = value(der::SEQUENCE, &[&information, &self.algorithm, &signature]);
        Ok(pem::write("CERTIFICATE", &certificate))
    }

    fn extensions(&self, content: &CertificateContent<'_>) -> Vec<u8> {
        let mut extensions = vec![
            // The certificate is not that of an authority, so it cannot issue others.
            extension(BASIC_CONSTRAINTS, true, &value(der::SEQUENCE, &[])),
            extension(KEY_USAGE, true, &key_usage(content.usages)),
        ];
        let uses = [(content.usages.server, SERVER_AUTH), (content.usages.client, CLIENT_AUTH)];
        let uses = uses.iter().filter(|(is_wanted, _)| *is_wanted);
        let uses: Vec<u8> = uses.flat_map(|(_, name)| value(der::OBJECT_IDENTIFIER, &[name])).collect();
        if !uses.is_empty() {
            extensions.push(extension(EXTENDED_KEY_USAGE, false, &value(der::SEQUENCE, &[&uses])));
        }
        if let Some(key_id) = &self.key_id {
            let of_authority = value(der::SEQUENCE, &[&value(KEY_ID, &[key_id])]);
            extensions.push(extension(AUTHORITY_KEY_ID, false, &of_authority));
        }
        if !content.names.is_empty() {
            let names: Vec<u8> = content.names.iter().flat_map(alternative_name).collect();
            // Without a subject, the alternative names alone identify the holder, so the extension is critical.
            let names = value(der::SEQUENCE, &[&names]);
            extensions.push(extension(SUBJECT_ALTERNATIVE_NAME, content.subject.is_empty(), &names));
        }
        extensions.concat()
    }
}

fn extension(name: &[u8], is_critical: bool, content: &[u8]) -> Vec<u8> {
    let critical = if is_critical { value(der::BOOLEAN, &[&[0xff]]) } else { Vec::new() };
    let (name, content) = (value(der::OBJECT_IDENTIFIER, &[name]), value(der::OCTET_STRING, &[content]));
    value(der::SEQUENCE, &[&name, &critical, &content])
}

/// The bits count from the left: digital signature is the first, key encipherment the third. The first byte is the
/// number of unused bits.
fn key_usage(usages: CertificateUsages) -> Vec<u8> {
    let bits: [u8; 2] = if usages.encipherment { [5, 0b1010_0000] } else { [7, 0b1000_0000] };
    value(der::BIT_STRING, &[&bits])
}

fn alternative_name(name: &AlternativeName) -> Vec<u8> {
    match name {
        AlternativeName::Email(text) => value(der::EMAIL, &[text.as_bytes()]),
        AlternativeName::Dns(text) => value(der::DNS, &[text.as_bytes()]),
        AlternativeName::Uri(text) => value(der::URI, &[text.as_bytes()]),
        AlternativeName::Address(IpAddr::V4(address)) => value(der::ADDRESS, &[&address.octets()]),
        AlternativeName::Address(IpAddr::V6(address)) => value(der::ADDRESS, &[&address.octets()]),
    }
}

/// Each attribute is in a set of its own.
fn subject(attributes: &[SubjectAttribute]) -> Vec<u8> {
    let sets = attributes.iter().flat_map(|SubjectAttribute { type_, text }| {
        let tag = match type_.as_slice() {
            _ if !text.is_ascii() => der::UTF8_STRING,
            type_ if PRINTABLE.contains(&type_) => der::PRINTABLE_STRING,
            type_ if IA5.contains(&type_) => der::IA5_STRING,
            _ => der::UTF8_STRING,
        };
        let (type_, text) = (value(der::OBJECT_IDENTIFIER, &[type_]), value(tag, &[text.as_bytes()]));
        value(der::SET, &[&value(der::SEQUENCE, &[&type_, &text])])
    });
    value(der::SEQUENCE, &[&sets.collect::<Vec<u8>>()])
}

/// A random positive number that uses all of its bytes.
fn serial() -> [u8; SERIAL_BYTES] {
    let mut serial = [0; SERIAL_BYTES];
    rand::rng().fill_bytes(&mut serial);
    serial[0] = serial[0] & 0x7f | 0x40;
    serial
}

/// From 2050 on, years have four digits and the time has another type.
fn der_time(at: OffsetDateTime) -> Vec<u8> {
    const LAST_SHORT: i32 = 2049;
    let rest =
        format!("{:02}{:02}{:02}{:02}{:02}Z", u8::from(at.month()), at.day(), at.hour(), at.minute(), at.second());
    match at.year() {
        year @ ..=LAST_SHORT => value(der::UTC_TIME, &[format!("{:02}{rest}", year % 100).as_bytes()]),
        year => value(der::GENERALIZED_TIME, &[format!("{year:04}{rest}").as_bytes()]),
    }
}

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("failed to issue a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    #[error("TLS: {0}")]
    Tls(#[from] rustls::Error),
    #[error("{0}")]
    Pem(String),
}
