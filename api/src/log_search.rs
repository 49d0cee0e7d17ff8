//! A search of the logs of many pods, as clients, servers and nodes exchange it.
//!
//! The request is `GET /api/v1/namespaces/NAMESPACE/pods/-/log`. The response is text, ordered by time:
//!
//! ```text
//! !gone MESSAGE
//! !failed MESSAGE
//! 2030-01-31T02:45:00.000000000Z POD/CONTAINER TEXT
//! ```
//! Times are in UTC and have a fixed width, so lines can be merged by comparing their bytes.
//!
//! The request log of a route is at `pods/-requests/log?route=ingress/NAME`, so the right to read the logs of all pods
//! covers it. Its lines are `TIME NODE TEXT`. A client that follows it repeats the request whenever the response ends,
//! with a parameter `after=NODE=TIME` for the newest line or `!read` mark of each node.

use regex::bytes::{Regex, RegexBuilder};

/// The name in the path of a search. No pod can have it.
pub const ANY_POD: &str = "-";

/// The name in the path of a request log. A server of 0.5.0 finds no such pod.
pub const REQUEST_LOG: &str = "-requests";

/// The kinds of routes that have a request log.
pub const LOGGED_ROUTE_KINDS: [&str; 3] = ["ingress", "httproute", "grpcroute"];

/// Starts a line `NODE TIME`, which says how far the request log of a node has been read.
pub const READ_PREFIX: &str = "!read ";

/// Starts a line that reports a part of the period whose logs are, or may be, missing.
pub const GONE_PREFIX: &str = "!gone ";

/// Starts a line that reports logs that exist but could not be read.
pub const FAILED_PREFIX: &str = "!failed ";

/// Names the CronJob on the pods of a manual run, whose Job can have any name and is deleted before its logs.
pub const CRON_JOB_ANNOTATION: &str = "copepod.io/cron-job";

/// The limits of a pattern, as text and compiled. Nodes run the patterns of all users.
const PATTERN_BYTES_MAX: usize = 4096;
const COMPILED_BYTES_MAX: usize = 4 << 20;

/// Compiles the regular expression of a search.
pub fn compile_pattern(text: &str) -> Result<Regex, String> {
    if text.len() > PATTERN_BYTES_MAX {
        return Err(format!("the pattern is longer than {PATTERN_BYTES_MAX} bytes"));
    }

    RegexBuilder::new(text).size_limit(COMPILED_BYTES_MAX).build().map_err(|error| error.to_string())
}

/// Formats a line that starts with `GONE_PREFIX` or `FAILED_PREFIX`.
pub fn notice(prefix: &str, message: &str) -> Vec<u8> {
    format!("{prefix}{}\n", message.replace('\n', " ")).into_bytes()
}

/// Returns the name of the CronJob that scheduled a Job. Such a Job is named after its minute since 1970.
pub fn cron_job_of(job: &str) -> Option<&str> {
    let (name, minute) = job.rsplit_once('-')?;
    (minute.len() == 8 && minute.parse::<u32>().is_ok()).then_some(name)
}
