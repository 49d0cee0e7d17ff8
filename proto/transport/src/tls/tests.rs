//! Certificates as OpenSSL makes them, and handshakes with its server.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    process::{Command, Stdio},
};

use rustls::ClientConnection;
use tempfile::TempDir;

use super::*;

const RSA: &str = "-newkey rsa:2048";
const NAME: &str = "-addext subjectAltName=DNS:a.test";
const NO_CA: &str = "-addext basicConstraints=CA:FALSE";

fn curve(name: &str) -> String {
    format!("-newkey ec -pkeyopt ec_paramgen_curve:{name}")
}

struct Certificates(TempDir);

impl Certificates {
    fn new() -> Certificates {
        Certificates(tempfile::tempdir().unwrap())
    }

    fn openssl(&self, arguments: &str) -> Command {
        let mut command = Command::new("openssl");
        command.args(arguments.split_whitespace()).current_dir(self.0.path());
        command
    }

    /// Writes `NAME.crt` and `NAME.key`. Unless `options` say otherwise, it is self-signed and marked as a CA.
    fn make(&self, name: &str, options: &str) {
        let arguments =
            format!("req -x509 -nodes -days 2 -subj /CN={name} -keyout {name}.key -out {name}.crt {options}");
        let output = self.openssl(&arguments).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }

    fn issue(&self, name: &str, issuer: &str, options: &str) {
        self.make(name, &format!("-CA {issuer}.crt -CAkey {issuer}.key {options}"));
    }

    fn pem(&self, name: &str) -> Vec<u8> {
        fs::read(self.0.path().join(format!("{name}.crt"))).unwrap()
    }

    fn der(&self, name: &str) -> Vec<u8> {
        certificates(&self.pem(name)).unwrap()[0].to_vec()
    }

    fn trust(&self, name: &str) -> ServerTrust {
        ServerTrust::bundle(&self.pem(name)).unwrap()
    }

    /// `ok`, or the refusal of a chain for `a.test`.
    fn verdict(&self, trusted: &str, chain: &[&str]) -> String {
        let chain: Vec<Vec<u8>> = chain.iter().map(|name| self.der(name)).collect();
        self.trust(trusted).verify_chain(&chain, "a.test").map_or_else(|it| it.to_string(), |()| "ok".to_owned())
    }
}

fn handshake(trust: ServerTrust, address: &str) -> Result<(), TlsFailure> {
    let mut client = ClientConnection::new(trust.config().into(), "a.test".try_into().unwrap()).unwrap();
    let done = client.complete_io(&mut TcpStream::connect(address).unwrap());
    done.map(drop).map_err(|error| TlsFailure::within(&error).unwrap_or_else(|| panic!("{error}")))
}

#[test]
#[ignore = "needs openssl"]
fn every_curve_signs_with_every_hash_and_only_for_its_own_key() {
    let made = Certificates::new();
    for key in ["P-256", "P-384", "P-521"].map(curve) {
        made.make("ca", &key);
        made.make("twin", &format!("{key} -subj /CN=ca"));
        for hash in ["-sha256", "-sha384", "-sha512"] {
            for mark in ["", NO_CA] {
                made.issue("server", "ca", &format!("{} {hash} {NAME} {mark}", curve("P-256")));
                assert_eq!(made.verdict("ca", &["server"]), "ok", "{key} {hash} {mark}");
                assert!(made.verdict("twin", &["server"]).contains("cannot be verified"), "{key} {hash} {mark}");
            }
        }
    }
}

#[test]
#[ignore = "needs openssl"]
fn a_certificate_that_is_marked_as_a_ca_passes_all_other_checks() {
    let made = Certificates::new();
    let key = curve("P-256");
    made.make("root", &key);
    made.issue("middle", "root", &key);
    made.issue("server", "middle", &format!("{key} {NAME}"));
    assert_eq!(made.verdict("root", &["server", "middle"]), "ok");
    assert!(made.verdict("root", &["server"]).contains("issued by \"CN=middle\", which is not a trusted CA"));

    let mut altered = made.der("server");
    let name = altered.windows(6).position(|bytes| bytes == b"a.test").unwrap();
    altered[name] = b'b';
    let refusal = made.trust("middle").verify_chain(&[altered], "b.test").unwrap_err();
    assert!(refusal.to_string().contains("cannot be verified"), "{refusal}");

    for limit in [NO_CA, "-addext nameConstraints=permitted;DNS:b.test"] {
        made.issue("middle", "root", &format!("{key} {limit}"));
        made.issue("server", "middle", &format!("{key} {NAME}"));
        assert!(made.verdict("root", &["server", "middle"]).contains("breaks a rule"), "{limit}");
    }
}

#[test]
#[ignore = "needs openssl"]
fn a_refusal_says_what_is_wrong() {
    let made = Certificates::new();
    made.make("ca", RSA);
    for (options, words) in [
        (String::new(), "it has no subjectAltName"),
        (
            "-addext subjectAltName=DNS:b.test,IP:127.0.0.9".to_owned(),
            "not valid for a.test: it is for b.test, 127.0.0.9",
        ),
        (format!("{NAME} -addext extendedKeyUsage=clientAuth"), "lacks serverAuth"),
        (format!("{NAME} -sha1"), "unsupported algorithm"),
    ] {
        made.issue("server", "ca", &format!("{} {options}", curve("P-256")));
        let verdict = made.verdict("ca", &["server"]);
        assert!(verdict.contains(words), "{verdict}");
    }
    made.make("own", &format!("{} {NAME}", curve("P-256")));
    assert!(made.verdict("ca", &["own"]).contains("is self-signed (\"CN=own\")"));
}

#[test]
#[ignore = "needs openssl"]
fn a_trusted_certificate_is_the_servers_own_in_its_time_and_for_its_names() {
    let made = Certificates::new();
    made.make("own", &format!("{} {NAME}", curve("P-256")));
    let verdict = |trust: ServerTrust, name: &'static str, days: i64| {
        let now = UnixTime::now().as_secs().saturating_add_signed(days * 24 * 3600);
        let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
        let verified = trust.verify_server_cert(&made.der("own").into(), &[], &name.try_into().unwrap(), &[], now);
        verified.map_or_else(|error| error.to_string(), |_| "ok".to_owned())
    };
    let named = |name: &str| made.trust("own").with_names(vec![name.to_owned()]);
    assert_eq!(verdict(made.trust("own"), "a.test", 0), "ok");
    assert_eq!(verdict(ServerTrust::system().and_bundle(&made.pem("own")).unwrap(), "a.test", 0), "ok");
    assert!(verdict(made.trust("own"), "b.test", 0).contains("not valid for b.test"));
    assert!(verdict(made.trust("own"), "a.test", 3).contains("expired on"));
    assert!(verdict(made.trust("own"), "a.test", -1).contains("not valid before"));
    assert_eq!(verdict(named("a.test"), "b.test", 0), "ok");
    assert!(verdict(named("b.test"), "a.test", 0).contains("none of the required names"));
    assert!(verdict(named("spiffe://a.test"), "a.test", 0).contains("none of the required names"));
    assert_eq!(verdict(ServerTrust::any(), "b.test", 3), "ok");
    let nobody = ServerTrust { trusted: Some(TrustedCertificates::none().into()), names: Vec::new() };
    assert!(verdict(nobody, "a.test", 0).contains("install ca-certificates"));
}

#[test]
#[ignore = "needs openssl"]
fn a_server_may_have_any_key_but_a_short_one() {
    let made = Certificates::new();
    let with_key = |key: &str| {
        made.make("own", &format!("{key} {NAME}"));
        let arguments =
            "s_server -accept 127.0.0.1:0 -naccept 1 -www -cipher DEFAULT@SECLEVEL=0 -cert own.crt -key own.key";
        let mut server = made.openssl(arguments).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut lines = BufReader::new(server.stdout.take().unwrap()).lines().map(Result::unwrap);
        let address = lines.find_map(|line| line.strip_prefix("ACCEPT ").map(str::to_owned)).unwrap();
        let outcome = handshake(made.trust("own"), &address);
        server.wait().unwrap();
        outcome
    };
    for key in [RSA, "-newkey ed25519", &curve("P-384"), &curve("P-521")] {
        with_key(key).unwrap();
    }
    assert!(with_key("-newkey rsa:1536").unwrap_err().to_string().contains("RSA key of less than 2048 bits"));
}

#[test]
fn a_server_without_tls_is_recognised() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = std::thread::spawn(move || {
        let (mut client, _) = listener.accept().unwrap();
        client.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
        client
    });
    assert_eq!(handshake(ServerTrust::any(), &address).unwrap_err().kind, TlsFailureKind::NoTls);
    server.join().unwrap();
}
