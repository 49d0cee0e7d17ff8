//! Certificate signing requests (PKCS #10, RFC 2986), parsed once for everything that checks or signs them.
//!
//! The code that refuses a subject and the code that signs it must see the same one. So a request is parsed into a
//! value, and a certificate is made from that value, never from the request's own bytes. The signer checks whether the
//! sender holds the key; the value keeps everything needed for that.

pub mod der;
pub mod key_pair;
pub mod pem;
mod server_certificate;

use std::net::IpAddr;

use der::DerReader;
pub use server_certificate::ServerCertificate;

/// The PEM label of a signing request.
pub const REQUEST_PEM_LABEL: &str = "CERTIFICATE REQUEST";

/// Object identifiers of subject attributes, DER-encoded.
pub const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];
pub const ORGANIZATION: &[u8] = &[0x55, 0x04, 0x0a];

/// Groups that no signing request may name: their members may do everything, or speak for others.
pub const FORBIDDEN_GROUPS: [&str; 2] = ["system:masters", "system:servers"];

/// The extension with the subject's alternative names.
pub const SUBJECT_ALTERNATIVE_NAME: &[u8] = &[0x55, 0x1d, 0x11];

/// The request attribute that holds the requested extensions (PKCS #9).
const EXTENSIONS: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x09, 0x0e];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SigningRequest {
    /// In the order of the request. A type may occur several times.
    pub subject: Vec<SubjectAttribute>,
    pub names: Vec<AlternativeName>,
    /// The public key with its algorithm, as it was sent (`SubjectPublicKeyInfo`).
    pub public_key: Vec<u8>,
    pub proof: ProofOfPossession,
}

/// One attribute of a subject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubjectAttribute {
    pub type_: Vec<u8>,
    pub text: String,
}

/// The types of alternative names that are signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AlternativeName {
    Email(String),
    Dns(String),
    Uri(String),
    Address(IpAddr),
}

/// Proves that the sender holds the key: the signed bytes, the algorithm and the signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProofOfPossession {
    pub message: Vec<u8>,
    /// `AlgorithmIdentifier`.
    pub algorithm: Vec<u8>,
    pub signature: Vec<u8>,
}

impl SigningRequest {
    /// The error says what is wrong with the request.
    pub fn read(text: &str) -> Result<SigningRequest, String> {
        let blocks = pem::blocks(text)?;
        let block = blocks.first().ok_or_else(|| format!("no PEM block of type {REQUEST_PEM_LABEL} found"))?;
        if block.label != REQUEST_PEM_LABEL {
            return Err(format!("the PEM block must be of type {REQUEST_PEM_LABEL}, not {}", block.label));
        }
        SigningRequest::from_der(&block.content)
    }

    pub fn from_der(bytes: &[u8]) -> Result<SigningRequest, String> {
        let mut file = DerReader::new(bytes);
        let mut request = file.inside(der::SEQUENCE)?;
        file.end()?;
        let information = request.expect(der::SEQUENCE)?;
        let algorithm = request.expect(der::SEQUENCE)?.whole.to_vec();
        let signature = bit_string_bytes(request.expect(der::BIT_STRING)?.content)?;
        request.end()?;

        let mut parts = DerReader::new(information.content);
        parts.expect(der::INTEGER)?;
        let subject = subject(parts.inside(der::SEQUENCE)?)?;
        let public_key = parts.expect(der::SEQUENCE)?.whole.to_vec();
        let names = match parts.is_at_end() {
            true => Vec::new(),
            false => requested_names(parts.inside(der::ATTRIBUTES)?)?,
        };
        parts.end()?;
        let proof = ProofOfPossession { message: information.whole.to_vec(), algorithm, signature };
        Ok(SigningRequest { subject, names, public_key, proof })
    }

    /// All attributes of the subject with this type.
    pub fn parts<'a>(&'a self, type_: &'a [u8]) -> impl Iterator<Item = &'a str> {
        self.subject.iter().filter(move |part| part.type_ == type_).map(|part| part.text.as_str())
    }
}

/// The content of a bit string that holds whole bytes, as keys and signatures do.
pub fn bit_string_bytes(content: &[u8]) -> Result<Vec<u8>, String> {
    match content {
        [0, bytes @ ..] => Ok(bytes.to_vec()),
        _ => Err("a key or signature is not a whole number of bytes".to_owned()),
    }
}

/// Reads sets of attributes, most of which hold one. The grouping into sets is not kept: nothing depends on it.
fn subject(mut sets: DerReader<'_>) -> Result<Vec<SubjectAttribute>, String> {
    let mut attributes = Vec::new();
    while !sets.is_at_end() {
        let mut set = sets.inside(der::SET)?;
        while !set.is_at_end() {
            let mut attribute = set.inside(der::SEQUENCE)?;
            let type_ = attribute.expect(der::OBJECT_IDENTIFIER)?.content.to_vec();
            let text = attribute.text()?;
            attribute.end()?;
            attributes.push(SubjectAttribute { type_, text });
        }
    }
    Ok(attributes)
}

/// The alternative names among the requested extensions. No other extension is signed, so all others are ignored.
fn requested_names(mut attributes: DerReader<'_>) -> Result<Vec<AlternativeName>, String> {
    let mut found = None;
    while !attributes.is_at_end() {
        let mut attribute = attributes.inside(der::SEQUENCE)?;
        if attribute.expect(der::OBJECT_IDENTIFIER)?.content != EXTENSIONS {
            continue;
        }
        find_names(attribute.inside(der::SET)?.inside(der::SEQUENCE)?, &mut found)?;
    }
    Ok(found.unwrap_or_default())
}

/// Reads the alternative names among extensions, which may occur once.
fn find_names(mut extensions: DerReader<'_>, found: &mut Option<Vec<AlternativeName>>) -> Result<(), String> {
    while !extensions.is_at_end() {
        let mut extension = extensions.inside(der::SEQUENCE)?;
        if extension.expect(der::OBJECT_IDENTIFIER)?.content != SUBJECT_ALTERNATIVE_NAME {
            continue;
        }
        let mut value = extension.item()?;
        if value.tag == der::BOOLEAN {
            value = extension.item()?;
        }
        if found.is_some() {
            return Err("duplicate subjectAltName extension".to_owned());
        }
        *found = Some(alternative_names(DerReader::new(value.content).inside(der::SEQUENCE)?)?);
    }
    Ok(())
}

fn alternative_names(mut names: DerReader<'_>) -> Result<Vec<AlternativeName>, String> {
    let mut known = Vec::new();
    while !names.is_at_end() {
        let name = names.item()?;
        let text = || match name.content.is_ascii() {
            true => Ok(String::from_utf8_lossy(name.content).into_owned()),
            false => Err("a subject alternative name contains non-ASCII characters".to_owned()),
        };
        known.push(match name.tag {
            der::EMAIL => AlternativeName::Email(text()?),
            der::DNS => AlternativeName::Dns(text()?),
            der::URI => AlternativeName::Uri(text()?),
            der::ADDRESS => AlternativeName::Address(address(name.content)?),
            // Names of other types are not signed.
            _ => continue,
        });
    }
    Ok(known)
}

fn address(bytes: &[u8]) -> Result<IpAddr, String> {
    if let Ok(four) = <[u8; 4]>::try_from(bytes) {
        return Ok(four.into());
    }
    let sixteen = <[u8; 16]>::try_from(bytes);
    sixteen.map(IpAddr::from).map_err(|_| "an IP address in subjectAltName is not 4 or 16 bytes long".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Made by `openssl req -new -newkey ed25519 -subj /C=CH/O=dev/O=qa/CN=jane
    /// -addext subjectAltName=DNS:a.example,IP:10.0.0.1 -addext subjectKeyIdentifier=hash`.
    const JANE: &str = "\
-----BEGIN CERTIFICATE REQUEST-----
MIIBAzCBtgIBADA3MQswCQYDVQQGEwJDSDEMMAoGA1UECgwDZGV2MQswCQYDVQQK
DAJxYTENMAsGA1UEAwwEamFuZTAqMAUGAytlcAMhACgk5ssPUdtsvqF+642UkkCK
WZDcpKkIYn+O8gM9UBykoEwwSgYJKoZIhvcNAQkOMT0wOzAaBgNVHREEEzARgglh
LmV4YW1wbGWHBAoAAAEwHQYDVR0OBBYEFFR0ykuESt+5Mp6oOIjXNCoC4blTMAUG
AytlcANBAIhC7uJ5L4PbAFtA9D4qFcyuIoJtDalqoQI4KxI6oar+qsdHBQNsbeXL
E8k1/UbFZH9TNLEi0vrHmBSHbTZv3gs=
-----END CERTIFICATE REQUEST-----
";

    fn part(type_: &[u8], text: &str) -> SubjectAttribute {
        SubjectAttribute { type_: type_.to_vec(), text: text.to_owned() }
    }

    #[test]
    fn a_request_is_read_as_it_was_made() {
        let request = SigningRequest::read(JANE).unwrap();
        let country = [0x55, 0x04, 0x06];
        let subject =
            [part(&country, "CH"), part(ORGANIZATION, "dev"), part(ORGANIZATION, "qa"), part(COMMON_NAME, "jane")];
        assert_eq!(request.subject, subject);
        assert_eq!(request.parts(ORGANIZATION).collect::<Vec<_>>(), ["dev", "qa"]);
        let names = [AlternativeName::Dns("a.example".to_owned()), AlternativeName::Address([10, 0, 0, 1].into())];
        assert_eq!(request.names, names);
        assert_eq!((request.public_key.len(), request.proof.signature.len()), (44, 64));
    }

    #[test]
    fn what_surrounds_a_request_does_not_matter() {
        let surrounded = format!("Certificate Request:\n    Data:\n{}\n", JANE.replace('\n', "\r\n"));
        assert_eq!(SigningRequest::read(&surrounded), SigningRequest::read(JANE));
    }

    #[test]
    fn what_is_no_request_is_refused() {
        let refused = |text: &str| SigningRequest::read(text).unwrap_err();
        assert!(refused("nonsense").contains("no PEM block"));
        assert!(refused(&JANE.replace(" REQUEST", "")).contains("not CERTIFICATE"));
        assert!(refused(&JANE.replace("-----END", "")).contains("has no END line"));
        assert!(refused(&JANE.replace("MI", "M!")).contains("not base64"));
        // A request that is cut off anywhere gives an error and no panic, and so does one with bytes after its end.
        let whole = &pem::blocks(JANE).unwrap()[0].content;
        for length in 0..whole.len() {
            assert!(SigningRequest::from_der(&whole[..length]).is_err(), "{length} bytes");
        }
        assert!(SigningRequest::from_der(&[whole.as_slice(), &[5, 0]].concat()).is_err());
    }
}
