//! The fields of a kubeconfig, as client-go has them, and how several files become one.
//!
//! An entry is decoded only when a command uses it, and then a field that is not listed here is an error: it might
//! restrict what the entry may do. An empty string means that a field is not set.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use copepod_api::decode::{self, DecodeLimits};
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::Value;

use crate::error::{CliError, CliResult, ErrorContext};

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", default, deny_unknown_fields)]
pub struct ClusterEntry {
    pub server: String,
    pub tls_server_name: String,
    pub insecure_skip_tls_verify: bool,
    pub certificate_authority: String,
    pub certificate_authority_data: String,
    pub proxy_url: String,
    pub disable_compression: bool,
    pub extensions: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", default, deny_unknown_fields)]
pub struct UserEntry {
    pub client_certificate: String,
    pub client_certificate_data: String,
    pub client_key: String,
    pub client_key_data: String,
    pub token: String,
    #[serde(rename = "tokenFile")]
    pub token_file: String,
    #[serde(rename = "as")]
    pub as_user: String,
    pub as_uid: String,
    pub as_groups: Vec<String>,
    pub as_user_extra: BTreeMap<String, Vec<String>>,
    pub username: String,
    pub password: String,
    pub auth_provider: Option<IgnoredAny>,
    pub exec: Option<Value>,
    #[serde(rename = "extensions")]
    _for_other_programs: IgnoredAny,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ContextEntry {
    pub cluster: String,
    pub user: String,
    pub namespace: String,
    #[serde(rename = "extensions")]
    _for_other_programs: IgnoredAny,
}

/// `preferences` and `extensions` change nothing about a request.
#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
struct KubeconfigFile {
    kind: Option<String>,
    current_context: String,
    clusters: Vec<BTreeMap<String, Value>>,
    users: Vec<BTreeMap<String, Value>>,
    contexts: Vec<BTreeMap<String, Value>>,
}

/// An entry that is not decoded yet.
pub struct NamedEntry {
    file: PathBuf,
    label: String,
    fields: Value,
}

impl NamedEntry {
    /// `read` gets the directory that paths in the entry are relative to. An error names the file and the entry.
    pub fn read<E: DeserializeOwned, T>(&self, read: impl FnOnce(E, &Path) -> CliResult<T>) -> CliResult<T> {
        let entry = E::deserialize(without_nulls(&self.fields)).map_err(|error| CliError::new(error.to_string()));
        entry.and_then(|entry| read(entry, self.file.parent().unwrap_or(Path::new("/")))).map_err(|mut error| {
            error.message = format!("{}: {}: {}", self.file.display(), self.label, error.message);
            error
        })
    }
}

/// For Go, a field that is null is not set.
fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Object(fields) => fields.clone().into_iter().filter(|(_, value)| !value.is_null()).collect(),
        Value::Null => Value::Object(Default::default()),
        other => other.clone(),
    }
}

/// The first file that has a name or a current context decides about it.
#[derive(Default)]
pub struct MergedKubeconfig {
    pub current_context: String,
    pub clusters: BTreeMap<String, NamedEntry>,
    pub users: BTreeMap<String, NamedEntry>,
    pub contexts: BTreeMap<String, NamedEntry>,
}

impl MergedKubeconfig {
    pub fn add(&mut self, path: &Path, text: &str) -> CliResult {
        let invalid = format!("{}: not a kubeconfig", path.display());
        let documents = decode::documents(text, &DecodeLimits::default());
        let Some(document) = documents.context(&invalid)?.into_iter().next() else { return Ok(()) };
        let file = KubeconfigFile::deserialize(without_nulls(&document.value)).context(&invalid)?;
        if let Some(kind) = file.kind.filter(|kind| !kind.is_empty() && kind != "Config") {
            return Err(CliError::new(format!("{invalid}: kind: is {kind}, not Config")));
        }
        if self.current_context.is_empty() {
            self.current_context = file.current_context;
        }
        for (what, entries, merged) in [
            ("cluster", file.clusters, &mut self.clusters),
            ("user", file.users, &mut self.users),
            ("context", file.contexts, &mut self.contexts),
        ] {
            let mut own = BTreeMap::new();
            for mut entry in entries {
                let name = entry.get("name").and_then(Value::as_str).unwrap_or_default().to_owned();
                let fields = entry.remove(what).unwrap_or_default();
                let named = NamedEntry { file: path.to_owned(), label: format!("{what} {name:?}"), fields };
                if let Some(twin) = own.insert(name, named) {
                    return Err(CliError::new(format!("{}: {} occurs twice", path.display(), twin.label)));
                }
            }
            own.append(merged);
            *merged = own;
        }
        Ok(())
    }
}
