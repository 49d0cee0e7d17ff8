//! A parser for the part of TOML that registry configuration uses: tables, strings, integers, booleans and arrays.
//! Anything else is an error that names its line.

/// Keys stay in the order of the text, which decides which host is tried first.
pub(crate) type TomlTable = Vec<(String, TomlValue)>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TomlValue {
    Text(String),
    Number(i64),
    Bool(bool),
    List(Vec<TomlValue>),
    Table(TomlTable),
}

pub(crate) fn parse(text: &str) -> Result<TomlTable, String> {
    let mut reader = TomlParser { text, at: 0 };
    reader.document().map_err(|reason| {
        let line = text[..reader.at].matches('\n').count() + 1;
        format!("line {line}: {reason}")
    })
}

struct TomlParser<'a> {
    text: &'a str,
    at: usize,
}

impl TomlParser<'_> {
    fn document(&mut self) -> Result<TomlTable, String> {
        let mut document = TomlTable::new();
        let mut place: Vec<String> = Vec::new();
        loop {
            self.skip_lines();
            match self.peek() {
                None => return Ok(document),
                Some('[') => {
                    self.next();
                    if self.peek() == Some('[') {
                        return Err("arrays of tables are not supported".to_owned());
                    }
                    place = self.keys()?;
                    self.expect(']')?;
                    table_at(&mut document, &place)?;
                }
                Some(_) => self.pair(table_at(&mut document, &place)?)?,
            }
            self.skip_spaces();
            if !matches!(self.peek(), None | Some('\n' | '\r' | '#')) {
                return Err("unexpected text at the end of the line".to_owned());
            }
        }
    }

    /// `key = value`
    fn pair(&mut self, table: &mut TomlTable) -> Result<(), String> {
        let mut keys = self.keys()?;
        self.expect('=')?;
        let value = self.value()?;
        let Some(key) = keys.pop() else { return Err("a key is missing".to_owned()) };
        let table = table_at(table, &keys)?;
        if table.iter().any(|(known, _)| *known == key) {
            return Err(format!("duplicate key {key:?}"));
        }
        table.push((key, value));
        Ok(())
    }

    /// `host."https://mirror.example.com".header`
    fn keys(&mut self) -> Result<Vec<String>, String> {
        let mut keys = Vec::new();
        loop {
            self.skip_spaces();
            keys.push(match self.peek() {
                Some('"') => self.basic()?,
                Some('\'') => self.literal()?,
                _ => {
                    let is_bare = |character: char| character.is_ascii_alphanumeric() || "-_".contains(character);
                    let key = self.take_while(is_bare);
                    if key.is_empty() {
                        return Err(
                            "expected a key; quote keys that contain characters other than letters and digits".into()
                        );
                    }
                    key
                }
            });
            self.skip_spaces();
            if self.peek() != Some('.') {
                return Ok(keys);
            }
            self.next();
        }
    }

    fn value(&mut self) -> Result<TomlValue, String> {
        self.skip_spaces();
        match self.peek() {
            Some('"') => self.basic().map(TomlValue::Text),
            Some('\'') => self.literal().map(TomlValue::Text),
            Some('[') => {
                self.next();
                let mut list = Vec::new();
                loop {
                    self.skip_lines();
                    if self.peek() == Some(']') {
                        self.next();
                        return Ok(TomlValue::List(list));
                    }
                    list.push(self.value()?);
                    self.skip_lines();
                    if self.peek() != Some(']') {
                        self.expect(',')?;
                    }
                }
            }
            Some('{') => {
                self.next();
                let mut table = TomlTable::new();
                loop {
                    self.skip_lines();
                    if self.peek() == Some('}') {
                        self.next();
                        return Ok(TomlValue::Table(table));
                    }
                    self.pair(&mut table)?;
                    self.skip_lines();
                    if self.peek() != Some('}') {
                        self.expect(',')?;
                    }
                }
            }
            _ => match self.take_while(|character| character.is_ascii_alphanumeric() || "+-_.:".contains(character)) {
                word if word == "true" => Ok(TomlValue::Bool(true)),
                word if word == "false" => Ok(TomlValue::Bool(false)),
                word => word.replace('_', "").parse().map(TomlValue::Number).map_err(|_| {
                    format!("invalid value {word:?}; strings must be quoted, and numbers must be integers")
                }),
            },
        }
    }

    /// `"with \"escapes\""`
    fn basic(&mut self) -> Result<String, String> {
        self.next();
        let mut text = String::new();
        loop {
            if matches!(self.peek(), None | Some('\n')) {
                return Err("unterminated string".to_owned());
            }
            match self.next() {
                Some('"') if text.is_empty() && self.peek() == Some('"') => {
                    return Err("multi-line strings are not supported".to_owned());
                }
                Some('"') => return Ok(text),
                Some('\\') => text.push(match self.next() {
                    Some('n') => '\n',
                    Some('t') => '\t',
                    Some('r') => '\r',
                    Some(same @ ('"' | '\\')) => same,
                    Some(kind @ ('u' | 'U')) => {
                        let digits: String = (0..if kind == 'u' { 4 } else { 8 }).filter_map(|_| self.next()).collect();
                        let character = u32::from_str_radix(&digits, 16).ok().and_then(char::from_u32);
                        character.ok_or_else(|| format!("invalid Unicode escape \\{kind}{digits}"))?
                    }
                    _ => return Err("invalid escape sequence".to_owned()),
                }),
                Some(character) => text.push(character),
                None => (),
            }
        }
    }

    /// `'as it stands'`
    fn literal(&mut self) -> Result<String, String> {
        self.next();
        let text = self.take_while(|character| character != '\'' && character != '\n');
        self.expect('\'')?;
        Ok(text)
    }

    fn peek(&self) -> Option<char> {
        self.text[self.at..].chars().next()
    }

    fn next(&mut self) -> Option<char> {
        let next = self.peek()?;
        self.at += next.len_utf8();
        Some(next)
    }

    fn expect(&mut self, wanted: char) -> Result<(), String> {
        self.skip_spaces();
        match self.peek() {
            Some(found) if found == wanted => {
                self.next();
                Ok(())
            }
            Some(found) => Err(format!("expected {wanted:?}, found {found:?}")),
            None => Err(format!("expected {wanted:?}, found the end of the file")),
        }
    }

    fn take_while(&mut self, fits: impl Fn(char) -> bool) -> String {
        let begin = self.at;
        while self.peek().is_some_and(&fits) {
            self.next();
        }
        self.text[begin..self.at].to_owned()
    }

    fn skip_spaces(&mut self) {
        self.take_while(|character| matches!(character, ' ' | '\t'));
    }

    /// Skips spaces, line breaks and comments.
    fn skip_lines(&mut self) {
        loop {
            self.take_while(|character| matches!(character, ' ' | '\t' | '\r' | '\n'));
            if self.peek() != Some('#') {
                return;
            }
            self.take_while(|character| character != '\n');
        }
    }
}

/// Returns the table at this path, and creates it if it does not exist.
fn table_at<'a>(mut table: &'a mut TomlTable, place: &[String]) -> Result<&'a mut TomlTable, String> {
    for key in place {
        let at = table.iter().position(|(known, _)| known == key).unwrap_or_else(|| {
            table.push((key.clone(), TomlValue::Table(TomlTable::new())));
            table.len() - 1
        });
        table = match &mut table[at].1 {
            TomlValue::Table(inner) => inner,
            _ => return Err(format!("{key:?} is already defined and is not a table")),
        };
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_people_write_for_registries_is_read_in_its_order() {
        let text = "server = \"https://registry-1.docker.io\" # the registry itself\n\n\
                    [host.\"https://b.example.com/v2/hub\"]\r\n  capabilities = [\"pull\", # and\n \"resolve\",]\n  \
                    override_path = true\n[host.'https://a.example.com']\n  client = [['a\\b', \"c\\\"\\u00e4\"]]\n  retries = 1_000\n  \
                    [host.'https://a.example.com'.header]\n    x = { y.z = false }\n";
        let read = format!("{:?}", parse(text).unwrap());
        let expected = r#"[("server", Text("https://registry-1.docker.io")), ("host", Table([
            ("https://b.example.com/v2/hub", Table([("capabilities", List([Text("pull"), Text("resolve")])),
            ("override_path", Bool(true))])), ("https://a.example.com", Table([
            ("client", List([List([Text("a\\b"), Text("c\"ä")])])), ("retries", Number(1000)),
            ("header", Table([("x", Table([("y", Table([("z", Bool(false))]))]))]))]))]))]"#;
        let plain = |text: &str| text.split_whitespace().collect::<String>();
        assert_eq!(plain(&read), plain(expected));
        assert_eq!(parse("").unwrap(), []);
    }

    #[test]
    fn what_is_not_understood_is_named_by_its_line() {
        for (text, line, word) in [
            ("a = 1\nb = yes", 2, "quoted"),
            ("a = \"x", 1, "unterminated"),
            ("a = 1\n\na = 2", 3, "duplicate key"),
            ("a = 1\n[a]", 2, "not a table"),
            ("[[hosts]]", 1, "arrays of tables"),
            ("a = 1 b = 2", 1, "end of the line"),
            ("a = [1 2]", 1, "','"),
            ("\n= 1", 2, "key"),
            ("a = \"\"\"x\"\"\"", 1, "multi-line"),
            ("a = 1.5", 1, "integers"),
            ("a = \"\\q\"", 1, "escape"),
            ("[a", 1, "end of the file"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.starts_with(&format!("line {line}: ")) && error.contains(word), "{text:?}: {error}");
        }
    }
}
