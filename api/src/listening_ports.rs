//! The ports on which a pod without probes listens.
//!
//! Such a pod is ready as soon as it starts, although its program may need seconds to open its ports. So its agent reports
//! the open ones in a condition, and a rollout compares them with those of the pod's siblings.

use std::{collections::BTreeSet, fmt};

/// The type of the condition. Its message lists the ports, separated by spaces. A pod does not have it if its node cannot
/// see the pod's sockets.
pub const CONDITION: &str = "copepod.io/Listening";

/// How many ports the condition lists at most.
const PORTS_MAX: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListeningPorts {
    pub tcp: BTreeSet<u16>,
    pub udp: BTreeSet<u16>,
}

impl ListeningPorts {
    pub fn is_empty(&self) -> bool {
        self.tcp.is_empty() && self.udp.is_empty()
    }
}

/// The message of the condition: `80/TCP 53/UDP`.
impl fmt::Display for ListeningPorts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tcp = self.tcp.iter().map(|port| format!("{port}/TCP"));
        let udp = self.udp.iter().map(|port| format!("{port}/UDP"));
        formatter.write_str(&tcp.chain(udp).take(PORTS_MAX).collect::<Vec<_>>().join(" "))
    }
}

/// Returns how many ports a message of the condition lists.
pub(crate) fn count(message: &str) -> u8 {
    u8::try_from(message.split_whitespace().count()).unwrap_or(u8::MAX)
}
