//! What searches over many Ingresses need of each. It is kept with the object, and is no larger than it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use copepod_api::{Object, ingress, k8s_openapi::api::networking::v1::Ingress};
use copepod_store::View;

use crate::{
    ingress_rules::{self, is_served_class},
    limits::{Excess, ObjectCost},
};

#[derive(Debug, Default)]
pub struct IngressOutline {
    class: Option<String>,
    /// The hosts of its rules and certificates as gateways name them, and whether it has paths for them.
    pub hosts: BTreeMap<String, bool>,
    pub secrets: BTreeSet<String>,
    cost: OnceLock<Result<Arc<ObjectCost>, Excess>>,
}

impl IngressOutline {
    pub fn of(object: &Object) -> Arc<IngressOutline> {
        let outline = object.derived(|object| {
            let Ok(ingress) = object.decoded::<Ingress>() else { return IngressOutline::default() };
            let tls = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
            let named =
                ingress::hosts(&ingress).into_iter().chain(tls.flat_map(|tls| tls.hosts.iter().flatten().cloned()));
            let mut hosts: BTreeMap<String, bool> = named.map(|host| (host_pattern(&host), false)).collect();
            hosts.extend(ingress_rules::paths(&ingress).into_keys().map(|host| (host_pattern(&host), true)));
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

    pub(crate) fn cost(&self, object: &Object) -> Result<Arc<ObjectCost>, Excess> {
        self.cost.get_or_init(|| ingress_rules::cost(object).map(Arc::new)).clone()
    }
}

/// A host of an Ingress as gateways name it: its wildcard stands for one label.
pub fn host_pattern(host: &str) -> String {
    host.to_ascii_lowercase().replacen('*', "+", 1)
}
