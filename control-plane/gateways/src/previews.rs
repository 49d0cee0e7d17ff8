//! The routes of previews: which ones are admitted, and the password that all of them demand.
//!
//! Admission tells the author what is wrong. The route table does not rely on it, because other objects decide what a
//! stored route means: [`confine`] works on the compiled route, whatever its kind.

use std::sync::Arc;

use copepod_api::{
    Key, Object, Resource, hex,
    k8s_openapi::api::core::v1::Secret,
    previews::{HOST_VARIABLE, PASSWORD_KEY, PreviewMark, SETTINGS_NAME, VISITOR},
    resource::{INGRESSES, NAMESPACES, SECRETS},
};
use copepod_routes::{AuthFile, BasicAuth, ListenerProtocol, RouteAction};
use copepod_store::View;
use sha2::{Digest, Sha256};

use crate::{
    attachments::{attachments_of, parent_key},
    index,
    ingress_annotations::IngressOptions,
    ingress_outline::IngressOutline,
    listeners::KnownListeners,
    objects::{self, ROUTES, Route},
    parts::{HostContent, HostPart, RouteParts, host_name},
};

const NO_FORWARD_AUTH: &str =
    "a preview cannot have another server check its requests; remove auth-url or ExternalAuth";
const OWN_GATEWAY: &str = "only Copepod's gateway can demand the password of a preview";

/// A route could find out the password by matching on this header.
const PASSWORD_HEADER: &str = "authorization";

/// Checks an Ingress, an HTTPRoute or a GRPCRoute of a preview. The error says what to change.
pub fn admit_route(view: &View, mark: PreviewMark<'_>, object: &Object) -> Result<(), String> {
    let hosts = if object.key.resource == INGRESSES { ingress_hosts(view, object) } else { route_hosts(view, object) };
    let namespace = object.key.namespace();

    for host in hosts? {
        if !mark.has_host(&host) {
            let (own, host) = (mark.host, host.replace('+', "*"));
            let example = if host.is_empty() { "HOST" } else { &host };
            let found = if host.is_empty() { "every host" } else { &host };
            return Err(format!(
                "a preview serves only {own} and NAME-{own}, not {found}; write the host as \
                 ${{{HOST_VARIABLE}:-{example}}}"
            ));
        }
        if let Some(other) = closer_preview(view, mark, &host).or_else(|| other_user(view, namespace, &host)) {
            return Err(format!(
                "the host {host} belongs to the namespace {other}; choose another NAME for NAME-{}",
                mark.host
            ));
        }
    }
    Ok(())
}

/// Checks that no other namespace has a host that a new preview would get.
pub fn admit_hosts(view: &View, namespace: &str, mark: PreviewMark<'_>) -> Result<(), String> {
    let twin = previews(view).find(|(name, other)| *name != namespace && other.host == mark.host);
    let twin = twin.map(|(name, _)| (mark.host.to_owned(), name));

    let named = route_resources().flat_map(|resource| index::hosts_from(view, &resource, ""));
    let mut own = named.filter(|host| mark.has_host(host) && closer_preview(view, mark, host).is_none());
    let used = || own.find_map(|host| other_user(view, namespace, &host).map(|other| (host, other)));

    match twin.or_else(used) {
        Some((host, other)) => {
            Err(format!("the host {host} belongs to the namespace {other}; choose another name for the preview"))
        }
        None => Ok(()),
    }
}

/// Cuts a compiled route of a preview down to the preview's hosts, and makes every action demand the password.
pub(crate) fn confine(view: &View, mark: PreviewMark<'_>, parts: &mut RouteParts) {
    parts.reads.insert(Key::new(SECRETS, mark.parent, SETTINGS_NAME));

    // No Secret can have this name, so it is not that of an Ingress's file.
    let file = format!("{}/{SETTINGS_NAME}+{VISITOR}", mark.parent);
    let login = match visitors(view, mark.parent) {
        Some(users) => {
            parts.auth_files.insert(file.clone(), Arc::new(users));
            Ok(BasicAuth { file, realm: VISITOR.to_owned() })
        }
        None => Err(format!("the Secret {SETTINGS_NAME} of the preview's parent has no key {PASSWORD_KEY}")),
    };

    parts.hosts.retain(|key, share| match &mut share.content {
        HostContent::Requests(part) if mark.has_host(host_name(key)) => {
            guard_part(Arc::make_mut(part), &login);
            true
        }
        HostContent::Requests(_) | HostContent::Connections(_) => false,
    });
}

fn visitors(view: &View, parent: &str) -> Option<AuthFile> {
    let secret = view.get::<Secret>(parent, SETTINGS_NAME)?;
    let password = secret.data.as_ref()?.get(PASSWORD_KEY)?.0.trim_ascii();
    let hash = format!("{}{}", AuthFile::SHA256_PREFIX, hex(&Sha256::digest(password)));
    (!password.is_empty()).then(|| AuthFile::Users([(VISITOR.to_owned(), hash)].into()))
}

fn guard_part(part: &mut HostPart, login: &Result<BasicAuth, String>) {
    part.passthrough = None;
    part.matches.retain(|ranked| !ranked.matches.headers.contains_key(PASSWORD_HEADER));
    if let Some(canary) = &mut part.canary {
        Arc::make_mut(canary).choices.retain(|(header, ..)| !header.eq_ignore_ascii_case(PASSWORD_HEADER));
    }
    // This redirect would come before the login.
    if let Some(rule) = &mut part.client_certificate {
        rule.error_page = None;
    }

    for action in part.actions.iter_mut().filter(|action| action.closed.is_none()) {
        guard_action(action, login);
    }
    if let Some(other) = &mut part.beside_regex {
        guard_part(other, login);
    }
}

/// A request has only one `Authorization` header, so the preview's login replaces the route's own.
fn guard_action(action: &mut RouteAction, login: &Result<BasicAuth, String>) {
    let access = action.access.get_or_insert_default();
    match login {
        Err(reason) => *action = RouteAction::closed(&action.route, reason),
        Ok(_) if access.forward_auth.is_some() => *action = RouteAction::closed(&action.route, NO_FORWARD_AUTH),
        Ok(login) => {
            // The allow list was an alternative to a password.
            if std::mem::take(&mut access.satisfies_any) {
                action.allowed_clients.clear();
            }
            access.basic_auth = Some(login.clone());
            access.is_imposed = true;
        }
    }
}

fn ingress_hosts(view: &View, object: &Object) -> Result<Vec<String>, String> {
    let options = IngressOptions::of(object);
    if options.action.access.as_ref().is_some_and(|access| access.forward_auth.is_some()) {
        return Err(NO_FORWARD_AUTH.to_owned());
    }
    if options.passes_tls {
        return Err("the gateway cannot demand the password of a preview with ssl-passthrough; remove it".to_owned());
    }

    let outline = IngressOutline::served(view, object);
    let outline = outline.ok_or_else(|| format!("{OWN_GATEWAY}; set ingressClassName to copepod"))?;
    Ok(outline.hosts.keys().cloned().collect())
}

fn route_hosts(view: &View, object: &Object) -> Result<Vec<String>, String> {
    let (route, namespace) = (objects::read::<Route>(object), object.key.namespace());

    let mut known = KnownListeners::new(view);
    for parent in &route.spec.parent_refs {
        if parent_key(parent, namespace).and_then(|key| known.of(&key)).is_none() {
            return Err(format!("{OWN_GATEWAY}, and it does not serve the parent {}", parent.name));
        }
    }

    // The gateway redirects plain requests, so they would never reach the backends.
    let mut protocols = Vec::new();
    attachments_of(&mut known, object, |_, attachment| protocols.extend(attachment.listener.protocol()));
    if route.services().next().is_some() && !protocols.is_empty() && !protocols.contains(&ListenerProtocol::Https) {
        return Err("a preview is served only over HTTPS; attach the route to an HTTPS listener".to_owned());
    }

    let mut namespaces = route.services().filter_map(|service| service.namespace.as_deref());
    if let Some(other) = namespaces.find(|other| *other != namespace) {
        return Err(format!("a preview cannot send requests to the namespace {other}; use a Service of its own"));
    }

    let of_backends = route.spec.rules.iter().flat_map(|rule| &rule.backend_refs).flat_map(|it| &it.filters);
    let mut filters = route.spec.rules.iter().flat_map(|rule| &rule.filters).chain(of_backends);
    if filters.any(|filter| filter.external_auth.is_some()) {
        return Err(NO_FORWARD_AUTH.to_owned());
    }

    if route.spec.hostnames.is_empty() {
        return Ok(vec![String::new()]);
    }
    Ok(route.spec.hostnames.clone())
}

fn previews(view: &View) -> impl Iterator<Item = (&str, PreviewMark<'_>)> {
    view.objects(&NAMESPACES, None).filter_map(|it| Some((it.key.name(), PreviewMark::of(&it.meta)?)))
}

/// Finds a preview that a host fits better: `a-pr-1.test` belongs to the preview `a-pr-1` rather than to `pr-1`.
fn closer_preview<'a>(view: &'a View, mark: PreviewMark<'_>, host: &str) -> Option<&'a str> {
    let closer = previews(view).find(|(_, other)| other.host.len() > mark.host.len() && other.has_host(host));
    closer.map(|(name, _)| name)
}

/// Finds another namespace with a route for exactly this host.
fn other_user<'a>(view: &'a View, namespace: &str, host: &str) -> Option<&'a str> {
    let users = route_resources().flat_map(|resource| index::with_hosts(view, &resource, [host]));
    users.map(|user| user.key.namespace()).find(|other| *other != namespace)
}

fn route_resources() -> impl Iterator<Item = Resource> {
    ROUTES.iter().map(|(resource, _)| resource.clone()).chain([INGRESSES])
}
