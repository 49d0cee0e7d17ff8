//! Seals pieces of files: with AES-256-GCM under a key or a password, or else with a checksum.

use std::{io, num::NonZeroU32};

use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hmac, pbkdf2,
};

/// Without a key it only finds damage.
#[derive(Clone)]
pub struct PieceCipher(Option<hmac::Key>);

/// Each piece has a key of its own, made from so many random bytes. So no number of pieces repeats a nonce.
const SALT_BYTES: usize = 24;

impl PieceCipher {
    pub const PLAIN: PieceCipher = PieceCipher(None);

    /// `secret` must be impossible to guess.
    pub fn from_secret(secret: &[u8]) -> PieceCipher {
        PieceCipher(Some(hmac::Key::new(hmac::HMAC_SHA256, secret)))
    }

    pub fn from_password(password: &str, salt: &[u8], iterations: NonZeroU32) -> PieceCipher {
        PieceCipher::from_secret(&PieceCipher::secret_of_password(password, salt, iterations))
    }

    /// Derives the secret that `from_password` uses.
    pub fn secret_of_password(password: &str, salt: &[u8], iterations: NonZeroU32) -> [u8; 32] {
        let mut secret = [0; 32];
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, salt, password.as_bytes(), &mut secret);
        secret
    }

    /// The result opens only with the same `place`, so pieces cannot be exchanged for each other.
    pub fn seal(&self, place: &[u8], mut bytes: Vec<u8>) -> io::Result<Vec<u8>> {
        let Some(secret) = &self.0 else {
            bytes.extend(checksum(place, &bytes));
            return Ok(bytes);
        };
        let salt: [u8; SALT_BYTES] = rand::random();
        let sealed = key(secret, &salt)?.seal_in_place_append_tag(only_nonce(), Aad::from(place), &mut bytes);
        sealed.map_err(|_| io::Error::other("encryption failed"))?;
        bytes.extend(salt);
        Ok(bytes)
    }

    pub fn open(&self, place: &[u8], sealed: &[u8]) -> io::Result<Vec<u8>> {
        let Some(secret) = &self.0 else {
            let (bytes, found) = sealed.split_last_chunk().ok_or_else(damaged)?;
            return if *found == checksum(place, bytes) { Ok(bytes.to_vec()) } else { Err(damaged()) };
        };
        let (bytes, salt) = sealed.split_last_chunk().ok_or_else(damaged)?;
        let mut bytes = bytes.to_vec();
        let opened = key(secret, salt)?.open_in_place(only_nonce(), Aad::from(place), &mut bytes);
        let length = opened.map_err(|_| damaged())?.len();
        bytes.truncate(length);
        Ok(bytes)
    }
}

pub(crate) fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "damaged: integrity check failed")
}

fn key(secret: &hmac::Key, salt: &[u8; SALT_BYTES]) -> io::Result<LessSafeKey> {
    let key = UnboundKey::new(&AES_256_GCM, hmac::sign(secret, salt).as_ref());
    key.map(LessSafeKey::new).map_err(|_| io::Error::other("key derivation failed"))
}

fn only_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

fn checksum(place: &[u8], bytes: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(place), bytes).to_le_bytes()
}
