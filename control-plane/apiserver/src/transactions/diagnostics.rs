//! `/copepod/v1/status`, `/copepod/v1/diagnosis`, `/copepod/v1/alerts` and `/copepod/v1/disks`: what is wrong now.
//! `/copepod/v1/node-loss`: what would be wrong after the failure of a node.
//!
//! They need no permission of their own: the answer covers only what the user may read anyway. Any server answers, also
//! without a quorum, which is when people ask. Only the leader knows about disks and rehearsals, and can have nodes
//! check the ports of pods.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    extract::{Query, Request},
    response::Response,
};
use copepod_access::AccessRequest;
use copepod_api::{
    Key, MetricsPage, Resource, Status, StatusResult, User,
    resource::{NODES, SECRETS},
};
use copepod_store::{LeaderLocation, View, cluster_store::BoxFuture};
use http::Method;
use serde::Deserialize;
use serde_json::Value;

use super::{
    blocking,
    request::{access_to, may_read},
};
use crate::{
    auth::authorization::Authorizer,
    frontend::ApiFrontend,
    requests::{
        leader_forwarding::{self, ForwardOutcome, LeaderRequest},
        negotiation::Encoding,
        response, users,
    },
};

/// How long an answer waits for the newest state before it is made of this server's.
const FRESH_WAIT_MAX: Duration = Duration::from_secs(2);

/// How long the leader may take for a diagnosis with port checks, before this server answers without them.
const PORT_CHECKS_MAX: Duration = Duration::from_secs(12);

/// Knows what is wrong. `may_read` says whether the user may get an object, or list a collection if the key has no name.
pub trait DiagnosticsSource: Send + Sync {
    /// It blocks. With `checks_ports`, the leader also has nodes connect to the ports of Services' pods.
    fn diagnose(&self, view: &View, key: &Key, may_read: &dyn Fn(&Key) -> bool, checks_ports: bool) -> Value;
    fn problems(self: Arc<Self>, view: View, question: ProblemsQuestion) -> BoxFuture<'static, StatusResult<Value>>;
    fn test_receivers<'a>(&'a self, view: &'a View, trial: ReceiverTrial) -> BoxFuture<'a, StatusResult<Value>>;
    /// Asks machines about their disks. This works only on the leader.
    fn disks<'a>(
        &'a self,
        view: &'a View,
        question: DiskQuestion,
        namespace: &'a str,
        may_read: &'a (dyn Fn(&Key) -> bool + Sync),
    ) -> BoxFuture<'a, Value>;
    /// Rehearses the failure of a node, or returns the leader's last rehearsal of all if `node` is empty. It may block.
    fn node_loss(&self, view: &View, node: &str, may_read: &dyn Fn(&Key) -> bool) -> StatusResult<Value>;
    /// A quick check of whether `loss_warnings` could find anything.
    fn may_worsen_losses(&self, view: &View, requests: &[copepod_api::Request]) -> bool;
    /// Describes how these requests make the failure of a node worse, or why that is unknown. It may block until the deadline.
    fn loss_warnings(
        &self,
        view: &View,
        requests: &[copepod_api::Request],
        may_read: &dyn Fn(&Key) -> bool,
        deadline: Instant,
    ) -> Result<Vec<String>, &'static str>;
    /// Adds what the rest of the server measures to `/metrics`.
    fn write_metrics(&self, view: &View, page: &mut MetricsPage);
}

/// Asks what is wrong with one namespace and the cluster itself, or with all namespaces if `namespace` is empty.
pub struct ProblemsQuestion {
    pub form: ProblemsForm,
    pub namespace: String,
    pub may_read: Box<dyn Fn(&Key) -> bool + Send>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ProblemsForm {
    /// The alerts that fire, with receivers and silences.
    Alerts,
    /// An overview, with the problems grouped by cause.
    Status,
}

/// Asks for a test alert to be sent.
pub struct ReceiverTrial {
    /// That of the receivers' Secrets.
    pub namespace: String,
    /// Empty for all receivers.
    pub name: String,
    /// With this, nothing is sent. The answer says whether a receiver of the namespace may reach the host.
    pub host: Option<String>,
}

/// What a client wants to know about disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskQuestion {
    /// How full the disks of all machines are.
    #[default]
    Space,
    /// The same, and what uses each disk.
    Consumers,
    /// How much the local volumes of a namespace use, or those of all if the namespace is empty.
    Claims,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DiagnosticsEndpoint {
    Diagnosis,
    Status,
    Alerts,
    AlertsTest,
    Disks,
    NodeLoss,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Subject {
    group: String,
    plural: String,
    namespace: String,
    name: String,
    host: Option<String>,
    show: DiskQuestion,
    connect: bool,
}

pub async fn answer(
    front: &ApiFrontend,
    request: Request,
    user: User,
    endpoint: DiagnosticsEndpoint,
) -> StatusResult<Response> {
    let source: Arc<dyn DiagnosticsSource> = front.config.diagnostics.clone().ok_or_else(Status::no_such_path)?;
    let method = if endpoint == DiagnosticsEndpoint::AlertsTest { Method::POST } else { Method::GET };
    if *request.method() != method {
        return Err(Status::method_not_allowed(format!("only {method} is supported here")));
    }
    let subject = Query::<Subject>::try_from_uri(request.uri());
    let Subject { group, plural, namespace, name, host, show, connect } =
        subject.map_err(|error| Status::bad_request(error.body_text()))?.0;
    if matches!(endpoint, DiagnosticsEndpoint::Disks | DiagnosticsEndpoint::NodeLoss) {
        let for_leader = LeaderRequest::without_body(&user, &request, users::is_forwarded(&request));
        let forwarder = front.config.forwarder.as_ref();
        let outcome = leader_forwarding::forward_buffered(&*front.store, forwarder, &for_leader).await?;
        if let ForwardOutcome::Done(response) = outcome {
            return Ok(response);
        }
    }
    if connect && endpoint == DiagnosticsEndpoint::Diagnosis {
        let for_leader = LeaderRequest::without_body(&user, &request, users::is_forwarded(&request));
        if let Some(response) = ask_leader(front, &for_leader).await {
            return Ok(response);
        }
    }

    let fresh = tokio::time::timeout(FRESH_WAIT_MAX, front.store.linearizable_view()).await;
    let view = fresh.ok().and_then(Result::ok).unwrap_or_else(|| front.store.view());
    let authorizer = front.access.at(&view);
    let may = readable_by(authorizer.clone(), user.clone());
    let answer = match endpoint {
        DiagnosticsEndpoint::Alerts | DiagnosticsEndpoint::Status => {
            let form =
                if endpoint == DiagnosticsEndpoint::Alerts { ProblemsForm::Alerts } else { ProblemsForm::Status };
            source.problems(view.clone(), ProblemsQuestion { form, namespace, may_read: Box::new(may) }).await?
        }
        DiagnosticsEndpoint::AlertsTest => {
            let namespace = if namespace.is_empty() { "kube-system".to_owned() } else { namespace };
            let receivers = Key::new(SECRETS, namespace.as_str(), "");
            authorizer.check(&user, &AccessRequest::Object(access_to(&receivers, "create")))?;
            source.test_receivers(&view, ReceiverTrial { namespace, name, host }).await?
        }
        DiagnosticsEndpoint::Disks => {
            if show != DiskQuestion::Claims {
                authorizer.check(&user, &AccessRequest::Object(access_to(&Key::new(NODES, "", ""), "list")))?;
            }
            source.disks(&view, show, &namespace, &may).await
        }
        DiagnosticsEndpoint::NodeLoss => {
            let turn = front.forecasts.take(&user).await?;
            let rehearse = move || {
                let _turn = turn;
                source.node_loss(&view, &name, &may)
            };
            blocking(rehearse).await?
        }
        DiagnosticsEndpoint::Diagnosis if plural.is_empty() || name.is_empty() => {
            return Err(Status::bad_request("the parameters plural and name are required"));
        }
        DiagnosticsEndpoint::Diagnosis => {
            let key = Key::new(Resource::new(group, plural), namespace, name);
            authorizer.check(&user, &AccessRequest::Object(access_to(&key, "get")))?;
            if view.object(&key).is_none() {
                return Err(Status::not_found(&key.resource, key.name()));
            }
            let turn = front.forecasts.take(&user).await?;
            let diagnose = move || {
                let _turn = turn;
                Ok(source.diagnose(&view, &key, &may, connect))
            };
            blocking(diagnose).await?
        }
    };
    Ok(response::value(200, &answer, Encoding::Json))
}

/// Returns the answer of the leader, if another server leads and answers in time.
async fn ask_leader(front: &ApiFrontend, request: &LeaderRequest<'_>) -> Option<Response> {
    let LeaderLocation::At(leader) = front.store.leader() else { return None };
    let forwarder = front.config.forwarder.as_ref().filter(|_| !request.is_forwarded)?;

    let response = tokio::time::timeout(PORT_CHECKS_MAX, forwarder.ask(&leader, request)).await.ok()??;
    response.status().is_success().then_some(response)
}

/// Returns the function that `DiagnosticsSource` calls `may_read`.
pub(super) fn readable_by(authorizer: Authorizer, user: User) -> impl Fn(&Key) -> bool {
    move |key: &Key| {
        if key.name().is_empty() {
            return authorizer.decide(&user, &AccessRequest::Object(access_to(key, "list"))).is_allowed;
        }
        may_read(&authorizer, &user, access_to(key, "get"))
    }
}
