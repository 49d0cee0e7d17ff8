//! Makes one host of the parts that its routes have in it.

use std::{cmp::Reverse, collections::BTreeMap};

use copepod_routes::{PathMatch, VirtualHost};

use crate::{
    canaries,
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
    canaries::share(&mut host, parts);
    host
}
