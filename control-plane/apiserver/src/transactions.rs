//! `/copepod/v1/apply`: several objects in one transaction. It needs no right of its own: each object needs those of an
//! ordinary request for it, and takes the same way through admission.

pub(crate) mod diagnostics;
mod forecasts;
pub(crate) mod history;
mod loss_warnings;
mod manifests;
pub(crate) mod past_objects;
mod relay;
mod releases;
mod request;
mod usage;

use std::{collections::BTreeSet, sync::Arc};

use axum::{extract::Request as HttpRequest, response::Response};
use copepod_api::{
    Gate, Key, Patch, Request, RequestAction, RequestTarget, Status, StatusResult, Timestamp, User, WriteResponse,
    decode::{self, BODY_BYTES_MAX, DecodeLimits},
    hazards::Acceptance,
    json::set_field,
    releases::is_record,
    request::{
        TxnPurpose,
        refusals::{TXN_TOO_LARGE, combine_refusals},
    },
    resource::{CONFIG_MAPS, PERSISTENT_VOLUME_CLAIMS, SECRETS},
    stored_value,
    transactions::{AppliedChange, ApplyResponse, ApplyResult, ServerLimits},
    volume_copies::VolumeRecord,
};
use copepod_base::task;
use copepod_gateways::access_changes::{self, StoredWrite};
use copepod_history::{FieldChange, changed_fields};
use copepod_registry::{Catalog, REQUESTS_MAX};
use copepod_releases::transaction::ForeignWrite;
use copepod_store::View;
use http::{HeaderMap, Method, header::CONTENT_LENGTH};
use loss_warnings::LossWarnings;
use request::{ClientTxn, ClientTxnRequests};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::{
    audit::AuditNotes,
    frontend::ApiFrontend,
    objects::{read, review, write},
    requests::{
        body,
        leader_forwarding::{self, ForwardOutcome, LeaderRequest},
        negotiation::Encoding,
        response,
        users::{self, ANONYMOUS},
    },
};

/// The size of a transaction as it is sent. It becomes one entry of the log, which heartbeats wait behind.
const TXN_BYTES_MAX: usize = 8 << 20;

/// The same for a release. It has room for the largest mount of a Compose project, which is sent twice in base64: in
/// the manifests and in the source.
const RELEASE_BYTES_MAX: usize = 24 << 20;

/// What an undo sends for an object in addition to its content and its name.
const UNDO_OVERHEAD_BYTES: usize = 512;

/// The ConfigMaps and Secrets that a transaction has left the same to the byte. They are most of a large project, so the
/// later passes over that transaction skip them.
#[derive(Default)]
struct UntouchedData(BTreeSet<Key>);

impl UntouchedData {
    fn remove_from(&self, requests: &mut Vec<Request>) {
        requests.retain(|request| {
            !matches!(request.action, RequestAction::Patch { patch: Patch::Apply(_) })
                || !self.0.contains(&request.target.key())
        });
    }
}

/// What a route beside the Kubernetes API is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TxnEndpoint {
    Apply,
    DeletedVolumes,
    Diagnostics(diagnostics::DiagnosticsEndpoint),
    History,
    Diff,
    Undo,
    Plan,
    Usage,
    Manifests,
}

pub async fn answer(
    front: &ApiFrontend,
    request: HttpRequest,
    user: User,
    endpoint: TxnEndpoint,
) -> StatusResult<Response> {
    if &*user.name == ANONYMOUS {
        return Err(Status::unauthorized());
    }
    match (endpoint, request.method()) {
        (TxnEndpoint::Apply, &Method::GET | &Method::POST) => apply(front, request, user).await,
        (TxnEndpoint::Plan, &Method::POST) => forecasts::answer(front, request, user).await,
        (TxnEndpoint::DeletedVolumes, &Method::POST) => {
            let _body = front.bodies.read(&user, &request.headers().clone(), request.into_body()).await;
            Ok(response::value(200, &json!({"volumes": []}), Encoding::Json))
        }
        (TxnEndpoint::Diagnostics(endpoint), _) => diagnostics::answer(front, request, user, endpoint).await,
        (TxnEndpoint::Usage, &Method::GET) => usage::answer(front, request, user).await,
        (TxnEndpoint::Usage, _) => Err(Status::method_not_allowed("only GET is supported here")),
        (TxnEndpoint::Manifests, &Method::POST) => manifests::answer(front, request, user).await,
        (TxnEndpoint::History, &Method::GET) => history::horizon(front, &user).await,
        (_, &Method::POST) => history::answer(front, request, user, endpoint).await,
        _ => Err(Status::method_not_allowed("only POST is supported here")),
    }
}

/// A GET tells the limits, and that the leader knows transactions.
async fn apply(front: &ApiFrontend, request: HttpRequest, user: User) -> StatusResult<Response> {
    let is_forwarded = users::is_forwarded(&request);
    let (parts, body) = request.into_parts();
    let (bytes, _turn, _memory) = match stated_length(&parts.headers).filter(|length| *length > BODY_BYTES_MAX) {
        Some(length) => {
            check_length(length, RELEASE_BYTES_MAX)?;
            let turn = front.large_transactions.take(&user).await?;
            (body::read_large(&user, body, length).await?, Some(turn), None)
        }
        None => {
            let body = front.bodies.read(&user, &parts.headers, body).await?;
            (body.bytes.clone(), None, Some(body))
        }
    };
    let (method, uri, headers) = (&parts.method, &parts.uri, &parts.headers);
    let for_leader = LeaderRequest { user: &user, method, uri, headers, body: &bytes, is_forwarded };
    let forwarder = front.config.forwarder.as_ref();
    let notes = AuditNotes::current();
    let mut parsed = None;
    if method == Method::POST && notes.is_recorded() {
        let (notes, bytes, view) = (notes.clone(), bytes.clone(), front.store.view());
        let read = move || parse_transaction(&bytes).inspect(|txn| txn.note_named_objects(&notes, &view));
        // The leader judges: it may be of a later version.
        parsed = blocking(read).await.ok();
    }
    match leader_forwarding::forward_buffered(&*front.store, forwarder, &for_leader).await? {
        ForwardOutcome::Done(response) if method == Method::GET => return Ok(response),
        ForwardOutcome::Done(response) => return relay::pass_on(front.store.view(), response).await,
        ForwardOutcome::Here => (),
    }
    if method == Method::GET {
        return Ok(response::value(200, &json!(limits(&front.store.view())), Encoding::Json));
    }

    let view = read::view(&*front.store, None).await?;
    let authorizer = front.access.at(&view);
    let judge = authorizer.clone();
    let diagnostics = front.config.diagnostics.clone();
    let prepare = move || {
        let txn = parsed.map_or_else(|| parse_transaction(&bytes), Ok)?;
        let all = txn.authorized_requests(&user, judge.view(), &judge)?;
        check_undo_size(judge.view(), &all.requests)?;
        check_claims_stay(judge.view(), &all.requests)?;
        if all.release.is_none() && !all.is_dry_run {
            copepod_releases::check_not_migrating(judge.view(), &all.requests, Timestamp::now())?;
        }
        let loss_warnings =
            if all.is_dry_run { None } else { LossWarnings::prepare(diagnostics.as_ref(), &judge, &user, &all) };
        Ok((all, loss_warnings))
    };
    let (prepared, loss_warnings) = blocking(prepare).await?;
    let ClientTxnRequests { mut requests, kept, release, is_dry_run, mut foreign, restored } =
        releases::replace_gone_images(front, prepared, authorizer.clone()).await?;
    let keys: Vec<Key> = requests.iter().map(|request| request.target.key()).collect();
    notes.objects(&view, keys.iter().cloned());
    notes.set_incomplete(false);

    let acceptance = Acceptance::of_query(uri.query()).unwrap_or_default();
    let mut accepted = Vec::new();
    let mut untouched = UntouchedData::default();
    let mut results;
    if is_dry_run || release.is_some() {
        results = submit(front, &view, requests.clone(), is_dry_run, &mut untouched).await?;
        accepted = review::after_dry_run(front, &acceptance, authorizer.clone(), requests, &results, restored).await?;
    } else {
        review::before_submit(front, &acceptance, &mut requests, restored).await?;
        results = submit(front, &view, requests, is_dry_run, &mut untouched).await?;
    }

    let release = match release {
        Some(draft) => {
            releases::start(
                front,
                draft,
                authorizer,
                (&keys, &mut results, &untouched),
                &mut foreign,
                accepted,
                is_dry_run,
            )
            .await?
        }
        None => None,
    };
    warn_of_foreign_writes(&mut results, foreign);
    results.extend(kept.iter().map(|key| ApplyResult::new(key, AppliedChange::Kept)));
    let loss_warnings = rehearse_losses(loss_warnings, &results, &untouched).await;
    Ok(response::value(200, &json!(ApplyResponse { results, release, loss_warnings }), Encoding::Json))
}

/// Returns the warnings about the loss of nodes. A transaction that changes nothing has none.
async fn rehearse_losses(
    prepared: Option<LossWarnings>,
    results: &[ApplyResult],
    untouched: &UntouchedData,
) -> Vec<String> {
    let Some(mut warnings) = prepared.filter(|_| results.iter().any(ApplyResult::is_change)) else { return Vec::new() };
    untouched.remove_from(&mut warnings.requests);
    warnings.collect().await
}

fn warn_of_foreign_writes(results: &mut [ApplyResult], foreign: Vec<(usize, ForeignWrite)>) {
    for (index, write) in foreign {
        let Some(result) = results.get_mut(index) else { continue };
        match write {
            ForeignWrite::Reported(warning) => result.warnings.push(warning),
            ForeignWrite::Edited(warning) if result.is_change() => result.warnings.push(warning),
            _ => (),
        }
    }
}

fn limits(view: &View) -> ServerLimits {
    ServerLimits {
        bytes_max: TXN_BYTES_MAX,
        release_bytes_max: Some(RELEASE_BYTES_MAX),
        objects_max: REQUESTS_MAX,
        guards_releases: Gate::ImpliedCapabilities.is_needed(),
        keeps_releases: Gate::ImpliedCapabilities.is_needed(),
        drains_nodes: Gate::ImpliedCapabilities.is_needed(),
        level: view.level(),
    }
}

/// Returns a result for each request.
async fn submit(
    front: &ApiFrontend,
    view: &View,
    requests: Vec<Request>,
    shows_fields: bool,
    untouched: &mut UntouchedData,
) -> StatusResult<Vec<ApplyResult>> {
    let targets: Vec<(RequestTarget, bool)> =
        requests.iter().map(|it| (it.target.clone(), review::is_deletion(it))).collect();
    let replies = if requests.is_empty() { Vec::new() } else { write::submit(&*front.store, requests).await? };
    let mut results = Vec::with_capacity(targets.len());
    let has_routes = targets.iter().any(|(target, _)| access_changes::is_route(&target.key()));
    let mut route_writes = Vec::new();
    for ((target, is_deletion), reply) in targets.iter().zip(replies) {
        let (change, fields) = if *is_deletion {
            (AppliedChange::Deleted, Vec::new())
        } else {
            change(front, view, target, &reply, untouched).await
        };
        // The server may have generated the name.
        let key = reply.object.as_ref().filter(|_| target.name.is_empty()).map_or(target.key(), |it| it.key.clone());
        if target.name.is_empty() {
            AuditNotes::current().object(&key);
        }
        let is_needed = access_changes::is_route(&key) || change != AppliedChange::Unchanged;
        if has_routes && is_needed && access_changes::is_relevant(&key) {
            route_writes.push((key.clone(), (!*is_deletion).then(|| stored_value(&reply.body))));
        }
        let mut warnings = reply.warnings.clone();
        warnings.extend(deletion_warning(view, &key).filter(|_| !*is_deletion));

        let mut result = ApplyResult { warnings, ..ApplyResult::new(&key, change) };
        let applied = reply.object.as_ref().filter(|_| !*is_deletion);
        result.stays_stopped = applied.is_some_and(|it| it.meta.annotations.contains_key(copepod_api::stops::STOPPED));
        if shows_fields && !fields.is_empty() {
            result.fields = history::shown_fields(&target.key(), fields);
        }
        results.push(result);
        tokio::task::consume_budget().await;
    }

    if has_routes {
        warn_of_closed_routes(view.clone(), route_writes, &mut results).await;
    }
    Ok(results)
}

/// Adds the warnings about routes that reject all requests. The transaction may be committed, so this cannot fail it.
async fn warn_of_closed_routes(view: View, writes: Vec<StoredWrite>, results: &mut [ApplyResult]) {
    let warnings = blocking(move || Ok(access_changes::warnings(&view, &writes, Timestamp::now()))).await;
    for (key, warning) in warnings.unwrap_or_default() {
        let place = ApplyResult::new(&key, AppliedChange::Unchanged).place;
        if let Some(result) = results.iter_mut().find(|result| result.place == place) {
            result.warnings.push(warning);
        }
    }
}

/// For a write to an object that is being deleted, which the write does not stop.
fn deletion_warning(view: &View, key: &Key) -> Option<String> {
    view.object(key).filter(|object| object.meta.is_terminating())?;
    let (resource, name) = (&key.resource, &key.name);
    Some(format!("{resource} {name} is being deleted, and an apply does not stop that; apply it again once it is gone"))
}

/// Refuses to apply a PVC that is being deleted, because the apply would succeed and the data would still go.
fn check_claims_stay(view: &View, requests: &[Request]) -> StatusResult<()> {
    let refusal = |request: &Request| {
        let is_applied = matches!(request.action, RequestAction::Patch { patch: Patch::Apply(_) })
            && matches!(request.options.purpose, Some(TxnPurpose::Apply(_)));
        let key = (is_applied && request.target.resource == PERSISTENT_VOLUME_CLAIMS).then(|| request.target.key())?;
        view.object(&key).filter(|claim| claim.meta.is_terminating())?;

        let volume = view.bound_volume(key.namespace(), key.name()).filter(|it| VolumeRecord::of(it).is_some());
        let fix = match volume {
            Some(volume) => format!(
                "it goes with its last pod. To keep its files, an administrator runs `copepod volume adopt {}`; or undo \
                 the deletion once the PVC is gone",
                volume.key().name()
            ),
            None => "apply it again once it is gone".to_owned(),
        };
        let why = format!("the PVC {} is being deleted, and an apply does not stop that; {fix}", key.name);
        Some(Status::new(422, "BeingDeleted", why))
    };
    combine_refusals(requests.iter().enumerate().filter_map(|(index, it)| Some((index, refusal(it)?))).collect())
}

fn stated_length(headers: &HeaderMap) -> Option<usize> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

fn check_length(length: usize, limit: usize) -> StatusResult<()> {
    if length > limit {
        let why = format!("the transaction is {length} bytes, which exceeds the limit of {limit}; send fewer objects");
        return Err(Status::new(413, TXN_TOO_LARGE, why));
    }
    Ok(())
}

/// Refuses a deletion that is too large to undo. The client then deletes the objects separately.
fn check_undo_size(view: &View, requests: &[Request]) -> StatusResult<()> {
    let deletions =
        requests.iter().filter(|it| matches!(it.options.purpose, Some(TxnPurpose::Delete | TxnPurpose::DeleteInOrder)));
    let objects = deletions.filter_map(|it| view.object(&it.target.key())).filter(|it| !is_record(&it.key));
    let n_bytes: usize = objects.map(|object| object.size() + object.key.name().len() + UNDO_OVERHEAD_BYTES).sum();

    if n_bytes > TXN_BYTES_MAX {
        let why = format!("one undo of all objects might exceed the limit of {} MiB", TXN_BYTES_MAX >> 20);
        return Err(Status::new(413, TXN_TOO_LARGE, why));
    }
    Ok(())
}

fn parse_transaction(bytes: &[u8]) -> StatusResult<ClientTxn> {
    let txn: ClientTxn = parse_at_most(bytes, RELEASE_BYTES_MAX)?;
    if txn.0.release.is_none() {
        check_length(bytes.len(), TXN_BYTES_MAX)?;
    }
    Ok(txn)
}

fn parse<T: DeserializeOwned>(bytes: &[u8]) -> StatusResult<T> {
    parse_at_most(bytes, TXN_BYTES_MAX)
}

fn parse_at_most<T: DeserializeOwned>(bytes: &[u8], n_bytes_max: usize) -> StatusResult<T> {
    let refused = |why: &dyn std::fmt::Display| Status::bad_request(format!("failed to read the request body: {why}"));
    let limits = DecodeLimits { bytes: n_bytes_max, ..DecodeLimits::default() };
    let (value, duplicates) = decode::json(bytes, &limits).map_err(|error| refused(&error))?;
    match duplicates.first() {
        Some(path) => Err(refused(&format_args!("duplicate field {path:?}"))),
        None => serde_json::from_value(value).map_err(|error| refused(&error)),
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> StatusResult<T> + Send + 'static) -> StatusResult<T> {
    task::blocking("transaction", work).await.map_err(Status::internal)?
}

/// What a write did, and to which fields. Revisions would not tell: a dry run makes none, and a status may have changed meanwhile.
async fn change(
    front: &ApiFrontend,
    view: &View,
    target: &RequestTarget,
    reply: &WriteResponse,
    untouched: &mut UntouchedData,
) -> (AppliedChange, Vec<FieldChange>) {
    if reply.created {
        return (AppliedChange::Created, Vec::new());
    }
    let catalog = Catalog::of(view);
    let Some(entry) = catalog.entry(&target.resource, &target.version) else {
        return (AppliedChange::Configured, Vec::new());
    };
    let key = Key::new(entry.resource(), Arc::clone(&target.namespace), Arc::clone(&target.name));
    let Some(stored) = view.object(&key) else { return (AppliedChange::Configured, Vec::new()) };
    let Ok(before) = front.versions.one(view, entry, stored).await.map(|before| before.bytes()) else {
        return (AppliedChange::Configured, Vec::new());
    };
    if before == reply.body {
        untouched.0.extend([CONFIG_MAPS, SECRETS].contains(&key.resource).then_some(key));
        return (AppliedChange::Unchanged, Vec::new());
    }
    let [before, after] = [&before, &reply.body].map(|text| stored_value(text));
    let is_status_kept = entry.kind.subresource("status").is_some() || before["status"] == after["status"];
    let fields = changed_fields(Some(before), Some(after));
    (if is_status_kept && fields.is_empty() { AppliedChange::Unchanged } else { AppliedChange::Configured }, fields)
}

/// Adds the fields by which all answers here name an object.
fn with_key(key: &Key, mut fields: Value) -> Value {
    set_field(&mut fields, ["group"], json!(key.resource.group));
    set_field(&mut fields, ["plural"], json!(key.resource.plural));
    set_field(&mut fields, ["namespace"], json!(key.namespace()));
    set_field(&mut fields, ["name"], json!(key.name()));
    fields
}
