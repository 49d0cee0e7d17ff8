//! Lays out an overview so that it fits on one screen. Problems get their room first, and applications get the rest.

use std::collections::BTreeSet;

use copepod_api::{Timestamp, time::format_age};
use copepod_problems::{
    AlertSeverity, ApplicationHealth, ApplicationOverview, FindingSubject, ScheduleOverview, StatusOverview,
    StatusProblem, StatusVerdict,
};

use crate::{
    output::{abridged, counted, plain},
    width,
};

/// The rows for two blank lines, an error message and the next prompt.
const RESERVED_ROWS: usize = 4;

/// The rows that problems leave for the table of applications, if they can.
const TABLE_ROWS_MIN: usize = 5;

const CORDONED_SHOWN_MAX: usize = 5;

/// The width of the labels of the heading.
const LABEL_WIDTH: usize = 11;

/// The indentation of the later lines of a problem's sentences.
const PROBLEM_INDENT: usize = 4;

/// The size of the output.
#[derive(Clone, Copy)]
pub(super) struct Screen {
    columns: usize,
    rows: usize,
    /// Lines are broken only for a terminal.
    is_terminal: bool,
}

impl Screen {
    /// Takes the columns and rows of a terminal, if the output is one.
    pub(super) fn of(terminal: Option<(usize, usize)>) -> Screen {
        let (columns, rows) = terminal.unwrap_or(width::DEFAULT_SIZE);
        Screen { columns, rows, is_terminal: terminal.is_some() }
    }

    fn height(self, lines: &[String]) -> usize {
        lines.iter().map(|line| line.chars().count().div_ceil(self.columns).max(1)).sum()
    }

    fn wrap(self, text: &str, indent: usize) -> Vec<String> {
        if self.is_terminal { width::wrapped(text, indent, self.columns) } else { vec![text.to_owned()] }
    }

    /// Returns the lines of a problem's sentence, shortened to a number of rows.
    fn fit(self, text: &str, rows: usize) -> Vec<String> {
        let longest = text.chars().count().min(rows.saturating_mul(self.columns));
        let mut forms = (0..=longest).rev().map(|length| self.wrap(&shorten(text, length), PROBLEM_INDENT));
        forms.find(|lines| self.height(lines) <= rows).unwrap_or_default()
    }
}

/// Returns the lines of `copepod status`. With `shows_all`, nothing is omitted or shortened.
pub(super) fn render(
    cluster: &str,
    overview: &StatusOverview,
    screen: Screen,
    shows_all: bool,
    now: Timestamp,
) -> Vec<String> {
    let heading =
        Vec::from_iter(heading(cluster, overview, now).iter().flat_map(|line| screen.wrap(line, LABEL_WIDTH)));
    let n_all = overview.applications.len();
    let table = |n_shown| applications(&overview.applications, n_shown, screen);
    if shows_all {
        return [heading, table(n_all), attention(overview, screen)].join(&String::new());
    }

    let room = screen.rows.saturating_sub(RESERVED_ROWS + screen.height(&heading));
    let table_rows = screen.height(&table(n_all)).min(TABLE_ROWS_MIN);
    let problems = fitted_attention(overview, screen, room.saturating_sub(table_rows));

    let room = room.saturating_sub(screen.height(&problems));
    let n_shown = (1..=n_all.min(room)).rfind(|count| screen.height(&table(*count)) <= room);
    [heading, table(n_shown.unwrap_or(0)), problems].join(&String::new())
}

/// Returns the verdict, what could not be checked, and all problems in full.
pub(super) fn attention(overview: &StatusOverview, screen: Screen) -> Vec<String> {
    let mut lines = introduction(overview, screen);
    lines.extend(overview.problems.iter().flat_map(|problem| details(problem, screen, usize::MAX)));
    lines
}

/// Shortens `attention` to `room` rows. The worst problem always has its details, even if that takes more.
fn fitted_attention(overview: &StatusOverview, screen: Screen, room: usize) -> Vec<String> {
    let complete = attention(overview, screen);
    let Some((worst, others)) = overview.problems.split_first() else { return complete };
    if screen.height(&complete) <= room {
        return complete;
    }

    let mut lines = introduction(overview, screen);
    let room = room.saturating_sub(screen.height(&remainder(others, screen)));
    let free = room.saturating_sub(screen.height(&lines));
    let in_full = details(worst, screen, usize::MAX);
    lines.extend(if screen.height(&in_full) <= free { in_full } else { details(worst, screen, 1) });

    let mut n_listed = 0;
    for problem in others {
        let free = room.saturating_sub(screen.height(&lines));
        if free == 0 {
            break;
        }

        // The hint of a warning must leave a row for each later problem.
        let n_later = others.len() - n_listed - 1;
        let reserved = if problem.severity == AlertSeverity::Critical { 0 } else { n_later };
        let in_full = details(problem, screen, usize::MAX);
        if screen.height(&in_full) + reserved <= free {
            lines.extend(in_full);
        } else {
            let rows = free.saturating_sub(n_later).max(2).min(free);
            lines.extend(screen.fit(&format!("{}: {}", title(problem), problem.message), rows));
        }
        n_listed += 1;
    }
    lines.extend(remainder(&others[n_listed..], screen));
    lines
}

/// Says where the rest is. It lists each kind of omitted problem, so that many of one kind cannot hide another.
fn remainder(omitted: &[StatusProblem], screen: Screen) -> Vec<String> {
    if omitted.is_empty() {
        return vec!["`copepod why` has the details".to_owned()];
    }

    let names: BTreeSet<String> = omitted.iter().map(|problem| problem.name.to_string()).collect();
    let names = Vec::from_iter(names).join(", ");
    screen.wrap(&format!("and {} more ({names}); `copepod why` lists all", omitted.len()), PROBLEM_INDENT)
}

fn introduction(overview: &StatusOverview, screen: Screen) -> Vec<String> {
    let mut lines = vec![verdict(overview)];
    lines.extend(overview.unchecked.iter().flat_map(|why| screen.wrap(&format!("unknown: {why}"), PROBLEM_INDENT)));
    lines
}

fn heading(cluster: &str, overview: &StatusOverview, now: Timestamp) -> Vec<String> {
    let mut lines = vec![format!("Cluster:   {cluster}")];
    if let Some((servers, nodes)) = overview.servers.zip(overview.nodes) {
        let servers = format!("{} of {}", servers.ready, counted(servers.total, "server"));
        lines.push(format!("Machines:  {servers} and {} of {} ready", nodes.ready, counted(nodes.total, "node")));
    }
    if !overview.cordoned.is_empty() {
        lines.push(format!("Cordoned:  {}", abridged(&overview.cordoned, CORDONED_SHOWN_MAX)));
    }

    lines.extend(overview.reboot.iter().map(|progress| format!("Reboot:    {}", plain(progress))));
    lines.extend(overview.machine_loss.iter().map(|summary| format!("Failover:  {summary}")));
    lines.extend(overview.backups.iter().map(|schedules| format!("Backup:    {}", last_backup(schedules, now))));
    lines
}

fn last_backup(schedules: &[ScheduleOverview], now: Timestamp) -> String {
    let Some(newest) = schedules.iter().max_by_key(|schedule| schedule.last_successful_time) else {
        return "none is scheduled; see `copepod backup schedule --help`".to_owned();
    };

    let age = match newest.last_successful_time {
        Some(time) => format!("{} ago", format_age(Some(time), now)),
        None => "none has completed yet".to_owned(),
    };
    format!("{age} (schedule {}{})", newest.name, if newest.suspended { ", suspended" } else { "" })
}

/// Returns a table of the first `n_shown` applications.
fn applications(all: &[ApplicationOverview], n_shown: usize, screen: Screen) -> Vec<String> {
    if all.is_empty() {
        return vec!["no applications".to_owned()];
    }

    let (shown, omitted) = all.split_at(n_shown);
    let mut rows = vec![["NAMESPACE", "APPLICATION", "RELEASE", "READY", "STATE", "URL"].map(str::to_owned)];
    rows.extend(shown.iter().map(row));

    let mut lines = width::fitted_table(&rows, if screen.is_terminal { screen.columns } else { usize::MAX });
    if !omitted.is_empty() {
        let n_ready = omitted.iter().filter(|application| application.state == ApplicationHealth::Ready).count();
        lines.push(format!("and {} more ({n_ready} ready); --all lists them", omitted.len()));
    }
    lines
}

fn row(application: &ApplicationOverview) -> [String; 6] {
    let pods = application.pods;
    let url = if application.urls.is_empty() { "-".to_owned() } else { abridged(&application.urls, 1) };

    [
        application.namespace.clone(),
        application.shown_name().to_owned(),
        application.release.map_or("-".to_owned(), |number| number.to_string()),
        if pods.total == 0 { "-".to_owned() } else { format!("{}/{}", pods.ready, pods.total) },
        state(application),
        url,
    ]
}

pub(in crate::verbs) fn state(application: &ApplicationOverview) -> String {
    match application.state {
        ApplicationHealth::Stopped if application.pods.ready > 0 => "PartlyStopped".to_owned(),
        state => format!("{state:?}"),
    }
}

fn verdict(overview: &StatusOverview) -> String {
    if !overview.problems.is_empty() {
        return format!("{}:", counted(overview.problems.len(), "problem"));
    }
    if overview.verdict != StatusVerdict::Ok {
        return "not everything could be checked:".to_owned();
    }

    let scope = if overview.partial { " among the objects that you may read" } else { "" };
    match overview.applications.iter().filter(|it| it.state == ApplicationHealth::Starting).count() {
        0 => format!("no known problem now{scope}"),
        n_starting => format!("waiting for {} to become ready", counted(n_starting, "application")),
    }
}

fn title(problem: &StatusProblem) -> String {
    let severity = match problem.severity {
        _ if problem.silenced => "silenced",
        AlertSeverity::Critical => "critical",
        AlertSeverity::Warning => "warning",
    };
    format!("{severity}: {} ({})", place(&problem.object), problem.name)
}

/// Describes a problem. Its title and its related problems may each take `rows`, and its message and its hint twice
/// as many.
fn details(problem: &StatusProblem, screen: Screen, rows: usize) -> Vec<String> {
    let double = rows.saturating_mul(2);
    let mut lines = screen.fit(&title(problem), rows);
    lines.extend(screen.fit(&format!("  {}", problem.message), double));
    if !problem.related.is_empty() {
        let related = problem.related.iter().map(|related| format!("{} ({})", place(&related.object), related.name));
        lines.extend(screen.fit(&format!("  same cause: {}", related.collect::<Vec<_>>().join(", ")), rows));
    }

    // A shortened hint could end in half a command.
    let hint = screen.wrap(&format!("  hint: {}", problem.cure), PROBLEM_INDENT);
    if screen.height(&hint) <= double {
        lines.extend(hint);
    }
    lines
}

fn place(object: &FindingSubject) -> String {
    if object.namespace.is_empty() { object.to_string() } else { format!("{object} in {}", object.namespace) }
}

fn shorten(line: &str, length: usize) -> String {
    if line.chars().count() <= length {
        return line.to_owned();
    }
    line.chars().take(length.saturating_sub(3)).chain("...".chars()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn overview(n_applications: usize, n_problems: usize) -> StatusOverview {
        let object = json!({"kind": "Deployment", "namespace": "shop", "name": "web"});
        let problem = json!({
            "name": "PodPending", "severity": "warning", "object": object, "firing": true, "silenced": false,
            "message": "long ".repeat(100), "cure": "long ".repeat(100), "since": "2030-01-01T00:00:00Z",
            "related": [{"name": "SiteDown", "object": object, "message": ""}],
        });
        let count = json!({"ready": 3, "total": 3});
        let urls = ["https://an-address-that-needs-a-second-row.example.org"];
        let application = json!({"urls": urls, "namespace": "shop", "name": "blog", "state": "ready", "pods": count});

        let overview = json!({
            "verdict": "unknown", "unchecked": ["the leader is new", "s2 is silent"],
            "servers": count, "nodes": count, "backups": [], "machineLoss": "any one machine may fail",
            "applications": vec![application; n_applications], "problems": vec![problem; n_problems],
        });
        serde_json::from_value(overview).unwrap()
    }

    #[test]
    fn any_number_of_applications_and_problems_fits_on_one_screen() {
        for n_applications in 0..30 {
            for n_problems in 0..8 {
                for screen in [Screen::of(None), Screen::of(Some((80, 24)))] {
                    let lines =
                        render("prod", &overview(n_applications, n_problems), screen, false, Timestamp::UNIX_EPOCH);
                    let n_rows: usize = lines.iter().map(|line| line.as_bytes().chunks(80).count().max(1)).sum();
                    assert!(n_rows <= 22, "{lines:#?}");
                    assert_eq!(lines.iter().any(|line| line.ends_with("example.org")), n_applications > 0);
                }
            }
        }
    }

    #[test]
    fn many_problems_of_one_kind_hide_no_other_kind() {
        let mut overview = overview(10, 30);
        overview.problems[28].name = "UnconfinedRole".into();
        overview.problems[29].name = "PortStillPublic".into();

        let shown = render("prod", &overview, Screen::of(Some((80, 24))), false, Timestamp::UNIX_EPOCH).join("\n");
        assert!(shown.contains("UnconfinedRole") && shown.contains("PortStillPublic"), "{shown}");
    }

    #[test]
    fn lines_are_broken_for_a_terminal_but_not_for_a_script() {
        let mut overview = overview(2, 2);
        let failover = "any one server may fail; not safe to lose: 1 of 3 nodes; see `copepod plan --lose web-2`";
        overview.machine_loss = Some(failover.to_owned());
        let lines =
            |terminal, shows_all| render("prod", &overview, Screen::of(terminal), shows_all, Timestamp::UNIX_EPOCH);

        for shows_all in [false, true] {
            let shown = lines(Some((80, 24)), shows_all);
            assert!(shown.iter().all(|line| line.len() <= 80), "{shown:#?}");
            assert!(shown.contains(&"           `copepod plan --lose web-2`".to_owned()), "{shown:#?}");

            let piped = lines(None, shows_all);
            assert!(piped.contains(&format!("Failover:  {failover}")), "{piped:#?}");
            assert!(piped.iter().any(|line| line.starts_with("shop ") && line.ends_with("example.org")), "{piped:#?}");
        }
    }

    #[test]
    fn a_larger_terminal_shows_more() {
        let screen = Screen::of(Some((200, 60)));
        let text = render("prod", &overview(40, 0), screen, false, Timestamp::UNIX_EPOCH).join("\n");
        assert_eq!(text.matches("blog").count(), 40);
    }

    #[test]
    fn the_complete_form_omits_nothing() {
        let text = render("prod", &overview(50, 9), Screen::of(None), true, Timestamp::UNIX_EPOCH).join("\n");
        assert_eq!(text.matches("blog").count(), 50);
        assert_eq!(text.matches("long").count(), 9 * 200);
    }

    #[test]
    fn cordoned_nodes_are_shown_only_if_there_are_some() {
        let mut overview = overview(1, 0);
        let text = |overview: &StatusOverview| {
            render("prod", overview, Screen::of(None), true, Timestamp::UNIX_EPOCH).join("\n")
        };
        assert!(!text(&overview).contains("Cordoned"));

        overview.cordoned = vec!["n2".to_owned(), "n3".to_owned()];
        assert!(text(&overview).contains("\nCordoned:  n2, n3\n"), "{}", text(&overview));
    }

    #[test]
    fn an_incomplete_check_is_not_reported_as_healthy() {
        let expected = ["not everything could be checked:", "unknown: the leader is new", "unknown: s2 is silent"];
        assert_eq!(attention(&overview(1, 0), Screen::of(None)), expected);
    }

    #[test]
    fn free_rows_go_to_the_worst_hint_and_to_causes() {
        let mut overview = overview(1, 2);
        overview.unchecked.clear();
        overview.problems[0].message = "it crashes".to_owned();
        overview.problems[0].cure = format!("{}the fix", "long ".repeat(40));
        overview.problems[1].message = format!("{}the cause", "long ".repeat(30));

        let text = render("prod", &overview, Screen::of(None), false, Timestamp::UNIX_EPOCH).join("\n");
        assert!(["the fix", "the cause", "has the details"].iter().all(|part| text.contains(part)), "{text}");
    }
}
