//! The users of basic auth and the CAs for client certificates, made ready to be asked.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    sync::{Arc, LazyLock, Mutex, PoisonError},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_base::task;
use copepod_routes::{AuthFile, ClientValidation, Listener, ListenerProtocol};
use crypt3_rs::crypt::{apr1, bcrypt, md5, sha256, sha512, unix};
use ring::{digest, hmac};
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, UnixTime},
    server::danger::ClientCertVerifier,
};
use tokio::sync::Semaphore;

use crate::{tls::clients, workers};

/// The time that SHA-crypt takes grows with the length of the password.
const PASSWORD_BYTES_MAX: usize = 256;

/// Hashing takes at most half of the processors, however many wrong passwords come.
static HASHING: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(workers::count().div_ceil(2)));

#[derive(Clone)]
pub enum CompiledAuthFile {
    Users(Arc<PasswordFile>),
    ClientCas(Arc<ClientCas>),
}

pub struct PasswordFile {
    hashes: BTreeMap<String, String>,
    /// The last right password of each user, under a random key: a browser sends it with every request, and bcrypt is slow.
    verified: Mutex<HashMap<String, hmac::Tag>>,
    key: hmac::Key,
    /// One password at a time, so that those for other files do not queue behind a flood.
    turn: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug)]
pub struct ClientCas {
    /// Asks for a certificate, and accepts any: only a request says which host's rule holds.
    pub settings: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
}

/// What a client has sent that was asked for a certificate.
#[derive(Debug, Default)]
pub struct ShownCertificates {
    pub chain: Vec<CertificateDer<'static>>,
    verdict: Mutex<Option<Verdict>>,
}

#[derive(Debug)]
struct Verdict {
    cas: Arc<ClientCas>,
    n_intermediates_max: usize,
    result: Result<(), String>,
}

impl fmt::Debug for CompiledAuthFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CompiledAuthFile")
    }
}

impl CompiledAuthFile {
    pub fn new(file: AuthFile) -> Result<CompiledAuthFile, String> {
        Ok(match file {
            AuthFile::Users(hashes) => CompiledAuthFile::Users(Arc::new(PasswordFile {
                hashes,
                verified: Mutex::default(),
                key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
                turn: Arc::default(),
            })),
            AuthFile::ClientCas(authorities) => {
                let verifier = clients::verifier_with_revocations(&authorities)?;
                let client_validation = Some(ClientValidation { authorities, is_optional: true });
                let listener = Listener { protocol: ListenerProtocol::Https, client_validation, ..Listener::default() };
                CompiledAuthFile::ClientCas(Arc::new(ClientCas { settings: clients::settings(&listener)?, verifier }))
            }
        })
    }
}

impl PasswordFile {
    pub async fn accepts(&self, user: &str, password: &[u8]) -> bool {
        let Some(hash) = self.hashes.get(user).filter(|_| password.len() <= PASSWORD_BYTES_MAX) else { return false };
        let verified = || self.verified.lock().unwrap_or_else(PoisonError::into_inner);
        let is_known =
            || verified().get(user).is_some_and(|tag| hmac::verify(&self.key, password, tag.as_ref()).is_ok());
        if is_known() {
            return true;
        }
        let turn = self.turn.clone().lock_owned().await;
        if is_known() {
            return true;
        }
        // The thread holds both, as it goes on when the client leaves.
        let held = (turn, HASHING.acquire().await);
        let (hash, own) = (hash.clone(), password.to_vec());
        let hashed = task::blocking("password check", move || (is_hash_of(&hash, &own), held)).await;
        let Ok((true, _held)) = hashed else { return false };
        verified().insert(user.to_owned(), hmac::sign(&self.key, password));
        true
    }
}

fn is_hash_of(hash: &str, password: &[u8]) -> bool {
    if let Some(encoded) = hash.strip_prefix("{SHA}") {
        return BASE64_STANDARD.encode(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, password)) == encoded;
    }
    if let Some(encoded) = hash.strip_prefix(AuthFile::SHA256_PREFIX) {
        return copepod_primitives::hex(digest::digest(&digest::SHA256, password).as_ref()) == encoded;
    }
    match hash.split('$').nth(1) {
        Some("apr1") => apr1::verify(password, hash),
        Some("1") => md5::verify(password, hash),
        Some("2a" | "2b" | "2y") => bcrypt::verify(password, hash),
        Some("5") => sha256::verify(password, hash),
        Some("6") => sha512::verify(password, hash),
        Some(_) => false,
        None => unix::verify(password, hash),
    }
}

impl ShownCertificates {
    pub fn new(chain: Vec<CertificateDer<'static>>) -> ShownCertificates {
        ShownCertificates { chain, ..ShownCertificates::default() }
    }

    /// Once for a connection, and again when the CAs or their revocation lists change.
    pub fn verify(&self, cas: &Arc<ClientCas>, n_intermediates_max: usize) -> Result<(), String> {
        let mut verdict = self.verdict.lock().unwrap_or_else(PoisonError::into_inner);
        verdict.take_if(|last| !Arc::ptr_eq(&last.cas, cas) || last.n_intermediates_max != n_intermediates_max);
        let (own, intermediates) = self.chain.split_first().ok_or("no certificate")?;
        let verify = || {
            let intermediates = &intermediates[..intermediates.len().min(n_intermediates_max)];
            let result = cas.verifier.verify_client_cert(own, intermediates, UnixTime::now());
            Verdict {
                cas: cas.clone(),
                n_intermediates_max,
                result: result.map(drop).map_err(|error| error.to_string()),
            }
        };
        verdict.get_or_insert_with(verify).result.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Made by `openssl passwd` and libxcrypt.
    #[test]
    fn all_hashes_of_htpasswd_are_understood() {
        for hash in [
            "$apr1$abcd1234$xv1A9HPxHW3YRxIrhvUd81",
            "$1$salt$I7mUw4uf7gbe.mLJ1fX2S.",
            "$2y$05$abcdefghijklmnopqrstuu8xaCxxL82bnl.UY74PMksDxIJShppPC",
            "$5$salt$wSwSJ2jcGgOJrhtXC83JdW1ItuVorMIRfiqtimk07R6",
            "$6$rounds=1000$salt$yiW6N.84VzeTC0bx5oZcI6R7GA6ccCfWQfaJEjLTn3tSOj35.DFqvDPhk41tF8IpdfgKnpLGt5EmXsjEnq0Dy.",
            "abuq21xu6EMNI",
            "{SHA}0nofEXcSAJSXFLGvmfBIpBb11vQ=",
        ] {
            assert!(is_hash_of(hash, b"right") && !is_hash_of(hash, b"wrong") && !is_hash_of(hash, b""), "{hash}");
        }
        assert!(["", "right", "$9$a$b", "$apr1$"].iter().all(|hash| !is_hash_of(hash, b"right")));
    }
}
