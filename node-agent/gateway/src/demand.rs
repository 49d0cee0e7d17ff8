//! Services that autoscalers follow: their requests are reported, also those that wait for a pod. The same reports
//! carry the requests and errors of routes, for the usage history.

use std::{
    collections::BTreeMap,
    io,
    time::{Duration, Instant},
};

use copepod_primitives::{CollectMap, RequestCounts};
use copepod_routes::{DemandReport, ROUTE_PREFIX, ServiceDemand};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    time::{sleep, timeout, timeout_at},
};

use crate::{pods::PodBackend, proxy::Proxy};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A request that waits is reported at once, and those that come right after it together.
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(100);

const TRAFFIC_INTERVAL: Duration = Duration::from_secs(5);

impl PodBackend {
    /// Whether it has no pod, and a request gets it one.
    pub fn is_scaled_to_zero(&self) -> bool {
        self.source.is_autoscaled && self.endpoints.is_empty()
    }
}

impl Proxy {
    /// Writes a line of JSON each second in which there is demand, until that fails.
    pub async fn report_demand(&self, agent: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let mut before = BTreeMap::new();
        let (mut traffic, mut traffic_due) = (self.metrics().totals(), Instant::now() + TRAFFIC_INTERVAL);
        loop {
            let changed = self.table_changed.notified();
            if self.table().autoscaled().is_empty() {
                before.clear();
                if timeout_at(traffic_due.into(), changed).await.is_ok() && Instant::now() < traffic_due {
                    continue;
                }
            }
            let mut report = self.demand_since(&mut before);
            if Instant::now() >= traffic_due {
                report.extend(self.traffic_since(&mut traffic));
                traffic_due = Instant::now() + TRAFFIC_INTERVAL;
            }
            if !report.is_empty() {
                agent.write_all((serde_json::to_string(&report)? + "\n").as_bytes()).await?;
                sleep(REPORT_INTERVAL_MIN).await;
            }
            let _ = timeout(REPORT_INTERVAL - REPORT_INTERVAL_MIN, self.pod_wanted.notified()).await;
        }
    }

    /// `before` has the totals of the last call.
    fn traffic_since(&self, before: &mut BTreeMap<String, RequestCounts>) -> DemandReport {
        let known = std::mem::replace(before, self.metrics().totals());
        let new = |(route, totals): (&String, &RequestCounts)| {
            let new = totals.since(&known.get(route).copied().unwrap_or_default());
            let demand = || ServiceDemand {
                n_begun: small(new.requests),
                n_active: 0,
                n_failed: small(new.errors),
                n_abandoned: small(new.abandoned),
                by_duration: new.by_duration.map(small).to_vec(),
            };
            (new.requests > 0).then(|| (format!("{ROUTE_PREFIX}{route}"), demand()))
        };
        before.iter().filter_map(new).collect_map()
    }

    /// `before` has how many requests of each service had begun at the last call.
    fn demand_since(&self, before: &mut BTreeMap<String, u64>) -> DemandReport {
        let table = self.table();
        let mut totals: BTreeMap<String, (u64, u64)> = BTreeMap::new();
        self.metrics().for_each(|backend, metrics| {
            if table.autoscaled().contains(backend) {
                let service = backend.split_once(':').map_or(backend, |(service, _)| service);
                let (n_begun, n_active) = totals.entry(service.to_owned()).or_default();
                *n_begun += metrics.n_begun();
                *n_active += metrics.n_active();
            }
        });
        let demands = totals.iter().map(|(service, (n_begun, n_active))| {
            let n_begun = before.get(service).map_or(*n_active, |before| n_begun.saturating_sub(*before));
            (
                service.clone(),
                ServiceDemand { n_begun: small(n_begun), n_active: small(*n_active), ..Default::default() },
            )
        });
        let report = demands.filter(|(_, demand)| *demand != ServiceDemand::default()).collect_map();
        *before = totals.into_iter().map(|(service, (n_begun, _))| (service, n_begun)).collect_map();
        report
    }
}

fn small(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
