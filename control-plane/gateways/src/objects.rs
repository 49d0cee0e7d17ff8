//! The kinds of Gateway API (gateway.networking.k8s.io), as far as they are read.
//!
//! They are custom resources, so their definitions have checked them. One that cannot be decoded all the same has no effect, and
//! its controller reports that.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use copepod_api::{Key, Object, Resource, k8s_openapi::apimachinery::pkg::apis::meta::v1};
use copepod_store::View;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{costs::RuleCost, limits::Excess};

pub const GROUP: &str = "gateway.networking.k8s.io";

pub const GATEWAY_CLASSES: Resource = Resource::known(GROUP, "gatewayclasses");
pub const GATEWAYS: Resource = Resource::known(GROUP, "gateways");
pub const LISTENER_SETS: Resource = Resource::known(GROUP, "listenersets");
pub const REFERENCE_GRANTS: Resource = Resource::known(GROUP, "referencegrants");
pub const BACKEND_TLS_POLICIES: Resource = Resource::known(GROUP, "backendtlspolicies");
pub const HTTP_ROUTES: Resource = Resource::known(GROUP, "httproutes");
pub const GRPC_ROUTES: Resource = Resource::known(GROUP, "grpcroutes");
pub const TLS_ROUTES: Resource = Resource::known(GROUP, "tlsroutes");
pub const TCP_ROUTES: Resource = Resource::known(GROUP, "tcproutes");
pub const UDP_ROUTES: Resource = Resource::known(GROUP, "udproutes");

/// All kinds of routes, with their names.
pub static ROUTES: [(Resource, &str); 5] = [
    (HTTP_ROUTES, "HTTPRoute"),
    (GRPC_ROUTES, "GRPCRoute"),
    (TLS_ROUTES, "TLSRoute"),
    (TCP_ROUTES, "TCPRoute"),
    (UDP_ROUTES, "UDPRoute"),
];

/// The kind of a route.
pub fn route_kind(resource: &Resource) -> Option<&'static str> {
    ROUTES.iter().find(|(route, _)| route == resource).map(|(_, kind)| *kind)
}

/// An object as one of the types below. Decoded once, and kept with the object.
pub fn read<T: Default + DeserializeOwned + Send + Sync + 'static>(object: &Object) -> Arc<T> {
    decoded(object).unwrap_or_else(|_| Arc::default())
}

/// The same, or why the object cannot be decoded.
// `inline(never)` lets other crates reuse this crate's decoders instead of compiling their own.
#[inline(never)]
pub fn decoded<T: DeserializeOwned + Send + Sync + 'static>(object: &Object) -> Result<Arc<T>, String> {
    let decode = |object: &Object| object.part().map(Arc::new).map_err(|error| error.to_string());
    object.derived(decode).map_or_else(|| decode(object), |kept| (*kept).clone())
}

pub fn find<T: Default + DeserializeOwned + Send + Sync + 'static>(view: &View, key: &Key) -> Option<Arc<T>> {
    view.object(key).map(|object| read(object))
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct GatewayClass {
    pub spec: GatewayClassSpec,
    pub status: ConditionedStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewayClassSpec {
    pub controller_name: String,
    pub parameters_ref: Option<ObjectReference>,
}

/// A condition of one of these kinds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewayCondition {
    #[serde(rename = "type")]
    pub kind: String,
    pub status: String,
    pub reason: String,
    pub message: String,
    pub observed_generation: i64,
    pub last_transition_time: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ConditionedStatus {
    pub conditions: Vec<GatewayCondition>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Gateway {
    pub spec: GatewaySpec,
    pub status: GatewayStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewaySpec {
    pub gateway_class_name: String,
    pub listeners: Vec<ListenerSpec>,
    pub addresses: Vec<GatewayAddress>,
    pub infrastructure: Option<Infrastructure>,
    pub allowed_listeners: Option<AllowedFrom>,
    pub tls: Option<GatewayTls>,
}

/// Written as it was read, so what is not known here stays.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewayStatus {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<GatewayAddress>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<GatewayCondition>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub listeners: Vec<ListenerStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attached_listener_sets: Option<i32>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerStatus {
    pub name: String,
    pub supported_kinds: Vec<RouteKind>,
    pub attached_routes: i32,
    pub conditions: Vec<GatewayCondition>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteKind {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    pub kind: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayAddress {
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    pub value: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Infrastructure {
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub parameters_ref: Option<ObjectReference>,
}

/// Which namespaces may attach something.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct AllowedFrom {
    pub namespaces: Option<NamespaceChoice>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct NamespaceChoice {
    pub from: Option<String>,
    pub selector: Option<v1::LabelSelector>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerSpec {
    pub name: String,
    pub hostname: Option<String>,
    pub port: u16,
    pub protocol: String,
    pub tls: Option<ListenerTls>,
    pub allowed_routes: Option<AllowedRoutes>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerTls {
    pub mode: Option<String>,
    pub certificate_refs: Vec<ObjectReference>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct AllowedRoutes {
    pub namespaces: Option<NamespaceChoice>,
    pub kinds: Vec<RouteKind>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct GatewayTls {
    pub backend: Option<GatewayBackendTls>,
    pub frontend: Option<FrontendTls>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewayBackendTls {
    pub client_certificate_ref: Option<ObjectReference>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FrontendTls {
    #[serde(rename = "default")]
    pub usual: ValidatedTls,
    pub per_port: Vec<PortTls>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct PortTls {
    pub port: u16,
    pub tls: ValidatedTls,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ValidatedTls {
    pub validation: Option<ClientCertificateRules>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ClientCertificateRules {
    #[serde(rename = "caCertificateRefs")]
    pub authorities: Vec<ObjectReference>,
    pub mode: Option<String>,
}

/// A reference to an object. Which group and kind are meant where it names none depends on the field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ObjectReference {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub section_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ListenerSet {
    pub spec: ListenerSetSpec,
    pub status: ListenerSetStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerSetSpec {
    pub parent_ref: ObjectReference,
    pub listeners: Vec<ListenerSpec>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ListenerSetStatus {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<GatewayCondition>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub listeners: Vec<ListenerStatus>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ReferenceGrant {
    pub spec: ReferenceGrantSpec,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ReferenceGrantSpec {
    pub from: Vec<ObjectReference>,
    pub to: Vec<GrantedTarget>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct GrantedTarget {
    pub group: String,
    pub kind: String,
    /// All objects of the kind where it is absent.
    pub name: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct BackendTlsPolicy {
    pub spec: BackendTlsPolicySpec,
    pub status: PolicyStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackendTlsPolicySpec {
    pub target_refs: Vec<ObjectReference>,
    pub validation: BackendValidation,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackendValidation {
    #[serde(rename = "caCertificateRefs")]
    pub authorities: Vec<ObjectReference>,
    #[serde(rename = "wellKnownCACertificates")]
    pub well_known_authorities: Option<String>,
    pub hostname: String,
    pub subject_alt_names: Vec<SubjectAltName>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct SubjectAltName {
    pub hostname: Option<String>,
    pub uri: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyStatus {
    pub ancestors: Vec<PolicyAncestor>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PolicyAncestor {
    pub ancestor_ref: ObjectReference,
    pub controller_name: String,
    pub conditions: Vec<GatewayCondition>,
}

/// A route of any kind. Each kind has only some of the fields.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Route {
    pub spec: RouteSpec,
    pub status: RouteStatus,
    #[serde(skip)]
    pub(crate) cost: OnceLock<Result<RuleCost, Excess>>,
}

impl Route {
    /// All that gets its requests, or copies of them, or decides about them.
    pub fn services(&self) -> impl Iterator<Item = &BackendReference> {
        self.spec.rules.iter().flat_map(|rule| {
            let filters = rule.filters.iter().chain(rule.backend_refs.iter().flat_map(|backend| &backend.filters));
            let of_filters = filters.flat_map(|filter| {
                let mirror = filter.request_mirror.iter().map(|mirror| &mirror.backend_ref);
                mirror.chain(filter.external_auth.iter().map(|auth| &auth.backend_ref))
            });
            rule.backend_refs.iter().chain(of_filters)
        })
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RouteSpec {
    pub parent_refs: Vec<ObjectReference>,
    pub hostnames: Vec<String>,
    pub rules: Vec<RouteRule>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteStatus {
    pub parents: Vec<RouteParent>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RouteParent {
    pub parent_ref: ObjectReference,
    pub controller_name: String,
    pub conditions: Vec<GatewayCondition>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RouteRule {
    pub matches: Vec<RequestMatch>,
    pub filters: Vec<RouteFilter>,
    pub backend_refs: Vec<BackendReference>,
    pub timeouts: Option<Timeouts>,
    pub retry: Option<Retry>,
    pub session_persistence: Option<Persistence>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RequestMatch {
    pub path: Option<TypedValue>,
    pub headers: Vec<NamedValue>,
    pub query_params: Vec<NamedValue>,
    pub method: Option<MethodMatch>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct TypedValue {
    #[serde(rename = "type")]
    pub kind: Option<String>,
    pub value: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct NamedValue {
    #[serde(rename = "type")]
    pub kind: Option<String>,
    pub name: String,
    pub value: String,
}

/// An HTTPRoute names a method of HTTP, a GRPCRoute one of gRPC.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
pub enum MethodMatch {
    Http(String),
    Grpc {
        #[serde(rename = "type")]
        kind: Option<String>,
        service: Option<String>,
        method: Option<String>,
    },
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RouteFilter {
    #[serde(rename = "type")]
    pub kind: String,
    pub request_header_modifier: Option<HeaderModifier>,
    pub response_header_modifier: Option<HeaderModifier>,
    pub request_mirror: Option<RequestMirror>,
    pub request_redirect: Option<RequestRedirect>,
    pub url_rewrite: Option<UrlRewrite>,
    pub cors: Option<Cors>,
    pub external_auth: Option<ExternalAuthFilter>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ExternalAuthFilter {
    pub backend_ref: BackendReference,
    pub http: Option<HttpAuthConfig>,
    pub forward_body: Option<ForwardBodyConfig>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HttpAuthConfig {
    pub path: String,
    pub allowed_headers: Vec<String>,
    pub allowed_response_headers: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ForwardBodyConfig {
    pub max_size: u64,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct HeaderModifier {
    pub set: Vec<NamedValue>,
    pub add: Vec<NamedValue>,
    pub remove: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RequestMirror {
    pub backend_ref: BackendReference,
    pub percent: Option<u32>,
    pub fraction: Option<Fraction>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Fraction {
    pub numerator: u32,
    pub denominator: Option<u32>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RequestRedirect {
    pub scheme: Option<String>,
    pub hostname: Option<String>,
    pub path: Option<PathModifier>,
    pub port: Option<u16>,
    pub status_code: Option<u16>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct UrlRewrite {
    pub hostname: Option<String>,
    pub path: Option<PathModifier>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PathModifier {
    pub replace_full_path: Option<String>,
    pub replace_prefix_match: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Cors {
    pub allow_origins: Vec<String>,
    pub allow_credentials: Option<bool>,
    pub allow_methods: Vec<String>,
    pub allow_headers: Vec<String>,
    pub expose_headers: Vec<String>,
    pub max_age: Option<u32>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct BackendReference {
    pub group: Option<String>,
    pub kind: Option<String>,
    pub namespace: Option<String>,
    pub name: String,
    pub port: Option<u16>,
    pub weight: Option<u32>,
    pub filters: Vec<RouteFilter>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Timeouts {
    pub request: Option<String>,
    pub backend_request: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Retry {
    pub codes: Vec<u16>,
    pub attempts: Option<u32>,
    pub backoff: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Persistence {
    pub session_name: Option<String>,
    pub absolute_timeout: Option<String>,
    #[serde(rename = "type")]
    pub kind: Option<String>,
    pub cookie_config: Option<CookieConfig>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CookieConfig {
    pub lifetime_type: Option<String>,
}
