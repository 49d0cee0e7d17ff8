//! The ConfigMaps and Secrets that pods use, and the copies of them that the pods of a revision are pinned to.
//!
//! A pod's spec always names the originals, so admission judges what the pod really reads. An annotation says which copy
//! stands for each, and the node reads that one instead.

use std::{collections::BTreeMap, fmt};

use k8s_openapi::api::core::v1::{Container, Pod, Volume};

use crate::{
    CollectMap, Resource,
    resource::{CONFIG_MAPS, SECRETS},
};

/// The annotation with which a workload asks for a rollout when its configuration changes, or declines one.
pub const ROLL_ON_CHANGE: &str = "copepod.io/roll-on-change";

/// The annotation of a template and its pods: `ConfigPins` as text.
pub const PINS: &str = "copepod.io/configuration";

/// The annotation of a template with which a release restarts pods that cannot see their new configuration.
pub const RECONFIGURED: &str = "copepod.io/reconfigured";

/// The annotation of a Compose service's template: a hash of its files and variables.
pub const COMPOSE_HASH: &str = "compose.copepod.io/configuration";

/// The annotation of a copy: the name of its original.
pub const COPY_OF: &str = "copepod.io/copy-of";

/// How much of the original's name a copy's has, so that it stays a valid one.
const NAME_MAX: usize = 230;

/// The length of what a copy's name ends in. It has the letters of generated names: no vowels, nor digits like them.
pub const SUFFIX_LETTERS: usize = 10;

/// `template=HASH,configmap/web=SUFFIX,secret/db=SUFFIX`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfigPins {
    /// A hash of the template for which the copies were chosen.
    pub template: String,
    /// What the name of each copy ends in, by `label`.
    pub suffixes: BTreeMap<String, String>,
}

impl ConfigPins {
    pub fn parse(text: &str) -> ConfigPins {
        let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
        let mut suffixes: BTreeMap<String, String> = pairs.map(|(key, value)| (key.into(), value.into())).collect_map();
        ConfigPins { template: suffixes.remove("template").unwrap_or_default(), suffixes }
    }

    pub fn of_pod(pod: &Pod) -> ConfigPins {
        let text = pod.metadata.annotations.as_ref().and_then(|annotations| annotations.get(PINS));
        text.map(|text| ConfigPins::parse(text)).unwrap_or_default()
    }

    /// The name of the copy that stands for an original. Anybody may write the annotation, so whoever reads the copy
    /// checks its `COPY_OF`.
    pub fn copy(&self, resource: &Resource, name: &str) -> Option<String> {
        self.suffixes.get(&label(resource, name)).map(|suffix| copy_name(name, suffix))
    }
}

impl fmt::Display for ConfigPins {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "template={}", self.template)?;
        self.suffixes.iter().try_for_each(|(label, suffix)| write!(f, ",{label}={suffix}"))
    }
}

/// `configmap/web`, `secret/db`.
pub fn label(resource: &Resource, name: &str) -> String {
    format!("{}/{name}", resource.plural.trim_end_matches('s'))
}

pub fn copy_name(original: &str, suffix: &str) -> String {
    format!("{}-{suffix}", original.get(..NAME_MAX).unwrap_or(original).trim_end_matches('.'))
}

/// The original that a copy of this name would have, for when the copy is not there to say so.
pub fn original_by_name(copy: &str) -> Option<&str> {
    let (original, suffix) = copy.rsplit_once('-')?;
    let is_in_alphabet = |letter: char| letter.is_ascii_alphanumeric() && !"aeiouy013".contains(letter);
    (suffix.len() == SUFFIX_LETTERS && suffix.chars().all(is_in_alphabet)).then_some(original)
}

/// The ConfigMaps and Secrets in a container's environment.
pub fn in_environment(container: &Container) -> Vec<(Resource, &str)> {
    let mut found = Vec::new();
    for from in container.env_from.iter().flatten() {
        found.extend(from.config_map_ref.as_ref().map(|source| (CONFIG_MAPS, source.name.as_str())));
        found.extend(from.secret_ref.as_ref().map(|source| (SECRETS, source.name.as_str())));
    }
    for from in container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref()) {
        found.extend(from.config_map_key_ref.as_ref().map(|source| (CONFIG_MAPS, source.name.as_str())));
        found.extend(from.secret_key_ref.as_ref().map(|source| (SECRETS, source.name.as_str())));
    }
    found
}

/// The ConfigMaps and Secrets that a volume shows.
pub fn in_volume(volume: &Volume) -> Vec<(Resource, &str)> {
    let mut found = Vec::new();
    found.extend(volume.config_map.as_ref().map(|source| (CONFIG_MAPS, source.name.as_str())));
    found.extend(volume.secret.as_ref().and_then(|source| source.secret_name.as_deref()).map(|name| (SECRETS, name)));
    for source in volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten()) {
        found.extend(source.config_map.as_ref().map(|source| (CONFIG_MAPS, source.name.as_str())));
        found.extend(source.secret.as_ref().map(|source| (SECRETS, source.name.as_str())));
    }
    found
}
