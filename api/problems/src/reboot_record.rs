//! Describes a reboot for `status`, `why`, `history` and events.

use std::mem::{Discriminant, discriminant};

use copepod_api::{
    ClusterLevel, Key, Object,
    reboots::{RebootOutcome, RebootPhase, RollingReboot},
    resource::{CONFIG_MAPS, NODES},
};

/// More nodes than this are counted instead of listed.
const NODES_SHOWN_MAX: usize = 5;

/// A stored reboot, and who gave the last command for it.
pub struct RebootRecord {
    pub reboot: RollingReboot,
    /// Who started the reboot, or who cancelled it.
    pub user: String,
}

impl RebootRecord {
    /// The key of `user` in the ConfigMap.
    pub const USER_KEY: &str = "rebootUser";

    /// The ConfigMap that stores the record.
    pub fn key() -> Key {
        Key::new(CONFIG_MAPS, ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP)
    }

    pub fn is_key(key: &Key) -> bool {
        key.name() == ClusterLevel::CONFIG_MAP && *key == Self::key()
    }

    pub fn stored_in(config_map: &Object) -> Option<RebootRecord> {
        let user = config_map.value()["data"][Self::USER_KEY].as_str().unwrap_or("an unknown user");
        Some(RebootRecord { reboot: RollingReboot::stored_in(config_map)?, user: user.to_owned() })
    }

    /// The current node, or the last one of a complete reboot.
    pub fn node_key(&self) -> Key {
        let nodes = &self.reboot.request.nodes;
        Key::new(NODES, "", nodes.get(self.reboot.finished).or(nodes.last()).map_or("", String::as_str))
    }

    /// The reason and message of an event, if the reboot has started or got a new outcome since `before`.
    pub fn news(&self, before: Option<&RollingReboot>) -> Option<(&'static str, String)> {
        let RebootRecord { reboot, user } = self;
        if before.is_some_and(|old| old.request.id == reboot.request.id && kind_of(old) == kind_of(reboot)) {
            return None;
        }

        let title = self.title();
        Some(match &reboot.outcome {
            None => ("RebootStarted", format!("{user} started {title}")),
            Some(RebootOutcome::Cancelled) => ("RebootCancelled", format!("{user} cancelled {title}")),
            Some(RebootOutcome::Complete) => ("RebootCompleted", format!("{title} is complete")),
            Some(RebootOutcome::Stopped(_)) => ("RebootStopped", format!("{title} has stopped at {}", reboot.node())),
        })
    }

    /// Describes a reboot that is in progress. It lists no workloads, which its readers may not be allowed to see.
    pub fn progress(&self) -> Option<String> {
        let state = match self.reboot.phase {
            _ if self.reboot.has_stopped() => return None,
            RebootPhase::Ending | RebootPhase::Ended => return None,
            RebootPhase::Checking => "is next",
            RebootPhase::Draining if self.reboot.request.skips_drain => "is waiting for running Jobs",
            RebootPhase::Draining => "is being drained",
            RebootPhase::Drained => "is about to reboot",
            RebootPhase::Rebooting { .. } => "is rebooting",
            RebootPhase::Recovering => "is starting its pods",
        };

        let (_, command) = self.news(None)?;
        Some(format!("{command}; {} {state}", self.reboot.node()))
    }

    fn title(&self) -> String {
        let nodes = &self.reboot.request.nodes;
        if nodes.len() > NODES_SHOWN_MAX {
            return format!("the reboot of {} nodes", nodes.len());
        }
        format!("the reboot of {}", nodes.join(", "))
    }
}

/// The outcome without the reason of a stop, which changes when a machine returns late.
fn kind_of(reboot: &RollingReboot) -> Option<Discriminant<RebootOutcome>> {
    reboot.outcome.as_ref().map(discriminant)
}

#[cfg(test)]
mod tests {
    use copepod_api::{Timestamp, reboots::RebootRequest};

    use super::*;

    #[test]
    fn the_start_and_the_outcome_are_news_but_a_step_is_not() {
        let request = RebootRequest { nodes: vec!["n1".to_owned(), "n2".to_owned()], ..RebootRequest::default() };
        let started = RollingReboot::new(request, Vec::new(), Timestamp::MAX);
        let mut record = RebootRecord { reboot: started.clone(), user: "ada".to_owned() };
        assert_eq!(record.news(None).unwrap().1, "ada started the reboot of n1, n2");

        record.reboot.phase = RebootPhase::Draining;
        assert_eq!(record.news(Some(&started)), None);

        record.reboot.cancel();
        assert_eq!(record.news(Some(&started)).unwrap().1, "ada cancelled the reboot of n1, n2");
        assert_eq!(record.progress(), None);

        record.reboot.finished = 2;
        assert_eq!(record.node_key().name(), "n2");
    }
}
