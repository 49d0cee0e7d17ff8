//! `copepod top --since`: means and peaks from the usage history.

use std::cmp::Reverse;

use copepod_api::RESPONSE_SECONDS;
use serde_json::Value;

use crate::{
    cluster::targets::label_of,
    connection::{Client, rest_mapper::other_kinds},
    error::{CliResult, unanswered},
    flags::moments::local_time,
    output::{self, list, printable},
};

/// The plurals of each kind of series.
pub const NODES: &[&str] = &["nodes"];
pub const WORKLOADS: &[&str] =
    &["deployments", "statefulsets", "daemonsets", "cronjobs", "jobs", "replicasets", "pods"];
pub const ROUTES: &[&str] = &["ingresses", "httproutes", "grpcroutes", "tlsroutes", "tcproutes", "udproutes"];

/// An empty namespace stands for all.
pub async fn run(
    client: &Client,
    plurals: &[&str],
    namespace: &str,
    name: Option<&str>,
    interval: Option<[String; 2]>,
) -> CliResult {
    let [since, until] = interval.unwrap_or_else(|| ["1h", "0s"].map(str::to_owned)).map(|it| it.replace('+', "%2B"));
    let path = format!(
        "/copepod/v1/usage?points=1&since={since}&until={until}&namespace={namespace}&plural={}",
        plurals.join("&plural=")
    );
    let answer = client.get(&path).await?.map_err(|status| unanswered(&status))?;
    let (kinds, is_routes) = (other_kinds(client).await, plurals == ROUTES);
    let number = |series: &Value, field: &str| series["points"][0][field].as_u64().unwrap_or(0);
    let mut all: Vec<&Value> = list(&answer["series"]).iter().collect();
    all.retain(|series| name.is_none_or(|name| series["name"] == name));
    if all.is_empty() {
        eprintln!("no {} recorded in this interval", if is_routes { "requests were" } else { "usage was" });
        return Ok(());
    }
    all.sort_by_key(|series| Reverse(["requests", "cpuMicrocores"].map(|field| number(series, field))));
    let columns: &[(&str, &str)] = match is_routes {
        true => &[
            ("REQUESTS", "requests"),
            ("5XX", "errors"),
            ("ABANDONED", "abandoned"),
            ("P50", "secondsP50"),
            ("P95", "secondsP95"),
            ("P99", "secondsP99"),
        ],
        false => &[
            ("CPU", "cpuMicrocores"),
            ("CPU-MAX", "cpuMicrocoresMax"),
            ("MEMORY", "memoryBytes"),
            ("MEMORY-MAX", "memoryBytesMax"),
            ("RESTARTS", "restarts"),
        ],
    };
    let n_skipped = usize::from(!namespace.is_empty() || plurals == NODES);
    let head = ["NAMESPACE", "NAME"].into_iter().chain(columns.iter().map(|(heading, _)| *heading));
    let mut lines: Vec<Vec<String>> = vec![head.skip(n_skipped).map(str::to_owned).collect()];
    for series in all {
        let name = if plurals == NODES { printable(&series["name"]) } else { label_of(series, &kinds) };
        let cells = columns.iter().map(|(_, field)| match number(series, field) {
            // Stored usage may have no response times and no abandoned requests.
            _ if series["points"][0][field].is_null() => "-".to_owned(),
            _ if field.starts_with("seconds") => response_time(series["points"][0][field].as_f64().unwrap_or(0.0)),
            microcores if field.starts_with("cpu") => format!("{}m", microcores.div_ceil(1000)),
            bytes if field.starts_with("memory") => format!("{}Mi", bytes.div_ceil(1 << 20)),
            count => count.to_string(),
        });
        lines.push([printable(&series["namespace"]), name].into_iter().chain(cells).skip(n_skipped).collect());
    }
    eprintln!("from {} to {}", local_time(&answer["first"]), local_time(&answer["until"]));
    if answer["partial"] == true {
        eprintln!(
            "warning: the cluster has more series than the history holds; the smallest of each namespace are missing"
        );
    }
    print!("{}", output::table(&lines));
    Ok(())
}

/// Formats the bucket that contains a percentile, because gateways record nothing more precise.
fn response_time(seconds: f64) -> String {
    // The server reports the last bound for everything beyond it.
    let last = RESPONSE_SECONDS[RESPONSE_SECONDS.len() - 1];
    if seconds >= last {
        return format!(">{last}s");
    }

    let lower = RESPONSE_SECONDS.into_iter().rfind(|bound| *bound < seconds).unwrap_or(0.0);
    let upper = RESPONSE_SECONDS.into_iter().find(|bound| *bound >= seconds).unwrap_or(last);
    if upper >= 1.0 { format!("{lower}-{upper}s") } else { format!("{}-{}ms", lower * 1000.0, upper * 1000.0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentile_is_no_more_precise_than_its_bucket() {
        let shown = [0.0005, 0.002, 0.1, 0.7, 9.75, 30.0].map(response_time);
        assert_eq!(shown, ["0-1ms", "1-2.5ms", "50-100ms", "0.5-1s", "5-10s", ">30s"]);
    }
}
