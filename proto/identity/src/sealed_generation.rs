//! A cluster's generation as nodes carry it from server to server.
//!
//! A server stops when it learns of a later generation, and a node may be the only one that can tell it. But no node may be
//! able to stop servers at will. So servers seal the generation that they name, and believe a node only with that seal.

use std::{fmt, str::FromStr};

use copepod_api::{ClusterGeneration, cluster_generation::GenerationSyntaxError};
use sha2::{Digest, Sha256};

use crate::CertificateAuthority;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedGeneration {
    pub generation: ClusterGeneration,
    seal: String,
}

impl SealedGeneration {
    /// The metadata entry that has it, in the request for a session and in the response.
    pub const METADATA: &str = "copepod-generation";

    pub fn new(generation: ClusterGeneration, authority: &CertificateAuthority) -> SealedGeneration {
        let seal = authority.seal(format!("cluster generation {generation}").as_bytes());
        SealedGeneration { generation, seal }
    }

    pub fn is_sealed_by(&self, authority: &CertificateAuthority) -> bool {
        let expected = SealedGeneration::new(self.generation.clone(), authority);
        // Comparing hashes reveals nothing about the seal through timing.
        Sha256::digest(&self.seal) == Sha256::digest(&expected.seal)
    }
}

impl fmt::Display for SealedGeneration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.generation, self.seal)
    }
}

impl FromStr for SealedGeneration {
    type Err = GenerationSyntaxError;

    fn from_str(text: &str) -> Result<SealedGeneration, GenerationSyntaxError> {
        let (generation, seal) = text.split_once(' ').ok_or(GenerationSyntaxError)?;
        Ok(SealedGeneration { generation: generation.parse()?, seal: seal.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::Timestamp;

    use super::*;

    #[test]
    fn a_seal_holds_for_its_generation_and_its_ca_only() {
        let [authority, other] = [(); 2].map(|()| CertificateAuthority::create(Timestamp::now()).unwrap());
        let text = SealedGeneration::new("ab.7".parse().unwrap(), &authority).to_string();
        let read = |text: &str| text.parse::<SealedGeneration>().unwrap();
        assert!(read(&text).is_sealed_by(&authority));
        assert!(!read(&text).is_sealed_by(&other));
        assert!(!read(&text.replace("ab.7", "ab.8")).is_sealed_by(&authority));
    }
}
