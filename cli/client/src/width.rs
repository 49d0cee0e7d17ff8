//! Fits tables and sentences to the width of a terminal, without omitting anything.
//!
//! Output to a pipe or a file is never fitted, because scripts expect each row and each message on one line.

use std::io::{self, IsTerminal};

use crate::{
    os,
    output::{plain, table},
};

/// The columns and rows of a terminal that does not report its size.
pub const DEFAULT_SIZE: (usize, usize) = (80, 24);

/// Returns the columns and rows of the standard output, or `None` if it is not a terminal.
pub fn terminal_size() -> Option<(usize, usize)> {
    let reported = os::terminal_size();
    io::stdout().is_terminal().then(|| reported.map_or(DEFAULT_SIZE, |(columns, rows)| (columns.into(), rows.into())))
}

/// Prints a table whose first row is the header.
pub fn print_table(rows: &[impl AsRef<[String]>]) {
    let width = terminal_size().map_or(usize::MAX, |(columns, _)| columns);
    fitted_table(rows, width).iter().for_each(|line| println!("{line}"));
}

/// Returns the lines of a table whose first row is the header. If it is too wide, the cells of its last columns go
/// below their rows, each with its heading.
pub fn fitted_table(rows: &[impl AsRef<[String]>], width: usize) -> Vec<String> {
    let rows = Vec::from_iter(rows.iter().map(AsRef::as_ref));
    let header = rows.first().copied().unwrap_or_default();
    let with_columns = |count: usize| table(&Vec::from_iter(rows.iter().map(|row| &row[..count])));
    let fits = |count: &usize| with_columns(*count).lines().all(|line| line.chars().count() <= width);
    let n_columns = (1..=header.len()).rfind(fits).unwrap_or(1);

    let mut lines = Vec::new();
    for (index, (line, row)) in with_columns(n_columns).lines().zip(rows.iter().copied()).enumerate() {
        if !line.is_empty() {
            lines.push(line.to_owned());
        }

        for (heading, cell) in header.iter().zip(row).skip(n_columns) {
            if index > 0 && !["", "-"].contains(&cell.as_str()) {
                lines.extend(wrapped(&format!("  {heading}: {cell}"), 4, width));
            }
        }
    }
    lines
}

/// Breaks a text at spaces, and indents the lines after the first. A long word and a command in backquotes stay on
/// one line, so that they can be copied.
pub fn wrapped(text: &str, indent: usize, width: usize) -> Vec<String> {
    let text = plain(text).replace(['\n', '\t'], " ");
    let is_balanced = text.matches('`').count().is_multiple_of(2);
    let mut is_quoted = false;
    let words = text.split_inclusive(|letter| {
        is_quoted ^= is_balanced && letter == '`';
        letter == ' ' && !is_quoted
    });

    let mut lines = Vec::new();
    let mut line = String::new();
    for word in words {
        let fits = line.chars().count() + word.trim_end().chars().count() <= width;
        if !fits && !line.trim().is_empty() && word != " " {
            lines.push(line.trim_end().to_owned());
            line = " ".repeat(indent);
        }
        line.push_str(word);
    }
    lines.push(line.trim_end().to_owned());
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_columns_that_do_not_fit_go_below_their_rows() {
        let rows = [
            ["SERVICE", "STATE", "IMAGE", "PORTS"],
            ["web", "Running", "example.org/shop/web:1.4", "80->80/tcp"],
            ["db", "Stopped", "postgres:17", "-"],
            ["", "", "", "a second line"],
        ]
        .map(|row| row.map(str::to_owned));

        assert_eq!(fitted_table(&rows, usize::MAX).join("\n") + "\n", table(&rows));
        let expected = [
            "SERVICE   STATE",
            "web       Running",
            "  IMAGE: example.org/shop/web:1.4",
            "  PORTS: 80->80/tcp",
            "db        Stopped",
            "  IMAGE: postgres:17",
            "  PORTS: a second line",
        ];
        assert_eq!(fitted_table(&rows, 40), expected);
    }

    #[test]
    fn commands_and_long_words_are_not_broken() {
        let text = "  hint: see https://example.org/a/long/path, or run `copepod why web` again";
        let expected =
            ["  hint: see", "    https://example.org/a/long/path,", "    or run", "    `copepod why web`", "    again"];
        assert_eq!(wrapped(text, 4, 22), expected);
        assert_eq!(wrapped("one ` two three", 0, 9), ["one ` two", "three"]);
    }
}
