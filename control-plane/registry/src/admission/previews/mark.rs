//! Protects the mark of a preview's Namespace, and checks the annotations with which a parent allows previews.

use copepod_api::{
    Gate,
    compose::networks::ENFORCED_LEVEL_LABEL,
    previews::{DOMAIN_ANNOTATION, EXPIRY_ANNOTATION, HOST_ANNOTATION, PARENT_LABEL, PREVIEW_WRITER, PreviewMark},
    validation::names::dns_subdomain,
};
use copepod_gateways::{
    preview_images::{REGISTRIES_ANNOTATION, listed_registries},
    previews::admit_hosts,
};
use copepod_store::View;
use serde_json::Value;

use crate::{
    admission::ObjectWrite,
    json::{at, text_at},
};

const LABELS: &str = "metadata.labels";
const ANNOTATIONS: &str = "metadata.annotations";

const MARK: [(&str, &str); 3] =
    [(LABELS, PARENT_LABEL), (ANNOTATIONS, HOST_ANNOTATION), (ANNOTATIONS, EXPIRY_ANNOTATION)];

pub(super) fn check(view: &View, write: &ObjectWrite<'_>, namespace: &Value) -> Result<(), String> {
    let new = |map, key| entry(namespace, map, key);
    let old = |map, key| write.old.and_then(|old| entry(old, map, key));
    let is_changed = |map, key| old(map, key) != new(map, key);
    let parent = new(LABELS, PARENT_LABEL);

    if let Some(domain) = new(ANNOTATIONS, DOMAIN_ANNOTATION).filter(|_| is_changed(ANNOTATIONS, DOMAIN_ANNOTATION)) {
        view.level().require(Gate::Previews, &format!("the annotation {DOMAIN_ANNOTATION}"))?;
        if dns_subdomain(domain).is_err() || !domain.contains('.') {
            return Err(format!("the annotation {DOMAIN_ANNOTATION} must be a domain, such as preview.example.net"));
        }
        if parent.is_some() {
            return Err(format!("a preview cannot have previews; remove the annotation {DOMAIN_ANNOTATION}"));
        }
    }

    if is_changed(ANNOTATIONS, REGISTRIES_ANNOTATION) {
        listed_registries(new(ANNOTATIONS, REGISTRIES_ANNOTATION).unwrap_or_default())?;
    }

    let user = &write.request.user;
    if &*user.name == PREVIEW_WRITER && user.is_in("system:masters") {
        let Some(parent) = parent.filter(|_| is_changed(ANNOTATIONS, HOST_ANNOTATION)) else { return Ok(()) };
        let mark =
            PreviewMark { parent, host: new(ANNOTATIONS, HOST_ANNOTATION).unwrap_or_default(), expires_at: None };
        return admit_hosts(view, text_at(namespace, "metadata.name"), mark);
    }

    if let Some((_, key)) = MARK.into_iter().find(|(map, key)| is_changed(map, key)) {
        return Err(format!("only the server changes {key}; create or renew a preview with `copepod apply --preview`"));
    }

    let is_weakened =
        is_changed(LABELS, ENFORCED_LEVEL_LABEL) && new(LABELS, ENFORCED_LEVEL_LABEL) != Some("restricted");
    if parent.is_some() && is_weakened {
        return Err("the Pod Security level of a preview cannot be lowered".to_owned());
    }
    Ok(())
}

fn entry<'a>(namespace: &'a Value, map: &str, key: &str) -> Option<&'a str> {
    at(namespace, map).get(key)?.as_str()
}
