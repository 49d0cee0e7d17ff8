//! The PVCs whose `hostPath` or `local` PV is lost with a node, and how to restore them on another one.
//!
//! No operation moves such a PV, so the user changes its node affinity. That releases the waiting pods, which is why the
//! order of the steps matters.

use copepod_api::{
    Key,
    k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeSpec},
    persistent_volumes,
};
use serde_json::json;

/// A PVC whose PV is a directory of a node that is given up.
pub struct StrandedDirectory {
    pub claim: Key,
    /// The name of the PV.
    pub volume: String,
    pub node: String,
}

impl StrandedDirectory {
    /// Returns `None` unless the volume is bound, is a directory of `node`, and is shared with none of `remaining`.
    pub fn of(volume: &PersistentVolume, node: &str, remaining: &[&str]) -> Option<StrandedDirectory> {
        let spec = volume.spec.as_ref()?;
        let is_bound = volume.status.as_ref()?.phase.as_deref() == Some("Bound");
        if !is_bound || !is_directory_on(spec, node) || remaining.iter().any(|other| is_directory_on(spec, other)) {
            return None;
        }

        let claim = persistent_volumes::claim_of_volume(volume)?;
        Some(StrandedDirectory { claim, volume: volume.metadata.name.clone()?, node: node.to_owned() })
    }

    /// Returns why it is neither promoted nor restored automatically, and what to do.
    pub fn problem(&self) -> String {
        let steps = directory_restore_steps(self.claim.namespace(), self.claim.name(), &self.volume);
        format!("its PV {} is a path of node {}; once that node is deleted, {steps}", self.volume, self.node)
    }
}

/// Returns the steps that restore the PVC of a `hostPath` or `local` PV on another node.
pub fn directory_restore_steps(namespace: &str, claim: &str, volume: &str) -> String {
    let patch = json!({"spec": {"nodeAffinity": persistent_volumes::affinity_to("NODE")}});
    format!(
        "restore the PVC on another node in this order, or its pods start on an empty directory: \
         (1) `copepod stop WORKLOAD -n {namespace}`; \
         (2) `copepod patch pv {volume} --type merge -p '{patch}'`; \
         (3) `copepod volume restore {claim} -n {namespace} --at TIME` with a time just before step 2, or for a manual \
         backup `copepod restore BACKUP -n {namespace} --volumes metadata.name={claim}`; \
         (4) `copepod start WORKLOAD -n {namespace}`"
    )
}

/// Returns whether a volume is a path on the disk of a node. The node affinity of other volumes only limits access.
pub(crate) fn is_directory_on(spec: &PersistentVolumeSpec, node: &str) -> bool {
    let is_directory = spec.local.is_some() || spec.host_path.is_some();
    let selects = |node: &str| {
        persistent_volumes::is_reachable(spec, node, |label| (label == "kubernetes.io/hostname").then_some(node))
    };
    // An affinity that accepts any name is that of a mount that all machines have.
    is_directory && selects(node) && !selects("")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what the loss of n2 does to a PV for these nodes, while n1 remains.
    fn stranded(source: &str, nodes: &[&str], phase: &str) -> Option<StrandedDirectory> {
        let hosts = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": nodes});
        let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [hosts]}]}});
        let volume = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": "by-hand"},
            "spec": {
                source: {"path": "/srv", "server": "nas"},
                "claimRef": {"namespace": "shop", "name": "data"},
                "nodeAffinity": (!nodes.is_empty()).then_some(affinity),
            },
            "status": {"phase": phase},
        });
        StrandedDirectory::of(&serde_json::from_value(volume).unwrap(), "n2", &["n1"])
    }

    #[test]
    fn only_a_bound_directory_that_no_other_node_has_is_stranded() {
        for (source, nodes, phase, expected) in [
            ("hostPath", &["n2"][..], "Bound", true),
            ("local", &["n2"], "Bound", true),
            ("hostPath", &["n1"], "Bound", false),
            ("hostPath", &["n1", "n2"], "Bound", false),
            ("hostPath", &[], "Bound", false),
            ("hostPath", &["n2"], "Released", false),
            ("nfs", &["n2"], "Bound", false),
        ] {
            assert_eq!(stranded(source, nodes, phase).is_some(), expected, "{source} {nodes:?} {phase}");
        }
    }

    #[test]
    fn the_workload_is_stopped_until_the_files_are_restored() {
        let problem = stranded("hostPath", &["n2"], "Bound").unwrap().problem();
        let steps = ["copepod stop", "patch pv by-hand", "volume restore data -n shop --at", "copepod start"];

        assert!(steps.map(|step| problem.find(step).unwrap()).is_sorted(), "{problem}");
    }
}
