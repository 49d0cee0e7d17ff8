//! What a stall of this server's log means for watches and forwarded streams: they end, and new watches are refused.
//!
//! A client cannot tell a watch that misses changes from one on which nothing happens. When it ends, the client resumes
//! it at another server.

use std::time::Duration;

use copepod_api::{Status, StatusResult};
use copepod_store::{ClusterStore, LogProgress, LogStall};
use tokio::time::Instant;

/// How often a new watch checks whether an election has ended.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// Returns when this server is not ready. It looks only when that can first be so, which is cheap for many watches.
pub async fn until_stalled(store: &dyn ClusterStore) {
    loop {
        let ready_for = store.progress().ready_for();
        if ready_for.is_zero() {
            return;
        }
        tokio::time::sleep(ready_for).await;
    }
}

/// Whether changes reach this server at this moment.
pub fn is_following(progress: &LogProgress) -> bool {
    progress.is_ready() && progress.has_leader
}

/// Fails unless a watch may begin here. Waits for the end of an election, and for a server that has just started.
pub async fn admit_watch(store: &dyn ClusterStore) -> StatusResult<()> {
    let give_up = Instant::now() + LogProgress::READY_AGE_MAX;
    loop {
        let progress = store.progress();
        if is_following(&progress) {
            return Ok(());
        }
        let is_starting = progress.age.is_none() && !progress.is_disk_full;
        if !(is_starting || progress.is_ready()) || Instant::now() >= give_up {
            let why = progress.stall().unwrap_or(LogStall::NoLeader);
            return Err(Status::unavailable(format!("this server cannot serve a watch: {why}; try another server")));
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}
