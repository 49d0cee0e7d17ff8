//! Rules for the names of resources, as containers, limit ranges and quotas use them.

use copepod_api::{schema::closest_name, validation::names};

pub const HUGE_PAGES: &str = "hugepages-";

/// What quotas count one by one.
const COUNTED: &[&str] = &[
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
    "services.loadbalancers",
    "services.nodeports",
];

/// What quotas add up.
const SUMMED: &[&str] = &[
    "cpu",
    "ephemeral-storage",
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
    "requests.storage",
];

/// Whether it is a resource of Kubernetes, and not an extended resource.
pub fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Whether requests may be below limits. Devices and huge pages cannot be overcommitted.
pub fn is_shared(name: &str) -> bool {
    is_native(name) && !name.starts_with(HUGE_PAGES)
}

/// Whether there are no fractions of it.
pub fn is_counted(name: &str) -> bool {
    COUNTED.contains(&name) || !is_native(name) && !name.starts_with("requests.")
}

/// Whether every cluster knows it in quotas.
pub fn is_standard_in_quotas(name: &str) -> bool {
    COUNTED.contains(&name) || SUMMED.contains(&name) || name.trim_start_matches("requests.").starts_with(HUGE_PAGES)
}

/// Any resource: a standard one, or one with a domain.
pub fn any(name: &str) -> Result<(), String> {
    names::qualified_name(name)?;
    match name.contains('/') || name == "storage" || is_standard_in_quotas(name) {
        true => Ok(()),
        false => Err("must be a standard resource type or fully qualified".to_owned()),
    }
}

pub fn of_quotas(name: &str) -> Result<(), String> {
    names::qualified_name(name)?;
    if name.contains('/') || is_standard_in_quotas(name) {
        return Ok(());
    }
    let meant = closest_name(name, COUNTED.iter().chain(SUMMED).copied());
    let meant = meant.map(|meant| format!(" (did you mean {meant:?}?)")).unwrap_or_default();
    Err(format!("must be a standard resource for quota{meant}"))
}

pub fn of_containers(name: &str) -> Result<(), String> {
    names::qualified_name(name)?;
    let is_compute = matches!(name, "cpu" | "memory" | "ephemeral-storage") || name.starts_with(HUGE_PAGES);
    if !name.contains('/') && !is_compute {
        Err("must be a standard resource for containers".to_owned())
    } else if !is_native(name)
        && (name.starts_with("requests.") || names::qualified_name(&format!("requests.{name}")).is_err())
    {
        Err("doesn't follow extended resource name standard".to_owned())
    } else {
        Ok(())
    }
}
