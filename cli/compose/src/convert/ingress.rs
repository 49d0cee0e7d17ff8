//! `x-copepod.host`: a host name with TLS for a service.

use copepod_api::{
    rollouts::{MIN_UPTIME, MIN_UPTIME_SECONDS},
    validation::names,
};
use serde_json::{Value, json};

use super::{Pod, Project, list, networks, push};
use crate::Checked;

/// Adds the port that the gateway connects to to those that are `open`.
pub(super) fn add<'a>(project: &mut Project<'a>, pod: &mut Pod<'a>, open: &mut Value) -> Checked {
    for service in project.members(pod.service) {
        let Some(extension) = service.get("x-copepod").filter(|it| it.peek("schedule").is_none()) else { continue };
        let mut hosts = Vec::new();
        for host in extension.items("host")? {
            let name = host.text()?.to_ascii_lowercase();
            let plain = name.strip_prefix("*.").unwrap_or(&name);
            names::dns_subdomain(plain).map_err(|_| host.expected("a host name such as shop.example.org"))?;
            hosts.push(name);
        }
        if hosts.is_empty() {
            return Err(extension.message("host or schedule is missing"));
        }
        if networks::is_isolated(project, pod.service)? {
            return Err(extension.message("a service that is only in internal networks cannot have a host name"));
        }
        let exposed = project.exposed.entry(pod.name.clone()).or_default();
        let known: Vec<u64> =
            list(exposed).iter().filter(|it| it["protocol"] == "TCP").filter_map(|it| it["port"].as_u64()).collect();
        let port = match (extension.get("port"), &known[..]) {
            (Some(port), _) => port
                .text()?
                .parse::<u64>()
                .ok()
                .filter(|it| (1..=65535).contains(it))
                .ok_or_else(|| port.expected("a port"))?,
            (None, [only]) => *only,
            (None, _) => return Err(extension.message("port is missing: name the container's port that serves HTTP")),
        };
        push(exposed, super::ports::exposed(port, "TCP"));
        push(open, json!({"port": port, "protocol": "TCP"}));
        probe(pod, &super::dns_label(&service.key), port);
        let backend = json!({"service": {"name": pod.name, "port": {"number": port}}});
        let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
        let rules: Value = hosts.iter().map(|host| json!({"host": host, "http": {"paths": paths}})).collect();
        let spec = json!({"tls": [{"hosts": hosts}], "rules": rules});
        let mut ingress = json!({"spec": spec});
        if extension.get("request_buffering").is_some() {
            let word = if extension.flag("request_buffering", true)? { "on" } else { "off" };
            ingress = json!({"metadata": {"annotations": {"copepod.io/request-buffering": word}}, "spec": spec});
        }
        project.add(extension, "Ingress", &super::dns_label(&service.key), ingress)?;
    }
    Ok(())
}

/// Without a health check, a container is ready when its port accepts connections, and available as late as any other.
fn probe(pod: &mut Pod, container: &str, port: u64) {
    let containers = pod.spec["containers"].as_array_mut().into_iter().flatten();
    for own in containers.filter(|it| it["name"] == container && it["readinessProbe"].is_null()) {
        own["readinessProbe"] = json!({"tcpSocket": {"port": port}});
        pod.metadata["annotations"][MIN_UPTIME] = json!(MIN_UPTIME_SECONDS.to_string());
    }
}
