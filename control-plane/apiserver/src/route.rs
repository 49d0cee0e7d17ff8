//! Parses request paths into routes.

use copepod_api::{Resource, Status, StatusResult, backups::VolumeBackupRoute};
use copepod_registry::Catalog;

use crate::{
    monitoring::{component_status, health::HealthEndpoint},
    nodes::resource_metrics,
    previews::PreviewName,
    requests::request_info::{RequestInfo, path_segments, percent_decode},
    reviews::{self, Review},
    transactions::{TxnEndpoint, diagnostics::DiagnosticsEndpoint},
};

/// Longer than any valid path.
const PATH_BYTES_MAX: usize = 4096;

pub enum ApiRoute {
    /// One check, or all.
    Health(HealthEndpoint, Option<String>),
    Metrics,
    /// `/metrics/slis`: the results of the health checks.
    HealthMetrics,
    Version,
    /// `/`: the list of paths.
    Root,
    /// `/api`.
    CoreVersions,
    /// `/apis`.
    Groups,
    /// `/apis/GROUP`.
    Group(String),
    /// `/api/v1`, `/apis/GROUP/VERSION`.
    Resources {
        group: String,
        version: String,
    },
    OpenApiV2,
    /// `/openapi/v3` or a document below it.
    OpenApi(Option<String>),
    /// The issuer of tokens: `/.well-known/openid-configuration`.
    OpenIdConfiguration,
    /// The keys that verify tokens: `/openid/v1/jwks`.
    Jwks,
    Object(RequestInfo),
    /// A review, which is answered and never stored.
    Review {
        review: &'static Review,
        namespace: String,
    },
    /// The resource use of pods or nodes.
    ResourceMetrics(RequestInfo),
    /// A component of the control plane; all of them if empty.
    ComponentStatus(String),
    /// Transactions of clients, and their history.
    Transactions(TxnEndpoint),
    Upgrade,
    Reboot,
    ProjectChanges,
    Preview(PreviewName),
    Acme(AcmeRoute),
    VolumeBackups(VolumeBackupRoute),
    VolumeCommand(VolumeCommandRoute),
    Login,
    Audit,
    ImageDigests,
    ImageVolumes,
    ReleasedImages,
    /// An object or a collection at a past moment.
    Past(String, RequestInfo),
}

/// The kinds of requests that the volume commands make.
pub enum VolumeCommandRoute {
    /// A plan or a list.
    Query,
    /// A request that reads files or changes volumes.
    Action,
    Cancel {
        namespace: String,
    },
}

#[derive(Clone, Copy)]
pub enum AcmeRoute {
    Setting,
    /// The certificates of an Ingress.
    Site,
}

impl ApiRoute {
    pub fn of(path: &str, catalog: &Catalog) -> StatusResult<ApiRoute> {
        if path.len() > PATH_BYTES_MAX {
            return Err(Status::new(
                414,
                "RequestURITooLong",
                format!("the path is longer than {PATH_BYTES_MAX} bytes"),
            ));
        }
        let decoded: Vec<String>;
        let mut segments = path_segments(path);
        if path.contains('%') {
            decoded = segments.into_iter().map(percent_decode).collect::<StatusResult<_>>()?;
            segments = decoded.iter().map(String::as_str).collect();
        }
        match segments.as_slice() {
            [] => Ok(ApiRoute::Root),
            ["healthz", check @ ..] => Ok(health_route(HealthEndpoint::Healthz, check)),
            ["livez", check @ ..] => Ok(health_route(HealthEndpoint::Livez, check)),
            ["readyz", check @ ..] => Ok(health_route(HealthEndpoint::Readyz, check)),
            ["metrics"] => Ok(ApiRoute::Metrics),
            ["metrics", "slis"] => Ok(ApiRoute::HealthMetrics),
            ["version"] => Ok(ApiRoute::Version),
            [".well-known", "openid-configuration"] => Ok(ApiRoute::OpenIdConfiguration),
            ["openid", "v1", "jwks"] => Ok(ApiRoute::Jwks),
            ["openapi", "v2"] => Ok(ApiRoute::OpenApiV2),
            ["openapi", "v3"] => Ok(ApiRoute::OpenApi(None)),
            ["openapi", "v3", rest @ ..] => Ok(ApiRoute::OpenApi(Some(rest.join("/")))),
            ["api"] => Ok(ApiRoute::CoreVersions),
            ["apis"] => Ok(ApiRoute::Groups),
            ["apis", group] => Ok(ApiRoute::Group((*group).to_owned())),
            ["api", version] => Ok(ApiRoute::Resources { group: String::new(), version: (*version).to_owned() }),
            ["apis", group, version] => {
                Ok(ApiRoute::Resources { group: (*group).to_owned(), version: (*version).to_owned() })
            }
            ["api", version, rest @ ..] => resource_route(catalog, "", version, rest),
            ["apis", group, version, rest @ ..] if !group.is_empty() => resource_route(catalog, group, version, rest),
            ["copepod", "v1", rest @ ..] => own_route(catalog, rest),
            _ => Err(Status::no_such_path()),
        }
    }
}

/// What every user may ask beside the Kubernetes API.
fn own_route(catalog: &Catalog, path: &[&str]) -> StatusResult<ApiRoute> {
    let (moment, route) = match path {
        ["apply"] => return Ok(ApiRoute::Transactions(TxnEndpoint::Apply)),
        ["deleted-volumes"] if copepod_api::Gate::ReviewedDeletions.is_needed() => {
            return Ok(ApiRoute::Transactions(TxnEndpoint::DeletedVolumes));
        }
        ["diagnosis"] => return Ok(ApiRoute::Transactions(TxnEndpoint::Diagnostics(DiagnosticsEndpoint::Diagnosis))),
        ["status"] => return Ok(ApiRoute::Transactions(TxnEndpoint::Diagnostics(DiagnosticsEndpoint::Status))),
        ["alerts"] => return Ok(ApiRoute::Transactions(TxnEndpoint::Diagnostics(DiagnosticsEndpoint::Alerts))),
        ["alerts", "test"] => {
            return Ok(ApiRoute::Transactions(TxnEndpoint::Diagnostics(DiagnosticsEndpoint::AlertsTest)));
        }
        ["disks"] => return Ok(ApiRoute::Transactions(TxnEndpoint::Diagnostics(DiagnosticsEndpoint::Disks))),
        ["node-loss"] => return Ok(ApiRoute::Transactions(TxnEndpoint::Diagnostics(DiagnosticsEndpoint::NodeLoss))),
        ["history"] => return Ok(ApiRoute::Transactions(TxnEndpoint::History)),
        ["diff"] => return Ok(ApiRoute::Transactions(TxnEndpoint::Diff)),
        ["manifests"] => return Ok(ApiRoute::Transactions(TxnEndpoint::Manifests)),
        ["image-digests"] => return Ok(ApiRoute::ImageDigests),
        ["image-volumes"] => return Ok(ApiRoute::ImageVolumes),
        ["released-images"] => return Ok(ApiRoute::ReleasedImages),
        ["usage"] => return Ok(ApiRoute::Transactions(TxnEndpoint::Usage)),
        ["audit"] => return Ok(ApiRoute::Audit),
        ["acme"] => return Ok(ApiRoute::Acme(AcmeRoute::Setting)),
        ["site"] => return Ok(ApiRoute::Acme(AcmeRoute::Site)),
        ["project-changes"] => return Ok(ApiRoute::ProjectChanges),
        ["namespaces", parent, "previews", name] => {
            return Ok(ApiRoute::Preview(PreviewName { parent: (*parent).to_owned(), name: (*name).to_owned() }));
        }
        ["reboot"] => return Ok(ApiRoute::Reboot),
        ["upgrade"] => return Ok(ApiRoute::Upgrade),
        ["volume-backups"] => return Ok(ApiRoute::VolumeBackups(VolumeBackupRoute::List)),
        ["volume-backups", "files"] => return Ok(ApiRoute::VolumeBackups(VolumeBackupRoute::Files)),
        ["volume-backups", "archive"] => return Ok(ApiRoute::VolumeBackups(VolumeBackupRoute::Archive)),
        ["volume-backups", "restore"] => return Ok(ApiRoute::VolumeBackups(VolumeBackupRoute::Restore)),
        ["volume-copies"] | ["volume-moves" | "volume-promotions", "plan"] => {
            return Ok(ApiRoute::VolumeCommand(VolumeCommandRoute::Query));
        }
        ["volume" | "volume-operations"] | ["volume-copies", "delete"] => {
            return Ok(ApiRoute::VolumeCommand(VolumeCommandRoute::Action));
        }
        ["volume-operations", namespace, _, "cancel"] => {
            return Ok(ApiRoute::VolumeCommand(VolumeCommandRoute::Cancel { namespace: (*namespace).to_owned() }));
        }
        ["plan"] => return Ok(ApiRoute::Transactions(TxnEndpoint::Plan)),
        ["login"] => return Ok(ApiRoute::Login),
        ["undo"] => return Ok(ApiRoute::Transactions(TxnEndpoint::Undo)),
        ["at" | "deleted-since", moment, "api", version, rest @ ..] => {
            (moment, resource_route(catalog, "", version, rest)?)
        }
        ["at", moment, "apis", group, version, rest @ ..] => (moment, resource_route(catalog, group, version, rest)?),
        _ => return Err(Status::no_such_path()),
    };
    match route {
        ApiRoute::Object(info) if info.subresource.is_empty() => Ok(ApiRoute::Past((*moment).to_owned(), info)),
        _ => Err(Status::no_such_path()),
    }
}

fn health_route(probe: HealthEndpoint, check: &[&str]) -> ApiRoute {
    ApiRoute::Health(probe, (!check.is_empty()).then(|| check.join("/")))
}

fn resource_route(catalog: &Catalog, group: &str, version: &str, rest: &[&str]) -> StatusResult<ApiRoute> {
    let (namespace, rest) = match rest {
        // `namespaces` is both a kind and the prefix of namespaced paths.
        ["namespaces", _, "status" | "finalize"] => ("", rest),
        ["namespaces", namespace, rest @ ..] if !rest.is_empty() => (*namespace, rest),
        _ => ("", rest),
    };
    let (plural, name, subresource) = match rest {
        [plural] => (*plural, "", ""),
        [plural, name] => (*plural, *name, ""),
        [plural, name, subresource] => (*plural, *name, *subresource),
        // The rest is the path at the backend.
        [plural, name, "proxy", ..] => (*plural, *name, "proxy"),
        _ => return Err(Status::no_such_path()),
    };
    if let Some(review) = reviews::find(group, version, plural, namespace).filter(|_| name.is_empty()) {
        return Ok(ApiRoute::Review { review, namespace: namespace.to_owned() });
    }
    if (group, version, plural, namespace, subresource)
        == ("", component_status::VERSION, component_status::PLURAL, "", "")
    {
        return Ok(ApiRoute::ComponentStatus(name.to_owned()));
    }
    let resource = Resource::named(group, plural);
    let measured = resource_metrics::find(group, version, plural);
    let (resource, version) = measured.map_or((resource, version), |measured| (measured.resource.clone(), "v1"));
    let entry = catalog
        .entry(&resource, version)
        .filter(|entry| entry.kind.is_namespaced() || namespace.is_empty())
        // Only lists span namespaces. Clients that clean up take 404 for "already gone", and retry after 405.
        .filter(|entry| !entry.kind.is_namespaced() || !namespace.is_empty() || name.is_empty())
        .filter(|entry| subresource.is_empty() || entry.kind.subresource(subresource).is_some())
        .ok_or_else(Status::no_such_path)?;
    let info = RequestInfo {
        entry: entry.clone(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        subresource: subresource.to_owned(),
    };
    match measured {
        None => Ok(ApiRoute::Object(info)),
        Some(_) if subresource.is_empty() => Ok(ApiRoute::ResourceMetrics(info)),
        Some(_) => Err(Status::no_such_path()),
    }
}
