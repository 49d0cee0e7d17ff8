//! Marks the new pods of isolated Compose projects, and keeps the mark on their Services.
//!
//! A pod stays open only if its project has Services and none is marked, because the last apply was made by an earlier
//! release, or by kubectl. No write removes the mark of a project, so neither a rollback nor an undo reopens it.

use copepod_api::{
    Gate, StatusResult,
    compose::{
        ONE_OFF_LABEL, PROJECT_LABEL,
        isolation::{ISOLATED, ONE_OFF_PROJECT_LABEL, is_isolated, project_of},
    },
    json::{at, set_field, text},
    resource::{PODS, SERVICES},
};
use copepod_store::View;
use serde_json::{Value, json};

use super::{AdmissionPlugin, NONE, ObjectWrite, mirror_pods::is_mirror};
use crate::write_txn::WriteTxn;

pub(super) const PLUGIN: AdmissionPlugin = AdmissionPlugin { mutate, ..NONE };

fn mutate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &mut Value) -> StatusResult<()> {
    if write.is_of(&SERVICES) {
        if has_marked_service(&txn.view, write.namespace(), object) == Some(true) {
            set_field(object, ["metadata", "annotations", ISOLATED], json!("true"));
        }
    } else if write.is_new(&PODS) && !is_mirror(object) {
        label_one_off(object);

        if project_of(at(object, "metadata.labels")).is_some()
            && txn.view.level() >= Gate::IsolatedProjects.level()
            && has_marked_service(&txn.view, write.namespace(), object) != Some(false)
        {
            set_field(object, ["metadata", "labels", ISOLATED], json!("true"));
        }
    }
    Ok(())
}

/// Returns `None` if the object is of no project, or if its project has no Service.
fn has_marked_service(view: &View, namespace: &str, object: &Value) -> Option<bool> {
    let project = project_of(at(object, "metadata.labels"))?;
    let services = view.objects(&SERVICES, Some(namespace));
    let own = services.filter(|service| service.meta.labels.get(PROJECT_LABEL) == Some(project));
    own.map(|service| is_isolated(&service.meta.annotations)).max()
}

/// Gives the pod of `copepod run` the project of its service, whose labels it has in an annotation.
fn label_one_off(pod: &mut Value) {
    let pairs = text(&at(pod, "metadata.annotations")[ONE_OFF_LABEL]).split(',');
    let project = pairs.filter_map(|pair| pair.split_once('=')).find(|(key, _)| *key == PROJECT_LABEL);
    if let Some(project) = project.map(|(_, project)| json!(project)) {
        set_field(pod, ["metadata", "labels", ONE_OFF_PROJECT_LABEL], project);
    }
}
