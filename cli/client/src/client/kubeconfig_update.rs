//! Adds a context to a kubeconfig, and keeps everything else in it.

use std::{
    fs::{self, File},
    io::ErrorKind,
    path::{Path, PathBuf},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::json::set_field;
use copepod_base::{AtomicFile, create_directories};
use serde_json::{Value, json};

use super::{Client, Global, find_kubeconfig};
use crate::{
    error::{CliError, CliResult, ErrorContext},
    os,
    paths::kube_directory,
};

const LISTS: [&str; 3] = ["clusters", "users", "contexts"];

pub struct KubeconfigUpdate {
    pub path: PathBuf,
    config: Value,
}

/// Call this after a context was added to the file at `path`.
pub fn warn_if_not_preferred(global: &Global, path: &Path) {
    let is_other = |other: &PathBuf| global.kubeconfig.is_none() && !os::canonical(other).is_ok_and(|it| it == path);
    if let Some(other) = find_kubeconfig(global).ok().filter(is_other) {
        eprintln!("warning: copepod prefers {} on this machine; set KUBECONFIG={}", other.display(), path.display());
    }
}

impl KubeconfigUpdate {
    /// Opens the file that kubectl and Helm read first.
    pub fn of_user(global: &Global) -> CliResult<KubeconfigUpdate> {
        let listed = std::env::var_os("KUBECONFIG").unwrap_or_default();
        let listed = std::env::split_paths(&listed).find(|path| !path.as_os_str().is_empty());
        match global.kubeconfig.clone().or(listed) {
            Some(path) => KubeconfigUpdate::open(&path),
            None => KubeconfigUpdate::open(&kube_directory()?.join("config")),
        }
    }

    pub fn current_context(&self) -> Option<&str> {
        self.config["current-context"].as_str().filter(|name| !name.is_empty())
    }

    /// The namespace of the context that `add` would replace.
    pub fn namespace_of(&self, client: &Client, name: &str) -> Option<&str> {
        let name = format!("{name}@{}", client.address());
        let mut contexts = crate::output::list(&self.config["contexts"]).iter();
        contexts.find(|context| context["name"] == name)?["context"]["namespace"].as_str()
    }

    /// Fails if the file cannot be updated, so that no credential is issued and then lost.
    pub fn open(path: &Path) -> CliResult<KubeconfigUpdate> {
        let path = os::canonical(path).or_else(|_| std::path::absolute(path)).context(path.display())?;
        let config = read(&path)?;
        create_directories(path.parent().unwrap_or(&path), 0o700)
            .and_then(|()| {
                let _lock = lock_directory(&path);
                AtomicFile::create(&path, 0o600).map(drop)
            })
            .context(format_args!("cannot write {}", path.display()))?;
        Ok(KubeconfigUpdate { path, config })
    }

    /// As `add`, with the certificate that `client` has.
    pub fn add_with_certificate(self, client: &Client, name: &str, namespace: Option<&str>) -> CliResult<String> {
        let (certificate, key) = client.access.client.as_ref().ok_or_else(|| CliError::new("no client certificate"))?;
        let user = json!({
            "client-certificate-data": BASE64_STANDARD.encode(certificate),
            "client-key-data": BASE64_STANDARD.encode(key),
        });
        self.add(client, name, user, namespace)
    }

    /// Writes a current context for the server of `client`, and returns its name. `user` is as in a kubeconfig.
    pub fn add(mut self, client: &Client, name: &str, user: Value, namespace: Option<&str>) -> CliResult<String> {
        let name = format!("{name}@{}", client.address());
        let cluster = [
            ("server", json!(format!("https://{}", client.address()))),
            ("tls-server-name", json!(client.access.tls_server_name)),
            ("certificate-authority-data", json!(BASE64_STANDARD.encode(client.authority_pem()))),
            ("proxy-url", json!(client.access.proxy_url)),
        ];
        let cluster = cluster.into_iter().filter(|(_, value)| *value != "" && !value.is_null()).collect();
        let context = json!({"cluster": name, "user": name, "namespace": namespace.unwrap_or("default")});
        // Another command may have added a context since `open`.
        let _lock = lock_directory(&self.path);
        self.config = read(&self.path)?;
        for (list, entry) in LISTS.into_iter().zip([cluster, user, context]) {
            let others = crate::output::list(&self.config[list]).iter().filter(|other| other["name"] != name);
            let entries: Value =
                others.cloned().chain([json!({"name": name, list.trim_end_matches('s'): entry})]).collect();
            self.config[list] = entries;
        }
        set_field(&mut self.config, ["current-context"], json!(name));
        os::write_private(&self.path, copepod_api::decode::to_yaml(&self.config).as_bytes()).map(|()| name)
    }
}

fn read(path: &Path) -> CliResult<Value> {
    let invalid = || CliError::new(format!("{} is not a kubeconfig", path.display())).hint("choose another file");
    if path.exists() && !path.is_file() {
        return Err(invalid());
    }
    let text = match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        text => text.context(path.display())?,
    };
    let config = match serde_yaml::from_str(text.trim_start_matches('\u{feff}')).map_err(|_| invalid())? {
        Value::Null => json!({"apiVersion": "v1", "kind": "Config"}),
        config => config,
    };
    let has_lists = LISTS.iter().all(|list| config[list].is_array() || config[list].is_null());
    if !has_lists || (config["kind"] != "Config" && config["clusters"].is_null()) {
        return Err(invalid());
    }
    Ok(config)
}

/// Makes concurrent commands take turns. It locks the directory, because the file is replaced, and kubectl waits for as
/// long as a `.lock` file is beside it. `None` where a directory cannot be locked, as on Windows.
fn lock_directory(path: &Path) -> Option<File> {
    let directory = File::open(path.parent()?).ok()?;
    directory.lock().ok().map(|()| directory)
}
