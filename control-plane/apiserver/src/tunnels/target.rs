//! Resolves `[SCHEME:]NAME[:PORT]` to a pod and port.

use std::sync::atomic::{AtomicUsize, Ordering};

use copepod_api::{
    Key, Object, Status, StatusResult,
    resource::{NODES, PODS, SERVICES},
};
use copepod_store::View;
use serde_json::Value;

use crate::{requests::request_info::RequestInfo, tunnels::PortForwardQuery};

/// The port for HTTP, if the name has none.
const HTTP: u16 = 80;

/// The port of the kubelet API in requests, whatever port the agent serves it on.
const NODE_API: u16 = 10250;

pub struct ProxyTarget {
    pub query: PortForwardQuery,
    /// The backend's name for the `Host` header.
    pub host: String,
    /// The backend speaks TLS. Its certificate is not verified, because nothing says which authority should have signed
    /// it.
    pub is_https: bool,
}

/// The parts of a name.
struct ParsedName<'a> {
    name: &'a str,
    port: Option<&'a str>,
    is_https: bool,
}

fn parse(text: &str) -> StatusResult<ParsedName<'_>> {
    let parts: Vec<&str> = text.split(':').collect();
    let (scheme, name, port) = match parts[..] {
        [name] => ("", name, ""),
        [name, port] => ("", name, port),
        [scheme, name, port] => (scheme, name, port),
        _ => ("", "", ""),
    };
    match scheme {
        "" | "http" | "https" if !name.is_empty() => {
            Ok(ParsedName { name, port: Some(port).filter(|port| !port.is_empty()), is_https: scheme == "https" })
        }
        _ => Err(Status::bad_request(format!(
            "invalid name {text:?}: must be NAME, NAME:PORT, http:NAME:PORT or https:NAME:PORT"
        ))),
    }
}

pub fn resolve(view: &View, info: &RequestInfo) -> StatusResult<ProxyTarget> {
    let named = parse(&info.name)?;
    let resource = info.entry.kind.resource();
    let key = Key::new(resource.clone(), info.namespace.as_str(), named.name);
    let object = view.object(&key).ok_or_else(|| Status::not_found(&resource, named.name))?;
    // Decoded for this request only.
    let value: Value = serde_json::from_slice(&object.bytes()).map_err(Status::internal)?;
    if resource == PODS {
        let port = pod_port(&value, named.port)?;
        let ip = value["status"]["podIP"].as_str().unwrap_or_default();
        let query = PortForwardQuery { port, at_address: true, ..forward_query(object)? };
        return Ok(ProxyTarget { query, host: format!("{ip}:{port}"), is_https: named.is_https });
    }
    if resource == SERVICES {
        let found = endpoint(view, &info.namespace, named.name, &value, named.port)?;
        return Ok(ProxyTarget { is_https: named.is_https, ..found });
    }
    if resource != NODES {
        return Err(Status::no_such_path());
    }
    let port = named.port.map_or(Ok(NODE_API), |port| number(port).ok_or_else(|| not_a_port(port)))?;
    let node_api = port == NODE_API;
    let query = PortForwardQuery { node: named.name.to_owned(), port, node_api, ..PortForwardQuery::default() };
    // The kubelet API is reached through the agent's session, which authenticates both ends.
    Ok(ProxyTarget { query, host: format!("{}:{port}", named.name), is_https: named.is_https && !node_api })
}

fn number(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port > 0)
}

fn not_a_port(text: &str) -> Status {
    Status::bad_request(format!("invalid port {text:?}: must be between 1 and 65535, or the name of a port"))
}

/// The port of a pod by number or name; without one, the first that the pod declares.
fn pod_port(pod: &Value, requested_port: Option<&str>) -> StatusResult<u16> {
    let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
    let mut ports = containers.flat_map(|container| container["ports"].as_array().into_iter().flatten());
    let declared = |port: &Value| port["containerPort"].as_u64().and_then(|port| u16::try_from(port).ok());
    match requested_port {
        None => Ok(ports.next().and_then(declared).unwrap_or(HTTP)),
        Some(text) => number(text)
            .or_else(|| ports.find(|port| port["name"] == text).and_then(declared))
            .ok_or_else(|| not_a_port(text)),
    }
}

/// A ready pod behind a port of a service.
pub fn resolve_service(view: &View, namespace: &str, service: &str, port: u16) -> StatusResult<ProxyTarget> {
    let found = view.object(&Key::new(SERVICES, namespace, service));
    let found = found.ok_or_else(|| Status::not_found(&SERVICES, service))?;
    let value: Value = serde_json::from_slice(&found.bytes()).map_err(Status::internal)?;
    endpoint(view, namespace, service, &value, Some(&port.to_string()))
}

/// A ready pod behind a service, a different one each time.
fn endpoint(
    view: &View,
    namespace: &str,
    name: &str,
    service: &Value,
    requested_port: Option<&str>,
) -> StatusResult<ProxyTarget> {
    static TURN: AtomicUsize = AtomicUsize::new(0);
    let none = || Status::unavailable(format!("no endpoints available for service {name:?}"));
    let ports = service["spec"]["ports"].as_array().map(Vec::as_slice).unwrap_or_default();
    let is_meant = |port: &&Value| match requested_port {
        None => ports.len() == 1 || port["name"].as_str().unwrap_or_default().is_empty(),
        Some(text) => port["name"] == text || number(text).is_some_and(|number| port["port"] == number),
    };
    let port_name = ports.iter().find(is_meant).map(|port| port["name"].as_str().unwrap_or_default());
    let port_name = port_name.ok_or_else(none)?;
    let mut found = Vec::new();
    for slice in view.slices_of(namespace, name) {
        let slice: Value = serde_json::from_slice(&slice.bytes()).map_err(Status::internal)?;
        let named = |port: &&Value| port["name"].as_str().unwrap_or_default() == port_name;
        let port = slice["ports"].as_array().into_iter().flatten().find(named).and_then(|port| port["port"].as_u64());
        let Some(port) = port.and_then(|port| u16::try_from(port).ok()) else { continue };
        for endpoint in slice["endpoints"].as_array().into_iter().flatten() {
            let is_ready = endpoint["conditions"]["ready"].as_bool().unwrap_or(true);
            let pod = endpoint["targetRef"]["name"].as_str().filter(|_| endpoint["targetRef"]["kind"] == "Pod");
            let pod = pod.filter(|_| is_ready).and_then(|pod| view.object(&Key::new(PODS, namespace, pod)));
            if let (Some(pod), Some(ip)) = (pod, endpoint["addresses"][0].as_str()) {
                found.push((pod, format!("{ip}:{port}"), port));
            }
        }
    }
    if found.is_empty() {
        return Err(none());
    }
    let (pod, host, port) = found.swap_remove(TURN.fetch_add(1, Ordering::Relaxed) % found.len());
    let query = PortForwardQuery { port, at_address: true, ..forward_query(pod)? };
    Ok(ProxyTarget { query, host, is_https: false })
}

/// The pod to forward ports of. Clients mostly name the ports on the streams.
pub fn forward_query(pod: &Object) -> StatusResult<PortForwardQuery> {
    Ok(PortForwardQuery {
        namespace: pod.key.namespace().to_owned(),
        pod: pod.key.name().to_owned(),
        uid: pod.meta.uid.clone(),
        node: host(pod)?,
        port: 0,
        at_address: false,
        node_api: false,
    })
}

/// The pod's node.
pub fn host(pod: &Object) -> StatusResult<String> {
    let name = pod.key.name();
    let node = pod.node.as_deref().filter(|node| !node.is_empty());
    node.map(str::to_owned).ok_or_else(|| Status::bad_request(format!("pod {name} does not have a host assigned")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn names_have_up_to_three_parts() {
        let parts = |text| parse(text).map(|named| (named.name.to_owned(), named.port.map(str::to_owned)));
        assert_eq!(parts("web").unwrap(), ("web".to_owned(), None));
        assert_eq!(parts("web:80").unwrap(), ("web".to_owned(), Some("80".to_owned())));
        assert_eq!(parts("http:web:").unwrap(), ("web".to_owned(), None));
        for wrong in ["", ":80", "ftp:web:80", "a:b:c:d"] {
            assert_eq!(parts(wrong).unwrap_err().code(), 400, "{wrong}");
        }
    }

    #[test]
    fn a_pods_port_is_a_number_or_a_name_or_its_first() {
        let pod = json!({"spec": {"containers": [
            {"name": "a"},
            {"name": "b", "ports": [{"containerPort": 8080}, {"name": "admin", "containerPort": 9090}]},
        ]}});
        assert_eq!(pod_port(&pod, None).unwrap(), 8080);
        assert_eq!(pod_port(&pod, Some("admin")).unwrap(), 9090);
        assert_eq!(pod_port(&pod, Some("5000")).unwrap(), 5000);
        assert_eq!(pod_port(&json!({}), None).unwrap(), 80);
        for wrong in ["0", "70000", "other"] {
            assert_eq!(pod_port(&pod, Some(wrong)).unwrap_err().code(), 400, "{wrong}");
        }
    }
}
