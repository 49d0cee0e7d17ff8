//! Authorizes the routes that back up the cluster and manage its servers and keys.
//!
//! A backup and a server both have the CA's key, and whoever has that can pass for everybody. So no lesser permission
//! than all of them is enough.

use std::sync::Arc;

use axum::{
    Router,
    extract::{Request, State},
    middleware::{self, Next},
    response::Response,
};
use copepod_access::AccessRequest;
use copepod_api::{RefusalCause, Status, StatusResult};

use crate::{
    audit,
    callers::{self, StreamAccess},
    frontend::ApiFrontend,
    requests::{negotiation::Encoding, response},
};

/// Returns the routes of `ApiServerConfig::admin_routes`, for administrators only.
pub fn router(front: &Arc<ApiFrontend>) -> Router {
    let Some(routes) = front.config.admin_routes.clone() else { return Router::new() };
    let authorize = async |State(front): State<Arc<ApiFrontend>>, request: Request, next: Next| {
        answer(&front, request, next).await.unwrap_or_else(|status| response::from_status(&status, Encoding::Json))
    };
    routes.route_layer(middleware::from_fn_with_state(front.clone(), authorize))
}

/// A backup or a relay ends when the credential or the permission is withdrawn.
async fn answer(front: &Arc<ApiFrontend>, request: Request, next: Next) -> StatusResult<Response> {
    let authorizer = front.access.at(&front.store.view());
    let user = callers::authenticate(front, &authorizer, &request).await?;
    let decision = authorizer.decide(&user, &AccessRequest::EVERYTHING);
    drop(authorizer);

    audit::note_decision(&decision);
    if !decision.is_allowed {
        let why = format!("User {:?} needs the role cluster-admin in all namespaces for this", user.name);
        return Err(Status::new(403, "Forbidden", why).caused_by(RefusalCause::NotPermitted));
    }

    let stream = StreamAccess::of(&request);
    stream.guard(front, (), |()| AccessRequest::EVERYTHING, next.run(request).await)
}
