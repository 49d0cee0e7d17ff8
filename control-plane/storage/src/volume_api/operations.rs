//! Creates and cancels operations. Clients watch them through the Kubernetes API.

use axum::{
    Extension, Json,
    extract::{Path, State},
    response::Response,
};
use copepod_api::{
    Key, Status, StatusResult,
    resource::PERSISTENT_VOLUME_CLAIMS,
    volume_operations::{OperationRequest, OperationSource, OperationSpec, VOLUME_OPERATIONS},
};
use copepod_apiserver::{AuditNotes, VolumeCaller};
use serde::Deserialize;
use serde_json::json;

use super::{VolumeApiState, respond, running_nodes};

#[derive(Deserialize)]
pub struct OperationPath {
    namespace: String,
    name: String,
}

pub async fn start(
    State(service): VolumeApiState,
    Extension(caller): Extension<VolumeCaller>,
    Json(request): Json<OperationRequest>,
) -> Response {
    note_claims(&request.namespace, &request.spec);
    let mut started = service.start(&caller.name, request.clone()).await;

    if let Ok(plan) = &mut started
        && request.dry_run
    {
        let nodes = running_nodes::left_by_adoption(&service.backups, &request.namespace, &request.spec);
        plan.hazards.extend(running_nodes::by_node(&service.backups, nodes).await.into_values());
    }
    respond(started)
}

pub async fn cancel(
    State(service): VolumeApiState,
    Extension(caller): Extension<VolumeCaller>,
    Path(OperationPath { namespace, name }): Path<OperationPath>,
) -> Response {
    let cancelled = async {
        let operation = service.find(&Key::new(VOLUME_OPERATIONS, namespace.as_str(), name.as_str())).await?;
        note_claims(&namespace, &operation.spec);
        check_may_cancel(&caller, &namespace, &operation.spec)?;

        tracing::info!(user = caller.name, namespace, name, "a client asks to cancel a volume operation");
        service.cancel(&operation).await
    };
    respond(cancelled.await.map(|()| json!({})))
}

/// Adds the claims of an operation to the audit log.
fn note_claims(namespace: &str, spec: &OperationSpec) {
    for claim in &spec.claims {
        AuditNotes::current().object(&Key::new(PERSISTENT_VOLUME_CLAIMS, namespace, claim.as_str()));
    }
}

/// Fails unless the caller could have started such an operation.
fn check_may_cancel(caller: &VolumeCaller, namespace: &str, spec: &OperationSpec) -> StatusResult<()> {
    let is_plain_restore =
        matches!(spec.source, OperationSource::Backup { .. }) && spec.consent.gives_up_node.is_none();
    if caller.only_restores_in.as_ref().is_some_and(|own| own != namespace || !is_plain_restore) {
        let why = format!("only an administrator of the cluster can cancel this {}", spec.noun());
        return Err(Status::new(403, "Forbidden", why));
    }
    if spec.repeats {
        return Err(Status::new(409, "Conflict", "a standby cannot be cancelled; change the annotation of its PVC"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_cancels_only_the_restores_of_its_namespace() {
        let tenant = VolumeCaller { name: "ann".to_owned(), only_restores_in: Some("shop".to_owned()) };
        let administrator = VolumeCaller { name: "bob".to_owned(), only_restores_in: None };
        let source = OperationSource::Backup { schedule: "nightly".to_owned(), id: "1".to_owned() };
        let restore = OperationSpec { source, ..OperationSpec::default() };
        let mut promotion = restore.clone();
        promotion.consent.gives_up_node = Some("n1".to_owned());

        assert!(check_may_cancel(&tenant, "shop", &restore).is_ok());
        for (namespace, spec) in [("blog", restore), ("shop", promotion), ("shop", OperationSpec::default())] {
            assert_eq!(check_may_cancel(&tenant, namespace, &spec).unwrap_err().code(), 403);
            assert!(check_may_cancel(&administrator, namespace, &spec).is_ok());
        }
    }
}
