//! A transaction as clients send it, and the authorization of the requests that it stands for.

use std::collections::BTreeSet;

use copepod_access::{AccessRequest, RequestAttributes, permissions::ExtraPermission};
use copepod_api::{
    Key, Patch, Request, RequestAction, RequestTarget, Status, StatusResult, User,
    request::refusals::{REFUSALS_MAX, combine_refusals},
    resource::NAMESPACES,
    transactions::{ApplyRequest, TxnAction, TxnObject},
};
use copepod_registry::Catalog;
use copepod_releases::{
    ReleaseDraft,
    transaction::{ForeignWrite, TxnWrites, check_foreign_writes},
};
use copepod_store::View;
use serde::Deserialize;

use super::releases;
pub(super) use crate::auth::object_access::{access_to, may_read};
use crate::{audit::AuditNotes, auth::authorization::Authorizer, extensions::aggregation::ApiServiceRegistrations};

#[derive(Deserialize)]
pub struct ClientTxn(pub(super) ApplyRequest);

pub struct ClientTxnRequests {
    /// One for each object, and then those that prune.
    pub requests: Vec<Request>,
    /// Members that are not pruned, because data would go with them.
    pub kept: Vec<Key>,
    /// If it is a release, of which `requests` are a dry run.
    pub release: Option<ReleaseDraft>,
    pub is_dry_run: bool,
    /// The writes to objects of other projects, with the index of each request.
    pub foreign: Vec<(usize, ForeignWrite)>,
    /// The objects whose manifests come from a backup.
    pub restored: BTreeSet<Key>,
}

impl ClientTxnRequests {
    /// Replaces the requests by the dry run of a release.
    pub(super) fn set_release(&mut self, draft: ReleaseDraft, view: &View) {
        self.requests = draft.trial(view);
        self.requests.iter_mut().for_each(|request| request.options.dry_run = true);
        self.release = Some(draft);
    }
}

impl ClientTxn {
    /// What is pruned is known only where the transaction is carried out.
    pub(super) fn note_named_objects(&self, notes: &AuditNotes, view: &View) {
        notes.objects(view, self.0.objects.iter().map(|object| object.place.clone().key()));
        for TxnObject { place, action, .. } in &self.0.objects {
            if matches!(action, TxnAction::Delete { .. }) && place.group.is_empty() && place.plural == NAMESPACES.plural
            {
                notes.deleted_namespace(&place.name);
            }
        }
        notes.set_incomplete(self.0.prune.is_some() || self.0.release.is_some());
    }

    pub(super) fn authorized_requests(
        self,
        user: &User,
        view: &View,
        authorizer: &Authorizer,
    ) -> StatusResult<ClientTxnRequests> {
        let is_dry_run = self.0.dry_run;
        let TxnWrites { requests, kept, order, foreign, restored } =
            TxnWrites::of(self.0, user, view, &|key| may_read(authorizer, user, access_to(key, "get")))?;

        let mut all = ClientTxnRequests { requests, kept, release: None, is_dry_run, foreign, restored };
        if let Some(order) = order {
            let draft = releases::draft(order, std::mem::take(&mut all.requests), user, authorizer)?;
            all.set_release(draft, view);
        }
        authorize_all(&mut all.requests, authorizer)?;

        // Only a user who may write an object learns who owns it.
        check_foreign_writes(&all.foreign)?;
        Ok(all)
    }
}

pub fn authorize_all(requests: &mut [Request], authorizer: &Authorizer) -> StatusResult<()> {
    let catalog = Catalog::of(authorizer.view());
    let extensions = ApiServiceRegistrations::of(authorizer.view());
    let mut refusals = Vec::new();
    for (index, request) in requests.iter_mut().enumerate() {
        let RequestTarget { resource, version, .. } = &request.target;
        if extensions.remote(&resource.group, version).is_some() {
            let why = format!("{resource} are served by an extension API server, which does not support transactions");
            return Err(Status::new(422, "NotTransactional", why));
        }
        refusals.extend(authorize(request, authorizer, &catalog).err().map(|refusal| (index, refusal)));
        if refusals.len() == REFUSALS_MAX {
            break;
        }
    }
    combine_refusals(refusals)
}

fn authorize(request: &mut Request, authorizer: &Authorizer, catalog: &Catalog) -> StatusResult<()> {
    let key = request.target.key();
    let access = match &request.action {
        RequestAction::Create { .. } => {
            // The name is in the object, where roles do not look.
            RequestAttributes { name: "", namespace: key.namespace(), ..access_to(&key, "create") }
        }
        RequestAction::Delete { .. } => access_to(&key, "delete"),
        RequestAction::Update { .. } => access_to(&key, "update"),
        RequestAction::Patch { .. } => access_to(&key, "patch"),
    };
    authorizer.check(&request.user, &AccessRequest::Object(access))?;
    // A kind that is not there yet is being defined, and has all verbs.
    if catalog.entry(&key.resource, &request.target.version).is_some_and(|entry| !entry.verbs.contains(&access.verb)) {
        return Err(Status::method_not_allowed(format!("{} do not support {}", key.resource, access.verb)));
    }
    if let RequestAction::Patch { patch: Patch::Apply(_) } = request.action {
        let creation = AccessRequest::Object(ExtraPermission::CreateByApply.needs(access));
        request.options.creation_refused = authorizer.refusal(&request.user, &creation);
    }
    Ok(())
}
