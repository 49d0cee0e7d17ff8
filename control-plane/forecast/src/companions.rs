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
            if let Some(volume) = view.bound_volume(namespace, &name)
                && let Some((node, _)) = local_place(&volume)
            {
                found.push(CompanionClaim { name: name.clone(), node: node.to_owned() });
                unvisited.push_back(name);
            } else if planned.contains(&name) {
                unvisited.push_back(name);
            }
        }
    }
    found
}
