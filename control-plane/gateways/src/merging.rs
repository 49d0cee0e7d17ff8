//! Makes one host of the parts that its routes have in it.

use std::{cmp::Reverse, collections::BTreeMap};

use copepod_routes::{PathMatch, RouteAction, RouteMatch, VirtualHost, WeightedBackend};

use crate::{
    canaries::Canary,
    parts::{HostPart, MatchRank, RankedMatch},
    patterns::literal_start,
};

/// The most specific match first; of equal ones that of the first part.
pub fn merged(parts: &[&HostPart]) -> VirtualHost {
    let (mut host, mut ranked) = (VirtualHost::default(), Vec::<RankedMatch>::new());
    for part in parts.iter().filter(|part| part.canary.is_none()) {
        let before = host.actions.len();
        host.actions.extend(part.actions.iter().cloned());
        host.certificate = host.certificate.take().or_else(|| part.certificate.clone());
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
        match guard.filter(|guard| *guard <= ranked.rank) {
            Some(guard) => Reverse((guard, false, ranked.rank)),
            None => Reverse((ranked.rank, true, ranked.rank)),
        }
    };
    // A stable sort: what was first stays first.
    ranked.sort_by_cached_key(place);
    host.matches = ranked.into_iter().map(|ranked| ranked.matches).collect();
    share(&mut host, parts);
    host
}

/// Gives each path's oldest canary its share. All but the service is as the main Ingress says, so its guards hold for both; a canary
/// with another allow list gets no requests.
pub fn share(host: &mut VirtualHost, parts: &[&HostPart]) {
    let mut canaries: BTreeMap<&PathMatch, (usize, &RouteAction, &Canary)> = BTreeMap::new();
    for (number, part) in parts.iter().enumerate() {
        let Some(canary) = &part.canary else { continue };
        for own in &part.matches {
            canaries.entry(&own.matches.path).or_insert((number, &part.actions[own.matches.action], canary));
        }
    }
    let mut copies: BTreeMap<(usize, usize, &str, u32), usize> = BTreeMap::new();
    for mut main in std::mem::take(&mut host.matches) {
        // A later match with the same path gets no requests, so it needs no canary.
        if let Some((number, own, canary)) = canaries.remove(&main.path)
            && let Some(backend) = own.backends.first()
            && let [stable] = &host.actions[main.action].backends.clone()[..]
            && (!own.is_guarded() || own.allowed_clients == host.actions[main.action].allowed_clients)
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
