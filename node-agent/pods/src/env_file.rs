//! Environment files (KEP-3721): the simplest subset of what a shell reads.
//!
//! ```text
//! # A comment, which may also follow a value.
//! ADDRESS='10.0.0.5'
//! GREETING='as it stands, with $signs and
//! lines'
//! EMPTY=
//! ```
//! A line that a shell might read differently is an error that names the line.

/// The value of `key`, if the file has one. The rest of the file is not parsed.
pub fn find(text: &str, key: &str) -> Result<Option<String>, String> {
    let mut lines = text.lines().enumerate();
    while let Some((index, line)) = lines.next() {
        let wrong = |what: &str| Err(format!("line {}: {what}", index + 1));
        let line = line.trim_start_matches(BLANKS);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Some((name, value)) = line.split_once('=') else { return wrong("expected NAME='value'") };
        if name.is_empty() || name.ends_with(BLANKS) {
            return wrong("the variable name must come directly before `=`");
        }
        let value = match value.strip_prefix('\'') {
            Some(begun) => match quoted(begun, lines.by_ref().map(|(_, line)| line)) {
                Some(Ok(value)) => value,
                Some(Err(rest)) => {
                    return wrong(&format!("unexpected {rest:?} after the value; only a comment may follow"));
                }
                None => return wrong("the value has no closing quote"),
            },
            None if is_nothing(value) => String::new(),
            None => return wrong("the value must be in single quotes, directly after `=`"),
        };
        if name == key {
            return Ok(Some(value));
        }
    }
    Ok(None)
}

const BLANKS: [char; 2] = [' ', '\t'];

/// Reads a value from after its opening quote; it may continue on further lines. `None` if the closing quote is
/// missing, `Err` with the text after the closing quote if there is some.
fn quoted<'a>(begun: &'a str, mut more: impl Iterator<Item = &'a str>) -> Option<Result<String, &'a str>> {
    let (mut value, mut line) = (String::new(), begun);
    loop {
        if let Some((last, rest)) = line.split_once('\'') {
            value.push_str(last);
            return Some(if is_nothing(rest) { Ok(value) } else { Err(rest) });
        }
        value.push_str(line);
        value.push('\n');
        line = more.next()?;
    }
}

/// Whether the text is empty or only a comment.
fn is_nothing(text: &str) -> bool {
    let rest = text.trim_start_matches(BLANKS);
    rest.is_empty() || (rest.starts_with('#') && rest.len() < text.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_taken_as_they_stand() {
        let text = "# first\n\n  A='1'\nB='two $A # \\n'  # said\nC='x\n\ny'\nD=\nE= # nothing\nA='2'\n";
        let cases = [("A", "1"), ("B", "two $A # \\n"), ("C", "x\n\ny"), ("D", ""), ("E", "")];
        for (key, value) in cases {
            assert_eq!(find(text, key), Ok(Some(value.to_owned())), "{key}");
        }
        assert_eq!(find(text, "F"), Ok(None));
    }

    #[test]
    fn what_a_shell_may_read_otherwise_is_refused_by_its_line() {
        let cases = [
            ("A='1'\nexport", "line 2: expected NAME="),
            ("='1'", "line 1: the variable name"),
            ("B ='1'", "line 1: the variable name"),
            ("B=1", "line 1: the value must be in single quotes"),
            ("B= '1'", "line 1: the value must be in single quotes"),
            ("B=\"1\"", "line 1: the value must be in single quotes"),
            ("B='1'#", "line 1: unexpected \"#\" after the value"),
            ("B='1''2'", "after the value"),
            ("\nB='1\n2", "line 2: the value has no closing quote"),
        ];
        for (text, expected) in cases {
            let why = find(text, "Z").unwrap_err();
            assert!(why.contains(expected), "{text:?}: {why}");
        }
    }
}
