//! Published ports: Services that lead to a pod from outside, or ports of its node.

use std::{net::IpAddr, ops::RangeInclusive};

use serde_json::{Value, json};

use super::{Pod, Project, dns_label, list, push};
use crate::{Checked, tree::YamlNode};

/// Each port of a range is an entry of a Service, and of every node's tables.
const RANGE_MAX: usize = 1024;

/// How many ports the Service with the name of a Compose service lists. The others are reached all the same.
const EXPOSED_MAX: usize = 100;

/// An item of `ports`, in either syntax.
struct Mapping {
    /// `None` for all addresses.
    address: Option<IpAddr>,
    /// `None` for any port.
    published: Option<RangeInclusive<u16>>,
    targets: RangeInclusive<u16>,
    protocol: String,
    /// Only at the node that runs the pod.
    is_local: bool,
}

/// Returns the ports of the pod that are open to everybody, as network policies name them.
pub(super) fn add<'a>(project: &mut Project<'a>, pod: &mut Pod<'a>) -> Checked<Value> {
    let service = pod.service;
    expose(project, pod)?;
    let (mut open, mut balanced, mut any) = (Value::Null, Value::Null, Value::Null);
    if service.text_at("network_mode")? == Some("host") {
        return Ok(open);
    }
    for item in service.items("ports")? {
        let Mapping { address, mut published, targets, protocol, is_local } = parse(item)?;
        if address.is_some_and(|address| address.is_ipv6() || published.is_none()) {
            project.warn(item, "ignored: publishing on a specific address requires IPv4 and a fixed port");
            continue;
        }
        for target in targets {
            push(&mut open, json!({"port": target, "protocol": protocol}));
            let entry = |port: u16| {
                let name = format!("{}-{port}", protocol.to_lowercase());
                json!({"name": name, "port": port, "targetPort": target, "protocol": protocol})
            };
            match published.as_mut().and_then(Iterator::next) {
                None => push(&mut any, entry(target)),
                Some(port) if is_local || address.is_some() => {
                    let mut entry = json!({"containerPort": target, "hostPort": port, "protocol": protocol});
                    address.into_iter().for_each(|address| entry["hostIP"] = json!(address.to_string()));
                    push(&mut pod.spec["containers"][0]["ports"], entry);
                    pod.is_exclusive = true;
                }
                Some(port) => match project.published.insert((port, protocol.clone()), &service.key) {
                    Some(other) if *other != *service.key => {
                        return Err(item.message(format!("{other} also publishes {port}")));
                    }
                    _ => push(&mut balanced, entry(port)),
                },
            }
        }
    }
    let balanced = json!({"type": "LoadBalancer", "ports": balanced, "allocateLoadBalancerNodePorts": false});
    for (suffix, mut spec) in [("published", balanced), ("node-ports", json!({"type": "NodePort", "ports": any}))] {
        if !spec["ports"].is_null() {
            spec["selector"] = project.selector(&pod.name);
            let name = dns_label(&format!("{}-{suffix}", pod.name));
            project.add(service.require("ports")?, "Service", &name, json!({"spec": spec}))?;
        }
    }
    Ok(open)
}

/// Refuses the settings with which clients reach a guarded port without passing the gateway.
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
    Ok(Mapping { address: address.filter(|it| !it.is_unspecified()), published, targets, protocol, is_local })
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
