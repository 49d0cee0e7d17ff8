//! What a service uses of its machine: `devices`, `host-gateway` and `sysctls`.

use copepod_api::{
    compose::machine::{HOST_GATEWAY_ANNOTATION, are_device_permissions, device_volume_name, with_network_sysctls},
    pod::sysctl::{self, SysctlAllowlist, SysctlNamespace},
};
use serde_json::json;

use super::{Pod, Project, gpus, list, push, replacement};
use crate::{Checked, tree::YamlNode};

const ALL_PERMISSIONS: &str = "rwm";

/// An item of `devices`, in either syntax.
struct DeviceMapping<'a> {
    source: &'a str,
    target: &'a str,
    permissions: &'a str,
}

/// Adds the `devices` of a service to its container, which must already have its mounts.
pub(super) fn add_devices(project: &mut Project, pod: &mut Pod, service: &YamlNode) -> Checked {
    for item in service.items("devices")? {
        let DeviceMapping { source, target, permissions } = parse_device(item)?;
        if is_cdi_name(source) {
            if gpus::id_of(source).is_none() {
                project.warn(item, "a CDI device other than nvidia.com/gpu is ignored; use its path");
            }
            continue;
        }
        if !replacement::takes_effect(project, pod.service, item, "this device") {
            continue;
        }

        // Most devices, such as serial ports, serve one program at a time.
        pod.is_exclusive = true;

        // A privileged container already has all devices, and starts even if this one is missing. The volume only ties
        // the service to its machine.
        if source == target && service.flag("privileged", false)? {
            push(&mut pod.spec["volumes"], json!({"name": "all-devices", "hostPath": {"path": "/dev"}}));
            continue;
        }

        let name = device_volume_name(permissions, list(&pod.spec["volumes"]).len());
        push(&mut pod.spec["volumes"], json!({"name": name, "hostPath": {"path": source}}));

        // Files often list a device under `volumes` too.
        let mounts = &mut pod.container["volumeMounts"];
        if let Some(mounts) = mounts.as_array_mut() {
            mounts.retain(|mount| mount["mountPath"] != target);
        }
        push(mounts, json!({"name": name, "mountPath": target}));
    }
    Ok(())
}

/// Makes a name in `extra_hosts` resolve to the pod's node.
pub(super) fn add_host_gateway(project: &mut Project, pod: &mut Pod, at: &YamlNode, name: &str) -> Checked {
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_graphic() && !b",#".contains(&byte)) {
        return Err(at.expected("a host name before host-gateway"));
    }

    if replacement::takes_effect(project, pod.service, at, "host-gateway") {
        pod.annotate(HOST_GATEWAY_ANNOTATION, name);
    }
    Ok(())
}

/// Adds the `sysctls` of a service to its pod, and refuses those that no node could set.
pub(super) fn add_sysctls(project: &mut Project, pod: &mut Pod, service: &YamlNode) -> Checked {
    let mut allowed_everywhere = SysctlAllowlist::default();
    if !project.options.is_portable {
        allowed_everywhere = with_network_sysctls(allowed_everywhere);
    }

    for setting in service.entries("sysctls")? {
        let name = sysctl::dotted(&setting.key);
        let belongs_to_machine = match SysctlNamespace::of(&name) {
            Some(SysctlNamespace::Net) => pod.service.text_at("network_mode")? == Some("host"),
            Some(SysctlNamespace::Ipc) => service.text_at("ipc")? == Some("host"),
            None => true,
        };
        if belongs_to_machine {
            return Err(
                setting.message("this sysctl would change the machine; set it in /etc/sysctl.d on the node instead")
            );
        }
        if name.contains(".conf.eth0.") {
            return Err(setting.message("sysctls are set before eth0 exists; replace `eth0` with `default`"));
        }
        if allowed_everywhere.place(&name, false, false).is_err() {
            project.warn(setting, "the pod runs only on nodes that list this sysctl in allowedUnsafeSysctls");
        }

        push(&mut pod.spec["securityContext"]["sysctls"], json!({"name": *setting.key, "value": setting.text()?}));
    }
    Ok(())
}

/// Returns whether a source is a name such as `nvidia.com/gpu=all`.
fn is_cdi_name(source: &str) -> bool {
    !source.starts_with('/') && source.contains('=')
}

fn parse_device(item: &YamlNode) -> Checked<DeviceMapping<'_>> {
    let (source, target, permissions) = if item.is_map() {
        let source = item.require("source")?.text()?;
        (source, item.text_at("target")?.unwrap_or(source), item.text_at("permissions")?.unwrap_or(ALL_PERMISSIONS))
    } else {
        let parts: Vec<&str> = item.text()?.split(':').collect();
        match parts[..] {
            [source] => (source, source, ALL_PERMISSIONS),
            [source, permissions] if are_device_permissions(permissions) => (source, source, permissions),
            [source, target] => (source, target, ALL_PERMISSIONS),
            [source, target, permissions] => (source, target, permissions),
            _ => return Err(item.expected("SOURCE[:TARGET][:PERMISSIONS]")),
        }
    };
    if is_cdi_name(source) {
        return Ok(DeviceMapping { source, target, permissions });
    }

    let source = source.trim_end_matches('/');
    let target = target.trim_end_matches('/');
    if !source.starts_with('/') || !target.starts_with('/') {
        return Err(item.expected("absolute paths, as in /dev/ttyUSB0:/dev/ttyUSB0"));
    }
    if !are_device_permissions(permissions) {
        return Err(item.expected("permissions that combine r, w and m"));
    }
    Ok(DeviceMapping { source, target, permissions })
}
