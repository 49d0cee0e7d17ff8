//! Explains a pod that no node can run, because its local volumes are on different nodes.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Key, Object, k8s_openapi::api::core::v1::Pod, persistent_volumes, resource::PERSISTENT_VOLUME_CLAIMS,
};
use copepod_problems::{Cause, Finding};

use crate::inquiry::Inquiry;

/// Returns `None` unless the claims that the reader may see are on several nodes.
pub fn finding(inquiry: &Inquiry<'_>, object: &Object, pod: &Pod) -> Option<Finding> {
    let namespace = object.key.namespace();
    let mut by_node: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for claim in BTreeSet::from_iter(persistent_volumes::claims(pod).map(|(_, claim, _)| claim)) {
        if inquiry.read(&Key::new(PERSISTENT_VOLUME_CLAIMS, namespace, claim.as_str())).is_some()
            && let Some(volume) = inquiry.view.bound_volume(namespace, &claim)
            && let Some((node, _)) = volume.spec.as_ref().and_then(persistent_volumes::local)
        {
            by_node.entry(node.to_owned()).or_default().push(claim);
        }
    }
    if by_node.len() < 2 {
        return None;
    }

    let (target, _) = by_node.iter().max_by_key(|(_, claims)| claims.len())?;
    let mut finding =
        Finding::new(Cause::Unschedulable, object, "not scheduled: its local volumes are on different nodes");
    let mut commands = Vec::new();
    for (node, claims) in &by_node {
        finding.details.extend(claims.iter().map(|claim| format!("PVC {claim} is on {node}")));
        if node != target {
            commands.push(format!("`copepod volume move {} -n {namespace} --to {target}`", claims.join(" ")));
        }
    }
    Some(
        finding
            .cure(format!("an administrator can move them to one node, for example with {}", commands.join(" and "))),
    )
}
