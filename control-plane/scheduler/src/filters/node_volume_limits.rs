//! A node takes only so many volumes of a CSI driver as the driver has said in its CSINode.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    csi::{self, CSI_NODES},
    k8s_openapi::api::{
        core::v1::{PersistentVolume, PersistentVolumeClaim},
        storage::v1::{CSINode, StorageClass},
    },
};
use copepod_store::View;

use super::Filter;
use crate::{filters::FilterContext, fit_error::FilterReason, nodes::table::NodeTable, pods::shape::PodShape};

pub const FILTER: Filter = Filter { fits, why };

/// The nodes that may be too full for a class of pods, and the drivers of the claims that count there.
#[derive(Default)]
pub struct VolumeLimitState {
    /// By row, and by driver of the class.
    limits: BTreeMap<usize, Vec<(String, usize)>>,
    /// By namespace and claim; `None` for claims without a driver.
    drivers: BTreeMap<String, BTreeMap<String, Option<String>>>,
}

impl VolumeLimitState {
    pub fn of(table: &NodeTable, view: &View, shape: &PodShape) -> VolumeLimitState {
        let mut state = VolumeLimitState::default();
        if shape.claims.is_empty() || view.count(&CSI_NODES) == 0 {
            return state;
        }
        state.look_up(view, shape);
        let own: BTreeSet<String> = state.drivers.values().flat_map(BTreeMap::values).flatten().cloned().collect();
        for node in view.list::<CSINode>(None) {
            let Some(row) = table.row(node.key().name()) else { continue };
            let limits = node.spec.drivers.iter().filter(|driver| own.contains(&driver.name)).filter_map(|driver| {
                let limit = usize::try_from(driver.allocatable.as_ref()?.count?).ok()?;
                // The claims of most nodes need not be looked up: even all of them are fewer.
                (table.n_claims[row] + shape.claims.len() > limit).then(|| (driver.name.clone(), limit))
            });
            let limits: Vec<_> = limits.collect();
            if !limits.is_empty() {
                table.pods_at(row).for_each(|placed| state.look_up(view, &placed.shape));
                state.limits.insert(row, limits);
            }
        }
        state
    }

    fn look_up(&mut self, view: &View, shape: &PodShape) {
        for claim in &shape.claims {
            let known = self.drivers.entry(shape.namespace.clone()).or_default();
            known.entry(claim.clone()).or_insert_with(|| driver(view, &shape.namespace, claim));
        }
    }

    /// The claims of a pod that have this driver.
    fn claims<'a>(&'a self, shape: &'a PodShape, driver: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        let of = |claim: &str| self.drivers.get(&shape.namespace)?.get(claim)?.as_deref();
        let claims = shape.claims.iter().filter(move |claim| of(claim) == Some(driver));
        claims.map(|claim| (shape.namespace.as_str(), claim.as_str()))
    }
}

/// The driver of a claim's volume, or the one that is going to make it.
fn driver(view: &View, namespace: &str, claim: &str) -> Option<String> {
    let claim = view.get::<PersistentVolumeClaim>(namespace, claim)?;
    let spec = claim.spec.as_ref()?;
    match spec.volume_name.as_deref().and_then(|name| view.get::<PersistentVolume>("", name)) {
        Some(volume) => Some(csi::source(volume.spec.as_ref()?)?.driver.clone()),
        None => Some(view.get::<StorageClass>("", spec.storage_class_name.as_deref()?)?.provisioner.clone()),
    }
}

fn fits(context: &FilterContext<'_>, row: usize) -> bool {
    let state = context.volume_limits;
    state.limits.get(&row).into_iter().flatten().all(|(driver, limit)| {
        let there: BTreeSet<_> = context.table.pods_at(row).flat_map(|pod| state.claims(&pod.shape, driver)).collect();
        let new: BTreeSet<_> = state.claims(context.shape, driver).filter(|claim| !there.contains(claim)).collect();
        new.is_empty() || there.len() + new.len() <= *limit
    })
}

fn why<'a>(context: &FilterContext<'a>, row: usize, reasons: &mut Vec<FilterReason<'a>>) {
    if !fits(context, row) {
        reasons.push(FilterReason::VolumeLimit);
    }
}
