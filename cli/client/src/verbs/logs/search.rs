//! Has the cluster search all pods and runs of a period, and prints the result (`copepod_api::log_search`).

use std::io::{self, IsTerminal, Write};

use copepod_api::log_search::{ANY_POD, FAILED_PREFIX, GONE_PREFIX};
use k8s_openapi::api::core::v1::Pod;
use kube_core::subresource::LogParams;
use regex::bytes::Regex;

use super::{
    Logs,
    pods::{containers, default_container},
};
use crate::{
    cluster::targets::pods::PodSelection,
    connection::{Client, ResponseReader},
    error::{CliError, CliResult, ErrorContext},
    flags::moments,
    output::plain,
};

/// Prints a search. The inner error says why this cluster or user cannot search. `unknown` is the error for a name that
/// does not exist, and applies unless a deleted pod has lines.
pub async fn print(
    logs: &Logs,
    selection: &PodSelection,
    unknown: &mut Option<CliError>,
    client: &Client,
    namespace: &str,
) -> CliResult<Result<(), String>> {
    let api = client.api::<Pod>(namespace);
    let mut container = logs.container.clone();
    let mut current = Vec::new();
    if let Some(name) = logs.pod() {
        match api.get(name).await? {
            Ok(pod) => current.push(pod),
            Err(status) if status.code() == 404 && unknown.is_none() => *unknown = Some(status.into()),
            // A user may be allowed to read only the log.
            Err(_) => (),
        }
        if container.is_none() && !logs.asks_for_all() {
            container = current.first().and_then(default_container).map(str::to_owned);
        }
    } else if container.is_some() {
        current = api.list(selection.params.clone()).await?;
        current.retain(|pod| selection.has(pod));
    }

    let owners = selection.owners();
    let terms = [
        ("labelSelector", selection.params.label_selector.as_deref()),
        ("pod", logs.pod()),
        ("container", container.as_deref()),
        ("since", logs.since.as_deref()),
        ("until", logs.until.as_deref()),
        ("grep", logs.grep.as_ref().map(Regex::as_str)),
    ];
    let mut query: Vec<(&str, &str)> = terms.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
    query.extend(owners.iter().map(|owner| ("owner", owner.as_str())));
    let stream = match api.logs(ANY_POD, &LogParams::default(), &query).await? {
        Ok(stream) => stream,
        Err(status) => {
            return match status.code() {
                403 => Ok(Err("a search requires access to the logs of all pods of the namespace".to_owned())),
                404 => Ok(Err("only a Copepod cluster can search logs".to_owned())),
                501 => Ok(Err(status.message().to_owned())),
                _ => Err(status.into()),
            };
        }
    };

    if !print_lines(logs, stream).await? {
        if let Some(error) = unknown.take() {
            return Err(error);
        }
        if let Some(name) = &container
            && !current.is_empty()
            && !current.iter().flat_map(containers).any(|it| it["name"] == *name)
        {
            return Err(CliError::new(format!("no selected pod has a container {name}")));
        }
        eprintln!("no log lines found{}", moments::describe_period(logs.since.as_deref(), logs.until.as_deref()));
    }
    Ok(Ok(()))
}

/// Prints the lines, and then the notices, so that they do not scroll away. Returns whether there was a line.
async fn print_lines(logs: &Logs, mut stream: ResponseReader) -> CliResult<bool> {
    let format =
        LineFormat { has_prefix: logs.has_prefix(), has_time: logs.timestamps, is_plain: io::stdout().is_terminal() };
    let mut out = crate::os::stream_output(io::stdout());
    let mut notices = Vec::new();
    let mut has_lines = false;
    let mut has_failed = false;
    let mut held: Vec<u8> = Vec::new();

    while let Some(chunk) = stream.chunk().await {
        held.extend_from_slice(&chunk);
        let end = held.iter().rposition(|byte| *byte == b'\n').map_or(0, |place| place + 1);
        let mut batch = Vec::new();
        for line in held[..end].split_inclusive(|byte| *byte == b'\n') {
            let failure = line.strip_prefix(FAILED_PREFIX.as_bytes());
            has_failed |= failure.is_some();
            match failure.or_else(|| line.strip_prefix(GONE_PREFIX.as_bytes())) {
                Some(message) => notices.push(String::from_utf8_lossy(message).into_owned()),
                None if container_of(line).is_some_and(|name| logs.omitted.contains(name)) => (),
                None => format.append(line, &mut batch),
            }
        }
        held.drain(..end);

        has_lines |= !batch.is_empty();
        match out.write_all(&batch).and_then(|()| out.flush()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => break,
            written => written.context("failed to write the logs")?,
        }
    }

    for message in notices {
        eprintln!("warning: {}", plain(message.trim_end()));
    }
    if stream.is_broken {
        return Err(CliError::new("lost the connection before the end of the search"));
    }
    if has_failed {
        return Err(CliError::new("some logs could not be read, so the result is incomplete"));
    }
    Ok(has_lines)
}

/// Returns the container in a line of the form `TIME POD/CONTAINER TEXT`.
fn container_of(line: &[u8]) -> Option<&str> {
    let source = line.split(|byte| *byte == b' ').nth(1)?;
    Some(std::str::from_utf8(source).ok()?.rsplit_once('/')?.1)
}

struct LineFormat {
    has_prefix: bool,
    has_time: bool,
    /// On a terminal, one container must not be able to erase or forge the lines of another.
    is_plain: bool,
}

impl LineFormat {
    fn append(&self, line: &[u8], out: &mut Vec<u8>) {
        let mut words = line.splitn(3, |byte| *byte == b' ');
        let (Some(time), Some(source), Some(text)) = (words.next(), words.next(), words.next()) else { return };

        if self.has_prefix {
            out.extend_from_slice(b"[pod/");
            out.extend_from_slice(source);
            out.extend_from_slice(b"] ");
        }
        if self.has_time {
            out.extend_from_slice(time);
            out.push(b' ');
        }
        if self.is_plain {
            out.extend_from_slice(plain(&String::from_utf8_lossy(text)).as_bytes());
        } else {
            out.extend_from_slice(text);
        }
    }
}
