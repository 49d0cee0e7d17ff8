//! What searches over many Ingresses need of each. It is kept with the object, and is no larger than it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use copepod_api::{
    Object,
    ingress::{self, GATEWAY_CONTROLLER},
    k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressClass},
};
use copepod_store::View;

use crate::{costs::ObjectCost, limits::Excess};

#[derive(Debug, Default)]
pub struct IngressOutline {
    class: Option<String>,
    /// The hosts of its rules and certificates as gateways name them, and whether it has paths for them.
    pub hosts: BTreeMap<String, bool>,
    pub secrets: BTreeSet<String>,
    pub(crate) cost: OnceLock<Result<Arc<ObjectCost>, Excess>>,
}

impl IngressOutline {
    pub fn of(object: &Object) -> Arc<IngressOutline> {
        let outline = object.derived(|object| {
            let Ok(ingress) = object.decoded::<Ingress>() else { return IngressOutline::default() };
            let tls = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
            let named =
                ingress::hosts(&ingress).into_iter().chain(tls.flat_map(|tls| tls.hosts.iter().flatten().cloned()));
            let mut hosts: BTreeMap<String, bool> = named.map(|host| (host_pattern(&host), false)).collect();
            hosts.extend(paths(&ingress).into_keys().map(|host| (host_pattern(&host), true)));
            IngressOutline {
                class: ingress::class_name(&ingress).map(str::to_owned),
                hosts,
                secrets: ingress::tls_secrets(&ingress).collect(),
                cost: OnceLock::new(),
            }
        });
        outline.unwrap_or_default()
    }

    /// `None` unless the nodes' gateways serve it.
    pub fn served(view: &View, object: &Object) -> Option<Arc<IngressOutline>> {
        Some(IngressOutline::of(object)).filter(|outline| !object.meta.is_terminating() && outline.is_served(view))
    }

    fn is_served(&self, view: &View) -> bool {
        self.class.as_deref().is_some_and(|class| is_served_class(view, class))
    }
}

/// A host of an Ingress as gateways name it: its wildcard stands for one label.
pub fn host_pattern(host: &str) -> String {
    host.to_ascii_lowercase().replacen('*', "+", 1)
}

/// The listener of all Ingresses, at ports 80 and 443 of nodes.
pub const INGRESS_LISTENER: &str = "ingress";

pub(crate) fn is_served_class(view: &View, class: &str) -> bool {
    view.get::<IngressClass>("", class).is_some_and(|class| {
        let controller = class.spec.as_ref().and_then(|spec| spec.controller.as_deref());
        controller == Some(GATEWAY_CONTROLLER)
    })
}

/// A path with its backend; the default backend has none.
pub(crate) type PathRule<'a> = (Option<&'a HTTPIngressPath>, &'a IngressBackend);

/// The paths of each host that has some.
pub(crate) fn paths(ingress: &Ingress) -> BTreeMap<String, Vec<PathRule<'_>>> {
    let mut hosts: BTreeMap<String, Vec<PathRule<'_>>> = BTreeMap::new();
    for rule in ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten()) {
        let Some(http) = &rule.http else { continue };
        let host = hosts.entry(rule.host.as_deref().unwrap_or_default().to_ascii_lowercase()).or_default();
        host.extend(http.paths.iter().map(|path| (Some(path), &path.backend)));
    }
    if let Some(backend) = ingress.spec.as_ref().and_then(|spec| spec.default_backend.as_ref()) {
        ingress::hosts(ingress).into_iter().for_each(|host| hosts.entry(host).or_default().push((None, backend)));
    }
    hosts
}

/// The services that an Ingress leads to, by name.
pub fn services(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let spec = ingress.spec.as_ref();
    let rules = spec.into_iter().flat_map(|spec| spec.rules.iter().flatten());
    let paths = rules.flat_map(|rule| rule.http.iter().flat_map(|http| &http.paths));
    let default = spec.and_then(|spec| spec.default_backend.as_ref());
    let backends = paths.map(|path| &path.backend).chain(default);
    backends.filter_map(|backend| backend.service.as_ref()).map(|service| service.name.as_str())
}
