//! Level 1, of version 0.1.0: ServiceCIDRs had no effect, and the cluster had a role of Kubernetes' metrics server.

use copepod_api::{
    Key, Resource, json::list_at, k8s_openapi::api::networking::v1::ServiceCIDR, service_cidrs::is_admitted,
};
use copepod_store::View;

use crate::Conversion;

/// A server-side apply of the metrics server conflicts with the cluster's own role of this name.
const METRICS_ROLE: &str = "system:aggregated-metrics-reader";

pub(crate) fn convert(view: &View, conversion: &mut Conversion) {
    // Their controller submits them to admission, which checks the ranges.
    for range in view.list::<ServiceCIDR>(None).filter(|range| !is_admitted(range)) {
        let name = range.key().name();
        conversion.notes.push(format!(
            "the ServiceCIDR {name} had no effect, and now provides cluster IPs if its range is valid; if you do not \
             want that, run `copepod delete servicecidr {name}`"
        ));
    }

    let roles = Resource::new("rbac.authorization.k8s.io", "clusterroles");
    if let Some(role) = view.object(&Key::new(roles, "", METRICS_ROLE)) {
        let managers = list_at(role.value(), "metadata.managedFields");
        if !managers.is_empty() && managers.iter().all(|entry| entry["manager"] == "system:bootstrap") {
            conversion.delete(role);
        }
    }
}
