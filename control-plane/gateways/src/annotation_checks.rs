//! What the gateway would make of annotations, for clients that build an Ingress and must know before they send it.

use std::collections::BTreeMap;

use copepod_api::StringMap;

use crate::{
    access_rules, htpasswd,
    ingress_annotations::{ALLOW_HTTP, COMPRESS, IngressOptions, REQUEST_BUFFERING},
};

/// The annotations that are read from an Ingress although their domain is not that of an ingress controller.
const OTHER_NAMES: [&str; 5] =
    [ALLOW_HTTP, COMPRESS, REQUEST_BUFFERING, "copepod.io/address-pool", "copepod.io/certificates"];

pub struct AnnotationCheck {
    /// Why the gateway would close the route or ignore an annotation.
    pub faults: Vec<String>,
    /// Whether the annotations keep some clients out, or limit their rate.
    pub is_guarded: bool,
    pub redirects_www: bool,
    /// Whether paths are regular expressions.
    pub uses_regex: bool,
}

impl AnnotationCheck {
    /// Checks annotations that work in any namespace, so they must refer to Secrets by their names alone.
    pub fn of(annotations: &BTreeMap<String, String>) -> AnnotationCheck {
        let options = IngressOptions::read(&StringMap::from(annotations), "of the project", "", &BTreeMap::new());
        AnnotationCheck {
            is_guarded: options.is_guarded() || options.action.rate_limit.is_some(),
            redirects_www: options.redirects_www,
            uses_regex: options.uses_regex || options.rewrite_target.is_some(),
            faults: options.closure.into_iter().chain(options.notices).collect(),
        }
    }
}

/// Returns whether an annotation is addressed to the gateway or to another ingress controller.
pub fn is_for_ingress(name: &str) -> bool {
    OTHER_NAMES.contains(&name) || name.contains('/') && access_rules::own_name(name).is_some()
}

/// Returns why an htpasswd file, or one of its lines, lets nobody log in. The result contains no part of the file.
pub fn password_file_fault(text: &str) -> Option<String> {
    let (users, fault) = htpasswd::read(text);
    fault.or_else(|| users.is_empty().then(|| "it has no user".to_owned()))
}
