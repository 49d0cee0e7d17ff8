//! Canaries as ingress-nginx has them: a second Ingress for a host and path, whose service gets some of the first one's requests.

use std::collections::BTreeMap;

use copepod_routes::{PathMatch, RouteAction, RouteMatch, TextMatch, VirtualHost, WeightedBackend};

use crate::{ingress_annotations::IngressAnnotations, parts::HostPart};

const WEIGHT_TOTAL: u32 = 100;

/// Which requests a canary gets.
#[derive(Clone, Debug, PartialEq)]
pub struct Canary {
    /// Headers by which clients choose, and whether that is for the canary. The first that a request has decides.
    pub choices: Vec<(String, TextMatch, bool)>,
    /// Its share of all other requests.
    weight: u32,
    total: u32,
}

impl Canary {
    pub fn of(annotations: IngressAnnotations<'_>) -> Option<Canary> {
        const WORDS: [(&str, bool); 2] = [("always", true), ("never", false)];
        if !annotations.is_true("canary") {
            return None;
        }
        let mut choices = Vec::new();
        if let Some(header) = annotations.get("canary-by-header").map(str::to_ascii_lowercase) {
            match (annotations.get("canary-by-header-value"), annotations.get("canary-by-header-pattern")) {
                (Some(value), _) => choices.push((header, TextMatch::Exact(value.to_owned()), true)),
                (None, Some(pattern)) => choices.push((header, TextMatch::Pattern(format!(".*(?:{pattern}).*")), true)),
                (None, None) => {
                    choices.extend(
                        WORDS.map(|(word, is_for)| (header.clone(), TextMatch::Exact(word.to_owned()), is_for)),
                    );
                }
            }
        }
        if let Some(cookie) = annotations.get("canary-by-cookie").map(regex::escape) {
            let says = |word| TextMatch::Pattern(format!("(?:.*; *)?{cookie}={word}(?:;.*)?"));
            choices.extend(WORDS.map(|(word, is_for)| ("cookie".to_owned(), says(word), is_for)));
        }
        let number = |name| annotations.get(name).and_then(|number| number.parse::<u32>().ok());
        let total = number("canary-weight-total").filter(|total| *total > 0).unwrap_or(WEIGHT_TOTAL);
        Some(Canary { choices, weight: number("canary-weight").unwrap_or(0).min(total), total })
    }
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
