//! What a client asks of the leader, and the leader of a machine. A message is a line of JSON, and then the bytes of a
//! chunk if it has one.

use copepod_api::{ClusterLevel, Status};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    machines::{ReleaseBinary, UpgradeMachine},
    rollout::UpgradeState,
};

/// Fits into one request and one gRPC message, and does not hold up a session's heartbeats.
pub const CHUNK_BYTES: usize = 1 << 20;

/// Room for an unoptimised build with debug information.
pub const BINARY_BYTES_MAX: u64 = 1 << 30;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "camelCase")]
pub enum UpgradeCommand {
    Upload(BinaryChunk),
    /// Checks, and starts a rollout. The client repeats it for as long as the reply is `Pending`.
    Start(RolloutRequest),
    Finalize,
    Hold,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RolloutRequest {
    /// Chosen by the client. It becomes the id of the rollout.
    pub id: u64,
    /// One for each architecture. Without any, the last upgrade is rolled back.
    pub binaries: Vec<ReleaseBinary>,
    pub timeout_seconds: u32,
    pub is_dry_run: bool,
    pub holds: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UpgradeReply {
    /// Send the next chunk, or the same command again.
    Pending,
    /// With lines for the user.
    Done(Vec<String>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeStatus {
    pub level: ClusterLevel,
    pub machines: Vec<UpgradeMachine>,
    pub state: UpgradeState,
    /// The PVCs that the upgrade has declared shared, as `NAMESPACE/NAME`, until it is finalized.
    #[serde(default, rename = "sharedClaims")]
    pub shared_claims: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "order", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum MachineOrder {
    Report,
    /// Reports when the binary on trial has proved healthy, or after a few seconds.
    AwaitTrial,
    Store(BinaryChunk),
    /// Verifies a stored binary, and has it check the machine's settings. Nothing stops.
    Check {
        binary: ReleaseBinary,
    },
    /// Checks again, and restarts with the binary.
    Switch {
        binary: ReleaseBinary,
        rollout: u64,
        timeout_seconds: u32,
    },
}

/// Chunks are sent in order. The first one deletes stored binaries that are neither in use nor in `keep`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BinaryChunk {
    pub sha256: String,
    pub size: u64,
    pub offset: u64,
    pub keep: Vec<String>,
}

pub fn encode_message(message: &impl Serialize, chunk: &[u8]) -> Vec<u8> {
    let mut bytes = serde_json::to_vec(message).unwrap_or_default();
    bytes.push(b'\n');
    bytes.extend_from_slice(chunk);
    bytes
}

pub fn decode_message<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), Status> {
    let mut parts = bytes.splitn(2, |byte| *byte == b'\n');
    let message = serde_json::from_slice(parts.next().unwrap_or_default());
    let message = message.map_err(|error| Status::bad_request(format!("invalid upgrade request: {error}")))?;
    Ok((message, parts.next().unwrap_or_default()))
}
