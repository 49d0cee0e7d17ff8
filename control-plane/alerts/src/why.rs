//! The diagnosis that people ask for. It adds the failure of each site that needs the object.
//!
//! An application that answers with errors looks healthy in the view. So the answer about any part of a failing site
//! begins with that failure. If the walk finds no cause, the answer asks the client to show the logs of the site's pods.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use copepod_api::{
    Key, Object, Timestamp,
    k8s_openapi::api::core::v1::Pod,
    resource::{NODES, PODS},
};
use copepod_diagnosis::{
    DependencyWalker, FindingRole, MeasuredFacts, PodPort, PortChecks, TracedFinding, WalkPart, ports_to_check, trace,
};
use copepod_problems::{Cause, ContainerLogChoice, Finding};
use copepod_store::View;

use crate::{coincidences, explanations::is_sufficient, open_alerts::OpenAlert, sites::is_site_alert};

/// How many failing sites one answer explains.
const SITES_MAX: usize = 3;

/// How many logs are shown for one workload, and for one site.
const WORKLOAD_LOGS_MAX: usize = 3;
const SITE_LOGS_MAX: usize = 6;

/// Who asks about which object.
pub struct WhyQuestion<'a> {
    pub view: &'a View,
    pub key: &'a Key,
    /// Whether the user may get an object, or list a collection if the key has no name.
    pub may_read: &'a dyn Fn(&Key) -> bool,
    /// The open alerts of the cluster, including those that the user may not see.
    pub alerts: &'a [OpenAlert],
    pub now: Timestamp,
}

impl<'a> WhyQuestion<'a> {
    /// Returns the ports to which connections should be tried before the answer.
    pub fn ports_to_check(&self) -> BTreeSet<PodPort> {
        let may_list_pods = self.may_list_pods(self.key.namespace()) && self.key.resource != NODES;
        let Some(object) = self.view.object(self.key).filter(|_| may_list_pods) else { return BTreeSet::new() };

        let parts = DependencyWalker::new(self.view, self.now).walk(object);
        let mut ports = ports_to_check(self.view, object, &parts);
        for site in self.failing_sites() {
            ports.extend(ports_to_check(self.view, site.route, &site.parts));
        }
        ports
    }

    pub fn answer(&self, ports: PortChecks) -> Vec<Finding> {
        let measured = MeasuredFacts { alerts: self.alerts.iter().map(|open| open.alert.clone()).collect(), ports };
        let traced = |key: &Key| trace(self.view, key, self.may_read, &measured, self.now);
        let own = traced(self.key).into_iter().map(|it| it.finding);
        let sites = self.failing_sites();

        // Many sites use a node, and few fail because of it.
        if self.key.resource == NODES {
            return own.chain(sites.iter().map(FailingSite::pointer)).collect();
        }

        let mut findings: Vec<Finding> = sites.iter().map(FailingSite::failure).collect();
        let mut unexplained = Vec::new();
        for site in &sites {
            let mut found = traced(&site.route.key);
            found.retain(|it| it.finding.cause != Cause::Remark || it.role != FindingRole::Own);
            if found.iter().all(|TracedFinding { role, .. }| *role != FindingRole::Cause) {
                unexplained.push(site);
            }

            let guesses = if found.iter().any(is_sufficient) { Vec::new() } else { site.coincidences(self) };
            add_new(&mut findings, found.into_iter().map(|it| it.finding).chain(guesses));
        }

        // Beside a failure, a general remark would be taken for its cause.
        add_new(&mut findings, own.filter(|it| sites.is_empty() || it.cause != Cause::Remark));

        for site in unexplained {
            let logs = site.logs(&findings);
            findings.extend(logs);
        }
        findings
    }

    /// Returns the sites that have an open alert, that the user may see, and that need the object.
    fn failing_sites(&self) -> Vec<FailingSite<'a>> {
        let mut walker = DependencyWalker::new(self.view, self.now);
        let mut sites = Vec::new();
        let is_failure = |open: &&OpenAlert| is_site_alert(&open.alert.name) && !open.is_planned && !open.is_ending();
        for open in self.alerts.iter().filter(is_failure) {
            let key = open.alert.object.key();
            let is_near =
                self.key.resource == NODES && !open.is_of_preview(self.view) || key.namespace() == self.key.namespace();
            let is_visible = is_near && (self.may_read)(&key) && self.may_list_pods(key.namespace());
            let Some(route) = self.view.object(&key).filter(|_| is_visible) else { continue };

            let parts = walker.walk(route);
            if parts.iter().any(|part| part.includes(self.key)) {
                sites.push(FailingSite { open, route, parts });
            }
            if sites.len() == SITES_MAX {
                break;
            }
        }
        sites
    }

    fn may_list_pods(&self, namespace: &str) -> bool {
        (self.may_read)(&Key::new(PODS, namespace, ""))
    }
}

struct FailingSite<'a> {
    open: &'a OpenAlert,
    route: &'a Object,
    parts: Vec<WalkPart<'a>>,
}

impl FailingSite<'_> {
    /// The finding that states the failure. It has no hint, because the findings after it have the current ones.
    fn failure(&self) -> Finding {
        let OpenAlert { alert, text, is_firing, .. } = self.open;
        let message = text.as_ref().map_or(&alert.message, |(message, _)| message);
        let prefix = if *is_firing { format!("the alert {} fires: ", alert.name) } else { String::new() };
        Finding::new(Cause::Alert, self.route, format!("{prefix}{message}"))
    }

    /// The finding for a node that the site uses.
    fn pointer(&self) -> Finding {
        let site = &self.open.alert.object;
        self.failure().cure(format!("the site uses this node; run `copepod why {site} -n {}`", site.namespace))
    }

    fn coincidences(&self, question: &WhyQuestion<'_>) -> Vec<Finding> {
        let alert = &self.open.alert;
        let all = coincidences::all(question.view, &alert.name, &self.route.key, alert.since, question.now);
        all.into_iter().map(|(fact, advice)| Finding::new(Cause::Alert, self.route, fact).cure(advice)).collect()
    }

    /// Returns findings that show the logs of the running pods, the nearest workload first, unless `known` shows them.
    fn logs(&self, known: &[Finding]) -> Vec<Finding> {
        let mut findings = Vec::new();
        for part in self.parts.iter().rev() {
            let ready = part.pods.iter().filter(|pod| pod.facts().is_ready);
            findings.extend(ready.flat_map(|pod| log_findings(pod)).take(WORKLOAD_LOGS_MAX));
        }

        let is_same = |a: &Finding, b: &Finding| (&a.object, &a.container, a.log) == (&b.object, &b.container, b.log);
        findings.retain(|finding| !known.iter().any(|other| is_same(finding, other)));
        findings.truncate(SITE_LOGS_MAX);
        findings
    }
}

fn log_findings(pod: &Object) -> impl Iterator<Item = Finding> {
    let containers = pod.decoded::<Pod>().ok().and_then(|pod| pod.spec).into_iter().flat_map(|spec| spec.containers);
    containers.map(move |container| Finding {
        container: Some(container.name),
        log: Some(ContainerLogChoice::Current),
        ..Finding::new(Cause::Remark, pod, "it is ready, but its log may show why requests fail")
    })
}

fn add_new(findings: &mut Vec<Finding>, more: impl Iterator<Item = Finding>) {
    for finding in more {
        let is_same = |other: &Finding| {
            (&other.object, &other.container, &other.message) == (&finding.object, &finding.container, &finding.message)
        };
        if !findings.iter().any(is_same) {
            findings.push(finding);
        }
    }
}
