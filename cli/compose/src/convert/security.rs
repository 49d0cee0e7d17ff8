//! Who a container runs as, what it may do, and what it shares with its node.

use copepod_api::{
    compose::{
        GROUPS_ANNOTATION_PREFIX, USER_ANNOTATION_PREFIX,
        gpus::{NVIDIA_GPU, NVIDIA_RUNTIME},
    },
    json::at,
};
use serde_json::json;

use super::{Pod, Project, dns_label, push};
use crate::{Checked, tree::YamlNode};

pub(super) fn add(project: &mut Project, pod: &mut Pod, service: &YamlNode) -> Checked {
    user(pod, service)?;
    for (key, field) in [("privileged", "privileged"), ("read_only", "readOnlyRootFilesystem")] {
        if service.flag(key, false)? {
            pod.container["securityContext"][field] = json!(true);
        }
    }
    for (key, field) in [("cap_add", "add"), ("cap_drop", "drop")] {
        for name in service.texts(key)? {
            let name = json!(name.to_uppercase().trim_start_matches("CAP_"));
            push(&mut pod.container["securityContext"]["capabilities"][field], name);
        }
    }
    for option in service.items("security_opt")? {
        let (field, value) = match option.text()?.split_once([':', '=']).unwrap_or((option.text()?, "true")) {
            ("no-new-privileges", value) => ("allowPrivilegeEscalation", json!(value == "false")),
            ("seccomp", "unconfined") => ("seccompProfile", json!({"type": "Unconfined"})),
            ("seccomp", "builtin") => ("seccompProfile", json!({"type": "RuntimeDefault"})),
            ("apparmor", "unconfined") => ("appArmorProfile", json!({"type": "Unconfined"})),
            ("apparmor", name) => ("appArmorProfile", json!({"type": "Localhost", "localhostProfile": name})),
            _ => {
                option.is_read.set(false);
                continue;
            }
        };
        pod.container["securityContext"][field] = value;
    }
    for (key, field) in [("pid", "hostPID"), ("ipc", "hostIPC")] {
        match service.text_at(key)? {
            Some("host") => pod.spec[field] = json!(true),
            None | Some("private" | "shareable") => (),
            Some(_) => service.require(key)?.is_read.set(false),
        }
    }
    if let Some(runtime) = service.text_at("runtime")?.filter(|runtime| *runtime != "runc") {
        pod.spec["runtimeClassName"] = json!(runtime);
        let needs_class = runtime != NVIDIA_RUNTIME
            || project.options.is_portable
            || at(&pod.container, "resources.limits").get(NVIDIA_GPU).is_none();
        if needs_class {
            project.warn(
                service.require("runtime")?,
                format!("pods are created only if the cluster has the RuntimeClass {runtime}"),
            );
        }
    }
    Ok(())
}

fn user(pod: &mut Pod, service: &YamlNode) -> Checked {
    for group in service.items("group_add")? {
        match (group.number(), group.text()?) {
            (Ok(id), _) => push(&mut pod.spec["securityContext"]["supplementalGroups"], json!(id)),
            (Err(_), name) if name.is_empty() || name.contains(',') => return Err(group.expected("a group")),
            (Err(_), name) => pod.annotate(&format!("{GROUPS_ANNOTATION_PREFIX}{}", dns_label(&service.key)), name),
        }
    }
    // `${UID}:${GID}` without these variables names nobody.
    let Some(user) = service.text_at("user")?.filter(|user| *user != ":") else { return Ok(()) };
    let number = |name: &str| if name == "root" { Some(0) } else { name.parse::<u32>().ok() };
    let Some(ids) = user.splitn(2, ':').map(number).collect::<Option<Vec<u32>>>() else {
        pod.annotate(&format!("{USER_ANNOTATION_PREFIX}{}", dns_label(&service.key)), user);
        return Ok(());
    };
    for (field, id) in ["runAsUser", "runAsGroup"].into_iter().zip(&ids) {
        pod.container["securityContext"][field] = json!(id);
    }
    if ids[0] != 0 {
        pod.container["securityContext"]["runAsNonRoot"] = json!(true);
    }
    Ok(())
}
