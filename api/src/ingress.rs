//! Which Ingresses the nodes' own gateways serve, and with which certificates.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::networking::v1::{Ingress, IngressTLS};

/// `spec.controller` of the IngressClasses whose Ingresses are served.
pub const GATEWAY_CONTROLLER: &str = "copepod.io/gateway";

/// The class that every cluster has.
pub const GATEWAY_CLASS: &str = "copepod";

/// As the class was named before there was a field for it.
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

/// The name of the class that an Ingress belongs to.
pub fn class_name(ingress: &Ingress) -> Option<&str> {
    let annotation = || ingress.metadata.annotations.as_ref()?.get(CLASS_ANNOTATION);
    let field = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_ref());
    field.or_else(annotation).map(String::as_str)
}

/// The Secret with the certificate of an entry of `spec.tls`: the one that it names, or else one that is called after the Ingress.
pub fn tls_secret_name(ingress: &Ingress, tls: &IngressTLS) -> String {
    match tls.secret_name.as_deref().filter(|name| !name.is_empty()) {
        Some(name) => name.to_owned(),
        None => format!("{}-tls", ingress.metadata.name.as_deref().unwrap_or_default()),
    }
}

/// The Secrets with its certificates, by name.
pub fn tls_secrets(ingress: &Ingress) -> impl Iterator<Item = String> {
    tls(ingress).map(|tls| tls_secret_name(ingress, tls))
}

/// The hosts that the certificate in each Secret is for, in lower case. An entry without hosts is for all that have rules.
pub fn tls_hosts(ingress: &Ingress) -> BTreeMap<String, BTreeSet<String>> {
    let mut all: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for tls in tls(ingress) {
        let named = tls.hosts.iter().flatten().map(|host| host.to_ascii_lowercase());
        let of_rules = || hosts(ingress).into_iter().filter(|host| !host.is_empty());
        let hosts: BTreeSet<String> = match tls.hosts.as_ref().is_none_or(Vec::is_empty) {
            true => of_rules().collect(),
            false => named.collect(),
        };
        all.entry(tls_secret_name(ingress, tls)).or_default().extend(hosts);
    }
    all
}

fn tls(ingress: &Ingress) -> impl Iterator<Item = &IngressTLS> {
    ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten())
}

/// The hosts that an Ingress has rules for, in lower case; the empty name stands for all that no other rule names.
pub fn hosts(ingress: &Ingress) -> BTreeSet<String> {
    let Some(spec) = &ingress.spec else { return BTreeSet::new() };
    let rules = spec.rules.as_deref().unwrap_or_default();
    let any = (rules.is_empty() && spec.default_backend.is_some()).then(String::new);
    rules.iter().map(|rule| rule.host.clone().unwrap_or_default().to_ascii_lowercase()).chain(any).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_certificate_without_a_name_is_called_after_its_ingress() {
        let ingress: Ingress = serde_json::from_value(json!({
            "metadata": {"name": "shop"},
            "spec": {
                "rules": [{"host": "a.test"}, {"host": "B.test"}, {}],
                "tls": [{"hosts": ["C.test"]}, {"secretName": ""}, {"hosts": ["d.test"], "secretName": "own"}],
            },
        }))
        .unwrap();
        assert_eq!(tls_secrets(&ingress).collect::<Vec<_>>(), ["shop-tls", "shop-tls", "own"]);
        let hosts = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
        let wanted = [("own", hosts(&["d.test"])), ("shop-tls", hosts(&["a.test", "b.test", "c.test"]))];
        assert_eq!(tls_hosts(&ingress), wanted.map(|(name, hosts)| (name.to_owned(), hosts)).into());
    }
}
