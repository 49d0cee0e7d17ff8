//! Enforces the safe defaults of a preview on whatever is written to its namespace.
//!
//! Nodes filter the connections of a preview's pods. This plugin refuses what would bypass that filter: published
//! ports, access to a node, and objects for which the cluster or an operator would connect on the preview's behalf.
//! Kinds and volume sources are therefore listed as allowed, so that a new one is refused.

mod mark;

use std::collections::BTreeSet;

use copepod_api::{
    StatusResult,
    backups::{BACKUP_ANNOTATION, BACKUP_NOT_NEEDED},
    ingress,
    k8s_openapi::api::networking::v1::Ingress,
    previews::{PARENT_LABEL, PreviewMark},
    resource::{
        CRON_JOBS, ENDPOINT_SLICES, ENDPOINTS, INGRESSES, NAMESPACES, PERSISTENT_VOLUME_CLAIMS, POD_DISRUPTION_BUDGETS,
        PODS, SERVICES,
    },
};
use copepod_gateways::{
    objects::route_kind,
    preview_images::{admit_image, images_of},
    previews::admit_route,
};
use copepod_store::View;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{AdmissionPlugin, NONE, ObjectWrite, pod_security, served_routes};
use crate::{
    json::{self, at, find_text, has, list_at, set_field, text_at},
    write_txn::WriteTxn,
};

pub(super) const PLUGIN: AdmissionPlugin = AdmissionPlugin { mutate, validate, ..NONE };

/// The resources that a preview may have, by API group.
const ALLOWED_RESOURCES: [(&str, &[&str]); 11] = [
    (
        "",
        &[
            "configmaps",
            "events",
            "limitranges",
            "persistentvolumeclaims",
            "pods",
            "podtemplates",
            "replicationcontrollers",
            "resourcequotas",
            "secrets",
            "serviceaccounts",
            "services",
        ],
    ),
    ("apps", &["controllerrevisions", "daemonsets", "deployments", "replicasets", "statefulsets"]),
    ("autoscaling", &["horizontalpodautoscalers"]),
    ("batch", &["cronjobs", "jobs"]),
    ("coordination.k8s.io", &["leases"]),
    ("copepod.io", &["pushedimages", "releases", "volumeoperations"]),
    ("events.k8s.io", &["events"]),
    ("gateway.networking.k8s.io", &["backendtlspolicies", "grpcroutes", "httproutes"]),
    ("networking.k8s.io", &["ingresses", "networkpolicies"]),
    ("policy", &["poddisruptionbudgets"]),
    ("rbac.authorization.k8s.io", &["rolebindings", "roles"]),
];

/// The fields that a volume of a pod may have. For other sources, the node connects to a server that the pod chooses.
const VOLUME_FIELDS: [&str; 9] = [
    "name",
    "configMap",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

fn mutate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &mut Value) -> StatusResult<()> {
    let Some(mark) = txn.view.preview(write.namespace()) else { return Ok(()) };

    if write.is_of(&PODS) && parent_label(object).is_none() {
        set_field(object, ["metadata", "labels", PARENT_LABEL], json!(mark.parent));
    } else if write.is_of(&INGRESSES) {
        add_tls(object);
    } else if write.is_of(&CRON_JOBS) {
        set_field(object, ["spec", "suspend"], json!(true));
    } else if write.is_of(&PERSISTENT_VOLUME_CLAIMS) {
        set_field(object, ["metadata", "annotations", BACKUP_ANNOTATION], json!(BACKUP_NOT_NEEDED));
    } else if write.is_of(&POD_DISRUPTION_BUDGETS)
        && let Some(spec) = json::object(object, "spec")
    {
        json::remove(spec, "maxUnavailable");
        json::set(spec, "minAvailable", 0);
        json::set(spec, "unhealthyPodEvictionPolicy", "AlwaysAllow");
    }
    Ok(())
}

/// Requests a certificate for the hosts that have none, because the gateway serves a preview only over HTTPS.
fn add_tls(object: &mut Value) {
    let Ok(typed) = Ingress::deserialize(&*object) else { return };
    let secured: BTreeSet<String> = ingress::tls_hosts(&typed).into_values().flatten().collect();
    let mut missing = ingress::hosts(&typed);
    missing.retain(|host| !host.is_empty() && !secured.contains(host));

    if !missing.is_empty() {
        let mut entries = list_at(object, "spec.tls").to_vec();
        entries.push(json!({"hosts": missing}));
        set_field(object, ["spec", "tls"], entries.into());
    }
}

fn validate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &Value) -> StatusResult<()> {
    let outcome = if write.is_of(&NAMESPACES) {
        mark::check(&txn.view, write, object)
    } else if let Some(mark) = txn.view.preview(write.namespace()) {
        check_in_preview(txn, write, mark, object)
    } else if write.is_of(&PODS)
        && parent_label(object).is_some_and(|new| write.old.and_then(parent_label) != Some(new))
    {
        Err(format!("only the pods of a preview have the label {PARENT_LABEL}; remove it"))
    } else {
        Ok(())
    };
    outcome.map_err(|why| write.forbidden(object, why))
}

fn parent_label(object: &Value) -> Option<&str> {
    at(object, "metadata.labels").get(PARENT_LABEL)?.as_str()
}

fn check_in_preview(
    txn: &WriteTxn<'_>,
    write: &ObjectWrite<'_>,
    mark: PreviewMark<'_>,
    object: &Value,
) -> Result<(), String> {
    let is_changed = |field: &str| write.old.is_none_or(|old| at(old, field) != at(object, field));
    let is_privileged = write.request.user.is_in("system:masters");

    if write.is_of(&ENDPOINTS) || write.is_of(&ENDPOINT_SLICES) {
        // Controllers derive them from selectors.
        return if is_privileged {
            Ok(())
        } else {
            Err("a preview's Services need a selector for their pods".to_owned())
        };
    }
    if write.old.is_none() {
        check_kind(write)?;
    }

    if write.is_of(&PODS) {
        if parent_label(object) != Some(mark.parent) {
            return Err(format!("the server sets the label {PARENT_LABEL} of a preview's pods; leave it out"));
        }
        if is_changed("spec") {
            check_pod(&txn.view, mark, object)?;
        }
    } else if let Some(template) = pod_security::template_of(&write.entry.kind)
        .filter(|field| is_changed(field) || is_changed("spec.volumeClaimTemplates"))
    {
        check_pod(&txn.view, mark, at(object, template))?;
        list_at(object, "spec.volumeClaimTemplates").iter().try_for_each(check_claim_template)?;
    } else if write.is_of(&SERVICES) && is_changed("spec") {
        check_service(object)?;
    } else if (write.is_of(&INGRESSES) || route_kind(&write.request.target.resource).is_some())
        && !served_routes::asks_for_the_same(write, object)
    {
        let (after, key) = served_routes::with_object(txn, write, object).ok_or("the route is malformed")?;
        admit_route(&after, mark, after.object(&key).ok_or("the route is malformed")?)?;
    }
    Ok(())
}

fn check_kind(write: &ObjectWrite<'_>) -> Result<(), String> {
    let kind = &write.entry.kind;
    if ALLOWED_RESOURCES.iter().any(|(group, plurals)| kind.group == *group && plurals.contains(&&*kind.plural)) {
        return Ok(());
    }
    Err(format!("a preview cannot have {}, because they could act outside it; leave them out", kind.resource()))
}

/// Checks a pod or a template. It does not rely on the Pod Security label, which only warns about templates.
fn check_pod(view: &View, mark: PreviewMark<'_>, pod: &Value) -> Result<(), String> {
    if let Some(violations) = pod_security::violations("baseline", pod) {
        return Err(format!("the pods of a preview must meet the Pod Security level baseline: {violations}"));
    }

    for volume in list_at(pod, "spec.volumes") {
        let mut fields = volume.as_object().into_iter().flat_map(|fields| fields.keys());
        if let Some(source) = fields.find(|field| !VOLUME_FIELDS.contains(&field.as_str())) {
            let name = text_at(volume, "name");
            return Err(format!("a preview cannot mount the {source} volume {name}; use a PVC"));
        }
        check_claim_template(at(volume, "ephemeral.volumeClaimTemplate"))?;
    }
    images_of(pod).try_for_each(|image| admit_image(view, mark, image))
}

/// `preview_volumes` checks PVCs, but trusts the controllers that create them from templates.
fn check_claim_template(claim: &Value) -> Result<(), String> {
    match ["spec.volumeName", "spec.selector"].into_iter().find(|field| has(claim, field)) {
        Some(field) => Err(format!("a preview cannot choose an existing volume; remove {field} from the claim")),
        None => Ok(()),
    }
}

fn check_service(service: &Value) -> Result<(), String> {
    match find_text(service, "spec.type") {
        Some("ClusterIP") | None if list_at(service, "spec.externalIPs").is_empty() => Ok(()),
        Some("ExternalName") => {
            Err("a preview cannot have a Service of the type ExternalName; leave it out".to_owned())
        }
        _ => Err("a preview publishes no ports; use the type ClusterIP without externalIPs, and an Ingress".to_owned()),
    }
}
