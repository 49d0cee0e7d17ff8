//! Writes the kubeconfig with which clients connect to a cluster.

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::{User, decode};
use serde_json::json;

use crate::{SERVER_NAME, certificate_authority::der, user_of_certificate};

/// A kubeconfig with one cluster, one user and one context, all called `name`. It is JSON, which is also YAML.
pub fn kubeconfig(name: &str, server_url: &str, authority_pem: &str, certificate_pem: &str, key_pem: &str) -> String {
    let encode = |text: &str| BASE64_STANDARD.encode(text);
    let config = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": name,
        "clusters": [{"name": name, "cluster": {
            "server": server_url,
            "tls-server-name": SERVER_NAME,
            "certificate-authority-data": encode(authority_pem),
        }}],
        "users": [{"name": name, "user": {
            "client-certificate-data": encode(certificate_pem),
            "client-key-data": encode(key_pem),
        }}],
        "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
    });
    decode::to_yaml(&config)
}

/// The user of the client certificate in a kubeconfig that `kubeconfig` wrote.
pub fn user_of_kubeconfig(text: &str) -> Option<User> {
    let config = decode::documents(text, &decode::DecodeLimits::default()).ok()?.pop()?.value;
    let pem = BASE64_STANDARD.decode(config["users"][0]["user"]["client-certificate-data"].as_str()?).ok()?;
    user_of_certificate(&der(&String::from_utf8(pem).ok()?).ok()?)
}
