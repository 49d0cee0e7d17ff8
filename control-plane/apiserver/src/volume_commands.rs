//! Authorizes the requests of the volume commands, and brings them to the leader.

use std::sync::Arc;

use axum::{extract::Request, response::Response};
use copepod_access::{AccessRequest, RequestAttributes};
use copepod_api::{Status, StatusResult, User};
use tower::ServiceExt;

use crate::{
    audit::AuditNotes,
    auth::authorization::Authorizer,
    callers::StreamAccess,
    frontend::ApiFrontend,
    requests::leader_forwarding::{self, StreamForwardOutcome},
    route::VolumeCommandRoute,
};

/// The user of a volume command. Its handler finds this in the request's extensions.
#[derive(Clone)]
pub struct VolumeCaller {
    pub name: String,
    /// The user is no administrator of volumes, and may only cancel the restores of this namespace.
    pub only_restores_in: Option<String>,
}

impl VolumeCaller {
    pub(crate) fn of(route: &VolumeCommandRoute, user: &User, authorizer: &Authorizer) -> VolumeCaller {
        let mut caller = VolumeCaller { name: user.name.to_string(), only_restores_in: None };
        if let VolumeCommandRoute::Cancel { namespace } = route
            && !authorizer.decide(user, &caller.access_request()).is_allowed
        {
            caller.only_restores_in = Some(namespace.clone());
        }
        caller
    }

    /// Returns the permission that the caller needs. Commands reach the files of every namespace, so a binding in one
    /// namespace is not enough, and neither is the right to read all objects.
    pub(crate) fn access_request(&self) -> AccessRequest<'_> {
        AccessRequest::Object(RequestAttributes {
            verb: "create",
            group: "copepod.io",
            resource: "volumeoperations",
            subresource: if self.only_restores_in.is_some() { "restore" } else { "" },
            namespace: self.only_restores_in.as_deref().unwrap_or_default(),
            ..RequestAttributes::default()
        })
    }
}

/// Answers a caller who has the permission. A transfer ends when that is withdrawn.
pub async fn answer(
    front: &Arc<ApiFrontend>,
    request: Request,
    user: &User,
    route: &VolumeCommandRoute,
    caller: VolumeCaller,
) -> StatusResult<Response> {
    let handlers = front.config.volume_commands.clone().ok_or_else(Status::no_such_path)?;
    let stream = StreamAccess::of(&request);

    // Only the leader's handler finds out which claims the request is about.
    AuditNotes::current().set_incomplete(!matches!(route, VolumeCommandRoute::Query));
    let forwarder = front.config.forwarder.as_ref();
    let response = match leader_forwarding::forward_streaming(&front.store, forwarder, user, request).await? {
        StreamForwardOutcome::Done(response) => response,
        StreamForwardOutcome::Here(mut request) => {
            AuditNotes::current().set_incomplete(false);
            request.extensions_mut().insert(caller.clone());
            let Ok(response) = handlers.oneshot(request).await;
            response
        }
    };
    stream.guard(front, caller, VolumeCaller::access_request, response)
}
