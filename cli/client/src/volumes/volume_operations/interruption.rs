//! Catches one Ctrl-C while a command follows an operation or a drain.
//!
//! A signal handler cannot be removed. So one listener stays for the life of the process, and ends the process if no
//! operation is waiting for the signal.

use std::sync::{Mutex, MutexGuard, Once, PoisonError};

use tokio_util::sync::CancellationToken;

use crate::os::stop_on_signal;

/// The exit status that shells report for a command that Ctrl-C has ended.
pub const INTERRUPTED_STATUS: i32 = 130;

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

async fn listen(mut signal: CancellationToken) {
    loop {
        signal.cancelled().await;
        signal = stop_on_signal();
        let Some(token) = receiver().take() else { std::process::exit(INTERRUPTED_STATUS) };
        token.cancel();
    }
}

fn receiver() -> MutexGuard<'static, Option<CancellationToken>> {
    RECEIVER.lock().unwrap_or_else(PoisonError::into_inner)
}
