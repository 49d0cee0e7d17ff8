//! Catches one Ctrl-C while a command follows an operation or a drain.
//!
//! A signal handler cannot be removed. So one listener stays for the life of the process, and ends the process if no
//! operation is waiting for the signal.

use std::{
    sync::{Mutex, MutexGuard, Once, PoisonError},
    time::Duration,
};

use tokio_util::sync::CancellationToken;

use super::MAY_CONTINUE;
use crate::os::stop_on_signal;

/// The exit status that shells report for a command that Ctrl-C has ended.
pub const INTERRUPTED_STATUS: i32 = 130;

/// How long a command has to send its cancellation after a second signal. `timeout` sends two signals at once.
const CANCELLATION_TIMEOUT: Duration = Duration::from_secs(3);

static RECEIVER: Mutex<Option<CancellationToken>> = Mutex::new(None);

/// While this exists, the first SIGINT or SIGTERM cancels its token instead of ending the process.
pub struct Interruption {
    token: CancellationToken,
    /// Whether it shares the token of an enclosing operation, which continues to catch the signal afterwards.
    is_nested: bool,
}

impl Interruption {
    pub fn catch() -> Interruption {
        static LISTENER: Once = Once::new();

        if let Some(token) = receiver().clone() {
            return Interruption { token, is_nested: true };
        }

        let token = CancellationToken::new();
        *receiver() = Some(token.clone());
        LISTENER.call_once(|| {
            copepod_base::task::isolated("interruption", listen(stop_on_signal()));
        });
        Interruption { token, is_nested: false }
    }

    pub fn token(&self) -> &CancellationToken {
        &self.token
    }
}

impl Drop for Interruption {
    fn drop(&mut self) {
        if !self.is_nested {
            *receiver() = None;
        }
    }
}

#[allow(clippy::disallowed_methods, reason = "this does not wait for the cluster")]
async fn listen(mut signal: CancellationToken) {
    loop {
        signal.cancelled().await;
        signal = stop_on_signal();
        let Some(token) = receiver().clone() else { std::process::exit(INTERRUPTED_STATUS) };
        if token.is_cancelled() {
            tokio::time::sleep(CANCELLATION_TIMEOUT).await;
            eprintln!("{MAY_CONTINUE}");
            std::process::exit(INTERRUPTED_STATUS);
        }
        token.cancel();
    }
}

fn receiver() -> MutexGuard<'static, Option<CancellationToken>> {
    RECEIVER.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use nix::sys::signal::{Signal, raise};

    use super::*;

    #[tokio::test]
    async fn a_second_signal_leaves_time_to_send_the_cancellation() {
        let interruption = Interruption::catch();
        raise(Signal::SIGINT).unwrap();
        interruption.token().cancelled().await;

        // The test fails if the process exits during this slow request.
        raise(Signal::SIGTERM).unwrap();
        tokio::task::spawn_blocking(|| std::thread::sleep(CANCELLATION_TIMEOUT / 10)).await.unwrap();
    }
}
