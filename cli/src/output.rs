//! What commands print: tables, changed fields, progress, and texts from JSON.

use std::{pin::pin, time::Duration};

use serde_json::Value;
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(2);

/// Says on standard error what a command is busy with, once that takes long.
pub async fn with_progress<T>(doing: impl Fn() -> String, work: impl Future<Output = T>) -> T {
    let (mut work, began) = (pin!(work), Instant::now());
    loop {
        match tokio::time::timeout(INTERVAL, &mut work).await {
            Ok(done) => return done,
            Err(_) => eprintln!("{} ({} s)", doing(), began.elapsed().as_secs()),
        }
    }
}

pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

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
        for row in rows.iter().map(AsRef::as_ref) {
            self.0.resize(self.0.len().max(row.len()), 0);
            self.0.iter_mut().zip(row).for_each(|(width, cell)| *width = cell.chars().count().max(*width));
        }
        let line = |row: &[String]| {
            let pad = |(cell, width): (&String, &usize)| cell.clone() + &" ".repeat(width + 3 - cell.chars().count());
            row.iter().zip(&self.0).map(pad).collect::<String>().trim_end().to_owned() + "\n"
        };
        rows.iter().map(|row| line(row.as_ref())).collect()
    }
}

pub fn table(rows: &[impl AsRef<[String]>]) -> String {
    TableColumns::default().format(rows)
}

/// Old and new values of fields. Of a text with several lines, such as a file in a ConfigMap, the part that differs.
pub fn field_lines(fields: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    for field in list(fields) {
        let (path, before, after) = (printable(&field["path"]), &field["before"], &field["after"]);
        match before
            .as_str()
            .zip(after.as_str())
            .filter(|(before, after)| before.contains('\n') && after.contains('\n'))
        {
            Some((before, after)) => {
                let (before, after): (Vec<_>, Vec<_>) = (before.split('\n').collect(), after.split('\n').collect());
                let n_first = before.iter().zip(&after).take_while(|(one, other)| one == other).count();
                let (before, after) = (&before[n_first..], &after[n_first..]);
                let n_last =
                    before.iter().rev().zip(after.iter().rev()).take_while(|(one, other)| one == other).count();
                lines.push(format!("    {path}, from line {}:", n_first + 1));
                for (sign, own) in [('-', before), ('+', after)] {
                    lines.extend(
                        own[..own.len() - n_last]
                            .iter()
                            .map(|line| format!("  {sign}   {}", line.replace(char::is_control, " "))),
                    );
                }
            }
            None => {
                let values = [('-', before), ('+', after)].into_iter().filter(|(_, value)| !value.is_null());
                lines.extend(values.map(|(sign, value)| format!("  {sign} {path}: {value}")));
            }
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn of_a_file_only_the_lines_that_differ_are_shown() {
        let fields = json!([
            {"path": "data.conf", "before": "a\nb\nc\n", "after": "a\nx\ny\nc\n"},
            {"path": "spec.replicas", "before": null, "after": 2},
        ]);
        assert_eq!(
            field_lines(&fields),
            ["    data.conf, from line 2:", "  -   b", "  +   x", "  +   y", "  + spec.replicas: 2"]
        );
    }
}
