//! Published ports: Services that lead to a pod from outside, or ports of its node.
//!
//! Most files were written for a laptop, and publish their database. So a port is public only if it has a public
//! address such as `0.0.0.0`, or is published as 80 or 443 without an address.

use std::{collections::BTreeSet, net::IpAddr, ops::RangeInclusive};

use copepod_api::{
    compose::{
        PROJECT_LABEL,
        port_scopes::{PORT_SCOPES_ANNOTATION, PortScope, PortScopes, is_public},
        published_ports::{PortBinding, PublishedPort, WEB_PORTS},
    },
    persistent_volumes::WrittenVolume,
    port_claims::{self, ProtocolPort},
};
use serde_json::{Value, json};

use super::{Pod, Project, dns_label, list, push, replacement};
use crate::{Checked, ComposeProject, tree::YamlNode};

/// Each port of a range is an entry of a Service, and of every node's tables.
const RANGE_MAX: usize = 1024;

/// How many ports the Service with the name of a Compose service lists. The others are reached all the same.
const EXPOSED_MAX: usize = 100;

/// An item of `ports`, in either syntax.
struct Mapping {
    /// As it is written, so it may be `0.0.0.0`.
    address: Option<IpAddr>,
    /// `None` for any port.
    published: Option<RangeInclusive<u16>>,
    targets: RangeInclusive<u16>,
    protocol: String,
    /// Only at the node that runs the pod.
    is_local: bool,
}

/// One port of a mapping.
struct SinglePort<'a> {
    item: &'a YamlNode,
    binding: PortBinding,
    /// As in `PortScopes`.
    key: ProtocolPort,
    target: u16,
    /// The scope that the file asks for, or `None` at a loopback address.
    scope: Option<PortScope>,
}

/// The ports of one Service, or the host ports of a pod.
#[derive(Default)]
struct PortGroup {
    entries: Value,
    scopes: PortScopes,
    has_public_port: bool,
    /// A public port has `mode: ingress`.
    needs_all_nodes: bool,
}

/// Returns the published ports of the pod, as network policies name them.
pub(super) fn add<'a>(project: &mut Project<'a>, pod: &mut Pod<'a>) -> Checked<Value> {
    let service = pod.service;
    expose(project, pod)?;
    let mut open = Value::Null;
    if service.text_at("network_mode")? == Some("host") {
        return Ok(open);
    }

    let ports = single_ports(project, service)?;
    if project.options.preview_host.is_some() && !ports.is_empty() {
        project.steps.not_in_preview.insert(("the published ports of", service.key.to_string()));
        return Ok(open);
    }

    let running = if ports.is_empty() { Vec::new() } else { running_ports(project) };
    let [mut fixed, mut random, mut host] = [(); 3].map(|()| PortGroup::default());
    for mut port in ports {
        if !adapt_to_cluster(project, pod, &running, &mut port)? {
            continue;
        }

        let SinglePort { item, binding, key: (protocol, number), target, scope } = port;
        push(&mut open, json!({"port": target, "protocol": protocol}));
        let name = format!("{}-{number}", protocol.to_lowercase());
        let mut entry = json!({"name": name, "port": number, "targetPort": target, "protocol": protocol});
        let group = match binding {
            PortBinding::NodePort => &mut random,
            PortBinding::Fixed => match project.published.insert((number, protocol.to_owned()), &service.key) {
                Some(other) if *other != *service.key => {
                    return Err(item.message(format!("{other} also publishes {number}")));
                }
                _ => &mut fixed,
            },
            PortBinding::Host(address) => {
                entry = json!({"containerPort": target, "hostPort": number, "protocol": protocol});
                address.into_iter().for_each(|address| entry["hostIP"] = json!(address.to_string()));
                &mut host
            }
        };

        push(&mut group.entries, entry);
        if let Some(scope) = scope
            && group.scopes.0.insert((protocol, number), scope).is_some_and(|other| other != scope)
        {
            return Err(item.message(format!("{number} is both public and private; give one of them another number")));
        }
        if scope != Some(PortScope::Private) && !is_loopback(binding) {
            group.has_public_port = true;
            group.needs_all_nodes |= item.is_map() && item.text_at("mode")? == Some("ingress");
        }
    }

    for entry in list(&host.entries) {
        push(&mut pod.spec["containers"][0]["ports"], entry.clone());
        pod.is_exclusive = true;
    }
    project.host_port_scopes.insert(pod.name.clone(), host.scopes);

    let balancer = json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false});
    add_service(project, pod, PortBinding::Fixed, balancer, fixed)?;
    add_service(project, pod, PortBinding::NodePort, json!({"type": "NodePort"}), random)?;
    Ok(open)
}

/// Refuses the settings with which clients reach a guarded port without passing the gateway. A private port counts,
/// because it admits the pods of all namespaces.
pub(super) fn refuse_direct_access(service: &YamlNode, port: u16) -> Checked {
    let why = format!("clients could reach port {port} directly, without the access rules in the labels");
    if service.text_at("network_mode")? == Some("host") {
        return Err(service.require("network_mode")?.message(format!("{why}; remove this key")));
    }

    for item in service.items("ports")? {
        let Mapping { address, targets, protocol, .. } = parse(item)?;
        if protocol == "TCP" && targets.contains(&port) && !address.is_some_and(|address| address.is_loopback()) {
            return Err(item.message(format!("{why}; use `expose` instead, or publish the port at 127.0.0.1")));
        }
    }
    Ok(())
}

/// Returns each port of a service's `ports`, with the scope that the file asks for.
fn single_ports<'a>(project: &mut Project<'a>, service: &'a YamlNode) -> Checked<Vec<SinglePort<'a>>> {
    let mut ports = Vec::new();
    for item in service.items("ports")? {
        let Mapping { address: written, mut published, targets, protocol, is_local } = parse(item)?;
        let address = written.filter(|address| !address.is_unspecified());
        if address.is_some_and(|address| address.is_ipv6() || published.is_none()) {
            project.warn(item, "ignored: publishing on a specific address requires IPv4 and a fixed port");
            continue;
        }

        for target in targets {
            let number = published.as_mut().and_then(Iterator::next);
            let binding = match number {
                None => PortBinding::NodePort,
                Some(_) if is_local || address.is_some() => PortBinding::Host(address),
                Some(_) => PortBinding::Fixed,
            };
            let key = (port_claims::protocol(Some(&protocol)), number.unwrap_or(target));
            ports.push(SinglePort { item, binding, key, target, scope: requested_scope(written, number) });
        }
    }

    // An override file adds its items to those of the first file, so it can repeat a port with `0.0.0.0`.
    let identity = |port: &SinglePort| (port.key, port.binding == PortBinding::NodePort, port.target);
    let public = ports.iter().filter(|port| port.scope == Some(PortScope::Public));
    let public: BTreeSet<_> = public.map(identity).collect();
    for port in ports.iter_mut().filter(|port| port.scope.is_some() && public.contains(&identity(port))) {
        port.scope = Some(PortScope::Public);
    }
    Ok(ports)
}

fn requested_scope(address: Option<IpAddr>, published: Option<u16>) -> Option<PortScope> {
    let is_for_everybody = match address {
        Some(address) if address.is_loopback() => return None,
        Some(address) => address.is_unspecified() || is_public(&address),
        None => published.is_some_and(|number| WEB_PORTS.contains(&number)),
    };
    Some(if is_for_everybody { PortScope::Public } else { PortScope::Private })
}

fn is_loopback(binding: PortBinding) -> bool {
    matches!(binding, PortBinding::Host(Some(address)) if address.is_loopback())
}

/// Returns the ports that the cluster has of this project.
fn running_ports(project: &Project) -> Vec<PublishedPort> {
    let own = dns_label(&project.model.name);
    let is_own = |it: &&Value| it["kind"] == "Service" && it["metadata"]["labels"][PROJECT_LABEL] == own;
    let services = Vec::from_iter(project.options.live.iter().filter(is_own).cloned());
    PublishedPort::of_compose(&services, project.live_workloads())
}

/// Decides about a private port that cannot simply be declared. Returns whether it is published at all.
///
/// A port that runs without a scope stays as it is, until somebody applies the file to a cluster that can close it.
fn adapt_to_cluster(
    project: &mut Project,
    pod: &Pod,
    running: &[PublishedPort],
    port: &mut SinglePort,
) -> Checked<bool> {
    let ComposeProject { is_portable, is_replayed, private_ports_refusal, .. } = *project.options;
    if port.scope != Some(PortScope::Private) || !(is_portable || is_replayed || private_ports_refusal.is_some()) {
        return Ok(true);
    }

    let name = service_name(pod, port.binding);
    let same = running.iter().filter(|it| it.port == port.key && it.declared_by == name && !is_loopback(it.binding));
    let scopes = Vec::from_iter(same.map(|it| it.declared));
    let is_public_now = scopes.contains(&None);
    let edit = "to publish it for everybody, give it the address 0.0.0.0";

    if is_portable && !matches!(port.binding, PortBinding::Host(Some(_))) {
        let outcome = if is_public_now { "stays public" } else { "is not published" };
        let why = "a private port needs `copepod apply` and a Copepod cluster";
        let warning = port.item.message(format!("this port {outcome}, because {why}; {edit}"));
        if !project.warnings.contains(&warning) {
            project.warnings.push(warning);
        }
        port.scope = None;
        return Ok(is_public_now);
    }

    if is_public_now {
        port.scope = None;
    } else if let Some(why) = private_ports_refusal.filter(|_| !scopes.contains(&Some(PortScope::Private))) {
        return Err(port.item.message(format!("{why}. Or, {edit}")));
    }
    Ok(true)
}

/// Returns the name of the Service that declares the scope of a port.
fn service_name(pod: &Pod, binding: PortBinding) -> String {
    match binding {
        PortBinding::Fixed => dns_label(&format!("{}-published", pod.name)),
        PortBinding::NodePort => dns_label(&format!("{}-node-ports", pod.name)),
        PortBinding::Host(_) => pod.name.clone(),
    }
}

fn add_service(project: &mut Project, pod: &Pod, binding: PortBinding, mut spec: Value, group: PortGroup) -> Checked {
    if group.entries.is_null() {
        return Ok(());
    }

    let name = service_name(pod, binding);
    if group.has_public_port && !group.needs_all_nodes && keeps_client_addresses(project, pod, &name) {
        spec["externalTrafficPolicy"] = json!("Local");
    }
    spec["selector"] = project.selector(&pod.name);
    spec["ports"] = group.entries;

    let mut object = json!({"spec": spec});
    if let Some(scopes) = group.scopes.to_annotation() {
        object["metadata"]["annotations"][PORT_SCOPES_ANNOTATION] = json!(scopes);
    }
    project.add(pod.service.require("ports")?, "Service", &name, object)
}

/// Returns whether a Service answers only at the node of the pod, which then sees the client's address. A volume ties
/// the pod to that node anyway. A public port that already runs with a volume keeps its policy, because DNS records may
/// point to other nodes.
fn keeps_client_addresses(project: &Project, pod: &Pod, name: &str) -> bool {
    let writes = |template: &Value| !WrittenVolume::of(template).is_empty();
    let answers_everywhere = project.live("Service", name).is_some_and(|live| {
        live["spec"]["externalTrafficPolicy"] != "Local"
            && PublishedPort::of_service(live).iter().any(PublishedPort::is_open)
    });

    writes(&json!({"spec": pod.spec}))
        && !(answers_everywhere && replacement::live_templates(project, pod.service).into_iter().any(writes))
}

/// Lists `expose` and the inner side of `ports` in the pod's Service, so that Ingresses and routes can name them.
fn expose<'a>(project: &mut Project<'a>, pod: &Pod<'a>) -> Checked {
    let (mut ports, mut items) = (Value::Null, Vec::new());
    for member in project.members(pod.service) {
        items.extend(member.items("expose")?);
    }
    items.extend(pod.service.peek("ports").into_iter().flat_map(YamlNode::children));
    for Mapping { targets, protocol, .. } in items.into_iter().filter_map(|item| parse(item).ok()) {
        if list(&ports).len() + targets.len() <= EXPOSED_MAX {
            targets.for_each(|port| push(&mut ports, exposed(port.into(), &protocol)));
        }
    }
    project.exposed.insert(pod.name.clone(), ports);
    Ok(())
}

pub(super) fn exposed(port: u64, protocol: &str) -> Value {
    json!({"name": format!("{}-{port}", protocol.to_lowercase()), "port": port, "protocol": protocol})
}

fn parse(item: &YamlNode) -> Checked<Mapping> {
    let (address, published, targets, protocol) = if item.is_map() {
        item.text_at("name")?;
        (
            item.text_at("host_ip")?,
            item.text_at("published")?,
            item.require("target")?.text()?,
            item.text_at("protocol")?,
        )
    } else {
        let mut halves = item.text()?.splitn(2, '/');
        let mut parts = halves.next().unwrap_or_default().rsplitn(3, ':');
        let (targets, published) = (parts.next().unwrap_or_default(), parts.next());
        (parts.next(), published, targets, halves.next())
    };
    let protocol = protocol.unwrap_or("tcp").to_uppercase();
    if !["TCP", "UDP", "SCTP"].contains(&protocol.as_str()) {
        return Err(item.expected("the protocol tcp, udp or sctp"));
    }
    let address = address.filter(|it| !it.is_empty()).map(|it| it.trim_matches(['[', ']']).parse::<IpAddr>());
    let address = address.transpose().map_err(|_| item.expected("[[ADDRESS:]PUBLISHED:]PORT[/PROTOCOL]"))?;
    let published = published.filter(|it| !["", "0"].contains(it)).map(|it| range(item, it)).transpose()?;
    let targets = range(item, targets)?;
    if targets.len() > 1 && published.as_ref().is_some_and(|published| published.len() != targets.len()) {
        return Err(item.expected("two ranges of the same length"));
    }
    let is_local = item.choice("mode", &["ingress", "host"])? == Some("host");
    Ok(Mapping { address, published, targets, protocol, is_local })
}

fn range(at: &YamlNode, text: &str) -> Checked<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse::<u16>(), last.parse::<u16>()) {
        (Ok(first), Ok(last)) if (first..=last).len() > RANGE_MAX => Err(
            at.message(format!("a port range may have at most {RANGE_MAX} ports; for more, use `network_mode: host`"))
        ),
        (Ok(first @ 1..), Ok(last)) if first <= last => Ok(first..=last),
        _ => Err(at.message(format!("invalid port {text:?}: expected a number from 1 to 65535, or a range"))),
    }
}
