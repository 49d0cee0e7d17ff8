//! The definition of Releases. Every cluster has it.

use copepod_api::releases::RELEASES;
use serde_json::{Value, json};

use crate::crd_parts::{column, crd};

pub(super) fn definition(name: &str) -> Value {
    // Without the subresource, a Release is created with its status.
    let version = json!({
        "name": "v1", "served": true, "storage": true,
        "schema": {"openAPIV3Schema": {
            "type": "object", "required": ["spec", "status"], "properties": {"spec": spec(), "status": status()},
            "description": "Release is one apply of a project. Only servers write it.",
        }},
        "additionalPrinterColumns": [
            column("Status", "string", ".status.phase", "How far it is, or how it ended"),
            column("Cause", "string", ".spec.cause", "What made it"),
            column("User", "string", ".spec.user", "Who made it"),
            column("Age", "date", ".metadata.creationTimestamp", "Time since it began"),
        ],
    });
    crd(name, &RELEASES, "Release", "Namespaced", version)
}

fn field(kind: &str, description: &str) -> Value {
    json!({"type": kind, "description": description})
}

fn text(description: &str) -> Value {
    field("string", description)
}

fn texts(description: &str) -> Value {
    json!({"type": "array", "items": {"type": "string"}, "description": description})
}

fn texts_by_name(description: &str) -> Value {
    json!({"type": "object", "additionalProperties": {"type": "string"}, "description": description})
}

fn time(description: &str) -> Value {
    json!({"type": "string", "format": "date-time", "description": description})
}

fn spec() -> Value {
    let object = json!({"type": "object", "properties": {
        "group": text("Its API group."),
        "version": text("The API version of its manifest."),
        "plural": text("Its resource."),
        "name": text("Its name."),
        "clusterScoped": field("boolean", "Whether it has no namespace."),
        "service": text("The Compose service that it runs."),
        "images": texts("The images of its pods. Pushed images have their digest."),
        "migration": field("boolean", "Whether later steps wait until this Job is complete."),
        "step": field("integer", "When it is applied. Absent if this release leaves it as it is."),
        "predates": field("boolean", "Whether it existed before any release had it, so that no rollback deletes it."),
        "reconfigured": field("boolean", "Whether this release changes configuration that the workload restarts for."),
    }});
    json!({"type": "object", "properties": {
        "project": text("The name of the project."),
        "title": text("The name shown for an unnamed project, usually that of its first workload."),
        "number": field("integer", "Counts the releases of the project."),
        "cause": text("Apply, Variables, Rollback, AutomaticRollback, or Adopted for what ran without a release."),
        "restores": field("integer", "For a rollback: the release that first had these manifests."),
        "variablesOf": field("integer", "For a rollback that kept the variables: the release that had them."),
        "user": text("Who made it. Its objects are written with this user's permissions."),
        "commit": text("The Git commit of the files, with -dirty if they differed from it."),
        "imageCommit": text("The Git commit that its pushed images came from, if that is another one."),
        "imagesFrom": text("For a promotion: the namespace that its built images were taken from."),
        "note": text("Which variables it sets or unsets."),
        "partial": field("boolean", "Whether it applies only some files of the project."),
        "objects": {"type": "array", "items": object, "description": "The objects that belong to it."},
        "builds": texts_by_name("By image that was built for it: the manifest that the tag had when it began."),
        "withdrawnImages": texts("Pushed images that were rolled back from. Only releases of version 0.4.0 and earlier have this."),
        "content": texts("The Secrets that hold its manifests and variables."),
    }})
}

fn status() -> Value {
    let verdict = json!({"type": "object", "properties": {
        "object": text("The workload."),
        "outlook": text("Waiting, Stuck if only something else can help, or Failed."),
        "reason": text("Why it is not ready."),
        "pod": text("The pod that the reason is about."),
        "container": text("The container of that pod that crashes."),
        "rollback": text("Possible if the workload asks for automatic rollback, or Done."),
    }});
    json!({"type": "object", "properties": {
        "phase": text("Migrating, Progressing, Succeeded, Failed, RolledBack, Superseded or Cancelled."),
        "message": text("What it waits for, or why it has failed."),
        "since": time("When the phase or the step changed."),
        "step": field("integer", "The last step that was applied, unless it was rolled out."),
        "reverted": field("boolean", "After a failure: whether the services that were updated for it were put back."),
        "rolledOutAt": time("When it replaced the release before it."),
        "failure": {"type": "object", "description": "Where to look for the cause.", "properties": {
            "object": text("The workload."), "pod": text("Its pod."), "container": text("The container that failed."),
        }},
        "templates": texts_by_name("By workload: a hash of the pod template that the rollout left."),
        "changed": texts("The workloads that were changed or deleted since, without a release."),
        "digests": texts_by_name("By image from a registry: the digest that its pods ran when it succeeded."),
        "workloads": {"type": "array", "items": verdict, "description": "The workloads that are not ready."},
        "stopping": texts_by_name("By pod that it has stopped and that may still run: the end of the grace period."),
        "killed": texts("The containers that handled their stop signal, but did not exit within the grace period."),
        "liveRelease": field("integer", "In the newest release: the release whose manifests the objects have."),
        "rollbackTarget": field("integer", "In the newest release: the default target of a rollback."),
    }})
}
