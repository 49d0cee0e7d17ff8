//! The flags with which kubectl reaches the same server as Copepod, as the same user and in the same namespace.

use std::path::PathBuf;

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::{
    Global, connect,
    kubeconfig::RestConfig,
    selection::{KubeconfigSelection, find_kubeconfig, select},
};
use crate::{
    error::{CliError, CliResult, ErrorContext},
    os::{self, paths},
};

#[derive(Default)]
pub struct KubectlAccess {
    /// The value of `KUBECONFIG`, for a plugin or if several files are merged.
    pub kubeconfigs: Option<String>,
    pub arguments: Vec<String>,
}

impl KubectlAccess {
    /// `is_cluster_overridden` says that kubectl's `--cluster` replaces the context's cluster, so there is no failover.
    pub async fn of(global: &Global, is_cluster_overridden: bool) -> CliResult<KubectlAccess> {
        let client = connect(global).await?;
        let preferred = client.address().to_owned();
        if !is_cluster_overridden && !client.access.fallbacks.is_empty() {
            client.dial().await?;
        }
        let config = client.without_failover().access;

        let mut access = if global.needs_no_kubeconfig() {
            KubectlAccess::without_kubeconfig()
        } else if global.token.is_some() {
            let paths = vec![write_without_credentials(&config)?];
            KubectlAccess::of_selection(KubeconfigSelection { paths, context: None })?
        } else {
            KubectlAccess::of_selection(select(global)?)?
        };

        if global.server.is_some() || config.address != preferred {
            access.arguments.push(format!("--server=https://{}", config.address));
            access.arguments.push(format!("--tls-server-name={}", config.tls_server_name));
        }
        access.arguments.extend(global.token.as_ref().map(|token| format!("--token={}", token.trim())));
        Ok(access)
    }

    /// Returns the access for a plugin. It may not accept kubectl's flags, so it gets only `KUBECONFIG`.
    pub fn of_plugin(global: &Global) -> CliResult<KubectlAccess> {
        let paths = match select(global) {
            Ok(selection) if global.context.is_some() || selection.context.is_none() => selection.paths,
            Ok(_) => vec![find_kubeconfig(global)?],
            Err(error) => {
                eprintln!("warning: continuing without a cluster: {}", error.message);
                vec![PathBuf::from(os::NULL_DEVICE)]
            }
        };

        let list = std::env::join_paths(paths).context("KUBECONFIG")?;
        Ok(KubectlAccess { kubeconfigs: Some(list.to_string_lossy().into_owned()), arguments: Vec::new() })
    }

    pub fn without_kubeconfig() -> KubectlAccess {
        KubectlAccess { kubeconfigs: None, arguments: vec![format!("--kubeconfig={}", os::NULL_DEVICE)] }
    }

    fn of_selection(selection: KubeconfigSelection) -> CliResult<KubectlAccess> {
        let mut access = KubectlAccess::default();
        if let [path] = selection.paths.as_slice() {
            access.arguments.push(format!("--kubeconfig={}", path.display()));
        } else {
            let list = std::env::join_paths(&selection.paths).context("KUBECONFIG")?;
            access.kubeconfigs = Some(list.to_string_lossy().into_owned());
        }

        access.arguments.extend(selection.context.map(|context| format!("--context={context}")));
        Ok(access)
    }
}

/// Writes a kubeconfig without a user to the cache. With `--token`, kubectl would still present the certificate of the
/// context's user, and the server would prefer that certificate.
fn write_without_credentials(config: &RestConfig) -> CliResult<PathBuf> {
    if !config.impersonation.is_empty() {
        return Err(CliError::new("--token cannot be passed to kubectl, because this context impersonates a user")
            .hint("choose another context, and pass --as"));
    }

    let cluster = json!({
        "server": format!("https://{}", config.address),
        "tls-server-name": config.tls_server_name,
        "certificate-authority-data": BASE64_STANDARD.encode(&config.authority_pem),
        "insecure-skip-tls-verify": config.skips_verification,
        "proxy-url": config.proxy_url.as_deref().unwrap_or_default(),
        "disable-compression": config.refuses_compression,
    });
    let context = json!({"cluster": "copepod", "namespace": config.namespace.as_deref().unwrap_or("default")});
    let kubeconfig = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "copepod",
        "clusters": [{"name": "copepod", "cluster": cluster}],
        "contexts": [{"name": "copepod", "context": context}],
    });
    let text = kubeconfig.to_string();

    let directory = paths::kube_directory()?.join("cache/copepod/kubectl");
    os::create_directory(&directory, 0o700).context(directory.display())?;
    let path = directory.join(format!("{:x}", Sha256::digest(text.as_bytes())));
    os::write_private(&path, text.as_bytes())?;
    Ok(path)
}
