//! Validates the address of a webhook and its review versions, in the same way for admission and conversion webhooks.

use std::collections::BTreeSet;

use copepod_api::validation::{field::FieldErrors, names};
use serde_json::Value;

use crate::{
    json::{self, at, has, list_at, text_at},
    validation::field_checks::{LocatedValue, report_invalid},
};

/// The default port of a webhook's Service.
const PORT: i64 = 443;

pub fn default(webhook: &mut Value) {
    if let Some(service) = json::find_mut(webhook, "clientConfig.service") {
        json::default(service, "port", PORT);
    }
}

/// At least one version must be supported by this server.
pub fn review_versions(webhook: &LocatedValue<'_>, field: &str, errors: &mut FieldErrors) {
    let versions = list_at(webhook.value, field);
    let path = webhook.path_of(field);
    let mut seen = BTreeSet::new();
    webhook.each(field, |version| match seen.insert(version.text().to_owned()) {
        true => report_invalid(names::dns1035_label(version.text()), version.text(), version.path, errors),
        false => errors.invalid(version.path, version.text(), "duplicate version"),
    });
    if versions.is_empty() {
        errors.required(path, "must specify one of v1, v1beta1");
    } else if !versions.iter().any(|version| version == "v1" || version == "v1beta1") {
        errors.invalid(path, versions, "must include at least one of v1, v1beta1");
    }
}

/// Validates `clientConfig` of `webhook`.
pub fn validate(webhook: &LocatedValue<'_>, errors: &mut FieldErrors) {
    let path = webhook.path_of("clientConfig");
    let client = LocatedValue { value: at(webhook.value, "clientConfig"), path: &path };
    match (has(client.value, "url"), has(client.value, "service")) {
        (true, true) | (false, false) => errors.required(&path, "exactly one of url or service is required"),
        (true, false) => {
            let url = text_at(client.value, "url");
            if url.contains(|letter: char| letter.is_ascii_control()) {
                errors.required(client.path_of("url"), "url must be a valid URL: it has a control character");
            } else if !url.starts_with("https://") || url.len() <= "https://".len() {
                errors.invalid(
                    client.path_of("url"),
                    url,
                    "'https' is the only allowed URL scheme; desired format: https://host[/path]",
                );
            } else if url.contains('?') || url.contains('#') || url.contains('@') {
                errors.invalid(
                    client.path_of("url"),
                    url,
                    "user info, query parameters and fragments are not permitted in the URL",
                );
            }
        }
        (false, true) => {
            client.required("service.name", errors);
            client.required("service.namespace", errors);
            let port = at(client.value, "service.port").as_i64().unwrap_or(PORT);
            if let Err(why) = names::port_number(port) {
                errors.invalid(client.path_of("service.port"), port, &format!("port is not valid: {why}"));
            }
            let path = text_at(client.value, "service.path");
            if !path.is_empty() && !path.starts_with('/') {
                errors.invalid(client.path_of("service.path"), path, "must start with a '/'");
            }
            let inner = path.strip_prefix('/').unwrap_or(path);
            for (index, step) in
                inner.strip_suffix('/').unwrap_or(inner).split('/').enumerate().filter(|_| !inner.is_empty())
            {
                let checked = names::dns_subdomain(step).map_err(|why| format!("segment[{index}]: {why}"));
                report_invalid(checked, path, client.path_of("service.path"), errors);
            }
        }
    }
}
