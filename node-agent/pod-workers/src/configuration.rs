//! The ConfigMaps, Secrets and files that the environment and the volumes of a pod may read.

use copepod_api::config_copies::ConfigPins;
use copepod_assignments::NodeView;
use copepod_pods::env::EnvSources;
use copepod_volumes::PreparedVolumes;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};

pub struct PodConfiguration<'a> {
    pub view: &'a NodeView,
    pub pod: &'a Pod,
    /// The volumes that are prepared already.
    pub volumes: &'a PreparedVolumes,
}

impl PodConfiguration<'_> {
    pub fn namespace(&self) -> &str {
        self.pod.metadata.namespace.as_deref().unwrap_or_default()
    }
}

impl EnvSources for PodConfiguration<'_> {
    fn config_map(&self, name: &str) -> Option<ConfigMap> {
        self.view.config_map(self.namespace(), name, &ConfigPins::of_pod(self.pod)).as_deref().cloned()
    }

    fn secret(&self, name: &str) -> Option<Secret> {
        self.view.secret(self.namespace(), name, &ConfigPins::of_pod(self.pod)).as_deref().cloned()
    }

    fn file(&self, volume: &str, path: &str) -> Result<Option<String>, String> {
        copepod_volumes::read_file(self.volumes, volume, path).map_err(|error| error.to_string())
    }
}
