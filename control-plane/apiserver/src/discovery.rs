//! Discovery: the groups, versions and resources that the API serves, derived from the registry's catalog and the
//! APIServices.

use std::{collections::BTreeMap, sync::Arc};

use axum::{body::Body, response::Response};
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use copepod_api::{Kind, Status, StatusResult, User, json::set_field, schema::openapi};
use copepod_registry::{Catalog, KindEntry};
use http::{
    HeaderMap, HeaderValue, StatusCode,
    header::{ETAG, IF_NONE_MATCH, VARY},
    request::Parts,
};
use kube_core::GroupVersion;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{
    extensions::aggregation::{
        ApiServiceRegistrations, api_services, discovery_cache::DiscoveredVersions, discovery_v2,
    },
    frontend::ApiFrontend,
    monitoring::component_status,
    nodes::resource_metrics,
    requests::{
        leader_forwarding::{self, LeaderRequest},
        negotiation::{self, Encoding},
        response,
    },
    reviews,
    route::ApiRoute,
};

/// The form of discovery that a client asks for.
#[derive(Clone, Copy)]
enum DiscoveryFormat {
    /// One document per path.
    Plain(Encoding),
    /// Everything below `/api` or `/apis` in one document, of this version. Clients look for exactly this content type.
    Aggregated { version: &'static str, content_type: &'static str },
}

const AGGREGATED: [DiscoveryFormat; 2] = [
    DiscoveryFormat::Aggregated {
        version: "v2",
        content_type: "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
    },
    DiscoveryFormat::Aggregated {
        version: "v2beta1",
        content_type: "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList",
    },
];

impl DiscoveryFormat {
    /// The first media range of the client that is supported.
    fn of(headers: &HeaderMap, place: &ApiRoute) -> StatusResult<DiscoveryFormat> {
        let mut ranges = negotiation::ranges(headers).peekable();
        if ranges.peek().is_none() {
            return Ok(DiscoveryFormat::Plain(Encoding::Json));
        }
        let can_aggregate = matches!(place, ApiRoute::CoreVersions | ApiRoute::Groups);
        let known = ranges.find_map(|range| {
            let encoding = match &*range.media {
                "application/json" | "application/*" | "*/*" => Encoding::Json,
                "application/yaml" => Encoding::Yaml,
                copepod_protobuf::MEDIA_TYPE => Encoding::Protobuf,
                _ => return None,
            };
            let is_aggregated = encoding == Encoding::Json && range.parameter("g") == Some("apidiscovery.k8s.io");
            match range.parameter("as") {
                None => Some(DiscoveryFormat::Plain(encoding)),
                Some("APIGroupDiscoveryList") if is_aggregated && can_aggregate => {
                    let requested = range.parameter("v");
                    AGGREGATED.into_iter().find(
                        |form| matches!(form, DiscoveryFormat::Aggregated { version, .. } if Some(*version) == requested),
                    )
                }
                Some(_) => None,
            }
        });
        known.ok_or_else(|| {
            Status::not_acceptable(
                "only the following media types are accepted: application/json, application/yaml, \
                 application/vnd.kubernetes.protobuf",
            )
        })
    }
}

/// Everything that discovery lists.
pub struct ServedApis<'a> {
    pub catalog: &'a Catalog,
    pub registrations: &'a ApiServiceRegistrations,
    /// What extension API servers serve, if they were asked.
    pub versions: DiscoveredVersions,
}

/// Whether the client wants the aggregated document of `/apis`: extension API servers have to be asked for their part
/// of it.
pub fn is_aggregated(place: &ApiRoute, headers: &HeaderMap) -> bool {
    matches!(place, ApiRoute::Groups)
        && matches!(DiscoveryFormat::of(headers, place), Ok(DiscoveryFormat::Aggregated { .. }))
}

/// Extension API servers are reached through the leader, so if there are any, the leader answers.
pub async fn answer_at_leader(
    front: &ApiFrontend,
    request: &Parts,
    is_forwarded: bool,
    user: &User,
    registrations: &ApiServiceRegistrations,
) -> StatusResult<Option<Response>> {
    if registrations.remotes().next().is_none() {
        return Ok(None);
    }
    let no_body = Bytes::new();
    let leader_request = LeaderRequest::new(user, request, &no_body, is_forwarded);
    match leader_forwarding::forward_buffered(&*front.store, front.config.forwarder.as_ref(), &leader_request).await? {
        leader_forwarding::ForwardOutcome::Here => Ok(None),
        leader_forwarding::ForwardOutcome::Done(response) => Ok(Some(response)),
    }
}

pub fn answer(place: &ApiRoute, offer: &ServedApis<'_>, headers: &HeaderMap) -> StatusResult<Response> {
    let encoding = match DiscoveryFormat::of(headers, place)? {
        DiscoveryFormat::Aggregated { version, content_type } => {
            let is_core = matches!(place, ApiRoute::CoreVersions);
            let document = aggregated_document(offer, is_core, version).to_string();
            return Ok(with_etag(response::typed(200, content_type, document.clone()), document.as_bytes(), headers));
        }
        DiscoveryFormat::Plain(encoding) => encoding,
    };
    let document = match place {
        ApiRoute::CoreVersions => json!({
            "kind": "APIVersions",
            "versions": ["v1"],
            "serverAddressByClientCIDRs": [],
        }),
        ApiRoute::Groups => json!({
            "kind": "APIGroupList", "apiVersion": "v1",
            "groups": groups(offer).iter().filter(|(group, _)| !group.is_empty()).map(|(group, versions)| api_group(group, versions)).collect::<Vec<_>>(),
        }),
        ApiRoute::Group(name) => {
            let versions = groups(offer).into_iter().find(|(group, _)| group == name && !group.is_empty());
            let (group, versions) = versions.ok_or_else(Status::no_such_path)?;
            let mut group = api_group(group, &versions);
            set_field(&mut group, ["kind"], json!("APIGroup"));
            set_field(&mut group, ["apiVersion"], json!("v1"));
            group
        }
        ApiRoute::Resources { group, version } => resource_list(offer, group, version)?,
        _ => {
            let mut paths: Vec<String> = vec!["/api".to_owned(), "/apis".to_owned()];
            for (group, versions) in groups(offer) {
                if !group.is_empty() {
                    paths.push(format!("/apis/{group}"));
                }
                paths.extend(versions.iter().map(|version| openapi::group_path(group, version)));
            }
            paths.extend(
                [
                    "/.well-known/openid-configuration",
                    "/healthz",
                    "/livez",
                    "/metrics",
                    "/metrics/slis",
                    "/openapi/v2",
                    "/openapi/v3",
                    "/openid/v1/jwks",
                    "/readyz",
                    "/version",
                ]
                .map(str::to_owned),
            );
            return Ok(response::value(200, &json!({"paths": paths}), Encoding::Pretty));
        }
    };
    Ok(with_etag(response::value(200, &document, encoding), document.to_string().as_bytes(), headers))
}

/// Clients cache discovery and revalidate it by its tag.
fn with_etag(mut response: Response, document: &[u8], headers: &HeaderMap) -> Response {
    let tag = format!("\"{}\"", openapi::hash(document));
    let is_known = headers.get_all(IF_NONE_MATCH).iter().any(|known| known.as_bytes() == tag.as_bytes());
    if is_known {
        response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    }
    if let Ok(tag) = HeaderValue::from_str(&tag) {
        response.headers_mut().insert(ETAG, tag);
    }
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
    response
}

/// The groups with their versions, the preferred first, in the order of their priorities.
fn groups<'a>(offer: &'a ServedApis<'_>) -> Vec<(&'a str, Vec<&'a str>)> {
    let of_rows = offer.catalog.entries().iter().map(|entry| (&*entry.kind.group, &*entry.kind.version));
    let of_others = unstored_resources().map(|other| (other.group, other.version));
    let (mut groups, mut places): (Vec<(&str, Vec<&str>)>, _) = (Vec::new(), BTreeMap::new());
    let of_programs = offer.registrations.remotes().map(|(group, version, _)| (group, version));
    for (group, version) in of_rows.chain(of_others).chain(of_programs) {
        let place = *places.entry(group).or_insert(groups.len());
        match groups.get_mut(place) {
            Some((_, versions)) if versions.contains(&version) => {}
            Some((_, versions)) => versions.push(version),
            None => groups.push((group, vec![version])),
        }
    }
    offer.registrations.sort(&mut groups);
    groups
}

fn api_group(group: &str, versions: &[&str]) -> Value {
    let version = |version: &&str| json!({"groupVersion": format!("{group}/{version}"), "version": version});
    json!({
        "name": group,
        "versions": versions.iter().map(version).collect::<Vec<_>>(),
        "preferredVersion": versions.first().map(version),
    })
}

/// The kinds of each group and version, in the order of the catalog.
pub type KindsByVersion<'a> = BTreeMap<(&'a str, &'a str), Vec<&'a Arc<KindEntry>>>;

pub fn kinds_by_version(catalog: &Catalog) -> KindsByVersion<'_> {
    let mut kinds: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for entry in catalog.entries() {
        kinds.entry((&*entry.kind.group, &*entry.kind.version)).or_default().push(entry);
    }
    kinds
}

/// A resource that is served and never stored, and so has no entry in the catalog.
struct UnstoredResource {
    group: &'static str,
    version: &'static str,
    plural: &'static str,
    singular: &'static str,
    kind: &'static str,
    short: &'static [&'static str],
    is_namespaced: bool,
    verbs: &'static [&'static str],
}

fn unstored_resources() -> impl Iterator<Item = UnstoredResource> {
    let reviews = reviews::ALL.iter().map(|review| UnstoredResource {
        group: review.group,
        version: review.version,
        plural: review.plural,
        singular: review.singular,
        kind: review.kind,
        short: &[],
        is_namespaced: review.is_namespaced,
        verbs: &["create"],
    });
    let usages = resource_metrics::ALL.iter().map(|measured| UnstoredResource {
        group: api_services::METRICS_GROUP,
        version: api_services::METRICS_VERSION,
        plural: &measured.resource.plural,
        singular: "",
        kind: measured.kind,
        short: &[],
        is_namespaced: measured.is_namespaced,
        verbs: &["get", "list"],
    });
    let components = UnstoredResource {
        group: "",
        version: component_status::VERSION,
        plural: component_status::PLURAL,
        singular: component_status::SINGULAR,
        kind: component_status::KIND,
        short: component_status::SHORT,
        is_namespaced: false,
        verbs: &["get", "list"],
    };
    reviews.chain(usages).chain([components])
}

/// Changes when objects of the kind are stored as another version, which tells migrators to write them again.
fn storage_version_hash(entry: &KindEntry) -> String {
    let version = entry.stored_version();
    let no_group = if version.contains('/') { "" } else { "/" };
    STANDARD.encode(&Sha256::digest(format!("{no_group}{version}/{}", entry.kind.name))[..8])
}

/// `APIResourceList` of a group and version.
fn resource_list(offer: &ServedApis<'_>, group: &str, version: &str) -> StatusResult<Value> {
    let resources = resources(&kinds_by_version(offer.catalog), group, version);
    if resources.is_empty() && offer.registrations.remote(group, version).is_none() {
        return Err(Status::no_such_path());
    }
    let group_version = GroupVersion::gv(group, version).api_version();
    Ok(json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": group_version, "resources": resources}))
}

/// The resources and subresources that this server serves in a group and version.
fn resources(kinds: &KindsByVersion<'_>, group: &str, version: &str) -> Vec<Value> {
    let mut resources = Vec::new();
    for entry in kinds.get(&(group, version)).into_iter().flatten() {
        let kind = &entry.kind;
        let mut resource = json!({
            "name": kind.plural, "singularName": kind.singular, "namespaced": kind.is_namespaced(),
            "kind": kind.name, "verbs": entry.verbs, "storageVersionHash": storage_version_hash(entry),
        });
        add_names(&mut resource, kind);
        resources.push(resource);
        for subresource in kind.subresources.iter() {
            let mut resource = json!({
                "name": format!("{}/{}", kind.plural, subresource.name), "singularName": "",
                "namespaced": kind.is_namespaced(), "kind": kind.name, "verbs": subresource.verbs,
            });
            if let Some((group, version, name)) = subresource.kind {
                resource["kind"] = json!(name);
                if (group, version) != (&kind.group, &kind.version) {
                    resource["group"] = json!(group);
                    resource["version"] = json!(version);
                }
            }
            resources.push(resource);
        }
    }
    for other in unstored_resources().filter(|other| (other.group, other.version) == (group, version)) {
        let mut resource = json!({
            "name": other.plural, "singularName": other.singular, "namespaced": other.is_namespaced,
            "kind": other.kind, "verbs": other.verbs,
        });
        if !other.short.is_empty() {
            resource["shortNames"] = json!(other.short);
        }
        resources.push(resource);
    }
    resources
}

fn add_names(resource: &mut Value, kind: &Kind) {
    if !kind.short.is_empty() {
        set_field(resource, ["shortNames"], json!(kind.short));
    }
    if !kind.categories.is_empty() {
        set_field(resource, ["categories"], json!(kind.categories));
    }
}

/// The aggregated document: of the core group, or of all others.
fn aggregated_document(offer: &ServedApis<'_>, core: bool, version: &str) -> Value {
    let kinds = kinds_by_version(offer.catalog);
    let of_version = |group: &str, version: &str| {
        if offer.registrations.remote(group, version).is_none() {
            return discovery_v2::of_version(group, version, &resources(&kinds, group, version), true);
        }
        let discovered = offer.versions.get(&(group.to_owned(), version.to_owned()));
        discovered.cloned().unwrap_or_else(|| discovery_v2::of_version(group, version, &[], false))
    };
    let items = groups(offer).into_iter().filter(|(group, _)| group.is_empty() == core).map(|(group, versions)| {
        let versions: Value = versions.iter().map(|it| discovery_v2::to_json(&of_version(group, it))).collect();
        let mut metadata = json!({"creationTimestamp": null});
        if !group.is_empty() {
            metadata["name"] = json!(group);
        }
        json!({"metadata": metadata, "versions": versions})
    });
    json!({
        "kind": "APIGroupDiscoveryList", "apiVersion": format!("apidiscovery.k8s.io/{version}"), "metadata": {},
        "items": items.collect::<Value>(),
    })
}
