//! The back-off between connection attempts, and the time that servers have to answer.

use std::time::Duration;

use copepod_api::Backoff;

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
}

impl Default for ConnectBackoff {
    fn default() -> ConnectBackoff {
        ConnectBackoff { pause: PAUSE.first, answer_max: ANSWER.first }
    }
}

impl ConnectBackoff {
    /// The time limit for the next server's answer.
    pub fn answer_max(&self) -> Duration {
        self.answer_max
    }

    /// Records how an attempt ended. Returns the average pause before the next one.
    pub fn after(&mut self, end: &SessionEnd) -> Duration {
        let pause = self.pause;
        let longer = PAUSE.after(pause);
        match end {
            // A redirect says nothing about the leader, which may be the overloaded server.
            SessionEnd::Redirect(_) => return PAUSE_REDIRECT,
            SessionEnd::Broken(_) => {
                *self = ConnectBackoff::default();
                return PAUSE.first;
            }
            // A server that refuses is not overloaded. So one that does not answer hangs, and the time limit returns to
            // its initial value.
            SessionEnd::Refused(_) | SessionEnd::Unavailable(_) | SessionEnd::Duplicate(_) | SessionEnd::Removed => {
                *self = ConnectBackoff { pause: longer, ..ConnectBackoff::default() }
            }
            SessionEnd::Unanswered => {
                *self = ConnectBackoff { pause: longer, answer_max: ANSWER.after(self.answer_max) };
            }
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
    fn after_a_session_all_is_as_at_first() {
        let mut tries = ConnectBackoff::default();
        tries.after(&SessionEnd::Unanswered);
        assert_eq!(tries.after(&SessionEnd::Broken("closed".to_owned())), PAUSE.first);
        assert_eq!(tries, ConnectBackoff::default());
    }
}
