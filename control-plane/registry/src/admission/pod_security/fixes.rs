//! The edits that make a pod comply with the level `baseline`, in the terms of the file that defines it.

use std::collections::BTreeSet;

use copepod_api::compose::{SERVICE_LABEL, port_scopes::is_public};
use serde_json::Value;

use crate::json::{at, find_number, find_text, list_at};

/// Returns one line for each fix of a pod or template.
pub fn fixes(pod: &Value) -> BTreeSet<String> {
    let is_compose = at(pod, "metadata.labels").get(SERVICE_LABEL).is_some();
    let ports = list_at(pod, "spec.containers").iter().flat_map(|container| list_at(container, "ports"));
    let port_fixes = ports.filter_map(|port| {
        let number = find_number(port, "hostPort").filter(|number| *number != 0)?;
        Some(match find_text(port, "hostIP") {
            _ if !is_compose => format!("publish port {number} with a Service instead"),
            Some("0.0.0.0") | None => format!("remove `mode: host` from port {number}"),
            Some(address) if address.parse().is_ok_and(|address| is_public(&address)) => {
                format!("replace the address in {address}:{number} with 0.0.0.0")
            }
            // Without an address, these two are public.
            Some(address) if [80, 443].contains(&number) => {
                format!("replace {address}:{number} with another port, without an address, which is private")
            }
            Some(address) => format!("remove the address from {address}:{number}, which leaves the port private"),
        })
    });

    let paths = list_at(pod, "spec.volumes").iter().filter_map(|volume| find_text(volume, "hostPath.path"));
    let path_fixes = paths.map(|path| match path {
        "/etc/localtime" | "/etc/timezone" => format!("remove the mount of {path}, and set the variable TZ"),
        _ => format!("remove the mount of {path}, or copy its files into a volume"),
    });

    port_fixes.chain(path_fixes).collect()
}
