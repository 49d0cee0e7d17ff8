//! Reads the variables of containers from objects, which show what no Compose file does, such as manual edits.

use std::collections::BTreeMap;

use copepod_api::{
    CollectMap,
    compose::{PROJECT_LABEL, pod_template},
    json::list,
};
use serde_json::Value;

use super::stored::{VariableValues, decode, find_secret};

pub type ContainersByService = BTreeMap<String, ContainerVariables>;

#[derive(Clone, Default)]
pub struct ContainerVariables {
    /// The container's workload, such as `deployment/web`. This is `None` for a Job.
    pub workload: Option<String>,
    /// The entries of `env`, which win over the Secret. An entry with `valueFrom` has no value.
    pub env: BTreeMap<String, Option<String>>,
    pub secret: VariableValues,
}

/// Returns the containers that a project has among `objects`.
pub fn containers(project: &str, objects: &[Value]) -> ContainersByService {
    let mut all = ContainersByService::new();
    for object in objects.iter().filter(|object| object["metadata"]["labels"][PROJECT_LABEL] == project) {
        let kind = object["kind"].as_str().unwrap_or_default().to_lowercase();
        let name = object["metadata"]["name"].as_str().unwrap_or_default();
        let workload = (kind != "job").then(|| format!("{kind}/{name}"));

        for container in list(&pod_template(object)["spec"]["containers"]) {
            let service = container["name"].as_str().unwrap_or_default();
            if workload.is_none() && all.contains_key(service) {
                continue;
            }

            let secret = container["envFrom"][0]["secretRef"]["name"].as_str();
            let secret = secret.and_then(|name| decode(find_secret(objects, name)?).ok()).unwrap_or_default();
            let env = list(&container["env"]).iter().filter_map(env_entry).collect_map();
            all.insert(service.to_owned(), ContainerVariables { workload: workload.clone(), env, secret });
        }
    }
    all
}

fn env_entry(entry: &Value) -> Option<(String, Option<String>)> {
    Some((entry["name"].as_str()?.to_owned(), entry["value"].as_str().map(str::to_owned)))
}
