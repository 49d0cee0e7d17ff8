//! Completes and validates the status of a pod.

use std::collections::BTreeSet;

use copepod_api::{
    Timestamp,
    validation::{field::FieldErrors, names},
};
use serde_json::Value;

use crate::{
    json::{self, at, find_text, has, list_at, text_at},
    validation::{
        addresses,
        field_checks::{LocatedValue, immutable},
        resource_names,
    },
};

const STATUSES: [&str; 3] = ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"];

/// The class of service is set at creation, and writers of the status need not know it. Of `podIP` and `podIPs` they may know one;
/// where the two disagree, the older field counts.
pub fn complete(new: &mut Value, old: &Value, _: Timestamp) {
    let Some(status) = json::object(new, "status") else { return };
    if find_text(status, "qosClass").is_none() {
        json::copy_field(status, "qosClass", &old["status"]);
    }
    let first = list_at(status, "podIPs").first().and_then(|first| find_text(first, "ip"));
    match (find_text(status, "podIP"), first) {
        (Some(only), first) if first != Some(only) => json::set(status, "podIPs", serde_json::json!([{"ip": only}])),
        (None, Some(first)) => json::set(status, "podIP", first.to_owned()),
        _ => (),
    }
}

pub fn validate(new: &Value, old: &Value, errors: &mut FieldErrors) {
    let status = LocatedValue { value: at(new, "status"), path: "status" };
    if has(old, "status.qosClass") {
        immutable(new, old, &["status.qosClass"], errors);
    }
    status.at_least("observedGeneration", 0, errors);
    status.named("nominatedNodeName", names::dns_subdomain, errors);
    status.each("conditions", |condition| {
        condition.always_named("type", names::qualified_name, errors);
        condition.at_least("observedGeneration", 0, errors);
    });
    for list in ["podIPs", "hostIPs"] {
        let mut seen = BTreeSet::new();
        status.each(list, |entry| {
            let text = text_at(entry.value, "ip");
            match addresses::parse_ip(text) {
                Err(why) => errors.invalid(entry.path, text, &why),
                Ok(address) if !seen.insert(address.is_ipv4()) => {
                    errors.invalid(status.path_of(list), text, "may specify no more than one IP for each IP family")
                }
                Ok(_) => {}
            }
        });
    }
    if let Some(first) =
        list_at(status.value, "hostIPs").first().filter(|first| text_at(first, "ip") != text_at(status.value, "hostIP"))
    {
        errors.invalid("status.hostIPs[0].ip", &first["ip"], "must be equal to `hostIP`");
    }
    for list in STATUSES {
        status.each(list, |container| of_container(container, list == "ephemeralContainerStatuses", errors));
    }
    // A patch of the status alone comes without the containers and claims that these refer to.
    if has(new, "spec.containers") {
        claims(&status, &new["spec"], errors);
    }
}

fn of_container(container: &LocatedValue<'_>, is_ephemeral: bool, errors: &mut FieldErrors) {
    for id in ["user.linux.uid", "user.linux.gid"] {
        container.at_least(id, 0, errors);
        container.at_most(id, i32::MAX.into(), errors);
    }
    container.each("user.linux.supplementalGroups", |group| {
        if group.value.as_i64().is_none_or(|id| !(0..=i64::from(i32::MAX)).contains(&id)) {
            errors.invalid(group.path, group.value, "must be between 0 and 2147483647, inclusive");
        }
    });
    if is_ephemeral && container.is_set("allocatedResourcesStatus") {
        return errors
            .forbidden(container.path_of("allocatedResourcesStatus"), "must not be specified in container status");
    }
    container.each("allocatedResourcesStatus", |resource| {
        resource
            .each("resources", |device| device.always_one_of("health", &["Healthy", "Unhealthy", "Unknown"], errors));
    });
}

/// Validates which ResourceClaims were made for the pod.
fn claims(status: &LocatedValue<'_>, spec: &Value, errors: &mut FieldErrors) {
    let named = |lists: &[&str]| -> BTreeSet<&str> {
        lists.iter().flat_map(|list| list_at(spec, list)).map(|item| text_at(item, "name")).collect()
    };
    let (claims, containers) = (named(&["resourceClaims"]), named(&["containers", "initContainers"]));
    status.each("resourceClaimStatuses", |claim| {
        let name = text_at(claim.value, "name");
        if !claims.contains(name) {
            errors.invalid(claim.path_of("name"), name, "must match the name of an entry in `spec.resourceClaims`");
        }
        claim.named_if_set("resourceClaimName", names::dns_subdomain, errors);
    });
    if !has(status.value, "extendedResourceClaimStatus") {
        return;
    }
    status.required("extendedResourceClaimStatus.requestMappings", errors);
    status.always_named("extendedResourceClaimStatus.resourceClaimName", names::dns_subdomain, errors);
    status.each("extendedResourceClaimStatus.requestMappings", |mapping| {
        let (container, resource) = (text_at(mapping.value, "containerName"), text_at(mapping.value, "resourceName"));
        if !containers.contains(container) {
            errors.invalid(mapping.path_of("containerName"), container, "must match the name of a container");
        } else if resource_names::is_native(resource) {
            errors.invalid(mapping.path_of("resourceName"), resource, "must be the name of an extended resource");
        }
        mapping.always_named("requestName", names::dns_label, errors);
    });
}
