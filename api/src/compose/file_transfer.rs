//! The protocol by which `apply` writes a project's files to a PVC.
//!
//! The client executes `RECEIVE_COMMAND VOLUME` in a pod that has `RECEIVER_ANNOTATION`, and the node's agent answers in
//! place of a program. Each request and each reply is a line of JSON, and every request has one reply. Paths are
//! relative to the volume and separated by `/`. The empty path is the volume's own directory.

use std::io::{self, Read};

use k8s_openapi::api::core::v1::{Container, PodSpec};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The annotation of a pod that exists only to receive files.
pub const RECEIVER_ANNOTATION: &str = "compose.copepod.io/receives-files";

/// The name of the command, which includes the version of the protocol.
pub const RECEIVE_COMMAND: &str = "copepod-receive-files-v1";

/// The maximum number of files, links and directories in a transfer.
pub const TRANSFER_ENTRIES_MAX: usize = 2_000_000;

/// The maximum depth of directories.
pub const TRANSFER_DEPTH_MAX: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SentKind {
    File = 0,
    /// A symbolic link, whose content is its target.
    Link = 1,
    /// A directory, whose content is empty.
    Directory = 2,
}

/// The first half of the SHA-256 of a kind and a content.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SentDigest(pub [u8; 16]);

impl SentDigest {
    pub fn of(kind: SentKind, content: &[u8]) -> SentDigest {
        SentDigest::finish(Sha256::new_with_prefix([kind as u8]).chain_update(content))
    }

    /// Reads the content of a file to its end, and passes each part to `visit`.
    pub fn of_file(content: &mut dyn Read, visit: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<SentDigest> {
        let mut hash = Sha256::new_with_prefix([SentKind::File as u8]);
        let mut part = vec![0; 64 << 10];
        loop {
            let length = match content.read(&mut part) {
                Ok(0) => return Ok(SentDigest::finish(hash)),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                other => other?,
            };
            hash.update(&part[..length]);
            visit(&part[..length])?;
        }
    }

    fn finish(hash: Sha256) -> SentDigest {
        let complete: [u8; 32] = hash.finalize().into();
        SentDigest(std::array::from_fn(|index| complete[index]))
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub enum FileRequest {
    /// Asks what the volume has at a path.
    Inspect(Vec<u8>),
    /// Writes an entry. Its content follows the line.
    Write(FileWrite),
    /// Protects a path from `Prune`, if it is of this kind.
    Keep(Vec<u8>, SentKind),
    /// Deletes everything that was not protected.
    Prune,
    /// Asks for the paths of everything but directories, up to this number.
    List(usize),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FileWrite {
    pub path: Vec<u8>,
    pub kind: SentKind,
    pub size: u64,
    pub digest: SentDigest,
    /// What the volume must have at the path. `None` requires that it has nothing.
    pub replaces: Option<SentDigest>,
    pub mode: u32,
    /// The user and the group.
    pub owner: (u32, u32),
    /// The time of the last modification, since the Unix epoch.
    pub modified: std::time::Duration,
    /// A container mounts this file by itself, and would not see a new inode.
    pub in_place: bool,
    /// Containers may have written to the volume. The entry then keeps its owner, or gets that of its directory unless
    /// that is root, and it is durable before the reply.
    pub is_live: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileReply {
    Done,
    Absent,
    Found {
        digest: SentDigest,
        mode: u32,
    },
    /// The volume has something unexpected at the path or in place of its directory. Nothing was written.
    Conflict,
    Listed(Vec<Vec<u8>>),
    /// The transfer has ended with this error.
    Failed(String),
}

/// Checks that the node may write to a PVC for a container, because the pod's creator could also reach its files. For a
/// local volume, `fsGroup` allows that at every level of Pod Security. Others require a pod that may run as root.
pub fn check_writer(pod: &PodSpec, container: &Container, is_local: bool) -> Result<(), &'static str> {
    let of_pod = pod.security_context.as_ref().and_then(|context| context.run_as_non_root);
    let non_root = container.security_context.as_ref().and_then(|context| context.run_as_non_root).or(of_pod);
    if !is_local && (non_root == Some(true) || pod.host_users == Some(false)) {
        return Err("a pod that must not run as root can receive files only in a PVC of the StorageClass \"local\"");
    }
    Ok(())
}
