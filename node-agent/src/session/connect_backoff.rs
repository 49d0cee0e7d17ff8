//! The back-off between connection attempts, and the time that servers have to answer.
//!
//! The limits grow with the cluster, whose size the heartbeat interval tells. Thousands of agents that reconnect at once
//! wait for each other. If they gave up meanwhile, the leader would spend its time on handshakes that nobody waits for.
//! The leader waits four intervals for them (`control-plane/nodes/src/health/heartbeats.rs`).

use std::time::Duration;

use copepod_api::Backoff;
use copepod_cluster_client::CONNECT_MAX;

/// The pause before the next server is tried.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// The pause before following a redirect to the leader, which may have been elected just now.
const PAUSE_REDIRECT: Duration = Duration::from_millis(25);

/// How long a server may take to answer the first message. A leader answers at once unless it is overloaded, and then
/// more attempts would make it worse. So the limit doubles with each attempt that was not answered.
const ANSWER: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(40));

/// How a session ended.
#[derive(Debug, PartialEq, Eq)]
pub enum SessionEnd {
    /// That server is a follower, and named the leader.
    Redirect(String),
    /// The session was established, and the connection broke.
    Broken(String),
    Refused(String),
    /// The server is there, and cannot begin a session yet, as while it has no leader.
    Unavailable(String),
    /// Another machine is this node.
    Duplicate(String),
    /// The Node was deleted, which ended this machine's key.
    Removed,
    /// The server did not answer in time.
    Unanswered,
}

#[derive(Debug, PartialEq, Eq)]
pub struct ConnectBackoff {
    pause: Duration,
    answer_max: Duration,
    /// That of the last session; zero before the first.
    heartbeat_interval: Duration,
}

impl Default for ConnectBackoff {
    fn default() -> ConnectBackoff {
        ConnectBackoff { pause: PAUSE.first, answer_max: ANSWER.first, heartbeat_interval: Duration::ZERO }
    }
}

impl ConnectBackoff {
    /// The time limit for the next server's answer.
    pub fn answer_max(&self) -> Duration {
        self.answer_max.max(self.heartbeat_interval)
    }

    /// The time limit for a connection and its TLS handshake.
    pub fn connect_max(&self) -> Duration {
        CONNECT_MAX.max(self.heartbeat_interval / 2)
    }

    pub fn set_heartbeat_interval(&mut self, interval: Duration) {
        self.heartbeat_interval = interval;
    }

    /// Records how an attempt ended. Returns the average pause before the next one.
    pub fn after(&mut self, end: &SessionEnd) -> Duration {
        let pause = self.pause;
        let longer = Backoff::new(PAUSE.first, PAUSE.max.max(self.heartbeat_interval / 2)).after(pause);
        match end {
            // A redirect says nothing about the leader, which may be the overloaded server.
            SessionEnd::Redirect(_) => return PAUSE_REDIRECT,
            SessionEnd::Broken(_) => {
                (self.pause, self.answer_max) = (PAUSE.first, ANSWER.first);
                return PAUSE.first;
            }
            // A server that refuses is not overloaded. So one that does not answer hangs, and the time limit returns to
            // its initial value.
            SessionEnd::Refused(_) | SessionEnd::Unavailable(_) | SessionEnd::Duplicate(_) | SessionEnd::Removed => {
                (self.pause, self.answer_max) = (longer, ANSWER.first);
            }
            SessionEnd::Unanswered => (self.pause, self.answer_max) = (longer, ANSWER.after(self.answer_max())),
        }
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused() -> SessionEnd {
        SessionEnd::Refused("no leader".to_owned())
    }

    #[test]
    fn who_is_not_answered_asks_less_and_waits_longer_up_to_a_bound() {
        let mut tries = ConnectBackoff::default();
        let seen: Vec<_> =
            (0..6).map(|_| (tries.after(&SessionEnd::Unanswered).as_millis(), tries.answer_max().as_secs())).collect();
        assert_eq!(seen, [(100, 10), (200, 20), (400, 40), (800, 40), (1600, 40), (2000, 40)]);
    }

    #[test]
    fn a_busy_leader_is_given_its_time_although_others_redirect_to_it() {
        let mut tries = ConnectBackoff::default();
        tries.after(&SessionEnd::Unanswered);
        assert_eq!(tries.after(&SessionEnd::Redirect("s1".to_owned())), PAUSE_REDIRECT);
        assert_eq!(tries.answer_max(), 2 * ANSWER.first);
    }

    #[test]
    fn a_server_that_hangs_beside_others_that_refuse_holds_an_agent_no_longer_each_time() {
        let mut tries = ConnectBackoff::default();
        for _ in 0..5 {
            tries.after(&SessionEnd::Unanswered);
            tries.after(&refused());
            assert_eq!(tries.answer_max(), ANSWER.first);
        }
        assert_eq!(tries.after(&refused()), PAUSE.max);
    }

    #[test]
    fn the_limits_of_a_large_cluster_outlast_its_session() {
        let limits = |heartbeat_seconds| {
            let mut tries = ConnectBackoff::default();
            tries.set_heartbeat_interval(Duration::from_secs(heartbeat_seconds));
            tries.after(&SessionEnd::Broken("closed".to_owned()));
            let longest_pause = (0..10).map(|_| tries.after(&refused())).max().unwrap();
            [tries.connect_max(), tries.answer_max(), longest_pause].map(|limit| limit.as_secs())
        };
        assert_eq!([1, 3, 16].map(limits), [[2, 5, 2], [2, 5, 2], [8, 16, 8]]);
    }

    #[test]
    fn after_a_session_all_is_as_at_first() {
        let mut tries = ConnectBackoff::default();
        tries.after(&SessionEnd::Unanswered);
        assert_eq!(tries.after(&SessionEnd::Broken("closed".to_owned())), PAUSE.first);
        assert_eq!(tries, ConnectBackoff::default());
    }
}
