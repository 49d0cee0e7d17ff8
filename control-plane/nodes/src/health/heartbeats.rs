//! The heartbeat interval, and how long nodes may be silent.
//!
//! A heartbeat and its answer take a server 0.10 to 0.14 ms; ten thousand a second would keep it busy all the time. So
//! all nodes share a fixed number of heartbeats per second. A dead machine is noticed as fast in a large cluster all
//! the same: the kernel probes the other end of every session each second (`transport/src/watched_socket.rs`).
//! Heartbeats are for agents that hang.

use std::time::Duration;

/// The interval in a small cluster.
pub const HEARTBEAT_MIN: Duration = Duration::from_secs(1);

/// Heartbeats per second of all nodes together.
const HEARTBEATS: usize = 650;

/// The possible intervals, in seconds. A new one is sent to all nodes, so there are few.
const STEPS: [u64; 12] = [1, 2, 3, 5, 7, 10, 13, 16, 20, 30, 50, 100];

/// How long a node without a session may be silent in a small cluster, before its pods are replaced elsewhere. If this
/// were shorter, a rebooting switch would restart half the cluster. If it were longer, users would wait for an answer
/// that will not come.
pub const SILENCE_MAX: Duration = Duration::from_secs(4);

/// How long an open session may always be silent. Its machine is there, and a busy server or agent must not be taken
/// for one that hangs, or it gets even more to do.
const HANG_MAX: Duration = Duration::from_secs(10);

/// How long agents may take, beyond two heartbeats, to notice that their server hangs and to find the new leader.
const RECONNECT_MAX: Duration = Duration::from_secs(6);

/// The interval for this number of nodes.
pub fn heartbeat(n_nodes: usize) -> Duration {
    let wanted = n_nodes.div_ceil(HEARTBEATS) as u64;
    let seconds = STEPS.into_iter().find(|step| *step >= wanted).unwrap_or(STEPS[STEPS.len() - 1]);
    Duration::from_secs(seconds).max(HEARTBEAT_MIN)
}

/// From this interval on, only every second heartbeat is answered. An agent waits for three, so a server may still be
/// busy for this long without losing agents.
const ANSWER_ALL_BELOW: Duration = Duration::from_secs(10);

/// Whether a session's heartbeat of this number is answered.
pub fn is_answered(number: u64, heartbeat: Duration) -> bool {
    heartbeat < ANSWER_ALL_BELOW || number.is_multiple_of(2)
}

/// How long an open session may be silent: at least three heartbeats.
pub fn silence_max(heartbeat: Duration) -> Duration {
    (heartbeat * 3 + Duration::from_secs(1)).max(HANG_MAX)
}

/// How long a node may be without a session after its agent has closed it. Where there are many nodes, those that come
/// back wait for each other. A dead machine is known from the kernel, and nobody waits for it.
pub fn absence_max(heartbeat: Duration) -> Duration {
    SILENCE_MAX.max(heartbeat * 4)
}

/// How long an agent that is refused for its version may take to try again. It asks the servers in turn, pauses up to
/// 3 s or most of a heartbeat after each, and waits 5 s or more for each that is down.
pub fn retry_max(heartbeat: Duration) -> Duration {
    absence_max(heartbeat) + Duration::from_secs(30)
}

/// How long nodes have to reconnect after a change of leader.
pub fn reconnect_max(heartbeat: Duration) -> Duration {
    heartbeat * 2 + RECONNECT_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_hears_no_more_heartbeats_of_many_nodes_than_it_can() {
        let seconds = |n_nodes| heartbeat(n_nodes).as_secs();
        assert_eq!([0, 1, 650, 651, 3_001, 10_000, 90_000].map(seconds), [1, 1, 1, 2, 5, 16, 100]);
        let answered = |n_nodes| (0..4).map(move |number| is_answered(number, heartbeat(n_nodes))).collect::<Vec<_>>();
        assert_eq!((answered(1_000), answered(10_000)), (vec![true; 4], vec![true, false, true, false]));
        assert_eq!(silence_max(heartbeat(3)), HANG_MAX);
        assert_eq!(silence_max(heartbeat(10_000)).as_secs(), 49);
        assert_eq!([3, 10_000].map(|n_nodes| absence_max(heartbeat(n_nodes)).as_secs()), [4, 64]);
    }
}
