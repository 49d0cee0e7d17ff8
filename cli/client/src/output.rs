//! What commands print: tables, changed fields, progress, and texts from JSON.

pub mod formats;

use std::{
    fmt::Display,
    pin::pin,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

pub use copepod_api::json::{list, text};
use serde_json::Value;
use similar::{Algorithm, ChangeTag, capture_diff_slices_deadline, group_diff_ops};
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(2);

/// How many unchanged lines are shown before and after a change of a text.
const CONTEXT_LINES: usize = 3;

/// How long to search for the shortest differences of an object's texts. After that they are correct, but longer.
const DIFF_TIMEOUT: Duration = Duration::from_secs(1);

/// How many lines of routine news a command prints, such as unchanged objects. It counts them if there are more.
pub const ROUTINE_LINES_MAX: usize = 50;

/// Whether a question is open on the terminal, which all tasks share.
static IS_ASKING: AtomicBool = AtomicBool::new(false);

/// Says on standard error what a command is busy with, once that takes long.
pub async fn with_progress<T>(doing: impl Fn() -> String, work: impl Future<Output = T>) -> T {
    let (mut work, began) = (pin!(work), Instant::now());
    loop {
        match tokio::time::timeout(INTERVAL, &mut work).await {
            Ok(done) => return done,
            Err(_) if IS_ASKING.load(Ordering::Relaxed) => (),
            Err(_) => eprintln!("{} ({} s)", doing(), began.elapsed().as_secs()),
        }
    }
}

/// Keeps lines of progress from running over a question.
pub async fn without_progress<T>(question: impl Future<Output = T>) -> T {
    IS_ASKING.store(true, Ordering::Relaxed);
    let answer = question.await;
    IS_ASKING.store(false, Ordering::Relaxed);
    answer
}

/// `1 node`, `2 nodes`. For nouns whose plural ends in a plain `s`.
pub fn counted<N: Display + PartialEq + From<u8>>(n: N, noun: &str) -> String {
    if n == N::from(1) { format!("1 {noun}") } else { format!("{n} {noun}s") }
}

/// Returns the lines, or only their summary if there are more than `ROUTINE_LINES_MAX`.
pub fn summarized(lines: Vec<String>, summary: impl FnOnce(usize) -> String) -> Vec<String> {
    if lines.len() > ROUTINE_LINES_MAX { vec![summary(lines.len())] } else { lines }
}

/// Joins the first items with commas, and counts the others: `web, db and 3 more`.
pub fn abridged(items: impl IntoIterator<Item = impl Display>, shown_max: usize) -> String {
    let mut items = items.into_iter();
    let shown: Vec<String> = items.by_ref().take(shown_max).map(|item| item.to_string()).collect();
    match items.count() {
        0 => shown.join(", "),
        n_more => format!("{} and {n_more} more", shown.join(", ")),
    }
}

/// A string without its quotes; anything else as JSON.
pub fn unquoted(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Without escape sequences, and without control characters other than line feeds and tabs. Containers and other users
/// choose much of what Copepod quotes, and could clear the screen or set the clipboard with it.
pub fn plain(text: &str) -> String {
    let (mut out, mut letters) = (String::with_capacity(text.len()), text.chars().peekable());
    while let Some(letter) = letters.next() {
        if letter != '\x1b' {
            out.extend((!letter.is_control() || matches!(letter, '\n' | '\t')).then_some(letter));
            continue;
        }
        // ECMA-48: a control string ends at a control character, any other sequence with a final byte.
        let (within, ends) = match letters.next_if(|it| matches!(it, '[' | ']' | 'P' | 'X' | '^' | '_')) {
            Some('[') => (' '..='?', true),
            Some(_) => (' '..=char::MAX, false),
            None => (' '..='/', true),
        };
        while letters.next_if(|it| within.contains(it)).is_some() {}
        letters.next_if(|it| ends && it.is_ascii_graphic());
    }
    out
}

/// `println!` for lines that quote logs, events or messages.
macro_rules! say {
    ($($format:tt)*) => { println!("{}", $crate::output::plain(&format!($($format)*))) };
}
pub(crate) use say;

/// A text from the server. Other users chose it, so it gets no say over the terminal.
pub fn printable(value: &Value) -> String {
    text(value).replace(char::is_control, " ")
}

pub fn time(value: &Value) -> String {
    text(value).parse().map(copepod_api::time::rfc3339).unwrap_or_default()
}

/// Columns that are as wide as their content. They only grow, so that later rows line up with earlier ones.
#[derive(Default)]
pub struct TableColumns(Vec<usize>);

impl TableColumns {
    pub fn format(&mut self, rows: &[impl AsRef<[String]>]) -> String {
        let clean = |row: &[String]| row.iter().map(|cell| plain(cell).replace(['\n', '\t'], " ")).collect();
        let rows: Vec<Vec<String>> = rows.iter().map(|row| clean(row.as_ref())).collect();
        for row in &rows {
            self.0.resize(self.0.len().max(row.len()), 0);
            self.0.iter_mut().zip(row).for_each(|(width, cell)| *width = cell.chars().count().max(*width));
        }
        let line = |row: &[String]| {
            let pad = |(cell, width): (&String, &usize)| cell.clone() + &" ".repeat(width + 3 - cell.chars().count());
            row.iter().zip(&self.0).map(pad).collect::<String>().trim_end().to_owned() + "\n"
        };
        rows.iter().map(|row| line(row)).collect()
    }
}

pub fn table(rows: &[impl AsRef<[String]>]) -> String {
    TableColumns::default().format(rows)
}

/// Old and new values of fields. Of a text with several lines, such as a file in a ConfigMap, the parts that differ.
pub fn field_lines(fields: &Value) -> Vec<String> {
    let deadline = Instant::now() + DIFF_TIMEOUT;
    let mut lines = Vec::new();
    for field in list(fields) {
        let (path, before, after) = (printable(&field["path"]), &field["before"], &field["after"]);
        match before
            .as_str()
            .zip(after.as_str())
            .filter(|(before, after)| before.contains('\n') && after.contains('\n'))
        {
            Some((before, after)) => lines.extend(hunk_lines(&path, before, after, deadline)),
            None => {
                let values = [('-', before), ('+', after)].into_iter().filter(|(_, value)| !value.is_null());
                lines.extend(values.map(|(sign, value)| plain(&format!("  {sign} {path}: {value}"))));
            }
        }
    }
    lines
}

/// Returns each group of changed lines with its context, under a heading with its line number in the old text.
fn hunk_lines(path: &str, before: &str, after: &str, deadline: Instant) -> Vec<String> {
    // A final line feed that only one text has is shown as an empty line.
    let (before, after) = before.strip_suffix('\n').zip(after.strip_suffix('\n')).unwrap_or((before, after));
    let before: Vec<&str> = before.split('\n').collect();
    let after: Vec<&str> = after.split('\n').collect();
    let operations = capture_diff_slices_deadline(Algorithm::Myers, &before, &after, Some(deadline.into_std()));

    let mut lines = Vec::new();
    for hunk in group_diff_ops(operations, CONTEXT_LINES) {
        let start = hunk.iter().map(|operation| operation.old_range().start).min().unwrap_or(0);
        lines.push(format!("    {path}, from line {}:", start + 1));

        for change in hunk.iter().flat_map(|operation| operation.iter_changes(&before, &after)) {
            let sign = match change.tag() {
                ChangeTag::Equal => ' ',
                ChangeTag::Delete => '-',
                ChangeTag::Insert => '+',
            };
            lines.push(format!("  {sign}   {}", change.value().replace(char::is_control, " ")));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn escape_sequences_do_not_reach_the_terminal() {
        for (text, expected) in [
            ("\x1b[2J\x1b[1;31mred\x1b[0m\r\n\tnext", "red\n\tnext"),
            ("a\x1b]0;title\x07b\x1b]52;c;eA==\x1b\\c", "abc"),
            ("\x1bc\x1b(0é\x08\u{9b}\x7f\x1b", "é"),
            ("\x1b]0;endless\nsecond line", "\nsecond line"),
        ] {
            assert_eq!(plain(text), expected);
        }
    }

    #[test]
    fn a_change_of_a_file_is_shown_with_its_context() {
        let fields = json!([
            {"path": "data.conf", "before": "a\nb\nc\n", "after": "a\nx\ny\nc\n"},
            {"path": "spec.replicas", "before": null, "after": 2},
        ]);
        assert_eq!(
            field_lines(&fields),
            [
                "    data.conf, from line 1:",
                "      a",
                "  -   b",
                "  +   x",
                "  +   y",
                "      c",
                "  + spec.replicas: 2"
            ]
        );
    }

    #[test]
    fn distant_changes_are_separate_hunks() {
        let before: String = (1..=200).map(|number| format!("<{number}>\n")).collect();
        let after = before.replace("<3>", "three").replace("<198>\n", "");

        let lines = field_lines(&json!([{"path": "f", "before": before, "after": after}]));
        assert_eq!(
            lines.iter().map(|line| line.trim()).collect::<Vec<_>>().join("|"),
            "f, from line 1:|<1>|<2>|-   <3>|+   three|<4>|<5>|<6>|f, from line 195:|<195>|<196>|<197>|-   <198>|<199>|<200>"
        );
    }

    #[test]
    fn after_the_deadline_a_difference_is_longer_but_complete() {
        let past = Instant::now() - Duration::from_millis(1);
        assert_eq!(
            hunk_lines("f", "a\nb\nc\n", "x\nb\ny\n", past)[1..],
            ["  -   a", "  -   b", "  -   c", "  +   x", "  +   b", "  +   y"]
        );
    }

    #[test]
    fn only_one_is_singular() {
        assert_eq!([0_u64, 1, 11].map(|n| counted(n, "file")), ["0 files", "1 file", "11 files"]);
    }
}
