//! Records requests in the audit log, as a layer around all routes of a server.
//!
//! A request's event is written when its response has been sent, or when the client has left. Authentication and
//! authorization add what they found through a task-local, and handlers the objects that they act on (`objects.rs`), so
//! nobody has to pass the event along. A request that another server forwards is not recorded again.

mod attributes;
mod bodies;
mod kubelet_api;
mod objects;

use std::sync::{Arc, Mutex, PoisonError};

use axum::{
    extract::{Request, State},
    middleware::{self, Next},
    response::Response,
};
use copepod_access::{Decision, RequestAttributes};
use copepod_api::{
    Key, User,
    audit::{AuditEvent, AuditLevel, AuditObjectRef, AuditStage},
    resource::{CONFIG_MAPS, SECRETS},
};
use copepod_audit::{AuditLog, AuditRule};
use copepod_base::lock;
use copepod_store::View;
use http::{HeaderName, HeaderValue, Method};
use serde_json::json;

pub use self::kubelet_api::record_reported_request;
use self::{bodies::CopiedBody, objects::ReachedObjects};
use crate::{
    connections::routes::{DirectHandler, ServerRoutes},
    requests::users,
};

const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");
const DECISION: &str = "authorization.k8s.io/decision";
const REASON: &str = "authorization.k8s.io/reason";

tokio::task_local! {
    static RECORDING: Arc<Recording>;
}

/// Records the requests to all routes, except gRPC calls.
pub fn audited(routes: ServerRoutes, log: Option<Arc<AuditLog>>) -> ServerRoutes {
    let Some(log) = log else { return routes };
    let layer = |State(log), request: Request, next: Next| record(log, request, |request| next.run(request));
    let router = routes.router.layer(middleware::from_fn_with_state(log.clone(), layer));
    let api = routes.api.map(|api| -> DirectHandler {
        Arc::new(move |request| {
            let api = api.clone();
            Box::pin(record(log.clone(), request, move |request| api(request)))
        })
    });
    ServerRoutes { router, api }
}

/// Notes whose credentials the request has.
pub fn note_user(user: &User) {
    let _ = RECORDING.try_with(|recording| {
        let mut state = lock(&recording.state);
        state.is_identified = true;
        state.event.user = user.into();
        recording.begin(&mut state);
    });
}

pub fn note_impersonated(user: &User) {
    let _ = RECORDING.try_with(|recording| {
        let mut state = lock(&recording.state);
        state.event.impersonated_user = Some(user.into());
        // The decisions so far were about the impersonation.
        state.event.annotations.clear();
    });
}

/// Notes the first decision about the request, or a later refusal.
pub fn note_decision(decision: &Decision) {
    let _ = RECORDING.try_with(|recording| {
        let annotations = &mut lock(&recording.state).event.annotations;
        if !decision.is_allowed || !annotations.contains_key(DECISION) {
            annotations.insert(DECISION.to_owned(), if decision.is_allowed { "allow" } else { "forbid" }.to_owned());
            annotations.insert(REASON.to_owned(), decision.reason.clone());
        }
    });
}

/// Notes that a pod's token is used after it should have been replaced.
pub fn note_stale_token(user: &str, seconds: i64) {
    let _ = RECORDING.try_with(|recording| {
        let note = format!("subject: {user}, seconds after warning threshold: {seconds}");
        lock(&recording.state).event.annotations.insert("authentication.k8s.io/stale-token".to_owned(), note);
    });
}

/// Notes the name of the object that a request creates, which the server may have generated.
pub fn note_created(name: &str) {
    let _ = RECORDING.try_with(|recording| lock(&recording.state).created = Some(name.to_owned()));
}

/// Notes the original, if the object that a request names is a copy of a Secret or ConfigMap.
pub fn note_original(view: &View, object: &RequestAttributes<'_>) {
    if object.name.is_empty() {
        return;
    }
    let resource =
        [SECRETS, CONFIG_MAPS].into_iter().find(|it| object.group.is_empty() && it.plural == object.resource);
    let key = resource.map(|resource| Key::new(resource, object.namespace, object.name));
    if let Some(original) = key.and_then(|key| objects::original_of(view, &key)) {
        AuditNotes::current().object(&original);
    }
}

/// Where a handler notes the objects of a request whose path does not name them. It may go to another thread.
#[derive(Clone)]
pub struct AuditNotes(Option<Arc<Recording>>);

impl AuditNotes {
    /// Those of the request that this task handles.
    pub fn current() -> AuditNotes {
        AuditNotes(RECORDING.try_with(Arc::clone).ok())
    }

    /// Call it before acting on the object: the client may leave at any moment.
    pub fn object(&self, key: &Key) {
        self.0.iter().for_each(|it| lock(&it.state).reached.add(&key.into()));
    }

    /// The same for several, and for the originals of those that are copies.
    pub(crate) fn objects(&self, view: &View, keys: impl IntoIterator<Item = Key>) {
        let Some(recording) = &self.0 else { return };
        let reached = &mut lock(&recording.state).reached;
        for key in keys {
            reached.add(&(&key).into());
            objects::original_of(view, &key).inspect(|original| reached.add(&original.into()));
        }
    }

    /// The request deletes this namespace, and so all that is in it.
    pub(crate) fn deleted_namespace(&self, name: &str) {
        self.0.iter().for_each(|it| lock(&it.state).reached.add(&AuditObjectRef::everything_in(name)));
    }

    /// Whether another server is choosing further objects. If its answer never comes, they may have been any.
    pub(crate) fn set_incomplete(&self, is_incomplete: bool) {
        self.0.iter().for_each(|it| lock(&it.state).reached.is_incomplete = is_incomplete);
    }

    pub(crate) fn is_recorded(&self) -> bool {
        self.0.is_some()
    }
}

struct Recording {
    log: Arc<AuditLog>,
    state: Mutex<RecordingState>,
}

struct RecordingState {
    event: AuditEvent,
    is_identified: bool,
    has_begun: bool,
    created: Option<String>,
    reached: ReachedObjects,
    request: Option<CopiedBody>,
    response: Option<CopiedBody>,
}

async fn record<F>(log: Arc<AuditLog>, mut request: Request, handle: impl FnOnce(Request) -> F) -> Response
where
    F: Future<Output = Response>,
{
    if request.uri().path().starts_with("/copepod.") || users::is_forwarded(&request) {
        return handle(request).await;
    }
    let event = attributes::event_of(&request);
    let is_long = attributes::is_long_running(&event);
    let id = HeaderValue::from_str(&event.audit_id);
    let is_deletion = request.method() == Method::DELETE;
    // Bodies of other paths never get into an event.
    let has_body = !is_long && request.method() != Method::GET && event.object_ref.is_some();
    let mut reached = ReachedObjects::default();
    kubelet_api::proxied_pod(&event).inspect(|pod| reached.add(pod));
    let state = Mutex::new(RecordingState {
        event,
        reached,
        is_identified: false,
        has_begun: false,
        created: None,
        request: None,
        response: None,
    });
    let recording = Arc::new(Recording { log, state });
    if has_body {
        lock(&recording.state).request = Some(CopiedBody::of(request.headers()));
        let recording = recording.clone();
        request = request.map(|body| bodies::copying(body, move |data| add(&mut lock(&recording.state).request, data)));
    }

    let mut response = RECORDING.scope(recording.clone(), handle(request)).await;

    let (code, mut state) = (response.status().as_u16(), lock(&recording.state));
    state.event.response_status = json!({"metadata": {}, "code": code});
    if code == 401 && !state.is_identified {
        state.event.user = Default::default();
    } else {
        recording.begin(&mut state);
    }
    if let Ok(id) = id {
        response.headers_mut().insert(AUDIT_ID, id);
    }
    let Some(rule) = recording.log.policy.rule_for(&state.event) else { return response };
    // The leader may have generated the name.
    let lacks_name = state.created.is_none() && bodies::is_unnamed_creation(&state.event);
    if is_long && code < 400 {
        let RecordingState { event, reached, .. } = &mut *state;
        reached.add_to(event);
        write(&recording.log, event, rule, AuditStage::ResponseStarted);
    } else if code >= 400 || is_deletion || lacks_name || rule.level == AuditLevel::RequestResponse {
        state.response = Some(CopiedBody::of(response.headers()));
    }
    let is_copied = state.response.is_some();
    drop(state);
    // The body holds the recording in any case: the event is written when it is dropped.
    let copy = move |data: &bytes::Bytes| {
        if is_copied {
            add(&mut lock(&recording.state).response, data);
        }
    };
    response.map(|body| bodies::copying(body, copy))
}

fn add(copy: &mut Option<CopiedBody>, data: &bytes::Bytes) {
    if let Some(copy) = copy {
        copy.add(data);
    }
}

impl Recording {
    fn begin(&self, state: &mut RecordingState) {
        if !std::mem::replace(&mut state.has_begun, true) && self.log.policy.has_stage(AuditStage::RequestReceived) {
            let status = state.event.response_status.take();
            if let Some(rule) = self.log.policy.rule_for(&state.event) {
                write(&self.log, &mut state.event, rule, AuditStage::RequestReceived);
            }
            state.event.response_status = status;
        }
    }
}

fn write(log: &AuditLog, event: &mut AuditEvent, rule: &AuditRule, stage: AuditStage) {
    if !rule.omit_stages.contains(&stage) {
        event.level = bodies::level(event, rule);
        event.stage = stage;
        event.stage_timestamp = match stage {
            AuditStage::RequestReceived => event.request_received_timestamp.clone(),
            _ => copepod_api::time::rfc3339_micro(copepod_api::Timestamp::now()),
        };
        log.record(event);
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        let RecordingState { event, has_begun, request, response, created, reached, .. } =
            self.state.get_mut().unwrap_or_else(PoisonError::into_inner);
        // As in Kubernetes, a name in the body does not select the rule.
        let Some(rule) = self.log.policy.rule_for(event) else { return };
        if event.response_status.is_null() {
            let message = "the client left before the response; the request may have been carried out";
            event.response_status = json!({"metadata": {}, "status": "Failure", "message": message, "code": 499});
        }
        // Kubernetes records a failed authentication once, at this stage.
        let is_unauthenticated = !*has_begun && event.response_status["code"] == 401;
        if let (Some(name), Some(object)) = (created.take(), &mut event.object_ref) {
            object.name = name;
        }
        reached.add_to(event);
        bodies::add_to(event, rule, request.take(), response.take());
        let stage = if is_unauthenticated { AuditStage::ResponseStarted } else { AuditStage::ResponseComplete };
        if !is_unauthenticated && event.is_failure() && attributes::is_long_running(event) {
            write(&self.log, event, rule, AuditStage::ResponseStarted);
        }
        write(&self.log, event, rule, stage);
    }
}
