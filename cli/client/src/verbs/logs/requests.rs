//! `copepod logs ingress/NAME`: the requests to a site, from the gateways of all nodes (`copepod_api::log_search`).
//!
//! The past is one response, ordered by time. `--follow` then continues from the position that it has on each node, so a
//! restart of an agent or a server neither loses nor repeats a line.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io::{self, Write},
    time::Duration,
};

use copepod_api::{
    Status,
    json::text_at,
    log_search::{FAILED_PREFIX, GONE_PREFIX, LOGGED_ROUTE_KINDS, READ_PREFIX, REQUEST_LOG},
};
use copepod_compose::service_label;
use k8s_openapi::api::core::v1::Pod;
use kube_core::subresource::LogParams;
use regex::bytes::Regex;
use tokio::time::timeout;

use super::Logs;
use crate::{
    connection::{Client, ResponseReader, rest_mapper::RestMapper},
    error::{CliError, CliResult, ErrorContext},
    flags::moments,
    follow::Wait,
    output::{abridged, plain},
};

/// A server ends a followed log every minute, so a longer silence means that the connection is dead.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(75);

/// The pause before a followed log is requested again.
const RESUME_PAUSE: Duration = Duration::from_millis(500);

/// The number of names that a hint lists.
const LISTED_MAX: usize = 12;

pub struct LoggedRoute {
    kind: &'static str,
    name: String,
}

/// Turns a response into output, and remembers how far each node has been read.
#[derive(Default)]
struct RequestPrinter {
    has_prefix: bool,
    has_exact_times: bool,
    /// With `--tail`, the number of lines to print, and the last ones so far. Each node sends that many.
    tail: Option<(usize, VecDeque<String>)>,
    output: String,
    positions: BTreeMap<String, String>,
    notices: Vec<String>,
    /// All notices so far, because each response repeats those about a node that is down.
    known_notices: BTreeSet<String>,
    has_lines: bool,
    is_incomplete: bool,
    /// The reader of the output, such as `head`, has seen enough.
    is_closed: bool,
}

impl LoggedRoute {
    /// Returns `None` unless the argument is `TYPE/NAME` of a route.
    pub fn parse(what: &str) -> Option<LoggedRoute> {
        let (written, name) = what.split_once('/')?;
        let written = written.to_ascii_lowercase();
        let (word, group) = written.split_once('.').unwrap_or((&written, ""));
        let is_meant = |kind: &&str| {
            matches!(word.strip_prefix(kind), Some("" | "s" | "es")) || word == "ing" && *kind == "ingress"
        };
        let kind = LOGGED_ROUTE_KINDS.into_iter().find(is_meant)?;

        // The Ingress of a Compose service has the service's name, in which it cannot have an underscore.
        let name = if name.contains('_') { service_label(name) } else { name.to_owned() };
        (group.is_empty() || group.ends_with("networking.k8s.io")).then_some(LoggedRoute { kind, name })
    }
}

pub async fn print(logs: &Logs, route: LoggedRoute, client: &Client, namespace: &str) -> CliResult {
    if logs.previous || logs.container.is_some() || logs.all_containers || !logs.others.is_empty() {
        return Err(CliError::new("a request log has no containers or previous runs")
            .hint("specify one route, without --previous, --container or --all-containers"));
    }

    let mut printer = RequestPrinter {
        has_prefix: logs.prefix == Some(true),
        has_exact_times: logs.timestamps,
        tail: logs.params().tail_lines.map(|lines| (lines as usize, VecDeque::new())),
        ..RequestPrinter::default()
    };
    let stream = match open(logs, &route, None, client, namespace).await? {
        // Other servers look for a pod of that name.
        Err(status) if status.code() == 404 => {
            require_route(&route, client, namespace).await?;
            return Err(CliError::new("this cluster has no request logs").hint("they need servers of Copepod 0.6.0"));
        }
        opened => opened?,
    };
    let is_complete = printer.copy(stream, false).await?;
    printer.end_tail()?;
    // They come last, so that they do not scroll away.
    printer.print_notices();

    if printer.is_closed {
        return Ok(());
    }
    if !is_complete {
        return Err(CliError::new("lost the connection before the end of the log"));
    }
    // The requests to a deleted route can still be read.
    if !printer.has_lines {
        require_route(&route, client, namespace).await?;
    }
    if logs.follow {
        return follow(logs, &route, printer, client, namespace).await;
    }

    if printer.is_incomplete {
        return Err(CliError::new("some nodes could not be read, so the result is incomplete"));
    }
    if !printer.has_lines {
        eprintln!("no requests found{}", moments::describe_period(logs.since.as_deref(), logs.until.as_deref()));
    }
    Ok(())
}

async fn follow(
    logs: &Logs,
    route: &LoggedRoute,
    mut printer: RequestPrinter,
    client: &Client,
    namespace: &str,
) -> CliResult {
    let mut wait = Wait::new(client, format!("the requests of {}/{}", route.kind, route.name));
    while !printer.is_closed {
        let positions = Some(&printer.positions);
        let resume = async |server: &Client| Ok(open(logs, route, positions, server, namespace).await??);
        let stream = wait.request(resume).await?;

        printer.copy(stream, true).await?;
        wait.until_elapsed(wait.elapsed() + RESUME_PAUSE).await;
    }
    Ok(())
}

/// Requests the past, or with `positions` all that follows them.
async fn open(
    logs: &Logs,
    route: &LoggedRoute,
    positions: Option<&BTreeMap<String, String>>,
    client: &Client,
    namespace: &str,
) -> CliResult<Result<ResponseReader, Status>> {
    let route = format!("{}/{}", route.kind, route.name);
    let terms = [
        ("route", Some(route.as_str())),
        ("since", logs.since.as_deref()),
        ("until", logs.until.as_deref()),
        ("grep", logs.grep.as_ref().map(Regex::as_str)),
    ];
    let after: Vec<String> = positions.into_iter().flatten().map(|(node, time)| format!("{node}={time}")).collect();
    let mut query: Vec<(&str, &str)> = terms.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
    query.extend(after.iter().map(|position| ("after", position.as_str())));

    let params =
        LogParams { follow: positions.is_some(), tail_lines: logs.params().tail_lines, ..LogParams::default() };
    client.api::<Pod>(namespace).logs(REQUEST_LOG, &params, &query).await
}

/// Fails if the route does not exist. A user who may read only logs cannot tell.
async fn require_route(route: &LoggedRoute, client: &Client, namespace: &str) -> CliResult {
    let api = client.api_of(RestMapper::new(client).kind_for(route.kind).await?, namespace);
    let Ok(routes) = api.all().await else { return Ok(()) };
    let names: BTreeSet<&str> = routes.iter().map(|route| text_at(route, "metadata.name")).collect();
    if names.contains(route.name.as_str()) {
        return Ok(());
    }

    let known = abridged(names, LISTED_MAX);
    let hint = if known.is_empty() { "choose the namespace with -n".to_owned() } else { format!("it has {known}") };
    Err(CliError::new(format!("{} {:?} not found in namespace {namespace}", route.kind, route.name)).hint(hint))
}

impl RequestPrinter {
    /// Prints a response, and returns whether it has ended properly. A line that was cut is left for the next response.
    async fn copy(&mut self, mut stream: ResponseReader, is_followed: bool) -> CliResult<bool> {
        let silence_max = if is_followed { SILENCE_TIMEOUT } else { Duration::MAX };
        let mut held: Vec<u8> = Vec::new();
        while !self.is_closed {
            let Ok(chunk) = timeout(silence_max, stream.chunk()).await else { return Ok(false) };
            let Some(chunk) = chunk else { break };
            held.extend_from_slice(&chunk);

            let end = held.iter().rposition(|byte| *byte == b'\n').map_or(0, |place| place + 1);
            String::from_utf8_lossy(&held[..end]).lines().for_each(|line| self.take(line));
            held.drain(..end);
            self.flush()?;
            if is_followed {
                self.print_notices();
            }
        }
        Ok(!stream.is_broken)
    }

    fn take(&mut self, line: &str) {
        let failure = line.strip_prefix(FAILED_PREFIX);
        self.is_incomplete |= failure.is_some();
        if let Some(message) = failure.or_else(|| line.strip_prefix(GONE_PREFIX)) {
            if self.known_notices.insert(message.to_owned()) {
                self.notices.push(message.to_owned());
            }
            return;
        }
        if let Some((node, time)) = line.strip_prefix(READ_PREFIX).and_then(|mark| mark.split_once(' ')) {
            return self.advance(node, time);
        }

        let mut words = line.splitn(3, ' ');
        let (Some(time), Some(node), Some(text)) = (words.next(), words.next(), words.next()) else { return };
        self.advance(node, time);
        self.has_lines = true;

        let prefix = if self.has_prefix { format!("[node/{node}] ") } else { String::new() };
        let line = match time.split_once('.') {
            Some((seconds, _)) if !self.has_exact_times => format!("{prefix}{seconds}Z {text}\n"),
            _ => format!("{prefix}{time} {text}\n"),
        };
        match &mut self.tail {
            Some((n_wanted, last)) => {
                last.push_back(line);
                last.drain(..last.len().saturating_sub(*n_wanted));
            }
            None => self.output.push_str(&line),
        }
    }

    fn advance(&mut self, node: &str, time: &str) {
        let position = self.positions.entry(node.to_owned()).or_default();
        if position.as_str() < time {
            time.clone_into(position);
        }
    }

    fn end_tail(&mut self) -> CliResult {
        self.output.extend(self.tail.take().into_iter().flat_map(|(_, last)| last));
        self.flush()
    }

    fn flush(&mut self) -> CliResult {
        let mut out = io::stdout();
        match out.write_all(plain(&std::mem::take(&mut self.output)).as_bytes()).and_then(|()| out.flush()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => self.is_closed = true,
            written => written.context("failed to write the log")?,
        }
        Ok(())
    }

    fn print_notices(&mut self) {
        for message in self.notices.drain(..) {
            eprintln!("warning: {}", plain(&message));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_is_named_as_for_get() {
        for (what, expected) in [
            ("ingress/web", Some("ingress/web")),
            ("ing/my_app", Some("ingress/my-app")),
            ("Ingresses.networking.k8s.io/a.test", Some("ingress/a.test")),
            ("httproutes.gateway.networking.k8s.io/web", Some("httproute/web")),
            ("ingressclass/web", None),
            ("httproute.example.org/web", None),
            ("ingress", None),
        ] {
            let parsed = LoggedRoute::parse(what).map(|route| format!("{}/{}", route.kind, route.name));
            assert_eq!(parsed.as_deref(), expected, "{what}");
        }
    }

    #[test]
    fn the_tail_is_that_of_all_nodes_and_each_keeps_its_position() {
        let mut printer = RequestPrinter { tail: Some((2, VecDeque::new())), ..RequestPrinter::default() };
        for line in
            ["!failed n4", "1.1Z n1 a", "2.1Z n2 b", "!read n2 5.1Z", "3.1Z n1 c", "!read n3 0.0Z", "!failed n4"]
        {
            printer.take(line);
        }

        assert_eq!(printer.tail.unwrap().1, ["2Z b\n", "3Z c\n"]);
        assert_eq!(printer.positions.into_values().collect::<Vec<_>>(), ["3.1Z", "5.1Z", "0.0Z"]);
        assert_eq!((printer.notices, printer.is_incomplete), (vec!["n4".to_owned()], true));
    }
}
