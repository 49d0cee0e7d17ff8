//! Canaries as ingress-nginx has them: a second Ingress for a host and path, whose service gets some of the first one's requests.

use copepod_routes::TextMatch;

use crate::ingress_annotations::IngressAnnotations;

const WEIGHT_TOTAL: u32 = 100;

/// Which requests a canary gets.
#[derive(Clone, Debug, PartialEq)]
pub struct Canary {
    /// Headers by which clients choose, and whether that is for the canary. The first that a request has decides.
    pub choices: Vec<(String, TextMatch, bool)>,
    /// Its share of all other requests.
    pub(crate) weight: u32,
    pub(crate) total: u32,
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
