//! A transaction as clients send it, and the requests that it stands for.

use std::collections::BTreeSet;

use copepod_access::{AccessRequest, RequestAttributes, permissions::ExtraPermission};
use copepod_api::{
    ClusterLevel, DeleteOptions, Key, Patch, Request, RequestAction, RequestTarget, Status, StatusResult, User,
    WriteOptions,
    releases::ReleaseOrder,
    request::{
        DeletionPropagation, FieldValidation, TxnPurpose,
        refusals::{REFUSALS_MAX, combine_refusals},
    },
    resource::NAMESPACES,
    transactions::{ApplyCause, ApplyRequest, ObjectPlace, PruneRequest, TxnAction, TxnObject},
    validation::names,
};
use copepod_registry::Catalog;
use copepod_releases::ReleaseDraft;
use copepod_store::View;
use serde::Deserialize;
use serde_json::Value;

use super::{
    apply_sets,
    ownership::{ApplyOrigin, ForeignWrite, restored_project},
    releases,
};
use crate::{audit::AuditNotes, auth::authorization::Authorizer, extensions::aggregation::ApiServiceRegistrations};

/// The length of the name of a set or a source. A path fits.
const NAME_BYTES_MAX: usize = 512;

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
        mut self,
        user: &User,
        view: &View,
        authorizer: &Authorizer,
    ) -> StatusResult<ClientTxnRequests> {
        self.0.purpose.get_or_insert_with(|| TxnPurpose::Apply("".into()));
        self.0.cause = Some(self.0.cause());
        let mut order = self.0.release.take();
        if let Some(order) = order.as_mut().filter(|order| order.partial)
            && let Some(project) = restored_project(self.0.objects.iter().filter_map(applied_manifest))?
        {
            order.project = project;
        }

        let mut all =
            self.requests(user, view, order.as_ref(), &|key| may_read(authorizer, user, access_to(key, "get")))?;
        if let Some(order) = order {
            let draft = releases::draft(order, std::mem::take(&mut all.requests), user, authorizer)?;
            all.set_release(draft, view);
        }
        authorize_all(&mut all.requests, authorizer)?;

        // Only a user who may write an object learns who owns it.
        let refusals = all.foreign.iter().filter_map(|(index, write)| match write {
            ForeignWrite::Refused(refusal) => Some((*index, refusal.clone())),
            _ => None,
        });
        combine_refusals(refusals.collect())?;
        Ok(all)
    }

    /// Marks the manifests with their project, and returns those that affect another one.
    fn mark_manifests(&mut self, view: &View, order: Option<&ReleaseOrder>) -> Vec<(usize, ForeignWrite)> {
        let source = &self.0.source().unwrap_or_default().to_owned();
        let project = order.filter(|_| view.level() >= ClusterLevel::FOUR).map(|order| order.project.as_str());
        let set_source = self.0.set_source.as_deref().filter(|_| view.level() >= ClusterLevel::FOUR);
        let origin = ApplyOrigin { set: self.0.set.as_deref(), set_source, project, source, force: self.0.force };

        let mut writes = Vec::new();
        for (index, object) in self.0.objects.iter_mut().enumerate() {
            let TxnAction::Object(manifest) = &mut object.action else { continue };
            let key = object.place.clone().key();
            let live = view.object(&key).map(|live| &**live);

            origin.mark(&key, manifest, live);
            if let Some(write) = live.and_then(|live| origin.judge(live, manifest)) {
                writes.push((index, write));
            }
        }
        writes
    }

    fn requests(
        mut self,
        user: &User,
        view: &View,
        order: Option<&ReleaseOrder>,
        may_read: &dyn Fn(&Key) -> bool,
    ) -> StatusResult<ClientTxnRequests> {
        self.check()?;
        let mut foreign = self.mark_manifests(view, order);
        let changes_variables = self.0.cause() == ApplyCause::Variables;
        let ApplyRequest { objects, manager: field_manager, force, dry_run, purpose, set, prune, .. } = self.0;
        let options = WriteOptions {
            dry_run,
            field_manager,
            field_validation: FieldValidation::Strict,
            force,
            creation_refused: None,
            purpose,
            changes_variables,
        };
        let request = |key: Key, version: &str, action| {
            let (namespace, name) = (key.name.namespace, key.name.name);
            let target = RequestTarget {
                resource: key.resource,
                version: version.into(),
                namespace,
                name,
                subresource: "".into(),
            };
            Request { user: user.clone(), target, action, options: options.clone() }
        };
        let deletion = |uid, grace_period: Option<u32>| {
            let options = DeleteOptions {
                uid,
                grace_period_seconds: grace_period.map(i64::from),
                propagation: Some(DeletionPropagation::Background),
                ..DeleteOptions::default()
            };
            RequestAction::Delete { options }
        };
        let mut requests = Vec::with_capacity(objects.len());
        for TxnObject { place, version, action } in objects {
            let key = place.key();
            let action = match action {
                TxnAction::Object(object) => RequestAction::Patch { patch: Patch::Apply(object) },
                TxnAction::Create(object) => RequestAction::Create { object },
                TxnAction::MergePatch(patch) => RequestAction::Patch { patch: Patch::Merge(patch) },
                TxnAction::JsonPatch(patch) => RequestAction::Patch { patch: Patch::Json(patch) },
                TxnAction::Delete { uid, grace_period } => deletion(uid, grace_period),
            };
            requests.push(request(key, &version, action));
        }
        let (Some(set), Some(PruneRequest { keep, all })) = (set, prune) else {
            return Ok(ClientTxnRequests { requests, kept: Vec::new(), release: None, is_dry_run: dry_run, foreign });
        };
        let named: BTreeSet<Key> =
            requests.iter().map(|it| it.target.key()).chain(keep.into_iter().map(ObjectPlace::key)).collect();
        let (kept, mut pruned): (Vec<_>, Vec<_>) = apply_sets::left_over(view, &set, &named, all, may_read)?
            .into_iter()
            .partition(|member| copepod_releases::holds_data(&member.key.resource));

        // An object that stays has no result of its own, so the first one carries the warning.
        let warnings = apply_sets::spare(view, &set, order, &mut pruned, &|key| !named.contains(key) && may_read(key));
        foreign.extend(warnings.into_iter().map(|warning| (0, ForeignWrite::Reported(warning))));

        requests.extend(pruned.iter().map(|it| request(it.key.clone(), "", deletion(Some(it.meta.uid.clone()), None))));
        let kept = kept.iter().map(|member| member.key.clone()).collect();
        Ok(ClientTxnRequests { requests, kept, release: None, is_dry_run: dry_run, foreign })
    }

    fn check(&self) -> StatusResult<()> {
        let refused = |field: &str, why: &str| Err(Status::bad_request(format!("{field}: {why}")));
        if let Err(why) = names::field_manager(&self.0.manager) {
            return refused("manager", &why);
        }
        let source = self.0.source();
        for (field, name) in
            [("set", self.0.set.as_deref()), ("setSource", self.0.set_source.as_deref()), ("purpose.apply", source)]
        {
            if name.is_some_and(|name| name.len() > NAME_BYTES_MAX || name.contains(char::is_control)) {
                return refused(field, &format!("must be at most {NAME_BYTES_MAX} bytes of printable characters"));
            }
        }
        match self.0.prune.is_some() && self.0.set.as_ref().is_none_or(String::is_empty) {
            true => refused("set", "is required for pruning"),
            false => Ok(()),
        }
    }
}

fn applied_manifest(object: &TxnObject) -> Option<(Key, &Value)> {
    let TxnAction::Object(manifest) = &object.action else { return None };
    Some((object.place.clone().key(), manifest))
}

pub fn is_deletion(request: &Request) -> bool {
    matches!(request.action, RequestAction::Delete { .. })
}

/// As the path of an ordinary request for this object would give it.
pub fn access_to<'a>(key: &'a Key, verb: &'a str) -> RequestAttributes<'a> {
    let namespace = if key.resource == NAMESPACES { key.name() } else { key.namespace() };
    let (group, resource) = (&*key.resource.group, &*key.resource.plural);
    RequestAttributes { verb, group, resource, namespace, name: key.name(), ..RequestAttributes::default() }
}

pub fn may_read(authorizer: &Authorizer, user: &User, object: RequestAttributes<'_>) -> bool {
    let may = |verb| authorizer.decide(user, &AccessRequest::Object(RequestAttributes { verb, ..object })).is_allowed;
    may("get") || may("list")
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
