//! Saves the values for a container's probes and hooks in the pod's directory in memory, which outlives the agent.
//!
//! They cannot be read from the Secret for each probe. After a password changes, the old pods must pass their health
//! checks with the old password until they are replaced.

use std::{fs, io, path::PathBuf};

use copepod_base::{Durability, replace_file};
use copepod_host::NodeInfo;
use copepod_interfaces::PodRef;
use copepod_pods::{
    command_values::{self, CommandValues},
    env::ContainerEnv,
};
use k8s_openapi::api::core::v1::Container;

/// Saves the values of a container that is about to start.
pub fn save(node: &NodeInfo, pod: &PodRef, container: &Container, env: &ContainerEnv) -> io::Result<()> {
    let CommandValues(values) = CommandValues::of(container, env);
    if values.is_empty() {
        return Ok(());
    }

    fs::create_dir_all(node.pod_memory(&pod.uid))?;
    replace_file(&path(node, pod, container), &serde_json::to_vec(&values)?, Durability::PowerCuts)
}

/// Reads the values of a running container. It has none if an agent of 0.3.0 started it.
pub fn load(node: &NodeInfo, pod: &PodRef, container: &Container) -> io::Result<CommandValues> {
    if command_values::names(container).next().is_none() {
        return Ok(CommandValues::default());
    }

    match fs::read(path(node, pod, container)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(CommandValues::default()),
        saved => Ok(CommandValues(serde_json::from_slice(&saved?)?)),
    }
}

fn path(node: &NodeInfo, pod: &PodRef, container: &Container) -> PathBuf {
    node.pod_memory(&pod.uid).join(format!("command-values.v1.{}", container.name))
}
