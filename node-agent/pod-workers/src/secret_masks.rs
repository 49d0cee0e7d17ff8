//! Masks the values of a pod's Secrets in the output that goes into its status and events.
//!
//! Those reach users who cannot read Secrets, alerts and CI logs. A Secret can change while a container keeps the old
//! value, so the values are saved when a container starts, in the pod's directory in memory.

use std::{fs, io, path::PathBuf};

use copepod_api::secret_mask::{MaskedValue, SecretMask};
use copepod_assignments::{NodeView, references};
use copepod_base::{Durability, replace_file};
use copepod_host::{NodeInfo, pod_ref};
use copepod_interfaces::PodRef;
use k8s_openapi::api::core::v1::{Pod, Secret};

/// Bounds the work for each failed probe. The largest values are left out, which are usually copies of directories.
const SAVED_BYTES_MAX: usize = 128 << 10;

/// Adds the current values of the pod's Secrets to those that are saved. If that fails, the pod's output is omitted from
/// then on. Returns an error only if even that cannot be recorded.
pub fn save(node: &NodeInfo, view: &NodeView, pod: &Pod) -> io::Result<()> {
    if node.is_simulated {
        return Ok(());
    }

    let reference = pod_ref(pod);
    let Err(error) = add_values(node, view, pod, &reference) else { return Ok(()) };
    tracing::warn!(pod = reference.name, %error, "cannot save the values to mask, so the pod's messages omit its output");
    // An empty file needs no space, and `load` refuses it.
    fs::create_dir_all(node.pod_memory(&reference.uid))?;
    replace_file(&path(node, &reference), &[], Durability::Processes)
}

fn add_values(node: &NodeInfo, view: &NodeView, pod: &Pod, reference: &PodRef) -> io::Result<()> {
    let saved = load(node, reference)?;
    let mut values = saved.clone();
    for secret in references::all(pod).iter().filter_map(|key| view.at::<Secret>(key)) {
        values.extend(MaskedValue::all_in(&secret).into_iter().filter(|value| !saved.contains(value)));
    }

    values.sort_by_key(|value| value.text.len());
    let mut n_bytes = 0;
    values.retain(|value| {
        n_bytes += value.text.len();
        n_bytes <= SAVED_BYTES_MAX
    });
    if values == saved {
        return Ok(());
    }

    fs::create_dir_all(node.pod_memory(&reference.uid))?;
    replace_file(&path(node, reference), &serde_json::to_vec(&values)?, Durability::Processes)
}

/// Replaces the values of the pod's Secrets with `${NAME}`. Call this before truncating the output.
pub fn mask_output(node: &NodeInfo, pod: &PodRef, output: &str) -> String {
    if output.is_empty() {
        return String::new();
    }

    let values = load(node, pod).map_err(|error| error.to_string());
    match values.and_then(|values| SecretMask::new(&values)) {
        Ok(mask) => mask.apply(output),
        Err(error) => format!("the output is omitted, because its secret values cannot be masked: {error}"),
    }
}

fn load(node: &NodeInfo, pod: &PodRef) -> io::Result<Vec<MaskedValue>> {
    match fs::read(path(node, pod)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Ok(saved) if saved.is_empty() => Err(io::Error::other("the node could not save them")),
        saved => Ok(serde_json::from_slice(&saved?)?),
    }
}

fn path(node: &NodeInfo, pod: &PodRef) -> PathBuf {
    node.pod_memory(&pod.uid).join("secret-values.v1")
}
