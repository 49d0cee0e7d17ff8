//! Finds the local volumes that have to be on one node with a claim, wherever they are now.

use std::collections::{BTreeSet, VecDeque};

use copepod_controllers::storage::claim_users;
use copepod_store::View;

use crate::{
    claim_sets::ClaimSets,
    moves::{is_ephemeral, local_place},
};

/// A claim with a local volume that pods or templates mount with another claim, directly or through further ones.
pub struct CompanionClaim {
    pub name: String,
    pub node: String,
}

/// Lists the companions of a claim, the direct ones first. The claim need not exist. The claims in `planned` are about
/// to get local volumes, so they connect others too.
pub fn companions(view: &View, namespace: &str, claim: &str, planned: &[String]) -> Vec<CompanionClaim> {
    let names = mounted_with(view, namespace, claim, planned).into_iter();
    names.filter_map(|name| Some(CompanionClaim { node: node_of(view, namespace, &name)?, name })).collect()
}

/// Lists the names of a claim's companions, and of the claims in `planned` that are mounted with it and have no volume.
pub fn mounted_with(view: &View, namespace: &str, claim: &str, planned: &[String]) -> Vec<String> {
    let templates = ClaimSets::of(view, namespace);
    let mut seen = BTreeSet::from([claim.to_owned()]);
    let mut unvisited = VecDeque::from([claim.to_owned()]);
    let mut found = Vec::new();

    while let Some(current) = unvisited.pop_front() {
        let mut names: BTreeSet<String> = templates.mounted_with(&current).cloned().collect();
        for pod in claim_users::pods_of(view, namespace, &current) {
            names.extend(claim_users::claims_if_named(pod, "claimName"));
        }

        for name in names {
            if !seen.insert(name.clone()) || is_ephemeral(view, namespace, &name) {
                continue;
            }
            let is_planned = planned.contains(&name) && view.bound_volume(namespace, &name).is_none();
            if is_planned || node_of(view, namespace, &name).is_some() {
                found.push(name.clone());
                unvisited.push_back(name);
            }
        }
    }
    found
}

/// Returns the sets of two or more of these claims that are mounted together. A claim with a volume that is not local
/// is in none, because such a volume is often shared by unrelated workloads.
pub fn groups_among(view: &View, namespace: &str, claims: &[String]) -> Vec<Vec<String>> {
    let mut groups: Vec<Vec<String>> = Vec::new();
    for claim in claims {
        let is_shared = view.bound_volume(namespace, claim).is_some_and(|volume| local_place(&volume).is_none());
        if is_shared || groups.iter().flatten().any(|grouped| grouped == claim) {
            continue;
        }

        let mut group = vec![claim.clone()];
        group.extend(mounted_with(view, namespace, claim, claims).into_iter().filter(|name| claims.contains(name)));
        if group.len() > 1 {
            groups.push(group);
        }
    }
    groups
}

fn node_of(view: &View, namespace: &str, claim: &str) -> Option<String> {
    let volume = view.bound_volume(namespace, claim)?;
    local_place(&volume).map(|(node, _)| node.to_owned())
}
