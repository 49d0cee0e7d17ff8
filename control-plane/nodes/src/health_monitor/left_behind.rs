//! Nodes that cannot find the servers, because these have new addresses. They are silent until the operator has told
//! each of them, which takes longer than their pods would stay. So the leader lengthens their offline grace period.
//! An agent sets its own period again at the start of its next session.

use std::{collections::BTreeSet, sync::Arc};

use copepod_api::{
    Object, Request, User, k8s_openapi::api::core::v1::Node, node::mesh::OFFLINE_GRACE_ANNOTATION, resource::NODES,
};
use copepod_store::View;
use serde_json::json;

use crate::NodeHub;

/// Enough to log in to some dozen machines.
const GRACE_SECONDS: u32 = 15 * 60;

/// The nodes that have not connected to this leader yet.
#[derive(Default)]
pub struct LeftBehind(BTreeSet<Arc<str>>);

impl LeftBehind {
    pub fn all(view: &View) -> LeftBehind {
        LeftBehind(view.objects(&NODES, None).map(|node| node.key.name().into()).collect())
    }

    /// The request that has to precede the one that marks the node as unreachable, if any.
    pub fn look(&mut self, hub: &NodeHub, user: &User, node: &Object, is_silent: bool) -> Option<Request> {
        let name = node.key.name();
        if !self.0.contains(name) || !is_silent && !hub.is_connected(name) {
            return None;
        }
        // Only once: a webhook that refuses the request must not keep the node Ready.
        self.0.remove(name);
        // A kubelet has no such period, and would never reset this one.
        let seconds = node.meta.annotations.get(OFFLINE_GRACE_ANNOTATION)?.parse::<u32>().ok()?;
        let patch = json!({"metadata": {"annotations": {OFFLINE_GRACE_ANNOTATION: GRACE_SECONDS.to_string()}}});
        (is_silent && seconds < GRACE_SECONDS).then(|| Request::merge::<Node>(user, "", name, patch))
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Key, Op, Precondition, Timestamp, Txn};
    use tokio::sync::mpsc;

    use super::*;

    #[test]
    fn only_a_node_that_never_found_the_leader_gets_more_time() {
        let node = |(name, seconds): (&str, &str)| {
            let metadata = json!({"name": name, "annotations": {OFFLINE_GRACE_ANNOTATION: seconds}});
            let body = EncodedObject::encode(&json!({"metadata": metadata}));
            Op::Put { key: Key::new(NODES, "", name), body, expect: Precondition::Any }
        };
        let ops = [("found", "0"), ("lost", "0"), ("patient", "3600")].map(node).into();
        let view = View::default().apply(&Txn { ops }, Timestamp::UNIX_EPOCH).unwrap().0;
        let (hub, user, mut left_behind) = (NodeHub::new(), User::system("test"), LeftBehind::all(&view));
        let mut spared = |is_silent: bool| {
            let requests = view.objects(&NODES, None).filter_map(|node| left_behind.look(&hub, &user, node, is_silent));
            requests.map(|request| request.target.name.to_string()).collect::<Vec<_>>().join(" ")
        };
        let session = hub.open("found", mpsc::channel(1).0);
        assert_eq!(spared(false), "");
        hub.close(&session, true);
        assert_eq!(spared(true), "lost");
        assert_eq!(spared(true), "");
    }
}
