//! A pod with claims for devices waits until they are allocated, and runs on a node that can use them.
//!
//! The scheduler does not allocate devices. A pod that started without them would look as if it had them.

use copepod_api::{Key, Resource, k8s_openapi::api::core::v1::NodeSelector, pod::node_affinity};
use copepod_store::View;

use super::Filter;
use crate::{
    filters::FilterContext,
    fit_error::FilterReason,
    pods::shape::{DeviceClaim, PodShape},
};

pub const FILTER: Filter = Filter { fits, why };

pub const RESOURCE_CLAIMS: Resource = Resource::known("resource.k8s.io", "resourceclaims");

/// What the device claims of a class of pods require of nodes.
#[derive(Default)]
pub struct DeviceAllocationState {
    /// Why no node can take the pods yet.
    pub obstacle: Option<String>,
    /// The node selectors of the allocated claims, of those that have one.
    places: Vec<NodeSelector>,
}

impl DeviceAllocationState {
    pub fn of(view: &View, shape: &PodShape) -> DeviceAllocationState {
        let mut devices = DeviceAllocationState::default();
        for claim in &shape.devices {
            match place(view, &shape.namespace, claim) {
                Ok(place) => devices.places.extend(place),
                Err(obstacle) => devices.obstacle = Some(obstacle),
            }
        }
        devices
    }
}

/// The nodes that can use the devices of a claim; `None` if all can. An error says why there are no devices yet.
fn place(
    view: &View,
    namespace: &str,
    DeviceClaim { name, claim }: &DeviceClaim,
) -> Result<Option<NodeSelector>, String> {
    let Some(claim) = claim else {
        return Err(format!("waiting for a ResourceClaim to be created for the pod's resource claim \"{name}\""));
    };
    let object = view.object(&Key::new(RESOURCE_CLAIMS, namespace, claim.as_str()));
    let object = object.ok_or_else(|| format!("resourceclaim \"{claim}\" not found"))?;
    let allocation = &object.value()["status"]["allocation"];
    match allocation.is_object() {
        true => Ok(serde_json::from_value(allocation["nodeSelector"].clone()).ok()),
        false => Err(format!("waiting for devices to be allocated to resourceclaim \"{claim}\"")),
    }
}

fn fits(context: &FilterContext<'_>, row: usize) -> bool {
    let (obstacle, places) = (&context.devices.obstacle, &context.devices.places);
    obstacle.is_none() && places.iter().all(|place| is_there(context, row, place))
}

fn is_there(context: &FilterContext<'_>, row: usize, place: &NodeSelector) -> bool {
    let (name, labels) = (context.table.name(row), &context.table.labels[row]);
    let label = |key: &str| labels.get(key).map(String::as_str);
    place.node_selector_terms.iter().any(|term| node_affinity::matches_node_selector_term(term, &name, label))
}

fn why<'a>(context: &FilterContext<'a>, row: usize, reasons: &mut Vec<FilterReason<'a>>) {
    match &context.devices.obstacle {
        Some(obstacle) => reasons.push(FilterReason::Claim(obstacle)),
        None if fits(context, row) => {}
        None => reasons.push(FilterReason::Device),
    }
}
