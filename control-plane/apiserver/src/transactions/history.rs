//! `/copepod/v1/history`, `diff` and `undo`: questions about the past. They change nothing, and any server answers them.
//!
//! A user learns of the past of those objects that they may read now.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use axum::{extract::Request, response::Response};
use bytes::Bytes;
use copepod_access::{AccessRequest, RequestAttributes};
use copepod_api::{
    Key, Revision, Status, StatusResult, Timestamp, User,
    json::set_field,
    rebalancing::REBALANCER,
    releases::is_record,
    resource::{DEPLOYMENTS, NAMESPACES, NODES, PODS, SECRETS},
    transactions::ObjectPlace,
};
use copepod_history::{
    APPLY_SET, ChangeHistory, FieldChange, HistoryHorizon, ObjectState, PastChange, PastChangeKind, PastIncident,
    PastPoint, PastReader, PastTxn, ResolvedAlert, changed_fields, is_alert_ledger, is_of_outages, is_of_reboots,
    share_of,
};
use copepod_store::View;
use http::{HeaderMap, Method, Uri, request::Parts};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{sync::OwnedSemaphorePermit, time::timeout};

use super::{
    TxnEndpoint, blocking, parse, relay,
    request::{access_to, may_read},
    with_key,
};
use crate::{
    audit::AuditNotes,
    auth::authorization::Authorizer,
    frontend::ApiFrontend,
    objects::read,
    requests::{leader_forwarding::LeaderRequest, negotiation::Encoding, response, users},
};

/// How long another server may take to say how far back its history goes.
const PEER_WAIT_MAX: Duration = Duration::from_secs(1);

/// The size of the objects that one answer is made of.
pub const ANSWER_BYTES_MAX: usize = 64 << 20;

/// Changes after which a list of transactions ends, whatever its limit.
const CHANGES_MAX: usize = 20_000;

/// Fields that a list of transactions names for each change.
const FIELDS_MAX: usize = 20;

/// What the API server needs to tell of the past.
#[derive(Clone)]
pub struct HistorySource {
    pub changes: Arc<ChangeHistory>,
    /// `host:port` of the other servers.
    pub peers: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Question {
    /// An empty name stands for all of a kind, and with it an empty namespace for all namespaces.
    #[serde(default)]
    objects: Vec<ObjectPlace>,
    /// Besides these, whatever is or was in this apply set.
    set: Option<String>,
    /// Without either, everything in this namespace; without that, everything.
    namespace: Option<String>,
    /// Also what controllers and nodes did.
    #[serde(default)]
    all: bool,
    limit: Option<usize>,
    at: Option<String>,
    transaction: Option<Revision>,
    since: Option<String>,
    until: Option<String>,
    /// Also containers that ended, pods that failed, and nodes that came and went.
    #[serde(default)]
    incidents: bool,
    /// Also the values of the fields, before and after.
    #[serde(default)]
    values: bool,
}

/// A user, and the past that they ask about.
pub struct PastAccess {
    pub past: PastReader,
    user: User,
    authorizer: Authorizer,
    /// It goes with the work, which goes on when its client has left.
    _turn: OwnedSemaphorePermit,
}

pub enum PastOutcome {
    Here(PastAccess),
    /// A server with a longer history has answered.
    Done(Response),
}

pub fn source_for(front: &ApiFrontend, user: &User) -> StatusResult<HistorySource> {
    // A node may read what its pods need, and they need nothing that was.
    if user.is_in(copepod_identity::NODES_GROUP) {
        return Err(Status::new(403, "Forbidden", "nodes may not read the history"));
    }
    let disabled = || Status::new(501, "NoHistory", "history is disabled on this server (historyRetention is 0)");
    front.config.history.clone().ok_or_else(disabled)
}

impl PastAccess {
    pub(super) async fn own(front: &ApiFrontend, user: &User) -> StatusResult<PastAccess> {
        let changes = source_for(front, user)?.changes;
        let turn = front.history_readers.take(user).await?;
        let view = read::view(&*front.store, None).await?;
        let authorizer = front.access.at(&view);
        let past = blocking(move || Ok(changes.past(view))).await?;
        Ok(PastAccess { past, user: user.clone(), authorizer, _turn: turn })
    }

    /// A server that came late, or was sent a snapshot, lacks what others may have.
    pub async fn find(front: &ApiFrontend, request: &LeaderRequest<'_>) -> StatusResult<PastOutcome> {
        let own = PastAccess::own(front, request.user).await?.past.start();
        if let (Some(source), Some(forwarder), false) =
            (&front.config.history, &front.config.forwarder, request.is_forwarded)
            && source.changes.is_cut_short(own, Timestamp::now())
        {
            let (uri, headers, body) = (&Uri::from_static("/copepod/v1/history"), &HeaderMap::new(), &Bytes::new());
            let question = LeaderRequest { method: &Method::GET, uri, headers, body, ..*request };
            let ask = async |peer: String| {
                let answer = timeout(PEER_WAIT_MAX, forwarder.ask(&peer, &question)).await.ok()??;
                let answer = axum::body::to_bytes(answer.into_body(), 1024).await.ok()?;
                Some((serde_json::from_slice::<HistoryHorizon>(&answer).ok()?, peer))
            };
            let horizons = futures::future::join_all((source.peers)().into_iter().map(ask)).await;
            if let Some((_, peer)) = horizons.into_iter().flatten().min().filter(|(horizon, _)| *horizon < own)
                && let Some(response) = forwarder.ask(&peer, request).await
            {
                return Ok(PastOutcome::Done(response));
            }
        }
        PastAccess::own(front, request.user).await.map(PastOutcome::Here)
    }

    /// Returns whether the user may read an alert's object, and the pods that its text may describe.
    fn may_read_alert(&self, alert: &ResolvedAlert) -> bool {
        let own = alert.object.namespace();
        let home = self.past.view.object(&Key::new(NAMESPACES, "", own));
        let is_same_namespace = home.is_some_and(|home| home.meta.creation_timestamp <= Some(alert.since));
        let namespace = if is_same_namespace { own } else { "" };

        let pods = (!own.is_empty()).then(|| Key::new(PODS, own, ""));
        pods.iter()
            .chain([&alert.object])
            .all(|key| may_read(&self.authorizer, &self.user, RequestAttributes { namespace, ..access_to(key, "get") }))
    }

    /// Roles in a namespace say nothing about an earlier one of its name.
    pub fn may_read(&self, change: &PastChange) -> bool {
        let object = access_to(&change.key, "get");
        let namespace = if change.is_of_former_namespace { "" } else { object.namespace };
        may_read(&self.authorizer, &self.user, RequestAttributes { namespace, ..object })
    }
}

pub fn as_forwarded<'a>(user: &'a User, parts: &'a Parts, body: &'a Bytes, is_forwarded: bool) -> LeaderRequest<'a> {
    LeaderRequest { user, method: &parts.method, uri: &parts.uri, headers: &parts.headers, body, is_forwarded }
}

pub async fn horizon(front: &ApiFrontend, user: &User) -> StatusResult<Response> {
    let access = PastAccess::own(front, user).await?;
    Ok(response::value(200, &json!(access.past.start()), Encoding::Json))
}

pub async fn answer(
    front: &ApiFrontend,
    request: Request,
    user: User,
    endpoint: TxnEndpoint,
) -> StatusResult<Response> {
    let is_forwarded = users::is_forwarded(&request);
    let (parts, body) = request.into_parts();
    let body = front.bodies.read(&user, &parts.headers, body).await?;
    let bytes = body.bytes.clone();
    let mut question: Question = blocking(move || parse(&bytes)).await?;
    let notes = AuditNotes::current();
    notes.objects(&front.store.view(), question.objects.iter().cloned().map(ObjectPlace::key));
    let mut access = match PastAccess::find(front, &as_forwarded(&user, &parts, &body.bytes, is_forwarded)).await? {
        PastOutcome::Here(access) => access,
        // It has former objects, so it counts as a read of them.
        PastOutcome::Done(response) if endpoint == TxnEndpoint::Undo => {
            return relay::pass_on(front.store.view(), response).await;
        }
        PastOutcome::Done(response) => return Ok(response),
    };
    let answer = blocking(move || {
        let selected = Selected::of(&mut question, &access)?;
        access.past.limit_to(|namespace| selected.is_about(namespace));
        let needed = |field: &str| Status::bad_request(format!("{field}: Required value"));
        let answer = match endpoint {
            TxnEndpoint::Undo => undo(&access, &notes, question.transaction.ok_or_else(|| needed("transaction"))?),
            TxnEndpoint::Diff => diff(&access, &selected, &question.at.ok_or_else(|| needed("at"))?),
            _ => transactions(&access, &selected, &question),
        };
        Ok(answer?.to_string())
    });
    Ok(response::json(200, answer.await?, Encoding::Json))
}

/// The objects that a question is about.
struct Selected {
    keys: BTreeSet<Key>,
    set: Option<String>,
    namespace: Option<String>,
}

impl Selected {
    fn of(question: &mut Question, access: &PastAccess) -> StatusResult<Selected> {
        let keys: BTreeSet<Key> = question.objects.drain(..).map(ObjectPlace::key).collect();
        // Silence would be taken for an object that nobody has changed.
        if let (Some(key), 1) = (keys.first(), keys.len())
            && !may_read(&access.authorizer, &access.user, access_to(key, "get"))
        {
            access.authorizer.check(&access.user, &AccessRequest::Object(access_to(key, "get")))?;
        }
        Ok(Selected { keys, set: question.set.take(), namespace: question.namespace.take() })
    }

    fn names(&self, key: &Key) -> bool {
        if self.keys.is_empty() && self.set.is_none() {
            let own = if key.resource == NAMESPACES { key.name() } else { key.namespace() };
            return self.namespace.as_ref().is_none_or(|namespace| namespace == own);
        }
        let has_all = |namespace: &str| self.keys.contains(&Key::new(key.resource.clone(), namespace, ""));
        self.keys.contains(key) || has_all(key.namespace()) || has_all("")
    }

    /// The members of a set are taken to be where the named objects are.
    fn is_about(&self, namespace: &str) -> bool {
        if self.keys.is_empty() {
            return self.namespace.as_ref().is_none_or(|own| own == namespace);
        }
        self.keys.iter().any(|key| key.namespace().is_empty() && key.name().is_empty() || share_of(key) == namespace)
    }

    /// Any object may have been a member.
    fn may_have(&self, key: &Key) -> bool {
        self.set.is_some() || self.names(key)
    }

    fn has(&self, change: &PastChange) -> bool {
        self.set.is_some() && change.set == self.set || self.names(&change.key)
    }

    /// Returns whether this is a pod that may belong to a selected Deployment, whose history includes its moves.
    fn may_have_moves_of(&self, pod: &Key) -> bool {
        pod.resource == PODS
            && self
                .keys
                .iter()
                .any(|key| key.resource == DEPLOYMENTS && ["", pod.namespace()].contains(&key.namespace()))
    }

    fn is_everything(&self) -> bool {
        self.keys.is_empty() && self.set.is_none()
    }

    /// Returns whether the alerts of an object are asked for. Those of machines concern every namespace.
    fn has_alerts_of(&self, key: &Key, view: &View) -> bool {
        let set = view.object(key).and_then(|object| object.meta.annotations.get(APPLY_SET));
        self.names(key)
            || set.is_some() && set == self.set.as_deref()
            || self.is_everything() && key.namespace().is_empty()
    }

    /// What happens to a pod concerns its workload, and what happens to a node concerns every namespace.
    fn has_incident(&self, change: &PastChange, view: &View) -> bool {
        let Some(PastIncident { workload, .. }) = &change.incident else { return false };
        let set = view.object(workload).and_then(|workload| workload.meta.annotations.get(APPLY_SET));
        self.has(change)
            || self.names(workload)
            || set.is_some() && set == self.set.as_deref()
            || self.is_everything() && change.key.resource == NODES
    }
}

/// Lists the start or the outcome of a reboot under its node, for those who may list the nodes.
fn reboot_incident(access: &PastAccess, selected: &Selected, change: &PastChange) -> Option<Value> {
    let PastIncident { workload: node, message, .. } = change.incident.as_ref()?;
    let is_asked = selected.is_everything() || selected.names(node);
    let nodes = Key::new(NODES, "", "");

    let is_shown = is_asked && may_read(&access.authorizer, &access.user, access_to(&nodes, "list"));
    is_shown.then(|| with_key(node, json!({"change": "incident", "fields": [], "message": message})))
}

fn describe(txn: &PastTxn) -> Value {
    json!({"transaction": txn.revision, "at": txn.at, "user": txn.user, "by": txn.by})
}

/// Newest first.
fn transactions(access: &PastAccess, selected: &Selected, question: &Question) -> StatusResult<Value> {
    let (mut found, mut n_changes, mut n_bytes, mut has_more) = (Vec::new(), 0, 0, false);
    let point =
        |text: &Option<String>| text.as_deref().map(|text| PastPoint::parse(text, Timestamp::now())).transpose();
    let (since, until) = (point(&question.since)?, point(&question.until)?);
    let shows_alerts = question.incidents || selected.is_everything();
    let may_have_incidents = |key: &Key| {
        question.incidents && [PODS, NODES].contains(&key.resource)
            || selected.may_have_moves_of(key)
            || is_of_outages(key)
            || is_of_reboots(key)
            || shows_alerts && is_alert_ledger(key)
    };
    for txn in access.past.transactions(|key| selected.may_have(key) || may_have_incidents(key)) {
        let txn = txn?;
        if since.is_some_and(|since| !since.is_before(&txn)) {
            break;
        }
        if until.is_some_and(|until| until.is_before(&txn)) {
            continue;
        }
        // The record of a release says nothing beside its objects.
        let has_objects = txn.changes.iter().any(|change| !is_record(&change.key));
        let is_aside = |change: &PastChange| txn.is_system || has_objects && is_record(&change.key);
        let is_shown = |change: &&PastChange| {
            (question.all || !is_aside(change)) && selected.has(change) && access.may_read(change)
        };
        let mut changes = Vec::new();
        for change in txn.changes.iter().filter(is_shown) {
            let is_changed = change.kind == PastChangeKind::Changed;
            let changed = match is_changed || question.values {
                // An object that has begun to terminate is still there.
                true if change.kind == PastChangeKind::Deleted => changed_fields(change.before.read()?, None),
                true => changed_fields(change.before.read()?, change.after.read()?),
                false => Vec::new(),
            };
            if is_changed && changed.is_empty() {
                continue;
            }
            let fields: Vec<_> = changed.iter().filter(|_| is_changed).take(FIELDS_MAX).map(|it| &it.path).collect();
            let mut told = with_key(&change.key, json!({"change": change.kind, "fields": fields}));
            if question.values {
                set_field(&mut told, ["values"], shown_fields(&change.key, changed));
                n_bytes += told.to_string().len();
                check_size(n_bytes)?;
            }
            changes.push(told);
        }
        if shows_alerts {
            changes.extend(resolved_alerts(access, selected, &txn));
        }
        for change in txn.changes.iter().filter(|change| change.incident.is_some() && !is_alert_ledger(&change.key)) {
            if is_of_reboots(&change.key) {
                changes.extend(reboot_incident(access, selected, change));
                continue;
            }

            // A move is a change that the cluster has decided on, so it is listed with the changes of users.
            let is_listed = question.incidents || &*txn.user == REBALANCER;
            let is_asked = || is_listed && selected.has_incident(change, &access.past.view);
            // An outage is a hole in the history of every object.
            let is_outage = is_of_outages(&change.key) && (question.incidents || selected.keys.is_empty());
            if is_outage || is_asked() && access.may_read(change) {
                let message = change.incident.as_ref().map(|incident| &incident.message);
                changes.push(with_key(&change.key, json!({"change": "incident", "fields": [], "message": message})));
            }
        }
        if changes.is_empty() {
            continue;
        }
        has_more = question.limit == Some(found.len()) || n_changes >= CHANGES_MAX;
        if has_more {
            break;
        }
        n_changes += changes.len();
        let mut told = describe(&txn);
        set_field(&mut told, ["changes"], changes.into());
        found.push(told);
    }
    let horizon = access.past.horizon(Some(PODS).filter(|_| question.incidents).as_ref());
    Ok(json!({"transactions": found, "more": has_more, "since": horizon}))
}

/// Returns the alerts that a transaction resolved, as incidents of their objects.
fn resolved_alerts(access: &PastAccess, selected: &Selected, txn: &PastTxn) -> Vec<Value> {
    let incidents = txn.changes.iter().filter_map(|change| change.incident.as_ref());
    incidents
        .flat_map(|incident| &incident.resolved_alerts)
        .filter(|alert| selected.has_alerts_of(&alert.object, &access.past.view) && access.may_read_alert(alert))
        .map(|alert| with_key(&alert.object, json!({"change": "incident", "fields": [], "message": alert.message})))
        .collect()
}

fn diff(access: &PastAccess, selected: &Selected, at: &str) -> StatusResult<Value> {
    let (past, point) = (&access.past, PastPoint::parse(at, Timestamp::now())?);
    let churn = selected.keys.iter().map(|key| &key.resource).find(|resource| copepod_history::is_churn(resource));
    let changed = past.changed_since(point, churn, |key| selected.may_have(key))?;
    let (mut changes, mut n_bytes) = (Vec::new(), 0);
    for (key, change) in changed.iter().filter(|(_, change)| selected.has(change) && access.may_read(change)) {
        let (before, now) = (change.before.read()?, ObjectState::live(&past.view, key).read()?);
        // What a controller makes follows from its owner, and is shown to those who ask for its kind.
        let is_derived =
            before.iter().chain(&now).any(|object| object["metadata"]["ownerReferences"][0]["controller"] == true);
        let (kind, fields) = match (before, now) {
            _ if (is_derived || is_record(key)) && selected.keys.is_empty() => continue,
            (None, None) => continue,
            (None, Some(_)) => (PastChangeKind::Created, Vec::new()),
            (Some(_), None) => (PastChangeKind::Deleted, Vec::new()),
            (before, now) => (PastChangeKind::Changed, changed_fields(before, now)),
        };
        if kind != PastChangeKind::Changed || !fields.is_empty() {
            let told = with_key(key, json!({"change": kind, "fields": shown_fields(key, fields)}));
            n_bytes += told.to_string().len();
            check_size(n_bytes)?;
            changes.push(told);
        }
    }
    Ok(json!({ "changes": changes }))
}

pub fn check_size(n_bytes: usize) -> StatusResult<()> {
    match n_bytes > ANSWER_BYTES_MAX {
        true => Err(Status::too_large(format!(
            "more than {} MiB have changed since then; select fewer objects",
            ANSWER_BYTES_MAX >> 20
        ))),
        false => Ok(()),
    }
}

/// Differences end up in terminals and in the logs of pipelines, so they hide the values of Secrets.
pub fn shown_fields(key: &Key, fields: Vec<FieldChange>) -> Value {
    let shown =
        |value: Option<Value>| value.map(|value| if key.resource == SECRETS { "(hidden)".into() } else { value });
    let field =
        |field: FieldChange| json!({"path": field.path, "before": shown(field.before), "after": shown(field.after)});
    fields.into_iter().map(field).collect()
}

/// `objects` are those of a transaction for `/copepod/v1/apply`, which checks the rights to write them.
fn undo(access: &PastAccess, notes: &AuditNotes, revision: Revision) -> StatusResult<Value> {
    let (txn, steps) = copepod_history::undo(&access.past, revision, &|change| access.may_read(change))?;
    notes.objects(&access.past.view, steps.iter().map(|step| step.key.clone()));
    let (mut objects, mut fields) = (Vec::new(), Vec::new());
    for step in steps {
        let mut object = with_key(&step.key, json!(step.action));
        set_field(&mut object, ["version"], step.version.into());
        objects.push(object);
        fields.push(shown_fields(&step.key, step.fields));
    }
    let mut answer = describe(&txn);
    (answer["objects"], answer["fields"]) = (objects.into(), fields.into());
    Ok(answer)
}
