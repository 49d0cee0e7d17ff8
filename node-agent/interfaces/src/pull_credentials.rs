//! Parses registry credentials in Docker's format, which `imagePullSecrets` and the node's own configuration share.

use base64::{Engine, engine::general_purpose::STANDARD};
use k8s_openapi::api::core::v1::Secret;
use serde_json::Value;

use crate::backends::RegistryAuthConfig;

/// `.dockerconfigjson`, or the older `.dockercfg`, which only contains the `auths`.
pub fn parse(secret: &Secret) -> Vec<RegistryAuthConfig> {
    let field = |name: &str| {
        let bytes = secret.data.as_ref()?.get(name)?;
        serde_json::from_slice::<Value>(&bytes.0).ok()
    };
    let auths = match field(".dockerconfigjson") {
        Some(config) => config.get("auths").cloned(),
        None => field(".dockercfg"),
    };
    let uid = secret.metadata.uid.as_deref().unwrap_or_default();
    credentials(auths.as_ref(), uid)
}

/// The `auths` of a Docker configuration.
pub fn credentials(auths: Option<&Value>, secret: &str) -> Vec<RegistryAuthConfig> {
    let auths = auths.and_then(Value::as_object).into_iter().flatten();
    auths.filter_map(|(registry, auth)| credential(registry, auth, secret)).collect()
}

fn credential(registry: &str, auth: &Value, secret: &str) -> Option<RegistryAuthConfig> {
    let text = |name: &str| auth.get(name).and_then(Value::as_str).filter(|text| !text.is_empty());
    let (username, password) = match (text("username"), text("password")) {
        (Some(username), Some(password)) => (username.to_owned(), password.to_owned()),
        _ => {
            let decoded = String::from_utf8(STANDARD.decode(text("auth")?).ok()?).ok()?;
            let (username, password) = decoded.split_once(':')?;
            (username.to_owned(), password.to_owned())
        }
    };
    Some(RegistryAuthConfig { registry: registry.into(), username, password, secret: secret.into() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn both_formats_and_both_spellings_are_read() {
        let auths =
            json!({"r.io": {"auth": STANDARD.encode("u:p:q")}, "s.io": {"username": "a", "password": "b"}, "t.io": {}});
        for (name, content) in [(".dockerconfigjson", json!({"auths": auths})), (".dockercfg", auths.clone())] {
            let data = json!({ name: STANDARD.encode(content.to_string()) });
            let secret: Secret = serde_json::from_value(json!({"metadata": {}, "data": data})).unwrap();
            let told: Vec<String> =
                parse(&secret).iter().map(|c| format!("{}={}:{}", c.registry, c.username, c.password)).collect();
            assert_eq!(told, ["r.io=u:p:q", "s.io=a:b"]);
        }
    }
}
