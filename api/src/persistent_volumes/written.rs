//! The volumes that a pod can write to and that outlive it.

use std::fmt;

use serde_json::Value;

/// Equal for two pods of a namespace if they write to the same files; for a `hostPath`, if they are on one node too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WrittenVolume<'a> {
    Claim(&'a str),
    HostPath(&'a str),
    Nfs { server: &'a str, path: &'a str },
}

impl<'a> WrittenVolume<'a> {
    /// Those of a pod, or of a pod template.
    pub fn of(pod: &'a Value) -> Vec<WrittenVolume<'a>> {
        let items = |list: &'a Value| list.as_array().into_iter().flatten();
        let containers = || items(&pod["spec"]["initContainers"]).chain(items(&pod["spec"]["containers"]));
        let is_written = |volume: &&Value| {
            let mut mounts = containers().flat_map(|container| items(&container["volumeMounts"]));
            mounts.any(|mount| mount["name"] == volume["name"] && mount["readOnly"] != true)
                && ["persistentVolumeClaim", "nfs"].iter().all(|source| volume[source]["readOnly"] != true)
        };
        let source = |volume: &'a Value| {
            let text = |source: &str, field: &str| volume[source][field].as_str();
            let nfs = || Some(WrittenVolume::Nfs { server: text("nfs", "server")?, path: text("nfs", "path")? });
            let claim = text("persistentVolumeClaim", "claimName").map(WrittenVolume::Claim);
            claim.or(text("hostPath", "path").map(WrittenVolume::HostPath)).or_else(nfs)
        };
        items(&pod["spec"]["volumes"]).filter(is_written).filter_map(source).collect()
    }
}

impl fmt::Display for WrittenVolume<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WrittenVolume::Claim(name) => write!(out, "PVC {name}"),
            WrittenVolume::HostPath(path) => write!(out, "hostPath {path}"),
            WrittenVolume::Nfs { server, path } => write!(out, "NFS export {server}:{path}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_writable_mounts_of_lasting_volumes_count() {
        let mounts = ["data", "export", "scratch", "frozen"].map(|name| json!({"name": name}));
        let pod = json!({"spec": {
            "initContainers": [{"volumeMounts": [{"name": "host"}, {"name": "read", "readOnly": true}]}],
            "containers": [{"volumeMounts": mounts}],
            "volumes": [
                {"name": "data", "persistentVolumeClaim": {"claimName": "a"}},
                {"name": "read", "persistentVolumeClaim": {"claimName": "b"}},
                {"name": "unmounted", "persistentVolumeClaim": {"claimName": "c"}},
                {"name": "frozen", "persistentVolumeClaim": {"claimName": "d", "readOnly": true}},
                {"name": "host", "hostPath": {"path": "/srv"}},
                {"name": "export", "nfs": {"server": "nas", "path": "/x"}},
                {"name": "scratch", "emptyDir": {}},
            ],
        }});
        let written: Vec<String> = WrittenVolume::of(&pod).iter().map(ToString::to_string).collect();
        assert_eq!(written, ["PVC a", "hostPath /srv", "NFS export nas:/x"]);
    }
}
