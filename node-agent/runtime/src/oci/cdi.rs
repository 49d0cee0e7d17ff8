//! The Container Device Interface (CDI): vendors describe what containers need to use their devices.
//!
//! A name like `nvidia.com/gpu=0` refers to a file in one of two directories. It lists environment variables, device
//! files, mounts and hooks.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use copepod_api::decode::{self, DecodeLimits};
use copepod_base::entries_if_exists;
use serde::Deserialize;
use serde_json::json;

use crate::{ContainerSpec, DeviceFile, Mount};

/// Files in the later directory take precedence.
pub const SPEC_DIRECTORIES: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

/// Annotations of a container with this prefix name such devices, separated by commas.
const ANNOTATION_PREFIX: &str = "cdi.k8s.io/";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CdiSpec {
    kind: String,
    #[serde(default)]
    devices: Vec<Device>,
    #[serde(default)]
    container_edits: ContainerEdits,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Device {
    name: String,
    #[serde(default)]
    container_edits: ContainerEdits,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ContainerEdits {
    env: Vec<String>,
    device_nodes: Vec<DeviceNode>,
    mounts: Vec<CdiMount>,
    hooks: Vec<Hook>,
    additional_gids: Vec<u32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DeviceNode {
    path: PathBuf,
    host_path: Option<PathBuf>,
    permissions: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CdiMount {
    host_path: PathBuf,
    container_path: PathBuf,
    #[serde(default)]
    options: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Hook {
    hook_name: String,
    path: PathBuf,
    #[serde(default)]
    args: Vec<String>,
    #[serde(default)]
    env: Vec<String>,
    timeout: Option<i64>,
}

impl CdiSpec {
    /// Finds a device by its qualified name.
    fn position(&self, name: &str) -> Option<usize> {
        let own = name.strip_prefix(&self.kind)?.strip_prefix('=')?;
        self.devices.iter().position(|device| device.name == own)
    }
}

/// Returns whether a valid file of this machine describes the device with this qualified name.
pub fn has_cdi_device(name: &str) -> bool {
    let files = SPEC_DIRECTORIES.iter().flat_map(|directory| read(Path::new(directory)).unwrap_or_default());
    files.flatten().any(|description| description.position(name).is_some())
}

/// The names of the container's CDI devices.
fn names(spec: &ContainerSpec) -> Vec<&str> {
    let annotated = spec.annotations.iter().filter(|(key, _)| key.starts_with(ANNOTATION_PREFIX));
    let annotated = annotated.flat_map(|(_, names)| names.split(',').map(str::trim));
    let mut names: Vec<&str> = spec.described.iter().map(String::as_str).chain(annotated).collect();
    names.sort_unstable();
    names.dedup();
    names
}

/// Adds the container's CDI devices to its spec; `None` if it has none.
pub fn inject_devices(directories: &[&Path], spec: &ContainerSpec) -> Result<Option<ContainerSpec>, String> {
    let names = names(spec);
    if names.is_empty() {
        return Ok(None);
    }
    let mut descriptions = Vec::new();
    for directory in directories.iter().rev() {
        for description in read(directory).map_err(|error| format!("{}: {error}", directory.display()))? {
            match description {
                Ok(description) => descriptions.push(description),
                // The file may be for a device that no container uses.
                Err(error) => tracing::warn!(error, "skipping an invalid CDI spec"),
            }
        }
    }
    let mut spec = spec.clone();
    let mut used = Vec::new();
    for name in names {
        let has = |(place, description): (usize, &CdiSpec)| Some((place, description.position(name)?));
        let Some((place, device)) = descriptions.iter().enumerate().find_map(has) else {
            let places: Vec<String> = directories.iter().map(|path| path.display().to_string()).collect();
            return Err(format!("no CDI spec for the device {name} in {}", places.join(" or ")));
        };
        // The edits for all devices of a file are applied once.
        if !used.contains(&place) {
            used.push(place);
            apply_edits(&descriptions[place].container_edits, &mut spec);
        }
        apply_edits(&descriptions[place].devices[device].container_edits, &mut spec);
    }
    // Parents before what is mounted inside them.
    spec.mounts.sort_by_key(|mount| mount.target.components().count());
    Ok(Some(spec))
}

/// Returns the content of each file, or why it is invalid.
fn read(directory: &Path) -> io::Result<Vec<Result<CdiSpec, String>>> {
    let entries = entries_if_exists(directory)?;
    let mut files: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    files.sort();
    let mut descriptions = Vec::new();
    for file in files {
        let read = match file.extension().and_then(|end| end.to_str()) {
            Some("json") => serde_json::from_slice(&fs::read(&file)?).map_err(|error| error.to_string()),
            Some("yaml" | "yml") => {
                let read = decode::yaml(&fs::read(&file)?, &DecodeLimits::default()).map_err(|error| error.to_string());
                read.and_then(|(value, _)| serde_json::from_value(value).map_err(|error| error.to_string()))
            }
            _ => continue,
        };
        descriptions.push(read.map_err(|error| format!("{}: {error}", file.display())));
    }
    Ok(descriptions)
}

fn apply_edits(edits: &ContainerEdits, spec: &mut ContainerSpec) {
    for (name, value) in edits.env.iter().filter_map(|variable| variable.split_once('=')) {
        spec.env.retain(|(other, _)| other != name);
        spec.env.push((name.to_owned(), value.to_owned()));
    }
    spec.devices.extend(edits.device_nodes.iter().map(|node| DeviceFile {
        source: node.host_path.as_ref().unwrap_or(&node.path).clone(),
        target: node.path.clone(),
        access: node.permissions.clone().filter(|access| !access.is_empty()).unwrap_or_else(|| "rwm".into()),
    }));
    spec.mounts.extend(edits.mounts.iter().map(|mount| Mount {
        source: mount.host_path.clone(),
        target: mount.container_path.clone(),
        read_only: mount.options.iter().any(|option| option == "ro"),
        ..Mount::default()
    }));
    for hook in &edits.hooks {
        let said = json!({"path": hook.path, "args": hook.args, "env": hook.env, "timeout": hook.timeout});
        let hooks = spec.hooks.entry(hook.hook_name.clone()).or_insert_with(|| json!([]));
        hooks.as_array_mut().into_iter().for_each(|hooks| hooks.push(said.clone()));
    }
    spec.user.groups.extend(&edits.additional_gids);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_has_what_the_makers_of_its_devices_say() {
        let place = tempfile::tempdir().unwrap();
        let [fixed, made] = ["etc", "run"].map(|name| place.path().join(name));
        for directory in [&fixed, &made] {
            fs::create_dir(directory).unwrap();
        }
        let old = json!({"kind": "example.com/gpu", "devices": [
            {"name": "0", "containerEdits": {"env": ["OLD=1"]}}, {"name": "1", "containerEdits": {"env": ["ONE=1"]}},
        ]});
        fs::write(fixed.join("old.json"), old.to_string()).unwrap();
        fs::write(fixed.join("broken.yaml"), "kind: [").unwrap();
        let new = "
cdiVersion: 0.6.0
kind: example.com/gpu
devices:
- name: \"0\"
  containerEdits:
    deviceNodes:
    - path: /dev/gpu
      hostPath: /dev/null
containerEdits:
  env: [A=new]
  mounts:
  - {hostPath: /lib/gpu, containerPath: /usr/lib/gpu, options: [ro, nosuid]}
  hooks:
  - {hookName: createContainer, path: /bin/ls, args: [ls, x]}
";
        fs::write(made.join("new.yaml"), new).unwrap();
        let of = |names: &[&str], annotation: &str| {
            let spec = ContainerSpec {
                described: names.iter().map(|name| (*name).to_owned()).collect(),
                annotations: [("cdi.k8s.io/x".to_owned(), annotation.to_owned())].into(),
                env: vec![("A".into(), "old".into())],
                ..ContainerSpec::default()
            };
            inject_devices(&[&fixed, &made], &spec)
        };
        let spec = of(&["example.com/gpu=0"], "example.com/gpu=0, example.com/gpu=1").unwrap().unwrap();
        let env: Vec<String> = spec.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(env, ["A=new", "ONE=1"]);
        let device = DeviceFile { source: "/dev/null".into(), target: "/dev/gpu".into(), access: "rwm".into() };
        assert_eq!(spec.devices, [device]);
        assert!(spec.mounts.len() == 1 && spec.mounts[0].read_only);
        assert_eq!(spec.hooks["createContainer"][0]["args"], json!(["ls", "x"]));
        assert!(
            of(&["example.com/gpu=7"], "example.com/gpu=0")
                .unwrap_err()
                .contains("no CDI spec for the device example.com/gpu=7")
        );
        assert!(inject_devices(&[&fixed], &ContainerSpec::default()).unwrap().is_none());
    }
}
