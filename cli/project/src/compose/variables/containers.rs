//! Reads the variables of containers from objects, for services that have no recorded Compose file.

use std::collections::BTreeMap;

use copepod_api::{
    compose::{PROJECT_LABEL, literal_keys, pod_template},
    json::list,
};
use serde_json::Value;

use super::stored::{VariableValues, decode, find_secret};

pub type ContainersByService = BTreeMap<String, ContainerVariables>;

#[derive(Clone, Default)]
pub struct ContainerVariables {
    pub is_of_job: bool,
    /// The values of its Secret that are not written out in the Compose file.
    pub secret: VariableValues,
}

/// Returns the containers that a project has among `objects`, for the services that are wanted.
pub fn containers(project: &str, objects: &[Value], is_wanted: impl Fn(&str) -> bool) -> ContainersByService {
    let mut all = ContainersByService::new();
    for object in objects.iter().filter(|object| object["metadata"]["labels"][PROJECT_LABEL] == project) {
        let is_of_job = object["kind"] == "Job";

        for container in list(&pod_template(object)["spec"]["containers"]) {
            let service = container["name"].as_str().unwrap_or_default();
            if !is_wanted(service) || is_of_job && all.contains_key(service) {
                continue;
            }

            let source = container["envFrom"][0]["secretRef"]["name"].as_str();
            let source = source.and_then(|name| find_secret(objects, name));
            let mut secret = source.and_then(|source| decode(source).ok()).unwrap_or_default();
            let literals = source.map(literal_keys).unwrap_or_default();
            secret.retain(|name, _| !literals.contains(name.as_str()));
            all.insert(service.to_owned(), ContainerVariables { is_of_job, secret });
        }
    }
    all
}
