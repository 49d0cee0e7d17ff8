//! What visitors see: hosts that nobody serves or that have no ready pod, and requests that fail.
//!
//! A single gap without a ready pod, as in a release that stops the old pod first, is judged by its length alone. The
//! requests that failed in it are no second alert, neither during the gap nor afterwards.

mod backends;
mod requests;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use copepod_api::{Key, Object, RequestCounts, Timestamp, resource::INGRESSES};
use copepod_gateways::{
    ingress_reports::{is_unreachable, needs_backends},
    ingress_rules::is_served_object,
    objects::{GRPC_ROUTES, HTTP_ROUTES},
};
use copepod_problems::{AlertRule, FindingSubject};
use copepod_store::View;

use crate::rules::Symptom;
pub(crate) use backends::BackendReader;
use backends::{BackendState, Site};
use requests::RecentRequests;

/// For so many seconds a new site may wait for its first container: for images, volumes and a migration.
const FIRST_START_MAX: i64 = 600;

/// A gap is over when pods have been ready for so many seconds.
const RECOVERY: i64 = 30;

/// So many seconds may pass until a request is counted here.
const REPORT_DELAY: i64 = 10;

/// What the leader remembers of each Ingress and route. A new leader begins without it.
#[derive(Default)]
pub struct SiteWatch {
    sites: BTreeMap<Key, SiteRecord>,
}

#[derive(Default)]
struct SiteRecord {
    has_served: bool,
    had_address: bool,
    gap: Option<Gap>,
    requests: RecentRequests,
    /// The alert that its requests are worth.
    verdict: Option<AlertRule>,
}

/// A time in which a backend had no ready pod, in seconds.
struct Gap {
    began: i64,
    last_seen: i64,
    is_open: bool,
    /// Pods came and went again.
    is_repeated: bool,
}

impl SiteWatch {
    /// `traffic` has the requests that have ended since the last call.
    pub fn symptoms(&mut self, view: &View, traffic: &BTreeMap<Key, RequestCounts>, now: Timestamp) -> Vec<Symptom> {
        let mut before = std::mem::take(&mut self.sites);
        let mut reader = BackendReader::new(view, now);
        let mut found = Vec::new();
        let routes = [INGRESSES, HTTP_ROUTES, GRPC_ROUTES].into_iter().flat_map(|it| view.objects(&it, None));
        for route in routes.filter(|route| !route.meta.is_terminating()) {
            let Some(site) = reader.site(route) else { continue };
            let mut record = before.remove(&route.key).unwrap_or_default();
            if site.is_stopped() {
                record = SiteRecord { has_served: record.has_served, ..SiteRecord::default() };
            } else {
                found.extend(record.not_served(view, route, &site).or(record.without_pods(view, route, &site, now)));
                record.count(&site, traffic.get(&route.key), now.as_second());
                found.extend(record.failing(route, &site));
            }
            self.sites.insert(route.key.clone(), record);
        }
        found
    }
}

/// Returns whether an alert says that visitors of a site get errors.
pub fn is_site_alert(name: &str) -> bool {
    [AlertRule::SITE_DOWN.name, AlertRule::SITE_FAILING.name].contains(&name)
}

impl SiteRecord {
    /// An Ingress that never had an address is no outage, because some controllers publish none.
    fn not_served(&mut self, view: &View, route: &Object, site: &Site) -> Option<Symptom> {
        self.had_address |= site.has_address;
        if site.has_address || !self.had_address {
            return None;
        }

        let is_not_served = !is_served_object(view, route) || is_unreachable(view, route);
        is_not_served.then(|| site_down(route, site, "its Ingress is no longer served"))
    }

    fn without_pods(&mut self, view: &View, route: &Object, site: &Site, now: Timestamp) -> Option<Symptom> {
        self.has_served |= site.backends.values().any(|state| *state == BackendState::Serving);
        let is_new = route.meta.creation_timestamp.is_some_and(|at| now.duration_since(at).as_secs() < FIRST_START_MAX);
        let are_all_missing = site.backends.values().all(|state| *state == BackendState::Missing);
        let (service, state) = site.backends.iter().find(|(_, state)| match state {
            BackendState::Serving | BackendState::Stopped => false,
            BackendState::NotReady => true,
            BackendState::NotStarted => self.has_served || !is_new,
            BackendState::Missing => {
                are_all_missing && (self.has_served || route.key.resource != INGRESSES || needs_backends(view, route))
            }
        })?;
        let cause = match state {
            BackendState::Missing => format!("its Service {} does not exist", service.name()),
            _ => format!("the Service {} has no ready pod", service.name()),
        };
        Some(site_down(route, site, &cause))
    }

    fn count(&mut self, site: &Site, traffic: Option<&RequestCounts>, now: i64) {
        self.requests.add(traffic, now);
        match (&mut self.gap, site.lacks_pods()) {
            (None, true) => self.gap = Some(Gap { began: now, last_seen: now, is_open: true, is_repeated: false }),
            (Some(gap), true) => {
                gap.is_repeated |= !gap.is_open;
                gap.is_open = true;
                gap.last_seen = now;
            }
            (Some(gap), false) if now - gap.last_seen < RECOVERY => gap.is_open = false,
            (Some(gap), false) => {
                self.requests.forget(gap.began..=gap.last_seen + REPORT_DELAY);
                self.gap = None;
            }
            (None, false) => (),
        }
    }

    fn failing(&mut self, route: &Object, site: &Site) -> Option<Symptom> {
        if self.verdict.is_none() && self.gap.as_ref().is_some_and(|gap| !gap.is_repeated) {
            return None;
        }
        let verdict = self.requests.verdict(self.verdict);
        self.verdict = verdict.as_ref().map(|(rule, _)| *rule);
        let (rule, failures) = verdict?;

        let object = FindingSubject::of(route);
        let cure = format!("run `copepod why {object} -n {}` to check its pods and see their logs", object.namespace);
        Some(Symptom::new(rule, object, format!("{}: {failures}", site.name), &cure))
    }
}

fn site_down(route: &Object, site: &Site, cause: &str) -> Symptom {
    let object = FindingSubject::of(route);
    let cure = format!("run `copepod why {object} -n {}`", object.namespace);
    Symptom::new(AlertRule::SITE_DOWN, object, format!("{} is down: {cause}", site.name), &cure)
}
