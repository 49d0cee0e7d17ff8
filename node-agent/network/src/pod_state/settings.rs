//! The network settings of each pod, one file per pod. A restarted agent needs them before it has heard from the
//! servers: when it replaces the rules, those for host ports of running pods must be among them.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use crate::{dns::DnsSearchPath, pod_state::files, services::HostPortForward};

const VERSION: u32 = 1;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodNetworkSettings {
    /// Ports of the node that are forwarded to the pod.
    pub host_ports: Vec<HostPortForward>,
    /// The search path of its `resolv.conf`.
    pub search: DnsSearchPath,
    /// False for a pod from before the cluster had IPv6.
    #[serde(default)]
    pub has_ipv6: bool,
}

#[derive(Serialize, Deserialize)]
struct PodSettingsFile {
    version: u32,
    #[serde(flatten)]
    wishes: PodNetworkSettings,
}

pub struct PodSettingsStore {
    directory: PathBuf,
    settings: BTreeMap<String, PodNetworkSettings>,
}

impl PodSettingsStore {
    pub fn open(directory: &Path) -> io::Result<PodSettingsStore> {
        let mut settings = BTreeMap::new();
        for (pod, bytes) in files::read(directory)? {
            match serde_json::from_slice::<PodSettingsFile>(&bytes) {
                Ok(written) if written.version == VERSION => drop(settings.insert(pod, written.wishes)),
                // The settings are written again when the agent adopts the pod.
                _ => tracing::warn!(pod, "cannot read the pod's stored network settings; ignoring them"),
            }
        }
        Ok(PodSettingsStore { directory: directory.to_owned(), settings })
    }

    /// Returns false if the settings are unchanged.
    pub fn keep(&mut self, pod: &str, settings: &PodNetworkSettings) -> io::Result<bool> {
        if self.settings.get(pod) == Some(settings) {
            return Ok(false);
        }
        let written = serde_json::to_vec(&PodSettingsFile { version: VERSION, wishes: settings.clone() })?;
        files::write(&self.directory, pod, &written)?;
        self.settings.insert(pod.to_owned(), settings.clone());
        Ok(true)
    }

    pub fn forget(&mut self, pod: &str) -> io::Result<Option<PodNetworkSettings>> {
        files::remove(&self.directory, pod)?;
        Ok(self.settings.remove(pod))
    }

    pub fn get(&self, pod: &str) -> Option<&PodNetworkSettings> {
        self.settings.get(pod)
    }

    pub fn all(&self) -> impl Iterator<Item = (&str, &PodNetworkSettings)> {
        self.settings.iter().map(|(pod, settings)| (pod.as_str(), settings))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::Protocol;

    #[test]
    fn wishes_outlive_the_process_and_damage_is_no_reason_to_stop() {
        let directory = tempfile::tempdir().unwrap();
        let port = HostPortForward {
            protocol: Protocol::Tcp,
            host_ip: None,
            host_port: 80,
            container_port: 8080,
            is_private: true,
        };
        let wishes = PodNetworkSettings {
            host_ports: vec![port],
            search: DnsSearchPath::of("search example.org\n"),
            has_ipv6: true,
        };
        let mut pods = PodSettingsStore::open(directory.path()).unwrap();
        assert_eq!([pods.keep("a", &wishes).unwrap(), pods.keep("a", &wishes).unwrap()], [true, false]);
        fs::write(directory.path().join("b"), "{").unwrap();
        fs::write(directory.path().join("c"), r#"{"version":9,"host_ports":[],"search":{"suffixes":[],"dots":1}}"#)
            .unwrap();
        let mut pods = PodSettingsStore::open(directory.path()).unwrap();
        assert_eq!(pods.all().collect::<Vec<_>>(), [("a", &wishes)]);
        assert_eq!(pods.forget("a").unwrap(), Some(wishes));
        assert_eq!(PodSettingsStore::open(directory.path()).unwrap().all().count(), 0);
    }
}
