//! Prefers, for a new local volume, the nodes that have other volumes of its project.
//!
//! A project is usually down if any of its volumes is. With them on three machines, three failures can stop it instead
//! of one. The score applies only until a pod's volumes exist, so it moves nothing.

use std::collections::BTreeSet;

use copepod_api::{
    Object,
    json::{list_at, text_at},
    persistent_volumes::{self, SELECTED_NODE_ANNOTATION},
    projects::ObjectOwner,
    resource::{PERSISTENT_VOLUME_CLAIMS, STATEFUL_SETS},
};
use copepod_store::View;

use crate::{
    filters::volume_binding::{VolumeBindingState, VolumeProvisioner},
    nodes::table::NodeTable,
    scores::{POINT, SchedulingContext},
};

/// As much as a full node costs, so load alone does not separate the volumes. Memory that is measured to run out does,
/// and so does another replica of the same workload.
const WEIGHT: i64 = 100 * POINT;

/// The rows of the nodes with local volumes of the pod's project. It is empty unless the pod needs a new one.
#[derive(Default)]
pub struct ProjectVolumeNodes(BTreeSet<usize>);

impl ProjectVolumeNodes {
    pub fn of(table: &NodeTable, view: &View, claims: &VolumeBindingState) -> ProjectVolumeNodes {
        let mut new = claims.unbound.iter().filter(|unbound| unbound.maker == VolumeProvisioner::Agent).peekable();
        let Some(namespace) = new.peek().copied().map(|unbound| unbound.claim.key().namespace()) else {
            return ProjectVolumeNodes::default();
        };

        let projects = ClaimProjects::of(view, namespace);
        let Some(project) = new.find_map(|unbound| projects.get(unbound.claim.object())) else {
            return ProjectVolumeNodes::default();
        };

        let mut rows = BTreeSet::new();
        let mut unplaced = BTreeSet::new();
        for claim in view.objects(&PERSISTENT_VOLUME_CLAIMS, Some(namespace)) {
            if claim.meta.is_terminating() || projects.get(claim).as_ref() != Some(&project) {
                continue;
            }

            let volume = view.bound_volume(namespace, claim.key.name());
            let node = match &volume {
                Some(volume) => volume.spec.as_ref().and_then(persistent_volumes::local).map(|(node, _)| node),
                None => claim.meta.annotations.get(SELECTED_NODE_ANNOTATION),
            };
            rows.extend(node.and_then(|node| table.row(node)));
            if volume.is_none() {
                unplaced.insert(claim.key.name());
            }
        }

        // The view does not show the pods that were placed earlier in this cycle.
        rows.extend(table.rows_with_claims(namespace, &|claim| unplaced.contains(claim)));
        ProjectVolumeNodes(rows)
    }
}

pub fn score(context: &SchedulingContext<'_>, row: usize) -> i64 {
    if context.project_volumes.0.contains(&row) { WEIGHT } else { 0 }
}

/// Finds the projects of a namespace's claims.
struct ClaimProjects {
    /// The claims of a StatefulSet record no project. These are their names without the ordinal, with the set's project.
    templates: Vec<(String, String)>,
}

impl ClaimProjects {
    fn of(view: &View, namespace: &str) -> ClaimProjects {
        let mut templates = Vec::new();
        for set in view.objects(&STATEFUL_SETS, Some(namespace)) {
            let Some(owner) = ObjectOwner::of(set) else { continue };
            for template in list_at(set.value(), "spec.volumeClaimTemplates") {
                templates.push((format!("{}-{}", text_at(template, "metadata.name"), set.key.name()), owner.project()));
            }
        }
        ClaimProjects { templates }
    }

    /// Returns `None` for a claim without a project, and for one that ends with its pod.
    fn get(&self, claim: &Object) -> Option<String> {
        if claim.meta.controller().is_some_and(|owner| owner.kind == "Pod") {
            return None;
        }
        if let Some(owner) = ObjectOwner::of(claim) {
            return Some(owner.project());
        }

        let (stem, _) = claim.key.name().rsplit_once('-')?;
        self.templates.iter().find(|(name, _)| name == stem).map(|(_, project)| project.clone())
    }
}
