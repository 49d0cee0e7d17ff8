//! Canaries as ingress-nginx has them: a second Ingress for a host and path, whose service gets some of the first one's requests.

use copepod_routes::{RouteAction, RouteMatch, TextMatch, VirtualHost, WeightedBackend};

use crate::{ingress_annotations::IngressAnnotations, parts::HostPart};

const WEIGHT_TOTAL: u32 = 100;

/// Which requests a canary gets.
#[derive(Clone, Debug, PartialEq)]
pub struct Canary {
    /// Headers by which clients choose, and whether that is for the canary. The first that a request has decides.
    choices: Vec<(String, TextMatch, bool)>,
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

/// Gives each path's oldest canary its share. All but the service is as the main Ingress says, so its guards hold for both.
pub fn share<'a>(host: &mut VirtualHost, parts: impl Iterator<Item = &'a HostPart>) {
    let canaries: Vec<(&HostPart, &Canary)> = parts.filter_map(|part| Some((part, part.canary.as_ref()?))).collect();
    for mut main in std::mem::take(&mut host.matches) {
        let found = canaries.iter().find_map(|(part, canary)| {
            let own = part.matches.iter().find(|own| own.matches.path == main.path)?;
            Some((part.actions[own.matches.action].backends.first()?, *canary))
        });
        if let Some((backend, canary)) = found
            && let [stable] = &host.actions[main.action].backends.clone()[..]
        {
            let action = host.actions[main.action].clone();
            let mut with_weight = |weight: u32| {
                let shares =
                    [(stable, canary.total - weight), (backend, weight)].into_iter().filter(|(_, weight)| *weight > 0);
                let backends = shares.map(|(backend, weight)| WeightedBackend { weight, ..backend.clone() }).collect();
                host.actions.push(RouteAction { backends, ..action.clone() });
                host.actions.len() - 1
            };
            for (header, value, is_for) in canary.choices.iter().cloned() {
                let action = if is_for { with_weight(canary.total) } else { main.action };
                host.matches.push(RouteMatch { headers: [(header, value)].into(), action, ..main.clone() });
            }
            main.action = with_weight(canary.weight);
        }
        host.matches.push(main);
    }
}
