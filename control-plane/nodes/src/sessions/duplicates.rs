//! Two running agents with one identity, as after a machine was cloned. One keeps the node, and the other is told.
//!
//! A new session usually replaces the node's last one, which is dead and only not closed yet. If it comes from another
//! instance, it waits until the last one has either closed or been heard again.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::sessions::hub::NodeHub;

/// With `CONFIRM`, less than an agent waits for the answer. If this is too short to tell, as with rare heartbeats, it
/// asks again.
const WAIT_MAX: Duration = Duration::from_millis(2500);

/// How long a session must stay open after it was heard. A server that has stalled reads old heartbeats of a closed
/// one, and an agent that is told that it is a clone stops its pods for good.
const CONFIRM: Duration = Duration::from_secs(2);
const LOOK: Duration = Duration::from_millis(100);

/// The end of an instance's name if its agent runs on another machine than the one that joined.
const MOVED: &str = " moved";

/// Returns when the session of `instance` may begin. Fails with `AlreadyExists` if it is a duplicate.
pub async fn admit(hub: &NodeHub, node: &str, instance: &str) -> Result<(), Status> {
    let Some(holder) = hub.session(node) else { return Ok(()) };
    // The machine that joined takes the node back from a copy that started first.
    let has_precedence = holder.instance().ends_with(MOVED) && !instance.ends_with(MOVED);
    if holder.instance() == instance || has_precedence {
        return Ok(());
    }
    let (heard, deadline) = (holder.heard(), Instant::now() + WAIT_MAX);
    while hub.is_current(&holder) && hub.remaining_grace(node).is_some_and(|grace| !grace.is_zero()) {
        if holder.heard() != heard {
            sleep(CONFIRM).await;
            if !hub.is_current(&holder) {
                return Err(Status::unavailable(format!("the previous session of node {node} has just ended")));
            }
            return Err(Status::already_exists(format!(
                "another machine is connected as node {node} with the same key, so this one is a clone of it"
            )));
        }
        if Instant::now() >= deadline {
            return Err(Status::unavailable(format!("waiting for the previous session of node {node} to end")));
        }
        sleep(LOOK).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use tonic::Code;

    use super::*;
    use crate::sessions::hub::HubSession;

    #[tokio::test(start_paused = true)]
    async fn another_instance_gets_the_node_only_from_a_dead_session_or_a_copy() {
        let hub = NodeHub::new();
        let open = |instance: &str| {
            let session = hub.open("n1", mpsc::channel(1).0);
            session.set_instance(instance.to_owned());
            session
        };
        let holder = open("a");
        admit(&hub, "n1", "a").await.unwrap();
        assert_eq!(admit(&hub, "n1", "b").await.unwrap_err().code(), Code::Unavailable);
        let beat = async |session: &HubSession| {
            let before = session.heard();
            while session.heard() == before {
                hub.beat(session);
            }
        };
        let (refused, ()) = tokio::join!(biased; admit(&hub, "n1", "b"), beat(&holder));
        assert_eq!(refused.unwrap_err().code(), Code::AlreadyExists);
        let last_words = async {
            beat(&holder).await;
            sleep(2 * LOOK).await;
            hub.close(&holder, false);
        };
        let (delayed, ()) = tokio::join!(biased; admit(&hub, "n1", "b"), last_words);
        assert_eq!(delayed.unwrap_err().code(), Code::Unavailable);
        let holder = open("a");
        let (admitted, ()) = tokio::join!(biased; admit(&hub, "n1", "b"), async { hub.close(&holder, true) });
        admitted.unwrap();
        open("b moved");
        admit(&hub, "n1", "a").await.unwrap();
    }
}
