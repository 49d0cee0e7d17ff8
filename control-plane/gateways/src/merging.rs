//! Makes one host of the parts that its routes have in it.

use std::{cmp::Reverse, collections::BTreeMap};

use copepod_routes::{ClientCertificateRule, PathMatch, RouteAction, RouteMatch, VirtualHost, WeightedBackend};

use crate::{
    ingress_annotations::Canary,
    parts::{HostPart, MatchRank, RankedMatch},
    patterns::literal_start,
};

/// The most specific match first; of equal ones that of the first part.
pub fn merged(parts: &[&HostPart]) -> VirtualHost {
    let (mut host, mut ranked) = (VirtualHost::default(), Vec::<RankedMatch>::new());
    let (fallbacks, own): (Vec<&HostPart>, _) =
        parts.iter().copied().filter(|part| part.canary.is_none()).partition(|part| part.is_fallback);
    for part in own.into_iter().chain(fallbacks) {
        host.certificate = host.certificate.take().or_else(|| part.certificate.clone());
        if part.is_fallback && (!ranked.is_empty() || host.alias.is_some()) {
            continue;
        }
        host.alias.clone_from(&part.alias);
        let before = host.actions.len();
        host.actions.extend(part.actions.iter().cloned());
        ranked.extend(part.matches.iter().cloned().map(|mut ranked| {
            ranked.matches.action += before;
            ranked
        }));
    }
    let is_guarded = |ranked: &RankedMatch| host.actions[ranked.matches.action].is_guarded();
    let mut guards: BTreeMap<String, MatchRank> = BTreeMap::new();
    for guard in ranked.iter().filter(|ranked| is_guarded(ranked)) {
        let rank = guards.entry(literal_start(&guard.matches.path).to_ascii_lowercase()).or_insert(guard.rank);
        *rank = guard.rank.min(*rank);
    }
    // A pattern such as `/(.*)` is longer than `/api`, but the author of a guard on `/api` does not mean it to be passed.
    let place = |ranked: &RankedMatch| {
        let is_open_pattern = matches!(ranked.matches.path, PathMatch::Pattern(_)) && !is_guarded(ranked);
        let start = is_open_pattern.then(|| literal_start(&ranked.matches.path).to_ascii_lowercase());
        let guard = start.and_then(|start| {
            let narrower = guards.range(start.clone()..).take_while(|(path, _)| path.starts_with(&start));
            narrower.filter(|(path, _)| path.len() > start.len()).map(|(_, rank)| *rank).min()
        });
        // Of two Ingresses with the same path, an older open one must not hide a guarded one.
        let is_guarded_ingress =
            is_guarded(ranked) && host.actions[ranked.matches.action].route.starts_with("ingress/");
        match guard.filter(|guard| *guard <= ranked.rank) {
            Some(guard) => Reverse((guard, false, false, ranked.rank)),
            None => Reverse((ranked.rank, true, is_guarded_ingress, ranked.rank)),
        }
    };
    // A stable sort: what was first stays first.
    ranked.sort_by_cached_key(place);
    host.matches = ranked.into_iter().map(|ranked| ranked.matches).collect();
    share(&mut host, parts);
    ask_for_certificates(&mut host, parts);
    // The gateway can enforce nothing in a connection that it does not read.
    host.passes_tls =
        parts.iter().any(|part| part.passthrough.is_some()) && !host.actions.iter().any(RouteAction::is_guarded);
    host
}

fn certificate_rules<'a>(parts: &[&'a HostPart]) -> impl Iterator<Item = &'a ClientCertificateRule> {
    parts.iter().filter(|part| part.canary.is_none()).filter_map(|part| part.client_certificate.as_ref())
}

/// A rule for client certificates holds for all routes of the host.
fn ask_for_certificates(host: &mut VirtualHost, parts: &[&HostPart]) {
    let mut rules = certificate_rules(parts);
    let Some(rule) = rules.next() else { return };
    let is_agreed = rules.all(|other| other == rule);
    for action in &mut host.actions {
        match is_agreed {
            true => action.access = Some(action.access.take().unwrap_or_default()),
            false => {
                *action =
                    RouteAction::closed(&action.route, "the Ingresses of the host have different auth-tls annotations")
            }
        }
    }
    host.client_certificate = is_agreed.then(|| rule.clone());
}

/// A path as its Ingress has it. A canary takes `use-regex` and `rewrite-target` from the main Ingress, and need not repeat them.
fn as_written(path: &PathMatch) -> (bool, String) {
    let text = match path {
        PathMatch::Exact(text) => return (true, text.clone()),
        PathMatch::Prefix(text) => text,
        PathMatch::Pattern(text) => text.trim_start_matches("(?i)"),
    };
    (false, text.replace('\\', "").trim_end_matches(".*").trim_end_matches(['$', '/']).to_owned())
}

/// Gives each path's oldest canary its share. All but the service is as the main Ingress says, so its guards hold for both; a canary
/// with other access rules gets no requests.
fn share(host: &mut VirtualHost, parts: &[&HostPart]) {
    let mut canaries: BTreeMap<(bool, String), (usize, &RouteAction, &Canary)> = BTreeMap::new();
    for (number, part) in parts.iter().enumerate() {
        let Some(canary) = &part.canary else { continue };
        if part.client_certificate.as_ref().is_some_and(|own| certificate_rules(parts).next() != Some(own)) {
            continue;
        }
        for own in &part.matches {
            canaries.entry(as_written(&own.matches.path)).or_insert((
                number,
                &part.actions[own.matches.action],
                canary,
            ));
        }
    }
    if canaries.is_empty() {
        return;
    }
    let mut copies: BTreeMap<(usize, usize, &str, u32), usize> = BTreeMap::new();
    for mut main in std::mem::take(&mut host.matches) {
        // A later match with the same path gets no requests, so it needs no canary.
        if let Some((number, own, canary)) = canaries.remove(&as_written(&main.path))
            && let Some(backend) = own.backends.first()
            && let [stable] = &host.actions[main.action].backends.clone()[..]
            && own.is_covered_by(&host.actions[main.action])
        {
            let original = main.action;
            let mut with_weight = |weight: u32| {
                *copies.entry((original, number, &backend.backend, weight)).or_insert_with(|| {
                    let shares = [(stable, canary.total - weight), (backend, weight)]
                        .into_iter()
                        .filter(|(_, weight)| *weight > 0);
                    let backends =
                        shares.map(|(backend, weight)| WeightedBackend { weight, ..backend.clone() }).collect();
                    host.actions.push(RouteAction { backends, ..host.actions[original].clone() });
                    host.actions.len() - 1
                })
            };
            for (header, value, is_for) in canary.choices.iter().cloned() {
                let action = if is_for { with_weight(canary.total) } else { original };
                host.matches.push(RouteMatch { headers: [(header, value)].into(), action, ..main.clone() });
            }
            main.action = with_weight(canary.weight);
        }
        host.matches.push(main);
    }
}
