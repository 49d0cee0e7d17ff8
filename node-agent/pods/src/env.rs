//! The environment of a container, and `$(NAME)` in its command.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use k8s_openapi::api::core::v1::{ConfigMap, Container, EnvVarSource, FileKeySelector, Pod, Secret, Service};

use crate::{
    downward_api::{self, DownwardApiValues},
    env_file,
};

/// Looks up what variables refer to.
pub trait EnvSources {
    /// From the pod's namespace.
    fn config_map(&self, name: &str) -> Option<ConfigMap>;
    fn secret(&self, name: &str) -> Option<Secret>;
    /// The content of a file in a volume of the pod; `None` if there is no such file.
    fn file(&self, volume: &str, path: &str) -> Result<Option<String>, String>;
}

/// Linux starts no program whose arguments and environment are larger than this together. Without a limit, forty
/// variables like `$(A)$(A)` fill the agent's memory.
const EXEC_BYTES_MAX: usize = 6 << 20;

/// The longest `NAME=value`, with its terminator. Linux allows 32 pages, which have 4 KiB on x86-64 and up to
/// 64 KiB elsewhere.
const STRING_BYTES_MAX: usize = if cfg!(target_arch = "x86_64") { 128 << 10 } else { 2 << 20 };

/// What the kernel needs for a variable beside its name and value: a pointer, `=` and a terminator.
const VARIABLE_BYTES: usize = 10;

/// Variables in the order in which they were first set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerEnv {
    variables: Vec<(String, String)>,
    indexes: BTreeMap<String, usize>,
    /// Of all that were set, also those that were replaced since: this bounds the work as well.
    n_bytes: usize,
}

impl ContainerEnv {
    pub fn get(&self, name: &str) -> Option<&str> {
        self.indexes.get(name).map(|index| self.variables[*index].1.as_str())
    }

    pub fn set(&mut self, name: impl Into<String>, value: impl Into<String>) {
        let (name, value) = (name.into(), value.into());
        self.n_bytes += name.len() + value.len() + VARIABLE_BYTES;
        match self.indexes.get(&name) {
            Some(index) => self.variables[*index].1 = value,
            None => {
                self.indexes.insert(name.clone(), self.variables.len());
                self.variables.push((name, value));
            }
        }
    }

    pub fn into_variables(self) -> Vec<(String, String)> {
        self.variables
    }

    fn check_size(&self) -> Result<(), String> {
        if self.n_bytes > EXEC_BYTES_MAX { Err(too_large("the environment")) } else { Ok(()) }
    }
}

fn too_large(what: &str) -> String {
    format!("{what} exceeds the limit of {} MiB; mount large values as files", EXEC_BYTES_MAX >> 20)
}

/// The environment that the spec asks for. The error is the message of the waiting container, worded as in Kubernetes.
pub fn resolve(
    pod: &Pod,
    container: &Container,
    services: &[Arc<Service>],
    sources: &dyn EnvSources,
    facts: &DownwardApiValues,
) -> Result<ContainerEnv, String> {
    let mut env = ContainerEnv::default();
    service_links(pod, services, &mut env)?;
    env_from(container, sources, &mut env)?;
    for variable in container.env.iter().flatten() {
        let value = match &variable.value_from {
            Some(source) => match value_from(pod, container, source, sources, facts)? {
                Some(value) => value,
                None => continue,
            },
            None => expand_or(variable.value.as_deref().unwrap_or_default(), &env, |_| ())
                .ok_or_else(|| too_large(&format!("the value of the variable {}", variable.name)))?,
        };
        env.set(&variable.name, value);
        env.check_size()?;
    }

    if let Some((name, _)) = env.variables.iter().find(|(name, value)| name.len() + value.len() + 2 > STRING_BYTES_MAX)
    {
        return Err(format!(
            "the variable {name} exceeds the limit of {} KiB; mount large values as files",
            STRING_BYTES_MAX >> 10
        ));
    }
    Ok(env)
}

/// Replaces `$(NAME)` in each word of a command by the variable's value, if there is such a variable; `$$` is a dollar.
pub fn expand(words: &[String], env: &ContainerEnv) -> Result<Vec<String>, String> {
    let mut room = EXEC_BYTES_MAX;
    let expand = |word: &String| {
        let word = expand_or(word, env, |_| ())?;
        room = room.checked_sub(word.len())?;
        Some(word)
    };
    words.iter().map(expand).collect::<Option<_>>().ok_or_else(|| too_large("the command"))
}

/// Like `expand`, but every variable must exist and have a value. The error names those that do not, worded as in
/// Kubernetes.
pub fn expand_all(text: &str, env: &ContainerEnv) -> Result<String, String> {
    let mut missing = BTreeSet::new();
    let expanded = expand_or(text, env, |name| {
        missing.insert(name.to_owned());
    });
    let expanded = expanded.ok_or_else(|| too_large("subPathExpr"))?;
    match missing.is_empty() {
        true => Ok(expanded),
        false => Err(format!("missing value for {}", missing.into_iter().collect::<Vec<_>>().join(", "))),
    }
}

/// Calls `missing` for each variable that does not exist or is empty. `None` if the result is too large.
fn expand_or(text: &str, env: &ContainerEnv, mut missing: impl FnMut(&str)) -> Option<String> {
    let mut out = String::with_capacity(text.len());
    // No reference starts after the last `)`, and searching for the end of each would take quadratic time.
    let (mut rest, n_after_last) = (text, text.len() - text.rfind(')').unwrap_or(0));
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        rest = &rest[at..];
        if let Some(after) = rest.strip_prefix("$$") {
            out.push('$');
            rest = after;
        } else if let Some((name, after)) =
            rest.strip_prefix("$(").filter(|_| rest.len() > n_after_last).and_then(|inner| inner.split_once(')'))
        {
            let value = env.get(name);
            if value.is_none_or(str::is_empty) {
                missing(name);
            }
            out.push_str(value.unwrap_or(&rest[..name.len() + 3]));
            if out.len() > EXEC_BYTES_MAX {
                return None;
            }
            rest = after;
        } else {
            out.push('$');
            rest = &rest[1..];
        }
    }
    out.push_str(rest);
    Some(out)
}

fn env_from(container: &Container, sources: &dyn EnvSources, env: &mut ContainerEnv) -> Result<(), String> {
    for from in container.env_from.iter().flatten() {
        let prefix = from.prefix.as_deref().unwrap_or_default();
        if let Some(reference) = &from.config_map_ref {
            match sources.config_map(&reference.name) {
                Some(map) => {
                    map.data.into_iter().flatten().try_for_each(|(key, value)| set_named(env, prefix, &key, value))?
                }
                None if reference.optional == Some(true) => (),
                None => return Err(format!("configmap {:?} not found", reference.name)),
            }
        }
        if let Some(reference) = &from.secret_ref {
            match sources.secret(&reference.name) {
                Some(secret) => secret.data.into_iter().flatten().try_for_each(|(key, value)| {
                    set_named(env, prefix, &key, String::from_utf8_lossy(&value.0).into_owned())
                })?,
                None if reference.optional == Some(true) => (),
                None => return Err(format!("secret {:?} not found", reference.name)),
            }
        }
    }
    Ok(())
}

/// Keys that cannot be names of variables are left out, as Kubernetes does.
fn set_named(env: &mut ContainerEnv, prefix: &str, key: &str, value: String) -> Result<(), String> {
    let name = format!("{prefix}{key}");
    if !name.is_empty() && name.chars().all(|c| (' '..='~').contains(&c) && c != '=') {
        env.set(name, value);
    }
    env.check_size()
}

fn value_from(
    pod: &Pod,
    container: &Container,
    source: &EnvVarSource,
    sources: &dyn EnvSources,
    facts: &DownwardApiValues,
) -> Result<Option<String>, String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    if let Some(reference) = &source.field_ref {
        return downward_api::field(pod, &reference.field_path, facts).map(Some);
    }
    if let Some(reference) = &source.resource_field_ref {
        return downward_api::resource(pod, &container.name, reference, facts).map(Some);
    }
    if let Some(reference) = &source.config_map_key_ref {
        let optional = reference.optional == Some(true);
        let Some(map) = sources.config_map(&reference.name) else {
            return absent(optional, || format!("configmap {:?} not found", reference.name));
        };
        return match map.data.and_then(|mut data| data.remove(&reference.key)) {
            Some(value) => Ok(Some(value)),
            None => absent(optional, || {
                format!("couldn't find key {} in ConfigMap {namespace}/{}", reference.key, reference.name)
            }),
        };
    }
    if let Some(reference) = &source.secret_key_ref {
        let optional = reference.optional == Some(true);
        let Some(secret) = sources.secret(&reference.name) else {
            return absent(optional, || format!("secret {:?} not found", reference.name));
        };
        return match secret.data.and_then(|mut data| data.remove(&reference.key)) {
            Some(value) => Ok(Some(String::from_utf8_lossy(&value.0).into_owned())),
            None => absent(optional, || {
                format!("couldn't find key {} in Secret {namespace}/{}", reference.key, reference.name)
            }),
        };
    }
    if let Some(FileKeySelector { key, optional, path, volume_name: volume }) = &source.file_key_ref {
        let optional = *optional == Some(true);
        let Some(text) = sources.file(volume, path)? else {
            return absent(optional, || format!("file {path:?} of volume {volume:?} not found"));
        };
        let value = env_file::find(&text, key).map_err(|why| format!("file {path:?} of volume {volume:?}, {why}"))?;
        return match value {
            Some(value) => Ok(Some(value)),
            None => absent(optional, || format!("couldn't find key {key} in file {path:?} of volume {volume:?}")),
        };
    }
    let sources = "fieldRef, resourceFieldRef, configMapKeyRef, secretKeyRef or fileKeyRef";
    Err(format!("valueFrom has no source; use {sources}"))
}

fn absent(optional: bool, message: impl FnOnce() -> String) -> Result<Option<String>, String> {
    if optional { Ok(None) } else { Err(message()) }
}

/// `WEB_SERVICE_HOST` and the like for the services of the namespace; those of the API server's service always.
fn service_links(pod: &Pod, services: &[Arc<Service>], env: &mut ContainerEnv) -> Result<(), String> {
    let links = pod.spec.as_ref().and_then(|spec| spec.enable_service_links).unwrap_or(true);
    let namespace = pod.metadata.namespace.as_deref();
    let mut chosen: Vec<&Service> = services
        .iter()
        .map(Arc::as_ref)
        .filter(|service| {
            let name = service.metadata.name.as_deref();
            let from = service.metadata.namespace.as_deref();
            (links && from == namespace) || (from == Some("default") && name == Some("kubernetes"))
        })
        .collect();
    // A service of the pod's own namespace takes precedence over the API server's of the same name.
    chosen.sort_by_key(|service| (service.metadata.namespace.as_deref() == namespace, service.metadata.name.clone()));
    for service in chosen {
        set_service_variables(service, env);
        env.check_size()
            .map_err(|_| "the variables for this namespace's Services are too large; set enableServiceLinks: false")?;
    }
    Ok(())
}

fn set_service_variables(service: &Service, env: &mut ContainerEnv) {
    let Some(spec) = &service.spec else { return };
    let Some(address) = spec.cluster_ip.as_deref().filter(|ip| !ip.is_empty() && *ip != "None") else { return };
    let ports = spec.ports.as_deref().unwrap_or_default();
    let Some(first) = ports.first() else { return };
    let name = variable(service.metadata.name.as_deref().unwrap_or_default());
    env.set(format!("{name}_SERVICE_HOST"), address);
    env.set(format!("{name}_SERVICE_PORT"), first.port.to_string());
    for port in ports {
        if let Some(port_name) = port.name.as_deref().filter(|name| !name.is_empty()) {
            env.set(format!("{name}_SERVICE_PORT_{}", variable(port_name)), port.port.to_string());
        }
    }
    let host = if address.contains(':') { format!("[{address}]") } else { address.to_owned() };
    for (index, port) in ports.iter().enumerate() {
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let url = format!("{}://{host}:{}", protocol.to_lowercase(), port.port);
        if index == 0 {
            env.set(format!("{name}_PORT"), &url);
        }
        let prefix = format!("{name}_PORT_{}_{protocol}", port.port);
        env.set(&prefix, url);
        env.set(format!("{prefix}_PROTO"), protocol.to_lowercase());
        env.set(format!("{prefix}_PORT"), port.port.to_string());
        env.set(format!("{prefix}_ADDR"), address);
    }
}

fn variable(name: &str) -> String {
    name.to_uppercase().replace(['-', '.'], "_")
}
