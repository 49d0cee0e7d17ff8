//! Certificate signing requests of clients that are not machines of the cluster.
//!
//! Whoever approves a request decides whose certificate it becomes. So the certificate must have exactly the content
//! that was approved: a request is parsed by one parser, and refused if it is ambiguous.

use std::time::Duration;

use copepod_api::{
    Timestamp,
    certificates::{AlternativeName, COMMON_NAME, ORGANIZATION, SigningRequest},
};
use time::OffsetDateTime;

use crate::{
    CertificateAuthority, CertificateUsages, IdentityError, certificate_authority::to_offset_date_time,
    proof_of_possession, x509::CertificateContent,
};

/// A certificate is valid from this long before it was issued, for clocks that are late. This value and the next are
/// those of Kubernetes, and clients check the certificates that they get.
const BACKDATE: Duration = Duration::from_secs(5 * 60);

/// For validities from this length on, the backdated time is part of the requested duration.
const SHORT: Duration = Duration::from_secs(8 * 3600);

/// The content of a signing request whose sender has proved to hold the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedSigningRequest {
    request: SigningRequest,
}

impl VerifiedSigningRequest {
    /// Parses a request (PEM) and verifies that its sender holds the key.
    pub fn read(pem: &str) -> Result<VerifiedSigningRequest, IdentityError> {
        let refused = |why: String| IdentityError::Pem(format!("invalid CSR: {why}"));
        let request = SigningRequest::read(pem).map_err(refused)?;
        if request.parts(COMMON_NAME).count() > 1 {
            return Err(refused("the subject has more than one common name (CN)".to_owned()));
        }
        proof_of_possession::verify(&request).map_err(refused)?;
        Ok(VerifiedSigningRequest { request })
    }

    pub fn common_name(&self) -> &str {
        self.request.parts(COMMON_NAME).next().unwrap_or_default()
    }

    pub fn organizations(&self) -> Vec<&str> {
        self.request.parts(ORGANIZATION).collect()
    }

    pub fn names(&self) -> &[AlternativeName] {
        &self.request.names
    }
}

impl CertificateAuthority {
    /// Signs a verified request for these usages. The certificate is never that of an authority.
    pub fn sign_verified(
        &self,
        wanted: &VerifiedSigningRequest,
        usages: CertificateUsages,
        now: Timestamp,
        validity: Duration,
    ) -> Result<String, IdentityError> {
        let SigningRequest { subject, names, public_key, .. } = &wanted.request;
        self.certify(&CertificateContent { subject, names, public_key, usages }, period(now, validity))
    }
}

fn period(now: Timestamp, validity: Duration) -> (OffsetDateTime, OffsetDateTime) {
    let now = to_offset_date_time(now);
    (now - BACKDATE, now + if validity < SHORT { validity } else { validity - BACKDATE })
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        net::TcpListener,
        path::Path,
        process::{Command, Stdio},
        sync::Arc,
    };

    use rustls::ServerConnection;

    use super::*;
    use crate::{server_config, user_of_certificate};

    const HOUR: Duration = Duration::from_secs(3600);
    const CLIENT: CertificateUsages = CertificateUsages { server: false, client: true, encipherment: false };

    /// Runs openssl as a user would, and returns its output.
    fn openssl(directory: &Path, arguments: &str) -> String {
        let output = Command::new("openssl").current_dir(directory).args(arguments.split(' ')).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
        printed
    }

    /// A request made by openssl, with its key in the file `key`.
    fn request(directory: &Path, arguments: &str) -> String {
        openssl(directory, &format!("req -new -nodes -keyout key {arguments}"))
    }

    #[test]
    #[ignore = "needs openssl"]
    fn every_key_gets_a_certificate_that_its_holder_can_use() {
        let authority = CertificateAuthority::create(Timestamp::now()).unwrap();
        let place = tempfile::tempdir().unwrap();
        let place = place.path();
        fs::write(place.join("authority"), authority.certificate_pem()).unwrap();
        let on = |curve: &str| format!("ec -pkeyopt ec_paramgen_curve:{curve}");
        let keys = [on("P-256"), on("P-384"), "rsa:2048".to_owned(), "ed25519".to_owned()];
        for key in &keys {
            // The digest of the request's signature is independent of the key type, except that Ed25519 has only one.
            let digests: &[&str] = match key.split([':', ' ']).next() {
                Some("ed25519") => &[""],
                Some("rsa") => &["-sha256", "-sha384", "-sha512"],
                _ => &["-sha256", "-sha384"],
            };
            for digest in digests {
                let arguments = format!("-newkey {key} -subj /O=dev/O=qa/CN=jane {digest}");
                let wanted = VerifiedSigningRequest::read(&request(place, arguments.trim())).unwrap();
                let signed = authority.sign_verified(&wanted, CLIENT, Timestamp::now(), HOUR).unwrap();
                fs::write(place.join("certificate"), &signed).unwrap();
                assert_eq!(
                    openssl(place, "x509 -in certificate -noout -pubkey"),
                    openssl(place, "pkey -in key -pubout"),
                    "{key} {digest}"
                );
                openssl(place, "verify -x509_strict -purpose sslclient -CAfile authority certificate");
                assert_eq!(visitor(place, &authority), ["jane", "dev", "qa", "system:authenticated"], "{key} {digest}");
            }
        }
    }

    /// The user and groups that a server sees when a client presents `certificate` and `key`.
    fn visitor(place: &Path, authority: &CertificateAuthority) -> Vec<String> {
        let own = authority.issue_server("s1", "127.0.0.1", Timestamp::now()).unwrap();
        let config = server_config(authority.certificate_pem(), &own).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut client = Command::new("openssl")
            .current_dir(place)
            .args(["s_client", "-connect", &address, "-cert", "certificate", "-key", "key"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let (mut stream, _) = listener.accept().unwrap();
        let mut connection = ServerConnection::new(Arc::new(config)).unwrap();
        while connection.is_handshaking() {
            connection.complete_io(&mut stream).unwrap();
        }
        let user = user_of_certificate(&connection.peer_certificates().unwrap()[0]).unwrap();
        drop((connection, stream));
        client.wait().unwrap();
        [&user.name].into_iter().chain(user.groups.iter()).map(|name| name.to_string()).collect()
    }

    #[test]
    #[ignore = "needs openssl"]
    fn what_is_signed_stands_in_the_certificate_and_nothing_else() {
        let authority = CertificateAuthority::create(Timestamp::now()).unwrap();
        let place = tempfile::tempdir().unwrap();
        let extensions = "-addext subjectAltName=DNS:a.example,IP:10.0.0.1,IP:2001:db8::1,email:j@a.example,URI:spiffe://a/b \
                          -addext subjectKeyIdentifier=hash -addext basicConstraints=CA:TRUE -addext keyUsage=keyCertSign \
                          -addext 1.2.3.4=ASN1:UTF8String:x";
        let arguments =
            format!("-newkey ed25519 -subj /C=CH/emailAddress=j@a.example/O=Zürich/CN=jane -utf8 {extensions}");
        let wanted = VerifiedSigningRequest::read(&request(place.path(), &arguments)).unwrap();
        let usages = CertificateUsages { server: true, client: true, encipherment: true };
        let signed = authority.sign_verified(&wanted, usages, Timestamp::now(), HOUR).unwrap();
        fs::write(place.path().join("certificate"), signed).unwrap();
        let shown = openssl(
            place.path(),
            "x509 -in certificate -noout -subject -nameopt utf8,sep_comma_plus -ext \
             subjectAltName,subjectKeyIdentifier,basicConstraints,keyUsage,extendedKeyUsage",
        );
        let shown: Vec<&str> = shown.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        assert_eq!(
            shown,
            [
                "subject=C=CH,emailAddress=j@a.example,O=Zürich,CN=jane",
                "X509v3 Basic Constraints: critical",
                "CA:FALSE",
                "X509v3 Key Usage: critical",
                "Digital Signature, Key Encipherment",
                "X509v3 Extended Key Usage:",
                "TLS Web Server Authentication, TLS Web Client Authentication",
                "X509v3 Subject Alternative Name:",
                "DNS:a.example, IP Address:10.0.0.1, IP Address:2001:DB8:0:0:0:0:0:1, email:j@a.example, URI:spiffe://a/b",
            ]
        );
        assert!(!openssl(place.path(), "x509 -in certificate -noout -text").contains("1.2.3.4"));
    }

    #[test]
    fn a_certificate_is_good_for_as_long_as_was_asked() {
        let minutes = |validity: Duration| {
            let (from, until) = period(Timestamp::UNIX_EPOCH, validity);
            [-from.unix_timestamp() / 60, until.unix_timestamp() / 60]
        };
        assert_eq!([minutes(HOUR), minutes(24 * HOUR)], [[5, 60], [5, 24 * 60 - 5]]);
    }

    #[test]
    #[ignore = "needs openssl"]
    fn what_could_be_read_in_two_ways_is_refused() {
        let place = tempfile::tempdir().unwrap();
        let subject = "-newkey ed25519 -subj /O=system:nodes/CN=system:node:n9/CN=system:kube-scheduler";
        let refused = VerifiedSigningRequest::read(&request(place.path(), subject)).unwrap_err().to_string();
        assert!(refused.contains("more than one common name"), "{refused}");
    }

    #[test]
    #[ignore = "needs openssl"]
    fn a_key_must_be_the_senders_own() {
        assert!(VerifiedSigningRequest::read("nonsense").unwrap_err().to_string().contains("invalid CSR"));
        let place = tempfile::tempdir().unwrap();
        for key in ["ed25519", "ec -pkeyopt ec_paramgen_curve:P-256", "ec -pkeyopt ec_paramgen_curve:P-384"] {
            let ours = SigningRequest::read(&request(place.path(), &format!("-newkey {key} -subj /CN=jane"))).unwrap();
            let theirs =
                SigningRequest::read(&request(place.path(), &format!("-newkey {key} -subj /CN=jane"))).unwrap();
            proof_of_possession::verify(&ours).unwrap();
            let mut borrowed_key = ours.clone();
            let start = ours.der.windows(ours.public_key.len()).position(|it| it == ours.public_key).unwrap();
            borrowed_key.der[start..][..theirs.public_key.len()].copy_from_slice(&theirs.public_key);
            let mut other_signature = ours.clone();
            *other_signature.der.last_mut().unwrap() ^= 1;
            for wrong in [borrowed_key, other_signature] {
                assert!(proof_of_possession::verify(&wrong).unwrap_err().contains("does not match the key"), "{key}");
            }
        }
        for old in ["rsa:2048 -sha1", "rsa:1024 -sha1"] {
            let old = request(place.path(), &format!("-newkey {old} -subj /CN=jane"));
            assert!(VerifiedSigningRequest::read(&old).unwrap_err().to_string().contains("unsupported key"));
        }
        let weak = request(place.path(), "-newkey rsa:1024 -subj /CN=jane");
        assert!(VerifiedSigningRequest::read(&weak).unwrap_err().to_string().contains("fewer than 2048 bits"));
        let odd = request(place.path(), "-newkey ec -pkeyopt ec_paramgen_curve:secp256k1 -subj /CN=jane");
        assert!(
            VerifiedSigningRequest::read(&odd)
                .unwrap_err()
                .to_string()
                .contains("unsupported key or signature algorithm")
        );
    }
}
