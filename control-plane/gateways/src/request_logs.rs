//! Decides which routes have a request log, and to which namespace it belongs.

use copepod_api::{Key, Object, resource::NAMESPACES};
use copepod_store::View;

use crate::{access_rules::PREFIX, ingress_annotations::reader::flag, settings::GatewaySettings};

const SWITCH: &str = "enable-access-log";

/// Returns the `RouteAction::log_owner` of a route.
pub(crate) fn owner(view: &View, route: &Object) -> Option<String> {
    if !own_choice(route).or_else(|| GatewaySettings::of(view).is_on(SWITCH)).unwrap_or(true) {
        return None;
    }

    Some(view.object(&Key::new(NAMESPACES, "", route.key.namespace()))?.meta.uid.clone())
}

/// Returns whether the annotation of a route turns its log on or off.
pub(crate) fn own_choice(route: &Object) -> Option<bool> {
    flag(route.meta.annotations.get(&format!("{PREFIX}{SWITCH}"))?.trim()).ok()
}
