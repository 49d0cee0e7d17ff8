//! `/copepod/v1/volume-backups`: authorizes lists, downloads and restores of backups, and brings them to the leader.

use std::sync::Arc;

use axum::{
    extract::{Query, Request},
    response::Response,
};
use copepod_access::{AccessRequest, RequestAttributes};
use copepod_api::{
    Key, Status, StatusResult, User,
    backups::{VolumeBackupQuery, VolumeBackupRoute},
    resource::{NAMESPACES, PERSISTENT_VOLUME_CLAIMS},
};
use http::Method;
use serde::de::DeserializeOwned;

use crate::{
    audit::AuditNotes,
    auth::authorization::Authorizer,
    callers::StreamAccess,
    frontend::ApiFrontend,
    requests::leader_forwarding::{self, StreamForwardOutcome},
};

pub struct VolumeBackupCall {
    route: VolumeBackupRoute,
    query: VolumeBackupQuery,
}

impl VolumeBackupCall {
    pub fn of(route: VolumeBackupRoute, request: &Request) -> StatusResult<VolumeBackupCall> {
        let method = if route == VolumeBackupRoute::Restore { Method::POST } else { Method::GET };
        if *request.method() != method {
            return Err(Status::method_not_allowed(format!("only {method} is supported here")));
        }

        let mut query: VolumeBackupQuery = parameters(request)?;
        if route == VolumeBackupRoute::Restore {
            query.restore = parameters(request)?;
        }

        if route != VolumeBackupRoute::List {
            if [&query.namespace, &query.claim, &query.schedule, &query.id].iter().any(|text| text.is_empty()) {
                return Err(Status::bad_request("the parameters namespace, claim, schedule and id are required"));
            }
            note_claims(&query);
        }
        Ok(VolumeBackupCall { route, query })
    }

    /// Returns the permission to read what the call asks for.
    pub fn access_request(&self) -> AccessRequest<'_> {
        self.access_in(&self.query.namespace)
    }

    /// Answers a user who has the permission of `access_request`. A download ends when that is withdrawn.
    pub async fn answer(
        self,
        front: &Arc<ApiFrontend>,
        request: Request,
        user: &User,
        authorizer: &Authorizer,
    ) -> StatusResult<Response> {
        let endpoint = front.config.volume_backups.as_ref().ok_or_else(Status::no_such_path)?;
        if self.route == VolumeBackupRoute::Restore {
            self.check_may_restore(user, authorizer)?;
        }
        let stream = StreamAccess::of(&request);

        let forwarder = front.config.forwarder.as_ref();
        let response = match leader_forwarding::forward_streaming(&front.store, forwarder, user, request).await? {
            StreamForwardOutcome::Done(response) => response,
            StreamForwardOutcome::Here(_) => {
                let is_cluster_wide = authorizer.decide(user, &self.access_in("")).is_allowed;
                let view = authorizer.view().clone();
                endpoint.answer(view, user.name.to_string(), self.route, self.query.clone(), is_cluster_wide).await?
            }
        };
        stream.guard(front, self, VolumeBackupCall::access_request, response)
    }

    fn check_may_restore(&self, user: &User, authorizer: &Authorizer) -> StatusResult<()> {
        let namespace = self.query.target_namespace();
        let restore = RequestAttributes {
            verb: "create",
            group: "copepod.io",
            resource: "volumeoperations",
            subresource: "restore",
            namespace,
            ..RequestAttributes::default()
        };
        authorizer.check(user, &AccessRequest::Object(restore))?;

        if authorizer.view().object(&Key::new(NAMESPACES, "", namespace)).is_none() {
            let creation = RequestAttributes { verb: "create", resource: "namespaces", ..RequestAttributes::default() };
            authorizer.check(user, &AccessRequest::Object(creation))?;
        }
        Ok(())
    }

    fn access_in<'a>(&'a self, namespace: &'a str) -> AccessRequest<'a> {
        let (verb, subresource) = match self.route {
            VolumeBackupRoute::List => ("list", ""),
            VolumeBackupRoute::Files | VolumeBackupRoute::Archive | VolumeBackupRoute::Restore => ("get", "files"),
        };
        AccessRequest::Object(RequestAttributes {
            verb,
            group: "copepod.io",
            resource: "volumebackups",
            subresource,
            namespace,
            name: &self.query.claim,
            ..RequestAttributes::default()
        })
    }
}

fn parameters<T: DeserializeOwned>(request: &Request) -> StatusResult<T> {
    let Query(parameters) =
        Query::try_from_uri(request.uri()).map_err(|error| Status::bad_request(error.body_text()))?;
    Ok(parameters)
}

/// Adds the PVCs that are read and written to the audit log.
fn note_claims(query: &VolumeBackupQuery) {
    let notes = AuditNotes::current();
    for claim in query.claim.split(',') {
        let target = query.restore.to_claim.as_deref().unwrap_or(claim);
        notes.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, &*query.namespace, claim));
        notes.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, query.target_namespace(), target));
    }
}
