//! What searches over many Ingresses need of each. It is kept with the object, and is no larger than it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use copepod_api::{
    CollectMap, Object,
    ingress::{self, GATEWAY_CLASS, GATEWAY_CONTROLLER},
    k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressClass},
};
use copepod_store::View;

use crate::{costs::ObjectCost, ingress_annotations::IngressOptions, limits::Excess};

/// With the name of a class behind it, an annotation of the IngressClass `copepod` that has the gateway serve that class too.
pub const ADOPT: &str = "adopt.copepod.io/";

#[derive(Debug, Default)]
pub struct IngressOutline {
    pub class: Option<String>,
    /// The hosts of its rules, certificates and aliases as gateways name them, and whether it has paths for them.
    pub hosts: BTreeMap<String, bool>,
    pub secrets: BTreeSet<String>,
    /// By host, its paths without a final slash, and whether they are exact. Empty for a canary.
    pub paths: BTreeMap<String, BTreeSet<(String, bool)>>,
    pub is_guarded: bool,
    pub may_be_closed: bool,
    pub(crate) cost: OnceLock<Result<Arc<ObjectCost>, Excess>>,
}

impl IngressOutline {
    pub fn of(object: &Object) -> Arc<IngressOutline> {
        let outline = object.derived(|object| {
            let Ok(ingress) = object.decoded::<Ingress>() else { return IngressOutline::default() };
            let tls = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
            let named =
                ingress::hosts(&ingress).into_iter().chain(tls.flat_map(|tls| tls.hosts.iter().flatten().cloned()));
            let options = IngressOptions::of(object);
            let named = named.chain(options.further_hosts(&ingress).into_keys());
            let mut hosts: BTreeMap<String, bool> = named.map(|host| (host_pattern(&host), false)).collect_map();
            let mut paths = written_paths(&ingress);
            hosts.extend(paths.keys().map(|host| (host.clone(), true)));
            paths.retain(|_, _| options.canary.is_none());
            IngressOutline {
                class: ingress::class_name(&ingress).map(str::to_owned),
                hosts,
                paths,
                is_guarded: options.is_guarded(),
                may_be_closed: options.is_guarded() || options.pod_tls.secret.is_some(),
                secrets: ingress::tls_secrets(&ingress).chain(options.pod_tls.secret).collect(),
                cost: OnceLock::new(),
            }
        });
        outline.unwrap_or_default()
    }

    /// `None` unless the nodes' gateways serve it.
    pub fn served(view: &View, object: &Object) -> Option<Arc<IngressOutline>> {
        Some(IngressOutline::of(object)).filter(|outline| !object.meta.is_terminating() && outline.is_served(view))
    }

    /// Whether its class is named after another controller, whose habits it then relies on.
    pub fn is_for(&self, controller: &str) -> bool {
        self.class.as_ref().is_some_and(|class| class.contains(controller))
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
    let own = |name| {
        let class = view.get::<IngressClass>("", name)?;
        (class.spec.as_ref()?.controller.as_deref() == Some(GATEWAY_CONTROLLER)).then_some(class)
    };
    let adopts =
        || own(GATEWAY_CLASS).is_some_and(|it| it.meta().annotations.get(&format!("{ADOPT}{class}")) == Some("true"));
    own(class).is_some() || adopts()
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

/// As `IngressOutline::paths` has them. The default backend counts as the path `*`.
pub(crate) fn written_paths(ingress: &Ingress) -> BTreeMap<String, BTreeSet<(String, bool)>> {
    let written = |(path, _): &PathRule<'_>| {
        let Some(path) = path else { return ("*".to_owned(), false) };
        let (text, is_exact) = (path.path.as_deref().unwrap_or_default(), path.path_type == "Exact");
        (if is_exact { text } else { text.trim_end_matches('/') }.to_owned(), is_exact)
    };
    paths(ingress).iter().map(|(host, rules)| (host_pattern(host), rules.iter().map(written).collect())).collect_map()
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
