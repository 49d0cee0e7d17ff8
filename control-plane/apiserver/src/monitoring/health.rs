//! Health endpoints and the version.
//!
//! `/livez`, `/readyz` and `/healthz` answer `ok` when all their checks pass, and list them with `?verbose` or when one
//! fails. `/readyz/etcd` is a single check, and `?exclude=etcd` omits one. The replicated log takes the place of etcd
//! here; monitoring knows that check by this name.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use axum::response::Response;
use copepod_api::MetricsPage;
use copepod_api::StatusResult;
use copepod_store::{ClusterStore, LogStall};
use http::{HeaderName, HeaderValue, Uri};
use serde_json::json;

use crate::{
    monitoring::metrics::write_start,
    requests::{negotiation::Encoding, query::Query, response},
};

/// A health check. It runs in every probe that lists it, so it must answer from memory, without waiting.
struct Check {
    name: &'static str,
    /// Why the check fails; `None` if it passes.
    fault: fn(&dyn ClusterStore) -> Option<LogStall>,
}

/// Passes whenever the server can answer at all.
const PING: Check = Check { name: "ping", fault: |_| None };

/// Passes while the server follows the log.
const LOG_IS_CURRENT: Check = Check { name: "etcd", fault: |store| store.progress().stall() };

/// Passes unless the Raft thread has been blocked for long.
const LOG_IS_ALIVE: Check =
    Check { name: "etcd", fault: |store| (!store.progress().is_alive()).then_some(LogStall::Stuck) };

impl HealthEndpoint {
    const ALL: [HealthEndpoint; 3] = [HealthEndpoint::Healthz, HealthEndpoint::Livez, HealthEndpoint::Readyz];

    fn name(self) -> &'static str {
        match self {
            HealthEndpoint::Healthz => "healthz",
            HealthEndpoint::Livez => "livez",
            HealthEndpoint::Readyz => "readyz",
        }
    }

    fn checks(self) -> &'static [Check] {
        match self {
            HealthEndpoint::Healthz | HealthEndpoint::Livez => &[PING, LOG_IS_ALIVE],
            HealthEndpoint::Readyz => &[PING, LOG_IS_CURRENT],
        }
    }
}

/// The results of the checks so far.
#[derive(Default)]
pub struct ServerHealth {
    seen: Mutex<BTreeMap<(&'static str, &'static str), CheckHistory>>,
}

#[derive(Clone, Copy, Default)]
struct CheckHistory {
    is_healthy: bool,
    passed: u64,
    failed: u64,
}

impl ServerHealth {
    fn note(&self, probe: HealthEndpoint, check: &'static str, is_healthy: bool) {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let seen = seen.entry((check, probe.name())).or_default();
        seen.is_healthy = is_healthy;
        *if is_healthy { &mut seen.passed } else { &mut seen.failed } += 1;
    }

    /// `/metrics/slis`. Only monitoring asks for health, so reading this runs the checks as well.
    pub fn metrics(&self, store: &dyn ClusterStore) -> String {
        for probe in HealthEndpoint::ALL {
            probe.checks().iter().for_each(|check| self.note(probe, check.name, (check.fault)(store).is_none()));
        }
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut page = MetricsPage::default();
        let help = "[STABLE] This metric records the result of a single healthcheck.";
        page.family("kubernetes_healthcheck", "gauge", help);
        for ((check, probe), seen) in &seen {
            page.sample(&[("name", check), ("type", probe)], u8::from(seen.is_healthy));
        }
        let help = "[STABLE] This metric records the results of all healthcheck.";
        page.family("kubernetes_healthchecks_total", "counter", help);
        for ((check, probe), seen) in &seen {
            for (status, count) in [("error", seen.failed), ("success", seen.passed)] {
                if count > 0 {
                    page.sample(&[("name", check), ("type", probe), ("status", status)], count);
                }
            }
        }
        write_start(&mut page);
        page.finish()
    }

    /// `only`: the single check that the path names.
    pub fn answer(
        &self,
        store: &dyn ClusterStore,
        probe: HealthEndpoint,
        only: Option<&str>,
        uri: &Uri,
    ) -> StatusResult<Response> {
        if let Some(only) = only {
            // Monitors ask `/healthz/etcd` whether the store works, not whether to restart the server.
            let checks = if probe == HealthEndpoint::Livez { probe } else { HealthEndpoint::Readyz }.checks();
            let check = checks.iter().find(|check| check.name == only);
            return Ok(match check.map(|check| (check.fault)(store)) {
                None => text(404, "404 page not found\n".to_owned()),
                Some(None) => text(200, "ok".to_owned()),
                Some(Some(fault)) => text(500, format!("internal server error: the server is not ready: {fault}\n")),
            });
        }
        let query = Query::of(uri)?;
        let mut unknown: Vec<&str> = query.all("exclude").collect();
        let mut report = String::new();
        let mut has_passed = true;
        for Check { name, fault } in probe.checks() {
            if query.all("exclude").any(|excluded| excluded == *name) {
                unknown.retain(|excluded| excluded != name);
                report.push_str(&format!("[+]{name} excluded: ok\n"));
                continue;
            }
            let is_healthy = fault(store).is_none();
            self.note(probe, name, is_healthy);
            has_passed &= is_healthy;
            report.push_str(&match is_healthy {
                true => format!("[+]{name} ok\n"),
                false => format!("[-]{name} failed: reason withheld\n"),
            });
        }
        if !unknown.is_empty() {
            unknown.sort_unstable();
            unknown.dedup();
            let unknown: Vec<String> = unknown.iter().map(|name| format!("{name:?}")).collect();
            let unknown = unknown.join(",");
            report.push_str(&format!("warn: some health checks cannot be excluded: no matches for {unknown}\n"));
        }
        Ok(match (has_passed, query.all("verbose").next()) {
            (true, None) => text(200, "ok".to_owned()),
            (true, Some(_)) => text(200, format!("{report}{} check passed\n", probe.name())),
            (false, _) => text(500, format!("{report}{} check failed\n", probe.name())),
        })
    }
}

fn text(code: u16, body: String) -> Response {
    let mut response = response::typed(code, "text/plain; charset=utf-8", body);
    let nosniff = (HeaderName::from_static("x-content-type-options"), HeaderValue::from_static("nosniff"));
    response.headers_mut().extend([nosniff]);
    response
}

/// The version of Kubernetes' API, and the version of Copepod that serves it.
pub fn git_version() -> String {
    format!("v1.36.0+copepod.{}", env!("CARGO_PKG_VERSION"))
}

pub fn version() -> Response {
    let platform = match std::env::consts::ARCH {
        "x86_64" => "linux/amd64".to_owned(),
        "aarch64" => "linux/arm64".to_owned(),
        other => format!("linux/{other}"),
    };
    let version = json!({
        "major": "1",
        "minor": "36",
        "gitVersion": git_version(),
        "gitCommit": "",
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "none",
        "compiler": "rustc",
        "platform": platform,
    });
    response::value(200, &version, Encoding::Pretty)
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum HealthEndpoint {
    Healthz,
    Livez,
    Readyz,
}
