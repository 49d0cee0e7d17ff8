//! Chooses the route of a path that backends read in different ways.
//!
//! Some merge slashes, decode `%2F`, drop `;parameters`, take `\` for `/` or ignore case. The gateway does not know which kind a pod
//! is, so a request has to pass the access rules of every reading, and no reading may hide a more specific route from it.

use std::{net::IpAddr, sync::Arc};

use http::StatusCode;

use super::path::without_dots;
use crate::{
    escapes::{decoded, encoded},
    refusal::{Refusal, refuse},
    table::{CompiledAction, CompiledPath, HostRoutes, RequestLook},
};

/// The ways to read a path, as bits. Nginx does the first two.
const MERGES_SLASHES: u8 = 1;
const DECODES: u8 = 2;
const DROPS_PARAMETERS: u8 = 4;
const TURNS_BACKSLASHES: u8 = 8;

#[derive(Debug, PartialEq, Eq)]
pub enum PathChoice {
    /// The place of the match. The pod gets the path as it came.
    Match(Option<usize>),
    /// This spelling decides, and the pod gets it, so that it reads what was matched.
    Respelled(String),
}

pub fn choose(routes: &HostRoutes, request: RequestLook<'_>, client: IpAddr) -> Result<PathChoice, Refusal> {
    let mut others = Vec::new();
    let choice = choose_among_readings(routes, request, &mut others, client)?;
    let PathChoice::Match(Some(place)) = choice else { return Ok(choice) };
    // A login is asked for by the route that serves the request, so it has to be the same one.
    let is_asked_for = |other: &&CompiledAction| {
        routes.at(place).is_some_and(|(_, own)| own.source.access == other.source.access && own.needs_login(client))
    };
    match others.iter().all(is_asked_for) {
        true => Ok(choice),
        false => Err(refuse(StatusCode::FORBIDDEN, "another spelling of this path needs a login")),
    }
}

/// `logins` gets the actions of other readings that need a login.
fn choose_among_readings<'a>(
    routes: &'a HostRoutes,
    request: RequestLook<'_>,
    logins: &mut Vec<&'a CompiledAction>,
    client: IpAddr,
) -> Result<PathChoice, Refusal> {
    let mut admit = |action: Option<&'a Arc<CompiledAction>>| {
        let Some(action) = action else { return Ok(()) };
        logins.extend(action.needs_login(client).then_some(&**action));
        action.admit(client)
    };
    let mut written = routes.position(request);
    let ways = ways_that_differ(request.path);
    if ways == 0 {
        admit(routes.guard_in_other_case(request, written))?;
        return Ok(PathChoice::Match(written));
    }
    let action = |place: Option<usize>| place.and_then(|place| routes.at(place)).map(|(_, action)| action);
    let mut is_ambiguous = false;
    for way in (0..=ways).filter(|way| way & !ways == 0) {
        let (path, climbs) = read(request.path, way);
        let reading = RequestLook { path: &path, ..request };
        let meant = routes.position(reading);
        admit(action(meant))?;
        admit(routes.guard_in_other_case(reading, meant))?;
        let is_rewritten = action(written).and_then(|action| action.source.rewrite.as_ref()?.path.as_ref()).is_some();
        let is_other = action(meant).map(Arc::as_ptr) != action(written).map(Arc::as_ptr);
        let is_more_specific = meant.is_some_and(|meant| written.is_none_or(|written| meant < written));
        // The patterns of Ingresses are written for the path as nginx reads it.
        let is_of_nginx = way & MERGES_SLASHES != 0
            && way == ways & (MERGES_SLASHES | DECODES)
            && written.and_then(|place| routes.at(place)).is_some_and(|(matched, action)| {
                matches!(matched.path, CompiledPath::Pattern(_)) && action.source.route.starts_with("ingress/")
            });
        if is_other && (is_more_specific || is_of_nginx) || climbs && (is_other || is_rewritten) {
            let respelled = if way & DECODES == 0 { path } else { encoded(&path) };
            match way {
                ..DROPS_PARAMETERS if respelled != request.path => return Ok(PathChoice::Respelled(respelled)),
                // Only its decoded form can be written in a route.
                ..DROPS_PARAMETERS => written = meant,
                _ => is_ambiguous = written.is_some(),
            }
        }
    }
    match is_ambiguous {
        true => Err(refuse(StatusCode::BAD_REQUEST, "the path is ambiguous: ';' or '\\' in it hides another route")),
        false => Ok(PathChoice::Match(written)),
    }
}

/// Whether a pod may get a path with the dot segments and needless escapes that it came with, as a signature may cover them.
/// `action` is that of the path without them. Some pods read both literally, and an auth service sees neither.
pub fn may_stay(
    routes: &HostRoutes,
    written: RequestLook<'_>,
    matched: &CompiledPath,
    action: &CompiledAction,
) -> bool {
    let literal = routes.position(written).and_then(|place| routes.at(place));
    if action.source.access.is_some() || !literal.is_some_and(|(_, own)| std::ptr::eq(&**own, action)) {
        return false;
    }
    if !decoded(written.path).split('/').any(|element| element == "." || element == "..") {
        return true;
    }
    // Dot segments can be resolved in part, so no outcome may lead anywhere that this request is not let in.
    let is_whole_host = matches!(matched, CompiledPath::Prefix(prefix) if prefix.is_empty());
    (is_whole_host || ways_that_differ(written.path) == 0)
        && routes.actions.iter().all(|other| other.source.is_covered_by(&action.source))
}

/// The ways that may change this path; none for an ordinary one.
fn ways_that_differ(path: &str) -> u8 {
    let (mut ways, mut last) = (0, 0);
    for byte in path.bytes() {
        ways |= match byte {
            b'/' if last == b'/' => MERGES_SLASHES,
            b'%' => DECODES,
            b';' => DROPS_PARAMETERS,
            b'\\' => TURNS_BACKSLASHES,
            _ => 0,
        };
        last = byte;
    }
    if ways & DECODES != 0 {
        for escape in path.split('%').skip(1).filter_map(|rest| rest.get(..2)) {
            ways |= match escape {
                "2f" | "2F" => MERGES_SLASHES,
                "3b" | "3B" => DROPS_PARAMETERS,
                "5c" | "5C" => TURNS_BACKSLASHES,
                _ => 0,
            };
        }
    }
    if ways >= DROPS_PARAMETERS { ways | MERGES_SLASHES } else { ways }
}

/// The path as such a backend reads it, and whether `..` has come to light in it.
fn read(path: &str, way: u8) -> (String, bool) {
    let plain = |path: &str| {
        let path = if way & TURNS_BACKSLASHES == 0 { path.to_owned() } else { path.replace('\\', "/") };
        if way & DROPS_PARAMETERS == 0 {
            return path;
        }
        path.split('/').map(|element| element.split(';').next().unwrap_or_default()).collect::<Vec<_>>().join("/")
    };
    let path = if way & DECODES == 0 { plain(path) } else { plain(&decoded(&plain(path))) };
    (without_dots(&path, way & MERGES_SLASHES != 0), path.split('/').any(|element| element == ".."))
}

#[cfg(test)]
mod tests {
    use copepod_routes::{PathMatch, RouteAction, RouteMatch, VirtualHost};
    use http::{HeaderMap, Method};

    use super::*;

    /// Paths begin with `=` if they are exact and with `~` if they are patterns, and end with `!` if they have an allow list.
    fn host(paths: &[&str]) -> HostRoutes {
        let mut host = VirtualHost::default();
        for (action, line) in paths.iter().enumerate() {
            let text = line.trim_end_matches('!');
            let path = match text.split_at(1) {
                ("=", path) => PathMatch::Exact(path.to_owned()),
                ("~", path) => PathMatch::Pattern(path.to_owned()),
                _ => PathMatch::Prefix(text.to_owned()),
            };
            let allowed_clients = line.ends_with('!').then(|| "192.0.2.0/24".to_owned()).into_iter().collect();
            host.matches.push(RouteMatch { path, action, ..RouteMatch::default() });
            host.actions.push(RouteAction { route: text.to_owned(), allowed_clients, ..RouteAction::default() });
        }
        HostRoutes::compile("test", host, &Default::default(), &Default::default())
    }

    /// The status, or the route and the path that its pod gets.
    fn answer(routes: &HostRoutes, path: &str, client: [u8; 4]) -> String {
        let request = RequestLook { method: &Method::GET, path, query: "", headers: &HeaderMap::new() };
        match choose(routes, request, client.into()) {
            Err(refusal) => refusal.status.as_str().to_owned(),
            Ok(PathChoice::Respelled(path)) => answer(routes, &path, client),
            Ok(PathChoice::Match(place)) => match place.and_then(|place| routes.at(place)) {
                None => "404".to_owned(),
                Some((_, action)) if action.admit(client.into()).is_err() => "403".to_owned(),
                Some((_, action)) => format!("{} {path}", action.source.route),
            },
        }
    }

    const STRANGER: [u8; 4] = [198, 51, 100, 1];

    #[test]
    fn no_spelling_passes_an_allow_list() {
        for guarded in ["/admin/users!", "=/admin/users!", "~/admin/u.*!", "/%61dmin/users!"] {
            let routes = host(&[guarded, "/"]);
            for path in [
                "//admin/users",
                "/admin//users",
                "/admin%2Fusers",
                "/%2fadmin/users",
                "/x/..%2Fadmin/users",
                "/admin/%2F..%2Fusers",
                "/admin;a=b/users",
                "/x/..;/admin/users",
                "/;/admin/users",
                "/admin\\users",
                "/admin%5Cusers",
                "/Admin/USERS",
                "//ADMIN%2Fusers;x",
            ] {
                assert_eq!(answer(&routes, path, STRANGER), "403", "{path} beside {guarded}");
            }
        }
        let routes = host(&["/ü/admin!", "/ü", "/café!", "/a:b!", "/Panel!", "/"]);
        for path in ["/%C3%BC//admin", "/caf%C3%A9/x", "/caf%c3%a9", "/a%3Ab", "/panel", "/a:b/..%2Fopen"] {
            assert_eq!(answer(&routes, path, STRANGER), "403", "{path}");
        }
        assert_eq!(answer(&routes, "/caf%C3%A9/x", [192, 0, 2, 1]), "/café /caf%C3%A9/x");
    }

    #[test]
    fn a_path_is_respelled_only_if_that_changes_its_route() {
        let routes = host(&["/admin/public", "/Admin", "/admin!", "/login", "/"]);
        for (path, expected) in [
            ("/projects/a%2Fb", "/ /projects/a%2Fb"),
            ("/fetch/https://a.test/", "/ /fetch/https://a.test/"),
            ("/login/a;session=1", "/login /login/a;session=1"),
            ("/admin/public/Logo%20A.png", "/admin/public /admin/public/Logo%20A.png"),
            ("/Admin/x", "/Admin /Admin/x"),
            ("//login/a%2Fb", "/login /login/a%2Fb"),
            ("/login%2Fa%20b", "/login /login/a%20b"),
            ("/login;x/a", "400"),
        ] {
            assert_eq!(answer(&routes, path, STRANGER), expected, "{path}");
        }
        let only_public = host(&["/public"]);
        let found = ["/public/..%2Fprivate", "/public/..;/private"].map(|path| answer(&only_public, path, STRANGER));
        assert_eq!(found, ["404", "400"]);
    }
}
