//! Encrypts files: a server's log, snapshots and history with its data keys, and backups with a password.
//!
//! Whole files are encrypted below the store, and not single objects above it. So objects are still served as stored,
//! every kind is covered, and a new key changes no object.

mod cipher;
mod data_keys;
mod stream;

pub use cipher::PieceCipher;
pub use data_keys::{DataKey, DataKeys};
pub use stream::{DecryptingReader, EncryptingWriter};

pub fn sha256(bytes: &[u8]) -> Vec<u8> {
    ring::digest::digest(&ring::digest::SHA256, bytes).as_ref().to_vec()
}
