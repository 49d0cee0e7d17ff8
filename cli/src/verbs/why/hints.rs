//! What to do about a reason that the control plane gives.

use copepod_api::Quantity;

/// Words of reasons, each with what helps.
const HINTS: &[(&str, &str)] = &[
    (
        "exceeded quota",
        "`copepod describe resourcequota` shows what is used; once there is room, or a higher limit, the pods come by \
         themselves",
    ),
    ("failed quota", "set the requests and limits that it names in the pod's template, or have a LimitRange set them"),
    (
        "violates PodSecurity",
        "set what it names in the pod's securityContext, or another level in the labels of the namespace",
    ),
    ("error looking up service account", "make the service account, or name another one in spec.serviceAccountName"),
    ("no PriorityClass", "make the class, or name another one in spec.priorityClassName"),
    ("denied the request", "the message is that of a webhook or policy, which somebody installed in this cluster"),
    ("BackoffLimitExceeded", "mend what its containers say, then delete the Job and apply it again: none starts anew"),
    ("DeadlineExceeded", "it needs a longer activeDeadlineSeconds; then delete it and apply it again"),
    ("Suspended", "it goes on when spec.suspend is false"),
    ("ProgressDeadlineExceeded", "`copepod rollout undo` brings back the template before"),
    ("Evicted", "its node ran full: let it request what it uses, and pods that use more than they request go first"),
    ("Insufficient", "have it request less, or add a node"),
    ("untolerated taint", "a toleration lets it onto such nodes; `copepod uncordon` opens one that was closed"),
    ("didn't match Pod's node affinity/selector", "label a node, or change nodeSelector or affinity"),
    ("didn't match pod anti-affinity rules", "add a node, or only prefer that such pods are apart"),
    ("didn't have free ports", "a hostPort can be had once on each node: a Service needs none"),
    (
        "topology spread constraints",
        "add a node with the label of its topologyKey, raise maxSkew, or let whenUnsatisfiable be ScheduleAnyway",
    ),
    ("it is cordoned", "`copepod uncordon` opens the node"),
    ("it has the taint", "a toleration with this key lets it onto the node"),
    (
        "resourceclaim \"",
        "nothing here allocates ResourceClaims; ask for the device of a device plugin in resources.limits",
    ),
    (
        "nobody serves it",
        "`copepod get ingressclasses` lists the classes; with `ingressClassName: copepod` the nodes serve it",
    ),
    ("missing request for", "a utilization is a share of the request: set one in the pod's template"),
    (
        "no node is meant to run it",
        "label a node as its nodeSelector and affinity ask, or let it tolerate the nodes' taints",
    ),
    ("no pod may be evicted", "drains go on with one more healthy pod, or with a budget that wants one fewer"),
    ("its rollout is paused", "it goes on when spec.paused is false"),
    ("readiness gate", "the program that owns this condition sets it in the pod's status; see that it runs"),
    (
        "held by the finalizers",
        "the controller that set a finalizer removes it when it has cleaned up; see that it runs",
    ),
    ("its containers have ended", "that takes up to terminationGracePeriodSeconds, and a node that answers"),
    ("persistentvolumeclaim \"", "make the claim, or correct its name in the pod's volumes"),
    (
        "storageclass \"",
        "`copepod get storageclasses` lists those that there are; a claim without one gets the default",
    ),
    ("waiting for first consumer", "its volume is made when a pod uses it"),
    ("no pod that the selector matches is ready", "`copepod why` tells of the pods as well"),
];

/// What helps against these reasons, each once.
pub fn of(reasons: &[String]) -> Vec<&'static str> {
    let is_meant = |words: &str| reasons.iter().any(|reason| reason.contains(words));
    HINTS.iter().filter(|(words, _)| is_meant(words)).map(|(_, hint)| *hint).collect()
}

/// The largest request that some node has room for, if that is all the node lacks. The scheduler says of such a node
/// `n1: needs 64 cpu, 2 free of 2`.
pub fn smaller_request(reasons: &[String]) -> Option<String> {
    let room = |reason: &String| match reason.split(' ').collect::<Vec<_>>()[..] {
        [node, "needs", _, resource, free, "free", "of", _] => {
            let free = Quantity::parse(free).ok().filter(|free| !free.is_zero())?;
            Some((free, node.strip_suffix(':')?.to_owned(), resource.strip_suffix(',')?.to_owned()))
        }
        _ => None,
    };
    let rooms: Vec<_> = reasons.iter().filter_map(room).collect();
    let (free, node, resource) = rooms.iter().filter(|room| room.2 == rooms[0].2).max()?;
    Some(format!("with a request of at most {free} {resource} it would fit {node}; or add a node"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_is_told_once() {
        let reasons = ["n1: Insufficient cpu", "n2: Insufficient memory", "n3: node(s) had untolerated taint {a: b}"];
        let told = of(&reasons.map(str::to_owned));
        assert_eq!(told.len(), 2, "{told:?}");
        assert!(told[0].contains("request less") && told[1].contains("toleration"));
        assert!(of(&["it is bound to node n1".to_owned()]).is_empty());
    }

    #[test]
    fn the_node_with_most_room_says_how_much_may_be_requested() {
        let reasons = [
            "0 of 4 nodes fit",
            "n1: needs 4 cpu, 500m free of 2",
            "n2: needs 4 cpu, 1500m free of 2",
            "n3: needs 4 cpu, 3 free of 4; it is cordoned",
            "n4: needs 2Gi memory, 1Gi free of 4Gi",
        ]
        .map(str::to_owned);
        assert_eq!(
            smaller_request(&reasons).unwrap(),
            "with a request of at most 1500m cpu it would fit n2; or add a node"
        );
        assert_eq!(smaller_request(&["n1: needs 4 cpu, 0 free of 2".to_owned()]), None);
    }
}
