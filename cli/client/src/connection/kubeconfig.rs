//! Reads kubeconfig files as kubectl does. A field is honoured, or it is an error.

mod file;
pub mod origin;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::percent_encoding::encode_except;
use http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::{Value, json};

use self::{
    file::{ClusterEntry, ContextEntry, MergedKubeconfig, UserEntry},
    origin::EntryOrigin,
};
use super::exec_plugin::ExecPlugin;
use crate::{
    error::{CliError, CliResult, ErrorContext},
    os::limited_input,
};

/// The extension of a cluster that its credential plugin gets.
const PLUGIN_EXTENSION: &str = "client.authentication.k8s.io/exec";

/// Address and credentials of one cluster.
#[derive(Clone, Default)]
pub struct RestConfig {
    /// `host:port`.
    pub address: String,
    /// The addresses of other servers, which are tried when `address` does not answer.
    pub fallbacks: Vec<String>,
    pub tls_server_name: String,
    /// If it is empty, the system's CAs are trusted.
    pub authority_pem: String,
    pub skips_verification: bool,
    pub proxy_url: Option<String>,
    pub refuses_compression: bool,
    /// Certificate and key, PEM.
    pub client: Option<(String, String)>,
    pub token: Option<String>,
    /// Read for each request. `token` serves when that fails.
    pub token_file: Option<PathBuf>,
    /// Set only if the kubeconfig has neither a certificate nor a token.
    pub plugin: Option<Arc<ExecPlugin>>,
    /// The `Impersonate-` headers of every request.
    pub impersonation: HeaderMap,
    pub namespace: Option<String>,
    /// Set if Copepod has written the cluster entry.
    pub origin: Option<EntryOrigin>,
}

/// Several files are merged, as those of `KUBECONFIG`.
pub fn read(paths: &[PathBuf], context: Option<&str>) -> CliResult<RestConfig> {
    let mut config = MergedKubeconfig::default();
    for path in paths {
        let text = limited_input::read_kubeconfig(path)
            .context(format_args!("cannot read the kubeconfig {}", path.display()))?;
        config.add(path, &text)?;
    }
    let files = paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ");
    let missing = |what: &str, name: &str| CliError::new(format!("{files}: {what} {name:?} not found"));
    let wanted = context.unwrap_or(&config.current_context);
    let context = config.contexts.get(wanted).ok_or_else(|| {
        let error = match wanted {
            "" => CliError::new(format!("{files}: no current context is set")),
            name => missing("context", name),
        };
        error.hint("list the contexts with `copepod config get-contexts`, and choose one with `copepod config use-context NAME`")
    })?;
    let context: ContextEntry = context.read(|context, _| Ok(context))?;
    let cluster = config.clusters.get(&context.cluster).ok_or_else(|| missing("cluster", &context.cluster))?;
    let (mut access, for_plugin) = cluster.read(|cluster: ClusterEntry, directory| {
        let access = of_cluster(&cluster, directory)?;
        let for_plugin = cluster_for_plugin(&cluster, &access.authority_pem);
        Ok((access, for_plugin))
    })?;
    if let Some(user) = config.users.get(&context.user) {
        user.read(|user, directory| add_user(&mut access, &user, directory, for_plugin))?;
    }
    Ok(RestConfig { namespace: if_set(&context.namespace), ..access })
}

/// The `admin.kubeconfig` of another machine. Only address, CA and certificate are taken from it, so
/// it cannot name files or programs of this one.
pub fn of_text(name: &str, text: &str) -> CliResult<RestConfig> {
    let (config, _) = copepod_api::decode::yaml(text.as_bytes(), &Default::default()).context(name)?;
    let field = |entry: &Value, field: &str| entry[field].as_str().unwrap_or_default().to_owned();
    let cluster = &config["clusters"][0]["cluster"];
    let mut access = of_plugin_cluster(&json!({
        "server": cluster["server"],
        "tls-server-name": cluster["tls-server-name"],
        "certificate-authority-data": cluster["certificate-authority-data"],
    }))?;
    let user = &config["users"][0]["user"];
    let credential = |name: &str| pem(name, "", &field(user, &format!("{name}-data")), Path::new("/"));
    access.client = credential("client-certificate")?.zip(credential("client-key")?);
    match access.client.is_some() && !access.authority_pem.is_empty() {
        true => Ok(access),
        false => Err(CliError::new(format!("{name} is missing its CA, its certificate or its key"))),
    }
}

/// The cluster as a credential plugin is told of it.
pub fn of_plugin_cluster(cluster: &Value) -> CliResult<RestConfig> {
    let text = |field: &str| cluster[field].as_str().unwrap_or_default().to_owned();
    let cluster = ClusterEntry {
        server: text("server"),
        tls_server_name: text("tls-server-name"),
        insecure_skip_tls_verify: cluster["insecure-skip-tls-verify"] == true,
        certificate_authority_data: text("certificate-authority-data"),
        proxy_url: text("proxy-url"),
        ..ClusterEntry::default()
    };
    of_cluster(&cluster, Path::new("/"))
}

fn if_set(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

/// The content of `field`, which names a file, or of `field-data`.
fn pem(field: &str, file: &str, data: &str, directory: &Path) -> CliResult<Option<String>> {
    match (file, data) {
        ("", "") => Ok(None),
        ("", data) => {
            let data: String = data.split_whitespace().collect();
            let bytes = BASE64_STANDARD.decode(data).context(format_args!("{field}-data is not base64"))?;
            String::from_utf8(bytes).context(format_args!("{field}-data is not PEM")).map(Some)
        }
        (file, "") => {
            let path = directory.join(file);
            limited_input::read_text_file(&path)
                .context(format_args!("{field}: cannot read {}", path.display()))
                .map(Some)
        }
        _ => Err(CliError::new(format!("{field} and {field}-data are both set")).hint("remove one of them")),
    }
}

fn of_cluster(cluster: &ClusterEntry, directory: &Path) -> CliResult<RestConfig> {
    let (address, host) = address(&cluster.server)?;
    let authority =
        pem("certificate-authority", &cluster.certificate_authority, &cluster.certificate_authority_data, directory)?;
    if cluster.insecure_skip_tls_verify && authority.is_some() {
        return Err(CliError::new("insecure-skip-tls-verify and a certificate-authority are both set")
            .hint("remove insecure-skip-tls-verify"));
    }
    Ok(RestConfig {
        address,
        tls_server_name: if_set(&cluster.tls_server_name).unwrap_or(host),
        authority_pem: authority.unwrap_or_default(),
        skips_verification: cluster.insecure_skip_tls_verify,
        proxy_url: if_set(&cluster.proxy_url),
        refuses_compression: cluster.disable_compression,
        origin: EntryOrigin::of_extensions(&cluster.extensions, &cluster.server),
        ..RestConfig::default()
    })
}

fn cluster_for_plugin(cluster: &ClusterEntry, authority_pem: &str) -> Value {
    let extension = cluster.extensions.iter().find(|extension| extension["name"] == PLUGIN_EXTENSION);
    let fields = [
        ("server", json!(cluster.server)),
        ("tls-server-name", json!(cluster.tls_server_name)),
        ("insecure-skip-tls-verify", json!(cluster.insecure_skip_tls_verify)),
        ("certificate-authority-data", json!(BASE64_STANDARD.encode(authority_pem))),
        ("proxy-url", json!(cluster.proxy_url)),
        ("disable-compression", json!(cluster.disable_compression)),
        ("config", json!(extension.map(|extension| &extension["extension"]))),
    ];
    fields.into_iter().filter(|(_, value)| *value != "" && *value != false).collect()
}

fn add_user(access: &mut RestConfig, user: &UserEntry, directory: &Path, for_plugin: Value) -> CliResult {
    if user.auth_provider.is_some() {
        return Err(CliError::new("auth-provider is not supported").hint("use `copepod login`, or an exec plugin"));
    }
    if !user.username.is_empty() || !user.password.is_empty() {
        return Err(CliError::new("username and password are not supported").hint("use a token or a certificate"));
    }
    let certificate = pem("client-certificate", &user.client_certificate, &user.client_certificate_data, directory)?;
    let key = pem("client-key", &user.client_key, &user.client_key_data, directory)?;
    if certificate.is_some() && key.is_none() {
        return Err(CliError::new("client-certificate needs client-key or client-key-data"));
    }
    access.client = certificate.zip(key);
    access.token = if_set(&user.token);
    access.token_file = if_set(&user.token_file).map(|file| directory.join(file));
    if let Some(path) = access.token_file.as_ref().filter(|_| access.token.is_none()) {
        access.token = Some(read_token(path)?);
    }
    let exec = user.exec.as_ref().filter(|_| access.client.is_none() && access.token.is_none());
    access.plugin = exec.map(|exec| ExecPlugin::new(exec, directory, for_plugin)).transpose()?.map(Arc::new);
    access.impersonation = impersonation(user)?;
    Ok(())
}

pub fn read_token(path: &Path) -> CliResult<String> {
    let text =
        limited_input::read_text_file(path).context(format_args!("tokenFile: cannot read {}", path.display()))?;
    if_set(text.trim()).ok_or_else(|| CliError::new(format!("tokenFile: {} is empty", path.display())))
}

fn impersonation(user: &UserEntry) -> CliResult<HeaderMap> {
    let mut headers = HeaderMap::new();
    let mut add = |field: &str, header: &str, value: &str| -> CliResult {
        // A header loses the spaces around it, and a server takes an empty user for none.
        if user.as_user.trim().is_empty() {
            return Err(CliError::new(format!("{field} needs a user name in `as`")));
        }
        let name = HeaderName::try_from(format!("impersonate-{header}")).context(field)?;
        headers.append(name, HeaderValue::from_bytes(value.as_bytes()).context(field)?);
        Ok(())
    };
    for (field, header, value) in [("as", "user", &user.as_user), ("as-uid", "uid", &user.as_uid)] {
        if !value.is_empty() {
            add(field, header, value)?;
        }
    }
    for group in &user.as_groups {
        add("as-groups", "group", group)?;
    }
    for (key, values) in &user.as_user_extra {
        let key = encode_except(key, |byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
        values.iter().try_for_each(|value| add("as-user-extra", &format!("extra-{key}"), value))?;
    }
    Ok(headers)
}

/// The client certificate of the current context.
pub fn certificate_of_kubeconfig(path: &Path) -> CliResult<Option<String>> {
    Ok(read(&[path.to_owned()], None)?.client.map(|(certificate, _)| certificate))
}

/// Splits `https://host[:port]` into `host:port` and the host.
pub fn address(server: &str) -> CliResult<(String, String)> {
    let uri: http::Uri = server.parse().context(format_args!("invalid server URL {server:?}"))?;
    if uri.scheme_str() != Some("https") {
        return Err(CliError::new(format!("server URL {server:?} must start with https://")));
    }
    if uri.authority().is_some_and(|authority| authority.as_str().contains('@')) {
        return Err(CliError::new("a server URL with a user name is not supported"));
    }
    if !uri.path().trim_matches('/').is_empty() {
        return Err(CliError::new(format!("server URL {server:?} has a path, which is not supported")));
    }
    let host = uri.host().unwrap_or_default().to_owned();
    Ok((format!("{host}:{}", uri.port_u16().unwrap_or(443)), host.trim_matches(['[', ']']).to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads files of a directory that also has the file `token`.
    fn merged(texts: &[&str], context: Option<&str>) -> CliResult<RestConfig> {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("token"), "from the file\n").unwrap();
        let paths: Vec<PathBuf> = (0..texts.len()).map(|index| directory.path().join(index.to_string())).collect();
        paths.iter().zip(texts).for_each(|(path, text)| std::fs::write(path, text).unwrap());
        read(&paths, context)
    }

    fn with(cluster: &str, user: &str) -> CliResult<RestConfig> {
        let text = format!(
            "current-context: c
clusters: [{{name: k, cluster: {{server: 'https://10.0.0.1:6443', {cluster}}}}}]
users: [{{name: u, user: {{{user}}}}}, {{name: unused, user: {{auth-provider: {{name: gcp}}}}}}]
contexts: [{{name: c, context: {{cluster: k, user: u, namespace: apps}}}}]"
        );
        merged(&[&text], None)
    }

    #[test]
    fn the_current_context_decides() {
        let cluster = "tls-server-name: copepod, certificate-authority-data: YQ==, extensions: null";
        let access = with(cluster, "client-certificate-data: Yg==, client-key-data: Yw==, token: ''").unwrap();
        assert_eq!(access.address, "10.0.0.1:6443");
        assert_eq!(access.tls_server_name, "copepod");
        assert_eq!(access.client, Some(("b".into(), "c".into())));
        assert_eq!(access.namespace.as_deref(), Some("apps"));
        assert!(access.token.is_none() && access.impersonation.is_empty());
    }

    #[test]
    fn impersonation_and_a_token_file_are_honoured() {
        let user = "tokenFile: token, as: ada, as-uid: '7', as-groups: [a, b], as-user-extra: {x.org/y: [z]}";
        let access = with("", user).unwrap();
        assert_eq!(access.token.as_deref(), Some("from the file"));
        let headers = access.impersonation.iter().map(|(name, value)| format!("{name}={}", value.to_str().unwrap()));
        assert_eq!(
            headers.collect::<Vec<_>>().join(" ").replace("impersonate-", ""),
            "user=ada uid=7 group=a group=b extra-x.org%2fy=z"
        );
    }

    #[test]
    fn a_field_that_is_not_honoured_is_named() {
        for (cluster, user, expected) in [
            ("", "auth-provider: {name: oidc}", "user \"u\": auth-provider is not supported"),
            ("", "username: ada", "username and password"),
            ("", "as-groups: [viewers]", "as-groups needs a user name"),
            ("", "as: ' '", "as needs a user name"),
            ("", "act-as: ada", "unknown field `act-as`"),
            ("", "tokenFile: missing", "tokenFile: cannot read"),
            ("", "client-certificate-data: Yg==", "needs client-key"),
            ("", "exec: {apiVersion: v1, command: x, sandbox: true}", "unknown field `sandbox`"),
            ("pinned-key: x", "", "cluster \"k\": unknown field `pinned-key`"),
            ("certificate-authority: token, certificate-authority-data: YQ==", "", "are both set"),
            ("insecure-skip-tls-verify: true, certificate-authority-data: YQ==", "", "insecure-skip-tls-verify and"),
        ] {
            let message = with(cluster, user).err().unwrap().message;
            assert!(message.contains(expected), "{message}");
        }
        assert!(address("https://proxy.test/clusters/a").unwrap_err().message.contains("has a path"));
    }

    #[test]
    fn of_several_files_the_first_that_has_a_name_decides() {
        let first = "users: [{name: u, user: {token: first}}]\ncontexts: null";
        let second = "current-context: c
users: [{name: u, user: {token: second, as: ada}}]
clusters: [{name: k, cluster: {server: 'https://a/'}}]
contexts: [{name: c, context: {cluster: k, user: u}}]";
        let access = merged(&["", first, second, "current-context: other"], None).unwrap();
        assert_eq!((access.address.as_str(), access.token.as_deref()), ("a:443", Some("first")));
        assert!(access.impersonation.is_empty());
        assert!(merged(&[second], Some("other")).err().unwrap().message.ends_with("context \"other\" not found"));
        let twice = merged(&["users: [{name: u}, {name: u}]"], None);
        assert!(twice.err().unwrap().message.ends_with("user \"u\" occurs twice"));
    }
}
