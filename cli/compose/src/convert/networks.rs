//! The names by which services find each other, and the policies that keep networks apart.

use std::{collections::BTreeMap, net::IpAddr};

use copepod_api::{
    compose::{
        ENDPOINT_MODE_ANNOTATION, PROJECT_LABEL,
        networks::{ENFORCED_LEVEL_LABEL, NETWORKS_MAX, NetworkMembership, NetworkOrigin},
    },
    validation::names,
};
use serde_json::{Value, json};

use super::{NAME_MAX, Pod, Project, dns_label, is_external, machine, push};
use crate::{Checked, tree::YamlNode};

/// Labels pods with their further names, which several services may share.
const ALIAS_LABEL_PREFIX: &str = "alias.compose.copepod.io/";

/// The length of a further name, which leaves room for the namespace and the cluster's domain behind it.
const WRITTEN_NAME_MAX: usize = 128;

/// The kernel's limit.
const HOSTNAME_MAX: usize = 64;

struct Network<'a> {
    /// Its key in the Compose file.
    key: &'a str,
    membership: NetworkMembership,
    is_internal: bool,
    /// It is an external network in the file, but a preview gets its own instead.
    is_replaced: bool,
}

impl Network<'_> {
    fn is_external(&self) -> bool {
        self.membership.origin == NetworkOrigin::External
    }
}

/// Each name is a headless Service, so all ports of its pods are reached without being listed, and before they are
/// healthy. Copepod's servers give it a cluster IP that does the same, except with `endpoint_mode: dnsrr`.
pub(super) fn add_names(project: &mut Project, pod: &mut Pod, service: &YamlNode) -> Checked {
    let mut names = vec![(service, &*service.key)];
    let mut aliases: Vec<&YamlNode> =
        ["container_name", "hostname"].iter().filter_map(|key| service.get(key)).collect();
    for network in service.entries("networks")? {
        aliases.extend(network.items("aliases")?);
    }
    for alias in aliases {
        names.push((alias, alias.text()?));
    }
    for other in project.services.clone() {
        for link in other.items("links")? {
            names.extend(
                link.text()?.split_once(':').filter(|(to, _)| **to == *service.key).map(|(_, name)| (link, name)),
            );
        }
    }
    for (at, written) in names.into_iter().filter(|(_, name)| !name.is_empty()) {
        let name = dns_label(written);
        match name.eq_ignore_ascii_case(written) {
            true => (),
            false if is_dns_name(written) => {
                project.written_names.entry(name.clone()).or_default().insert(written.to_ascii_lowercase());
            }
            false => project.warn(at, format!("{written} is not a valid DNS name; other services reach it as {name}")),
        }
        let mut selector = project.selector(&pod.name);
        if name != pod.name {
            let label = format!("{ALIAS_LABEL_PREFIX}{name}");
            selector = project.labels();
            selector[&label] = json!("true");
            pod.metadata["labels"][&label] = json!("true");
        }
        let spec = json!({"clusterIP": "None", "publishNotReadyAddresses": true, "selector": selector});
        let mut object = json!({"spec": spec});
        if service.choice("deploy.endpoint_mode", &["vip", "dnsrr"])? == Some("dnsrr") {
            object["metadata"] = json!({"annotations": {ENDPOINT_MODE_ANNOTATION: "dnsrr"}});
        }
        project.add(at, "Service", &name, object)?;
    }

    // Only Copepod's name server knows the remaining names.
    if project.options.is_portable {
        return Ok(());
    }
    add_generated_name(project, service)?;
    join_networks(project, pod, service)
}

/// Adds the name that Compose gives to the first container of a service.
fn add_generated_name(project: &mut Project, service: &YamlNode) -> Checked {
    let name = format!("{}-{}-1", project.model.name, service.key).to_ascii_lowercase();
    if service.text_at("container_name")?.is_none() && is_dns_name(&name) {
        project.written_names.entry(dns_label(&service.key)).or_default().insert(name);
    }
    Ok(())
}

/// Records in which networks other namespaces find each name of a service. An alias counts only in its own network.
fn join_networks(project: &mut Project, pod: &Pod, service: &YamlNode) -> Checked {
    if pod.service.text_at("network_mode")? == Some("host") {
        return Ok(());
    }

    let networks = networks_of(project, pod.service)?;
    if networks.len() > NETWORKS_MAX {
        let advice = "let projects share a network";
        project.warn(service, format!("names resolve across namespaces in only {NETWORKS_MAX} networks; {advice}"));
    }

    for network in networks {
        let mut names = vec![&*service.key];
        names.extend(service.text_at("container_name")?);
        names.extend(service.text_at("hostname")?);

        if let Some(attachment) = service.peek("networks").and_then(|all| all.peek(network.key)) {
            for alias in attachment.texts("aliases")? {
                if network.is_external() && alias.contains('.') {
                    let label = dns_label(alias);
                    project.warn(attachment, format!("other namespaces find the alias {alias} only as {label}"));
                }
                names.push(alias);
            }
        }

        for name in names {
            project.memberships.entry(dns_label(name)).or_default().insert(network.membership.clone());
        }
    }
    Ok(())
}

/// Returns the policy peers for the members of a network in the namespaces that may join it. A copy of this project is
/// left out, because it has the same networks without sharing them.
fn foreign_peers(project: &Project, label: &str) -> [Value; 2] {
    let members = json!({
        "matchLabels": {label: "true"},
        "matchExpressions": [
            {"key": PROJECT_LABEL, "operator": "Exists"},
            {"key": PROJECT_LABEL, "operator": "NotIn", "values": [dns_label(&project.model.name)]},
        ],
    });

    let unconfined = json!({"key": ENFORCED_LEVEL_LABEL, "operator": "NotIn", "values": ["baseline", "restricted"]});
    [
        json!({"podSelector": members, "namespaceSelector": {"matchExpressions": [unconfined]}}),
        json!({"podSelector": members, "namespaceSelector": {"matchLabels": {label: "true"}}}),
    ]
}

fn is_dns_name(name: &str) -> bool {
    let is_plain = |label: &str| label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    name.len() <= WRITTEN_NAME_MAX
        && name.split('.').all(|label| (1..=NAME_MAX).contains(&label.len()) && is_plain(label))
}

/// Whether a service can be reached from its own networks only.
pub(super) fn is_isolated(project: &Project, service: &YamlNode) -> Checked<bool> {
    Ok(networks_of(project, service)?.iter().all(|network| network.is_internal))
}

/// `open` are the pod's published ports.
pub(super) fn add(project: &mut Project, pod: &mut Pod, open: &Value) -> Checked {
    let service = pod.service;
    add_resolver(project, pod)?;
    if service.choice("network_mode", &["bridge", "default", "host", "none", "service:NAME"])? == Some("host") {
        pod.spec["hostNetwork"] = json!(true);
        pod.spec["dnsPolicy"] = json!("ClusterFirstWithHostNet");
        pod.is_exclusive = true;
        return Ok(());
    }
    let own = networks_of(project, service)?;
    let mut peers = Vec::new();
    for network in &own {
        if network.is_replaced {
            project.steps.not_in_preview.insert(("the external network", network.key.to_string()));
        }

        let label = network.membership.label();
        pod.metadata["labels"][&label] = json!("true");
        peers.push(json!({"podSelector": {"matchLabels": {label.as_str(): "true"}}}));

        if !project.options.is_portable {
            peers.extend(foreign_peers(project, &label));
        } else if network.is_external() {
            let limit = format!("names in the external network {} resolve only within one namespace", network.key);
            project.warn(service, format!("{limit}; reach a service of another namespace as SERVICE.NAMESPACE"));
        }
    }

    let is_internal = own.iter().all(|network| network.is_internal);
    let has_networks = project.services.iter().any(|other| other.peek("networks").is_some());
    // Who else is in an external network is not known here.
    if own.iter().any(Network::is_external) || !(has_networks || is_internal) {
        return Ok(());
    }
    let types = if is_internal { json!(["Ingress", "Egress"]) } else { json!(["Ingress"]) };
    let mut spec = json!({"podSelector": {"matchLabels": project.selector(&pod.name)}, "policyTypes": types});
    // A rule without peers would allow everybody.
    if !peers.is_empty() {
        spec["ingress"] = json!([{"from": peers}]);
        if is_internal {
            // Nodes answer the names of the cluster whatever the policies say.
            spec["egress"] = json!([{"to": peers}]);
        } else if !open.is_null() {
            push(&mut spec["ingress"], json!({"ports": open}));
        }
    }
    project.add(service, "NetworkPolicy", &project.prefixed(&pod.name), json!({"spec": spec}))
}

fn network<'a>(project: &Project, key: &'a str, at: &YamlNode) -> Checked<Network<'a>> {
    let definition = match project.definition("networks", key, at) {
        Err(_) if key == "default" => {
            let membership = NetworkMembership { network: project.prefixed(key), origin: NetworkOrigin::Project };
            return Ok(Network { key, membership, is_internal: false, is_replaced: false });
        }
        definition => definition?,
    };

    if let Some(driver) = definition.get("driver") {
        driver.is_read.set(["bridge", "overlay"].contains(&driver.text()?));
    }
    definition.flag("attachable", false)?;

    let origin = if is_external(definition)? {
        NetworkOrigin::External
    } else if definition.text_at("name")?.is_some() {
        NetworkOrigin::Named
    } else {
        NetworkOrigin::Project
    };
    let mut membership = NetworkMembership { network: project.name_of(definition)?, origin };
    let is_replaced = project.options.preview_host.is_some() && membership.origin == NetworkOrigin::External;
    if project.options.preview_host.is_some() {
        membership = NetworkMembership { network: project.prefixed(key), origin: NetworkOrigin::Project };
    }
    Ok(Network { key, membership, is_internal: definition.flag("internal", false)?, is_replaced })
}

fn networks_of<'a>(project: &Project, service: &'a YamlNode) -> Checked<Vec<Network<'a>>> {
    match service.entries("networks")? {
        _ if service.text_at("network_mode")? == Some("none") => Ok(Vec::new()),
        [] => Ok(vec![network(project, "default", service)?]),
        named => named.iter().map(|it| network(project, &it.key, it)).collect(),
    }
}

fn add_resolver(project: &mut Project, pod: &mut Pod) -> Checked {
    let service = pod.service;
    if let Some(name) = service.text_at("hostname")? {
        pod.spec["hostname"] = json!(dns_label(name));
        let is_own = service.text_at("network_mode")? != Some("host");
        if is_own && name.contains('.') && name.len() <= HOSTNAME_MAX && names::dns_subdomain(name).is_ok() {
            pod.spec["hostnameOverride"] = json!(name);
        }
    }
    if let Some(server) = service.items("dns")?.first() {
        let advice = "set the name servers in the nodes' /etc/resolv.conf, or list private names in `extra_hosts`";
        project.warn(server, format!("these servers are used only if cluster DNS does not respond; {advice}"));
    }
    for server in service.items("dns")? {
        push(&mut pod.spec["dnsConfig"]["nameservers"], json!(server.text()?));
    }
    for domain in service.texts("dns_search")? {
        push(&mut pod.spec["dnsConfig"]["searches"], json!(domain));
    }
    for option in service.texts("dns_opt")? {
        let with_value = option.split_once(':').map(|(name, value)| json!({"name": name, "value": value}));
        push(&mut pod.spec["dnsConfig"]["options"], with_value.unwrap_or(json!({"name": option})));
    }
    let mut hosts = BTreeMap::<IpAddr, Vec<&str>>::new();
    for host in service.items("extra_hosts")? {
        let (name, address) = host.text()?.split_once(['=', ':']).unwrap_or_default();
        match address.trim_matches(['[', ']']).parse() {
            Ok(address) => hosts.entry(address).or_default().push(name),
            Err(_) if address == "host-gateway" => machine::add_host_gateway(project, pod, host, name)?,
            Err(_) => return Err(host.expected("NAME=ADDRESS")),
        }
    }
    for (address, names) in hosts {
        push(&mut pod.spec["hostAliases"], json!({"ip": address.to_string(), "hostnames": names}));
    }
    Ok(())
}
