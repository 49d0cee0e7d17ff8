//! What to do about a reason that the control plane gives.

use copepod_api::Quantity;

/// Words of reasons, each with what helps.
const HINTS: &[(&str, &str)] = &[
    (
        "exceeded quota",
        "check usage with `copepod describe resourcequota`; the pods are created automatically once the quota allows \
         them",
    ),
    ("failed quota", "set the listed requests and limits in the pod template, or set defaults with a LimitRange"),
    (
        "violates PodSecurity",
        "set the listed fields in the pod's securityContext, or change the Pod Security level in the namespace's \
         labels",
    ),
    ("error looking up service account", "create the ServiceAccount, or change spec.serviceAccountName"),
    ("no PriorityClass", "create the PriorityClass, or change spec.priorityClassName"),
    ("denied the request", "this message comes from an admission webhook or policy installed in the cluster"),
    (
        "BackoffLimitExceeded",
        "fix the error in the container logs, then delete and reapply the Job; it does not retry on its own",
    ),
    ("DeadlineExceeded", "raise activeDeadlineSeconds, then delete and reapply the object"),
    ("Suspended", "set spec.suspend to false to resume"),
    ("ProgressDeadlineExceeded", "roll back to the previous template with `copepod rollout undo`"),
    (
        "Evicted",
        "the node ran out of resources; set requests to match usage, because pods that exceed their requests are \
         evicted first",
    ),
    ("Insufficient", "lower the pod's resource requests, or add a node"),
    ("untolerated taint", "add a toleration for the taint, or run `copepod uncordon` if the node is cordoned"),
    ("didn't match Pod's node affinity/selector", "label a node, or change nodeSelector or affinity"),
    ("didn't match pod anti-affinity rules", "add a node, or use preferred instead of required anti-affinity"),
    ("didn't have free ports", "only one pod per node can use a given hostPort; consider a Service instead"),
    (
        "topology spread constraints",
        "add a node with the topologyKey label, raise maxSkew, or set whenUnsatisfiable to ScheduleAnyway",
    ),
    ("it is cordoned", "make the node schedulable with `copepod uncordon`"),
    ("it has the taint", "add a toleration with this key to the pod"),
    (
        "resourceclaim \"",
        "Copepod does not allocate ResourceClaims; request a device plugin's resource in resources.limits instead",
    ),
    (
        "no controller serves this Ingress",
        "list the classes with `copepod get ingressclasses`; set `ingressClassName: copepod` to use the built-in \
         gateway",
    ),
    ("missing request for", "utilization is a percentage of the request, so set a request in the pod template"),
    (
        "no node is eligible to run its pods",
        "label a node to match the nodeSelector and affinity, or add tolerations for the nodes' taints",
    ),
    ("no pod may be evicted", "to unblock drains, add a healthy pod or relax the PodDisruptionBudget"),
    ("its rollout is paused", "set spec.paused to false to resume"),
    ("readiness gate", "an external controller must set this condition in the pod's status; see that it runs"),
    ("held by the finalizers", "the controller that added a finalizer removes it after cleaning up; see that it runs"),
    (
        "its containers have exited",
        "this takes up to terminationGracePeriodSeconds and requires the node to be reachable",
    ),
    ("persistentvolumeclaim \"", "create the PVC, or correct its name in the pod's volumes"),
    (
        "storageclass \"",
        "list the classes with `copepod get storageclasses`; a PVC without storageClassName uses the default class",
    ),
    (
        "which is no longer in the cluster",
        "join that node again with its storage directory; or give up the volume with `copepod delete pvc NAME`, then \
         apply the PVC again or restore it with `copepod restore BACKUP --volumes all --node NODE`",
    ),
    ("still uses the PVC", "the PVC is deleted when no pod uses it: delete that pod, or scale its workload to zero"),
    (
        "and is terminating on node",
        "the pod starts when that one has exited. If that node is down for good, `copepod delete node NAME` releases it",
    ),
    ("of the same service", "delete the workload that it names, or apply the project with --prune"),
    ("is marked for replacement", "evict or delete that pod: two pods of this service must not run at once"),
    ("waiting for first consumer", "the volume is provisioned when a pod uses the PVC"),
    ("no pod that the selector matches is ready", "run `copepod why` on one of the pods"),
];

/// What helps against these reasons, each once.
pub fn of(reasons: &[String]) -> Vec<&'static str> {
    // A Job's `DeadlineExceeded` is a part of a Deployment's `ProgressDeadlineExceeded`.
    let says =
        |reason: &str, words: &str| reason.match_indices(words).any(|(at, _)| !reason[..at].ends_with("Progress"));
    let is_meant = |words: &str| reasons.iter().any(|reason| says(reason, words));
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
    Some(format!("lower the {resource} request to {free} or less to fit on {node}, or add a node"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_is_told_once() {
        let reasons = ["n1: Insufficient cpu", "n2: Insufficient memory", "n3: node(s) had untolerated taint {a: b}"];
        let told = of(&reasons.map(str::to_owned));
        assert_eq!(told.len(), 2, "{told:?}");
        assert!(told[0].contains("resource requests") && told[1].contains("toleration"));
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
            "lower the cpu request to 1500m or less to fit on n2, or add a node"
        );
        assert_eq!(smaller_request(&["n1: needs 4 cpu, 0 free of 2".to_owned()]), None);
    }
}
