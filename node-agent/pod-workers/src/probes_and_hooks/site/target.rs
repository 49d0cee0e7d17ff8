//! Finds the request that the gateway would send to a pod for its site's front page.

use std::{net::IpAddr, sync::Arc};

use copepod_api::compose::SERVICE_LABEL;
use copepod_interfaces::ClusterNetworkState;
use copepod_routes::{BackendTarget, PathMatch, PathRewrite, RouteAction, RouteEntry, RouteMatch};
use k8s_openapi::api::core::v1::Pod;

/// The label that stands for the wildcard of a host.
const ANY_LABEL: &str = "www";

pub struct SiteTarget {
    /// The Service of a Compose service has the port numbers of its containers.
    pub backend: Arc<BackendTarget>,
    /// The host that visitors ask for.
    pub host: String,
    /// The host and the path that the pod gets, after rewrites.
    pub pod_host: String,
    pub path: String,
}

impl SiteTarget {
    /// Returns `None` if no route leads to this port of the pod. Of several, it prefers a host without a wildcard, and
    /// then the shortest path.
    pub fn find(cluster: &ClusterNetworkState, pod: &Pod, port: u16) -> Option<SiteTarget> {
        let namespace = pod.metadata.namespace.as_ref()?;
        let service = pod.metadata.labels.as_ref()?.get(SERVICE_LABEL)?;
        let routes = cluster.routes.as_ref()?;

        let own_backend = |name: &str| match &**routes.get(&format!("backend {name}"))? {
            RouteEntry::Backend(it) if (&it.namespace, &it.service, it.port) == (namespace, service, port) => Some(it),
            _ => None,
        };

        let mut found = Vec::new();
        for (key, entry) in routes {
            let RouteEntry::Host(host) = &**entry else { continue };
            let pattern = key.rsplit(' ').next().unwrap_or_default();

            for matched in &host.matches {
                let Some(action) = host.actions.get(matched.action).filter(|it| reaches_pods(it)) else { continue };
                let Some(backend) = action.backends.iter().find_map(|it| own_backend(&it.backend)) else { continue };

                let is_wildcard = pattern.is_empty() || pattern.starts_with(['*', '+']);
                let rank = (is_wildcard, first_path(&matched.path).len());
                found.push((rank, SiteTarget::new(backend, pattern, matched, action)));
            }
        }
        found.into_iter().min_by_key(|(rank, _)| *rank).map(|(_, site)| site)
    }

    /// Returns the addresses of the site's pods that get requests.
    pub fn ready_addresses<'a>(&'a self, cluster: &'a ClusterNetworkState) -> impl Iterator<Item = IpAddr> + 'a {
        let BackendTarget { namespace, service, .. } = &*self.backend;
        let slices = cluster.slices.values().filter(move |it| (&it.namespace, &it.service) == (namespace, service));
        let endpoints = slices.flat_map(|slice| &slice.endpoints);
        endpoints.filter(|(_, it)| it.is_ready && !it.is_terminating).map(|(address, _)| *address)
    }

    fn new(backend: &Arc<BackendTarget>, pattern: &str, matched: &RouteMatch, action: &RouteAction) -> SiteTarget {
        let host = match pattern.strip_prefix(['*', '+']) {
            Some(domain) => format!("{ANY_LABEL}{domain}"),
            None if pattern.is_empty() => backend.service.clone(),
            None => pattern.to_owned(),
        };

        let rewrite = action.rewrite.as_ref();
        let path = match rewrite.and_then(|rewrite| rewrite.path.as_ref()) {
            Some(PathRewrite::Full(path) | PathRewrite::Prefix(path)) => path.clone(),
            // The groups are taken to be empty, as for the shortest path that matches.
            Some(PathRewrite::Pattern(template)) => template.split('$').next().unwrap_or_default().to_owned(),
            None => first_path(&matched.path),
        };

        SiteTarget {
            backend: backend.clone(),
            pod_host: rewrite.and_then(|rewrite| rewrite.host.clone()).unwrap_or_else(|| host.clone()),
            host,
            path: format!("/{}", path.trim_start_matches('/')),
        }
    }
}

fn reaches_pods(action: &RouteAction) -> bool {
    action.redirect.as_ref().is_none_or(|redirect| redirect.is_for_plain_requests)
}

/// Returns the shortest path of a match. For a pattern, that is its literal start.
fn first_path(matched: &PathMatch) -> String {
    let pattern = match matched {
        PathMatch::Exact(path) | PathMatch::Prefix(path) => return path.clone(),
        PathMatch::Pattern(pattern) => pattern.trim_start_matches("(?i)").trim_start_matches("(?:"),
    };

    let pattern = pattern.trim_start_matches('^');
    let pattern = pattern.split(".*").next().unwrap_or_default().replace("\\.", ".").replace("\\/", "/");
    pattern.chars().take_while(|letter| letter.is_ascii_alphanumeric() || "/-_.~".contains(*letter)).collect()
}

#[cfg(test)]
mod tests {
    use copepod_routes::{Redirect, Rewrite, VirtualHost, WeightedBackend};
    use serde_json::json;

    use super::*;

    /// A host, a path, a Service of the namespace `shop`, and what else the route does.
    type Route = (&'static str, PathMatch, &'static str, RouteAction);

    /// Returns the host and the path that a pod of `web` is asked for.
    fn request(routes: Vec<Route>) -> Option<String> {
        let mut entries = Vec::new();
        for (host, path, service, action) in routes {
            let target =
                BackendTarget { namespace: "shop".into(), service: service.into(), port: 80, ..Default::default() };
            entries.push((format!("backend shop/{service}:80"), RouteEntry::Backend(target.into())));

            let backends = vec![WeightedBackend { backend: format!("shop/{service}:80"), ..Default::default() }];
            let matches = vec![RouteMatch { path, ..Default::default() }];
            let routes =
                VirtualHost { matches, actions: vec![RouteAction { backends, ..action }], ..Default::default() };
            entries.push((format!("host ingress {host}"), RouteEntry::Host(routes.into())));
        }

        let cluster = ClusterNetworkState { routes: Some(entries.into_iter().collect()), ..Default::default() };
        let pod = json!({"metadata": {"namespace": "shop", "labels": {SERVICE_LABEL: "web"}}});
        SiteTarget::find(&cluster, &serde_json::from_value(pod).unwrap(), 80).map(|it| it.pod_host + &it.path)
    }

    fn plain(host: &'static str, path: &str, service: &'static str) -> Route {
        (host, PathMatch::Prefix(path.into()), service, RouteAction::default())
    }

    #[test]
    fn the_request_has_a_host_and_a_path_that_lead_to_the_pod() {
        let redirected = RouteAction { redirect: Some(Redirect::default()), ..Default::default() };
        for (routes, expected) in [
            (vec![plain("a.test", "", "other")], None),
            (vec![plain("a.test", "", "other"), plain("b.test", "/api", "web")], Some("b.test/api")),
            (vec![plain("a.test", "/admin", "web"), plain("b.test", "", "web")], Some("b.test/")),
            (vec![plain("+.a.test", "", "web")], Some("www.a.test/")),
            (vec![plain("+.a.test", "", "web"), plain("b.test", "/api", "web")], Some("b.test/api")),
            (vec![("a.test", PathMatch::default(), "web", redirected), plain("b.test", "", "web")], Some("b.test/")),
        ] {
            assert_eq!(request(routes).as_deref(), expected);
        }
    }

    #[test]
    fn patterns_and_rewrites_give_the_path_that_the_pod_would_get() {
        for (pattern, path, host, expected) in [
            ("(?i)/v1\\.0/api.*", None, None, "a.test/v1.0/api"),
            ("(?i)/api(/|$)(.*).*", Some(PathRewrite::Pattern("/$2".into())), None, "a.test/"),
            ("(?i)/api.*", Some(PathRewrite::Full("/v2".into())), Some("inner"), "inner/v2"),
        ] {
            let rewrite = Some(Rewrite { host: host.map(str::to_owned), path, target: None });
            let route =
                ("a.test", PathMatch::Pattern(pattern.into()), "web", RouteAction { rewrite, ..Default::default() });
            assert_eq!(request(vec![route]).as_deref(), Some(expected));
        }
    }
}
