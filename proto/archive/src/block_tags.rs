//! Tells whether a block of a file has changed, without keeping the block.
//!
//! The digest is the tag of AES-GCM under a random key: 128 bits, and several times faster than SHA-256 while pods wait.
//! Tags never leave the node and nothing is kept secret, so one nonce will do.

use std::io;

use ring::{
    aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    rand::{SystemRandom, generate},
};

pub(crate) type BlockTag = [u8; 16];

pub(crate) struct BlockTagger(LessSafeKey);

impl BlockTagger {
    pub fn new_key() -> io::Result<[u8; 16]> {
        let key = generate(&SystemRandom::new()).map_err(|_| io::Error::other("failed to generate a key"))?;
        Ok(key.expose())
    }

    pub fn new(key: &[u8; 16]) -> io::Result<BlockTagger> {
        let key = UnboundKey::new(&AES_128_GCM, key).map_err(|_| io::Error::other("the key is invalid"))?;
        Ok(BlockTagger(LessSafeKey::new(key)))
    }

    /// Computes the tag of a block. `scratch` is a buffer that calls may share.
    pub fn tag(&self, bytes: &[u8], scratch: &mut Vec<u8>) -> io::Result<BlockTag> {
        bytes.clone_into(scratch);
        let nonce = Nonce::assume_unique_for_key([0; 12]);
        let sealed = self.0.seal_in_place_separate_tag(nonce, Aad::empty(), scratch);

        let mut tag = [0; 16];
        tag.copy_from_slice(sealed.map_err(|_| io::Error::other("failed to compute a digest"))?.as_ref());
        Ok(tag)
    }
}
