//! Replaces the binary of a running server or agent, and takes that back if the new one does not become healthy.
//!
//! The installed binary is never changed. Others are kept in the data directory (`state.rs`), and the installed one
//! executes the selected one at each start (`launch`). So a switch needs no service manager, and works alike with
//! `copepod install`, packages and `copepod up`.
//!
//! A switch has four steps (`store.rs`):
//!
//! 1. **Stage.** The binary arrives in chunks, and gets its name when its checksum matches.
//! 2. **Check.** Its signature is verified, and it is run once to check the machine's settings.
//! 3. **Trial.** The daemon stops and executes it in the same process. The old binary remains the selected one, so
//!    after a crash or a power cut the old one starts. A watchdog ends a trial that hangs (`watchdog.rs`).
//! 4. **Confirm.** Once it has been healthy for a few seconds, the new binary selects itself.
//!
//! The client, on any system, uses only `identity.rs` and `signature.rs`.

mod identity;
mod signature;
#[cfg(target_os = "linux")]
mod state;
#[cfg(target_os = "linux")]
mod store;
#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests;
#[cfg(target_os = "linux")]
mod watchdog;

pub use identity::{STAMP_BYTES, build_of, from_this_build, read_build, running_build, sha256, stamp, stamp_range};
pub use signature::{parse_key, verify_signature};
#[cfg(target_os = "linux")]
pub use state::launch;
#[cfg(target_os = "linux")]
pub use store::{BinaryStore, CHECK_FLAG, CHECK_PASSED, UpgradePolicy};
#[cfg(target_os = "linux")]
pub use watchdog::{WATCHDOG_COMMAND, watch};
