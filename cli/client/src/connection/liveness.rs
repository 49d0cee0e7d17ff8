//! Tells a server that has nothing to send from one whose process is frozen. Its kernel keeps the connection alive in
//! both cases.

use std::{io, time::Duration};

/// After this long a wait, the server is probed.
const PROBE_DELAY: Duration = Duration::from_secs(3);

/// Waits for a step of a stream for as long as its server passes `probe`. A busy server may miss one.
pub async fn while_running<T, P: Future<Output = bool>>(
    probe: impl Fn() -> P,
    step: impl Future<Output = T>,
) -> io::Result<T> {
    let until_frozen = async {
        tokio::time::sleep(PROBE_DELAY).await;
        while probe().await || probe().await {
            tokio::time::sleep(PROBE_DELAY).await;
        }
    };
    tokio::select! {
        biased;
        done = step => Ok(done),
        () = until_frozen => Err(io::Error::new(io::ErrorKind::TimedOut, "the server does not respond any more")),
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, future};

    use super::*;

    #[tokio::test]
    async fn a_wait_ends_when_two_probes_in_a_row_fail() {
        let results = RefCell::new([false, true, false, false].into_iter());
        let probe = || future::ready(results.borrow_mut().next().expect("no probe after the second failure"));
        assert!(while_running(probe, future::pending::<()>()).await.is_err());
        assert_eq!(results.borrow().len(), 0);
    }
}
