//! The labels of a service that configure the gateway, and so become annotations of its Ingress.
//!
//! A misspelt access rule looks like any other unknown annotation. So every label that the gateway would ignore is an
//! error, and the gateway's own reader decides which those are.

use std::collections::BTreeMap;

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_gateways::annotation_checks::{AnnotationCheck, is_for_ingress, password_file_fault};
use serde_json::{Value, json};

use super::{Pod, Project, dns_label, files, is_external, list, replacement};
use crate::{Checked, OBJECT_BYTES_MAX, tree::YamlNode};

const PREFIX: &str = "nginx.ingress.kubernetes.io/";

/// The keys of a service that have labels. Later ones override earlier ones, and all override `label_file`.
const LABEL_KEYS: [&str; 3] = ["deploy.labels", "labels", "annotations"];

/// The annotations that refer to a Secret, each with the key that the gateway reads.
const SECRET_KEYS: [(&str, &str); 3] =
    [("auth-secret", "auth"), ("auth-tls-secret", "ca.crt"), ("proxy-ssl-secret", "ca.crt")];

/// The annotations that turn an access rule on. With another prefix, the gateway would never see them.
const ACCESS_NAMES: [&str; 7] = [
    "allowlist-source-range",
    "auth-secret",
    "auth-tls-secret",
    "auth-type",
    "auth-url",
    "denylist-source-range",
    "whitelist-source-range",
];

/// The words in Docker labels of Traefik and Caddy that set up an access rule or a rate limit, or import one.
const PROXY_RULES: [&str; 20] = [
    "abort",
    "auth",
    "authorize",
    "basic_auth",
    "basicauth",
    "client_ip",
    "clientip",
    "digestauth",
    "forward_auth",
    "forwardauth",
    "import",
    "inflightreq",
    "ipallowlist",
    "ipwhitelist",
    "options",
    "plugin",
    "rate_limit",
    "ratelimit",
    "remote_ip",
    "whitelist",
];

pub(super) struct SiteLabels<'a> {
    service: &'a YamlNode,
    /// All labels of the service, each with its value and its place.
    all: BTreeMap<String, (String, &'a YamlNode)>,
    /// Those for the Ingress.
    annotations: BTreeMap<String, String>,
}

impl<'a> SiteLabels<'a> {
    pub fn read(project: &Project, service: &'a YamlNode) -> Checked<SiteLabels<'a>> {
        let mut all = BTreeMap::new();
        for file in project.env_files.read(service, "label_file", project.host)? {
            let at = service.require("label_file")?;
            all.extend(file.values.iter().map(|(name, value)| (name.clone(), (value.clone(), at))));
        }
        for key in LABEL_KEYS {
            for label in service.entries(key)? {
                all.insert(label.key.to_string(), (label.text().unwrap_or_default().to_owned(), label));
            }
        }

        // A preview has no `www` name.
        if project.options.preview_host.is_some() {
            all.remove(&format!("{PREFIX}from-to-www-redirect"));
        }

        let own = all.iter().filter(|(name, _)| is_for_ingress(name));
        let annotations = own.map(|(name, (value, _))| (name.clone(), value.clone())).collect();
        Ok(SiteLabels { service, all, annotations })
    }

    /// Refuses what may be an access rule, and warns of the other labels for the gateway.
    pub fn check_without_host(&self, project: &mut Project) -> Checked {
        let Some(first) = self.annotations.keys().next() else { return Ok(()) };
        let advice = "give it one with `x-copepod: {host: NAME}`, or remove its labels for the gateway";
        let check = AnnotationCheck::of(&self.annotations);
        if check.is_guarded || !check.faults.is_empty() {
            let why = format!("the gateway cannot enforce the labels of a service without a host; {advice}");
            return Err(self.service.message(why));
        }

        project.warn(self.all[first].1, format!("ignored, because {} has no host; {advice}", self.service.key));
        Ok(())
    }

    /// Refuses the labels that the gateway would not follow.
    pub fn check_with_host(&self) -> Checked<AnnotationCheck> {
        for (name, (value, at)) in &self.all {
            if !self.annotations.contains_key(name) {
                self.check_foreign(name, value, at)?;
            } else if value.trim().is_empty() {
                return Err(at.message("this label for the gateway is empty; give it a value, or remove it"));
            }
        }

        let check = AnnotationCheck::of(&self.annotations);
        match check.faults.first() {
            Some(fault) => Err(self.service.message(format!("{fault}; correct or remove the label"))),
            None => Ok(check),
        }
    }

    /// Returns whether somebody has annotated the live Ingress with the `www` redirect, which an apply then keeps.
    pub fn is_redirected_by_hand(&self, project: &Project) -> bool {
        let name = format!("{PREFIX}from-to-www-redirect");
        let Some(live) = project.live("Ingress", &dns_label(&self.service.key)) else { return false };
        let is_other_owner = |entry: &Value| {
            (entry["manager"] != "copepod" || entry["operation"] != "Apply")
                && entry["fieldsV1"]["f:metadata"]["f:annotations"][format!("f:{name}")].is_object()
        };
        !self.annotations.contains_key(&name)
            && live["metadata"]["annotations"][&name] == "true"
            && list(&live["metadata"]["managedFields"]).iter().any(is_other_owner)
    }

    /// Adds a Secret for each entry of `secrets` that a label refers to. Any other name is that of a cluster's Secret.
    pub fn into_annotations(mut self, project: &mut Project) -> Checked<BTreeMap<String, String>> {
        for (name, key) in SECRET_KEYS {
            let Some(value) = self.annotations.get_mut(&format!("{PREFIX}{name}")) else { continue };
            let Some(definition) = project.model.root.peek("secrets").and_then(|all| all.peek(value.trim())) else {
                continue;
            };

            definition.is_read.set(true);
            *value = project.name_of(definition)?;
            if !is_external(definition)? {
                // The suffix keeps it apart from the Secret that containers mount.
                *value = format!("{value}.{key}");
                add_secret(project, definition, value, key)?;
            }
        }
        Ok(self.annotations)
    }

    /// Refuses a label that asks for an access rule, but is not addressed to the gateway.
    fn check_foreign(&self, name: &str, value: &str, at: &YamlNode) -> Checked {
        let name = name.to_ascii_lowercase();
        let last = name.rsplit(['/', '.']).next().unwrap_or_default();
        if ACCESS_NAMES.contains(&last) {
            return Err(at.message(format!("the gateway would not enforce this label; did you mean {PREFIX}{last}?")));
        }

        let mut words: Vec<&str> = name.split('.').collect();
        if !words.contains(&"traefik") && !name.starts_with("caddy") {
            return Ok(());
        }
        // In `traefik.http.routers.NAME.rule`, the user has chosen the fourth word.
        if let ["traefik", "http" | "tcp" | "udp", _, _, ..] = words[..] {
            words.remove(3);
        }

        let advice = format!("use the gateway's labels, such as {PREFIX}auth-type, and remove this one");
        let value_in_lower_case = value.to_ascii_lowercase();
        let matchers = value_in_lower_case.split(|letter: char| letter.is_whitespace() || "(!&|".contains(letter));
        words.extend(matchers.filter(|word| word.ends_with("ip")));
        if words.iter().any(|word| PROXY_RULES.contains(word)) {
            return Err(at.message(format!(
                "this may be another proxy's access rule, which the gateway cannot enforce; {advice}"
            )));
        }

        // The labels that define a middleware are checked themselves.
        let is_defined = |middleware: &&str| {
            let word = format!(".middlewares.{}.", middleware.trim_end_matches("@docker"));
            self.all.keys().any(|other| other.contains(&word))
        };
        let mut used =
            value.split(',').map(str::trim).filter(|middleware| last == "middlewares" && !middleware.is_empty());
        match used.find(|middleware| !is_defined(middleware)) {
            Some(middleware) => {
                Err(at.message(format!("the gateway cannot run {middleware}, which may restrict access; {advice}")))
            }
            None => Ok(()),
        }
    }
}

/// Returns the names in a service's labels that may be entries of `secrets`.
pub(super) fn secret_sources(service: &YamlNode) -> impl Iterator<Item = &str> {
    let maps = LABEL_KEYS.iter().filter_map(move |path| path.split('.').try_fold(service, |at, key| at.peek(key)));
    maps.flat_map(YamlNode::children).filter(|label| is_secret_name(&label.key)).filter_map(|label| label.text().ok())
}

/// Returns whether an Ingress refers to a Secret in its annotations.
pub(super) fn uses_secret(ingress: &Value, secret: &str) -> bool {
    let mut annotations = ingress["metadata"]["annotations"].as_object().into_iter().flatten();
    annotations.any(|(name, value)| is_secret_name(name) && value == secret)
}

/// Keeps the labels for the gateway out of a pod, so that changing them restarts nothing. Earlier versions put them
/// there, and they stay for as long as the running pod has them with the same value.
pub(super) fn remove_from_pod(project: &Project, pod: &mut Pod) {
    let templates = replacement::live_templates(project, pod.service);
    let is_running =
        |name: &str, value: &Value| templates.iter().any(|it| it["metadata"]["annotations"][name] == *value);
    if let Some(annotations) = pod.metadata.get_mut("annotations").and_then(Value::as_object_mut) {
        annotations.retain(|name, value| !is_for_ingress(name) || is_running(name, value));
    }
}

fn is_secret_name(annotation: &str) -> bool {
    SECRET_KEYS.iter().any(|(name, _)| annotation.strip_prefix(PREFIX) == Some(name))
}

fn add_secret(project: &mut Project, definition: &YamlNode, name: &str, key: &str) -> Checked {
    let content = match &files::content(project, definition)?.files[..] {
        [file] if file.path.is_empty() && file.content.len() <= OBJECT_BYTES_MAX => file.content.clone(),
        _ => return Err(definition.message("a secret for the gateway must be one small file")),
    };
    if key == "auth"
        && let Some(fault) = password_file_fault(&copepod_api::decode_text_lossy(&content))
    {
        return Err(definition.message(format!("expected a password file from `htpasswd -cB`, but {fault}")));
    }
    project.add(definition, "Secret", name, json!({"data": {key: BASE64_STANDARD.encode(content)}}))
}
