//! `serviceaccounts/token`: issues a token for a service account.

use axum::{extract::Request, response::Response};
use copepod_access::{AccessRequest, RequestAttributes, node_authorizer, permissions::ExtraPermission};
use copepod_api::{
    Key, Object, Resource, Status, StatusResult, Timestamp, User,
    json::set_field,
    node::restriction::is_mirror_pod,
    resource::{NODES, PODS, SECRETS, SERVICE_ACCOUNTS},
    time::rfc3339,
    validation::field::FieldErrors,
};
use copepod_store::View;
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::auth::tokens::{
    AccountKeysCache,
    service_account::{BoundObject, api_audience, claims, extend_pod_token, issuer},
};
use crate::{
    frontend::ApiFrontend,
    requests::{request_info::RequestInfo, response},
};

const DRIVERS: Resource = Resource::known("storage.k8s.io", "csidrivers");

/// The lifetime of a token if the request names none.
const SECONDS_DEFAULT: i64 = 3600;

/// A shorter lifetime would end before clients renew the token.
const SECONDS_MIN: i64 = 600;
const SECONDS_MAX: i64 = 1 << 32;

pub async fn answer(front: &ApiFrontend, request: Request, user: &User, info: &RequestInfo) -> StatusResult<Response> {
    let mut posted = front.bodies.read_posted_object(user, request).await?;
    let sent = &mut posted.value;
    let view = front.store.linearizable_view().await?;
    if let Some(node) = node_authorizer::name(user) {
        let refused = |why: String| Status::forbidden(&SERVICE_ACCOUNTS, &info.name, why);
        let pod = bound_pod(&view, node, info, sent).map_err(|why| refused(why.to_owned()))?;
        let may = |access: &AccessRequest<'_>| front.access.at(&view).decide(user, access).is_allowed;
        if let Some(audience) = unexpected_audience(&view, pod, info, sent, may)? {
            return Err(refused(format!("the pod has no projected token volume for the audience {audience:?}")));
        }
    }
    let token = token(front, &view, info, sent)?;
    set_field(sent, ["apiVersion"], json!("authentication.k8s.io/v1"));
    set_field(sent, ["kind"], json!("TokenRequest"));
    set_field(
        sent,
        ["metadata"],
        json!({
            "name": info.name, "namespace": info.namespace, "creationTimestamp": rfc3339(Timestamp::now()),
        }),
    );
    set_field(sent, ["spec", "audiences"], json!(token.audiences));
    set_field(sent, ["spec", "expirationSeconds"], json!(token.seconds));
    set_field(sent, ["status"], json!({"token": token.text, "expirationTimestamp": rfc3339(token.until)}));
    Ok(response::value(201, sent, posted.format.encoding))
}

/// A node gets tokens only for pods that the scheduler or a user gave it.
fn bound_pod<'v>(view: &'v View, node: &str, info: &RequestInfo, sent: &Value) -> Result<&'v Object, &'static str> {
    let bound = &sent["spec"]["boundObjectRef"];
    let Some(name) = bound["name"].as_str().filter(|_| bound["kind"] == "Pod") else {
        return Err("node requested token not bound to a pod");
    };
    match view.object(&Key::new(PODS, info.namespace.as_str(), name)) {
        Some(pod) if is_mirror_pod(&pod.meta) => Err("node requested token bound to a mirror pod"),
        Some(pod) if pod.node.as_deref() == Some(node) => Ok(pod),
        Some(_) => Err("node requested token bound to a pod scheduled on a different node"),
        None => Err("node requested token bound to a pod that does not exist"),
    }
}

/// The first requested audience that the node has no reason to ask for. A reason is a projected token volume of the
/// pod, a CSI driver of one of its volumes that requests such tokens, or a role that grants the audience. The empty
/// audience is the API's.
fn unexpected_audience(
    view: &View,
    pod: &Object,
    info: &RequestInfo,
    sent: &Value,
    may: impl Fn(&AccessRequest<'_>) -> bool,
) -> StatusResult<Option<String>> {
    let pod: Value = serde_json::from_slice(&pod.bytes()).map_err(Status::internal)?;
    let list = |value: &Value, field: &str| value[field].as_array().cloned().unwrap_or_default();
    let mut known = Vec::new();
    for volume in list(&pod["spec"], "volumes") {
        let sources = list(&volume["projected"], "sources");
        let tokens = sources.iter().map(|source| &source["serviceAccountToken"]).filter(|token| token.is_object());
        known.extend(tokens.map(|token| token["audience"].as_str().unwrap_or_default().to_owned()));
        let driver = volume["csi"]["driver"].as_str().and_then(|driver| view.object(&Key::new(DRIVERS, "", driver)));
        let Some(driver) = driver else { continue };
        let driver: Value = serde_json::from_slice(&driver.bytes()).map_err(Status::internal)?;
        let requests = list(&driver["spec"], "tokenRequests");
        known.extend(requests.iter().map(|request| request["audience"].as_str().unwrap_or_default().to_owned()));
    }
    let audiences = list(&sent["spec"], "audiences");
    let wanted = audiences.iter().filter_map(Value::as_str).chain(audiences.is_empty().then_some(""));
    let is_granted = |audience: &str| {
        let (namespace, name) = (&*info.namespace, &*info.name);
        let info = RequestAttributes { resource: audience, namespace, name, ..RequestAttributes::default() };
        may(&AccessRequest::Object(ExtraPermission::RequestAudience.needs(info)))
    };
    let mut strange = wanted.filter(|audience| !known.iter().any(|known| known == audience) && !is_granted(audience));
    Ok(strange.next().map(str::to_owned))
}

struct IssuedToken {
    text: String,
    audiences: Vec<String>,
    seconds: i64,
    until: Timestamp,
}

/// Reads a TokenRequest and issues the token.
fn token(front: &ApiFrontend, view: &View, info: &RequestInfo, sent: &Value) -> StatusResult<IssuedToken> {
    let request = TokenRequest::deserialize(sent).map_err(|error| {
        Status::bad_request(format!("TokenRequest in version \"v1\" cannot be handled as a TokenRequest: {error}"))
    })?;
    for (field, given, meant) in [
        ("name", request.metadata.name.as_deref(), &info.name),
        ("namespace", request.metadata.namespace.as_deref(), &info.namespace),
    ] {
        if given.is_some_and(|given| !given.is_empty() && given != meant) {
            return Err(Status::bad_request(format!(
                "the {field} of the service account in the data does not match the {field} on the URL ({meant})"
            )));
        }
    }
    let account = Key::new(SERVICE_ACCOUNTS, info.namespace.as_str(), info.name.as_str());
    issue_token(&front.keys, view, &account, request.spec.unwrap_or_default())
}

/// A token for a volume of a pod, and its expiry in Unix seconds.
pub fn pod_token(
    keys: &AccountKeysCache,
    view: &View,
    pod: &Object,
    audiences: Vec<String>,
    seconds: i64,
) -> StatusResult<(String, i64)> {
    let value: Value = serde_json::from_slice(&pod.bytes()).map_err(Status::internal)?;
    let name = value["spec"]["serviceAccountName"].as_str().unwrap_or("default");
    let spec = TokenRequestSpec {
        audiences: Some(audiences),
        bound_object_ref: Some(BoundObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            name: Some(pod.key.name().to_owned()),
            uid: Some(pod.meta.uid.clone()),
        }),
        expiration_seconds: Some(seconds),
    };
    let token = issue_token(keys, view, &Key::new(SERVICE_ACCOUNTS, pod.key.namespace(), name), spec)?;
    Ok((token.text, token.until.as_second()))
}

fn issue_token(keys: &AccountKeysCache, view: &View, key: &Key, spec: TokenRequestSpec) -> StatusResult<IssuedToken> {
    let seconds = spec.expiration_seconds.unwrap_or(SECONDS_DEFAULT);
    let mut errors = FieldErrors::default();
    if seconds < SECONDS_MIN {
        errors.invalid("spec.expirationSeconds", seconds, "may not specify a duration less than 10 minutes");
    }
    if seconds > SECONDS_MAX {
        errors.invalid("spec.expirationSeconds", seconds, "may not specify a duration larger than 2^32 seconds");
    }
    if !errors.is_empty() {
        return Err(Status::invalid_as("authentication.k8s.io", "TokenRequest", "", errors));
    }
    let account = view.object(key).ok_or_else(|| Status::not_found(&SERVICE_ACCOUNTS, key.name()))?;
    let bound = spec.bound_object_ref.as_ref().map(|object| bound(view, key, object)).transpose()?;
    let keys = keys.at(view)?;
    let issuer = issuer(view, &keys);
    let audiences = match spec.audiences {
        Some(audiences) if !audiences.is_empty() => audiences,
        _ => vec![api_audience(view)],
    };
    let now = Timestamp::now().as_second();
    let until = Timestamp::from_second(now + seconds).map_err(Status::internal)?;
    let mut claims = claims(&issuer, key, &account.meta.uid, bound.as_ref(), &audiences, (now, now + seconds));
    extend_pod_token(&mut claims, &api_audience(view));
    let text = keys.sign(&claims).map_err(Status::internal)?;
    Ok(IssuedToken { text, audiences, seconds, until })
}

/// The object that the token is to be bound to.
fn bound(view: &View, account: &Key, named: &BoundObjectReference) -> StatusResult<BoundObject> {
    let (version, kind) = (named.api_version.as_deref().unwrap_or_default(), named.kind.as_deref().unwrap_or_default());
    let (word, resource) = match (version, kind) {
        ("v1", "Pod") => ("pod", PODS),
        ("v1", "Secret") => ("secret", SECRETS),
        ("v1", "Node") => ("node", NODES),
        _ => {
            let (group, version) = version.split_once('/').unwrap_or(("", version));
            let why = format!("cannot bind token to object of type {group}/{version}, Kind={kind}");
            return Err(Status::bad_request(why));
        }
    };
    let name = named.name.as_deref().unwrap_or_default();
    let namespace = if resource == NODES { "" } else { account.namespace() };
    let object =
        view.object(&Key::new(resource.clone(), namespace, name)).ok_or_else(|| Status::not_found(&resource, name))?;
    let mut node = None;
    if resource == PODS {
        let pod: Value = serde_json::from_slice(&object.bytes()).map_err(Status::internal)?;
        if pod["spec"]["serviceAccountName"].as_str().unwrap_or("default") != account.name() {
            return Err(Status::bad_request(format!(
                "cannot bind token for serviceaccount {:?} to pod running with different serviceaccount name.",
                account.name()
            )));
        }
        node = object.node.as_deref().map(|node| {
            let uid = view.object(&Key::new(NODES, "", node)).map(|node| node.meta.uid.clone());
            (node.to_owned(), uid)
        });
    }
    if let Some(uid) = named.uid.as_deref().filter(|uid| !uid.is_empty() && *uid != object.meta.uid) {
        let why = format!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have \
             been deleted and then recreated"
        );
        return Err(Status::conflict(&resource, name, why));
    }
    Ok(BoundObject { word, name: name.to_owned(), uid: object.meta.uid.clone(), node })
}
