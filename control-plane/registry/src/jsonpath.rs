//! Simple JSON paths, as CustomResourceDefinitions use them: `.spec.size`,
//! `.status.conditions[?(@.type=="Ready")].status`, `.metadata.labels['example.com/colour']`, `.items[0]`.

use serde_json::Value;

/// No column or replica count needs a longer path.
const BYTES_MAX: usize = 1024;

#[derive(Clone, Debug, PartialEq)]
pub struct JsonPath(Vec<Step>);

#[derive(Clone, Debug, PartialEq)]
enum Step {
    Field(String),
    Index(i64),
    /// All entries of a list or map.
    All,
    /// A range of a list: start and end, excluding the end. Negative numbers count from the end of the list.
    Range(Option<i64>, Option<i64>),
    /// Entries whose field has this value.
    Where(Vec<String>, String),
}

impl JsonPath {
    pub fn parse(text: &str) -> Result<JsonPath, String> {
        if text.len() > BYTES_MAX {
            return Err(format!("may not be longer than {BYTES_MAX} bytes"));
        }
        let text = text.strip_prefix('$').unwrap_or(text);
        if !text.starts_with(['.', '[']) {
            return Err("must begin with `.`".to_owned());
        }
        let mut steps = Vec::new();
        let mut rest = text;
        while !rest.is_empty() {
            if let Some(after) = rest.strip_prefix('[') {
                let end = closing(after).ok_or("unclosed bracket")?;
                steps.push(bracket(&after[..end])?);
                rest = &after[end + 1..];
                continue;
            }
            let after = rest.strip_prefix('.').ok_or_else(|| format!("expected `.` or `[` at {rest:?}"))?;
            let end = after.find(['.', '[']).unwrap_or(after.len());
            let name = &after[..end];
            match name {
                "" if steps.is_empty() && after.is_empty() => {}
                "" => return Err("a name is missing after `.`".to_owned()),
                "*" => steps.push(Step::All),
                name => steps.push(Step::Field(name.replace("\\", ""))),
            }
            rest = &after[end..];
        }
        Ok(JsonPath(steps))
    }

    /// The first value at the path.
    pub fn find<'a>(&self, value: &'a Value) -> Option<&'a Value> {
        self.all(value).into_iter().next()
    }

    pub fn all<'a>(&self, value: &'a Value) -> Vec<&'a Value> {
        self.0.iter().fold(vec![value], |found, step| found.into_iter().flat_map(|value| step.below(value)).collect())
    }

    /// The field names of the path if it has nothing else. Only such a path can be used to set a value.
    pub fn names(&self) -> Option<Vec<&str>> {
        let name = |step: &'_ Step| matches!(step, Step::Field(_));
        if !self.0.iter().all(name) {
            return None;
        }
        Some(
            self.0
                .iter()
                .filter_map(|step| if let Step::Field(name) = step { Some(name.as_str()) } else { None })
                .collect(),
        )
    }
}

impl Step {
    fn below<'a>(&self, value: &'a Value) -> Vec<&'a Value> {
        match self {
            Step::Field(name) => value.get(name).into_iter().collect(),
            Step::Index(index) => {
                let items = value.as_array().map_or(&[][..], Vec::as_slice);
                let at = if *index < 0 { index + items.len() as i64 } else { *index };
                usize::try_from(at).ok().and_then(|at| items.get(at)).into_iter().collect()
            }
            Step::All => match value {
                Value::Array(items) => items.iter().collect(),
                Value::Object(fields) => fields.values().collect(),
                _ => Vec::new(),
            },
            Step::Range(from, to) => {
                let items = value.as_array().map_or(&[][..], Vec::as_slice);
                let place = |at: i64| {
                    let at = if at < 0 { at + items.len() as i64 } else { at };
                    usize::try_from(at).unwrap_or(0).min(items.len())
                };
                let (from, to) = (from.map_or(0, place), to.map_or(items.len(), place));
                items.get(from..to).into_iter().flatten().collect()
            }
            Step::Where(names, wanted) => {
                let holds = |item: &&Value| {
                    let found = names.iter().try_fold(*item, |value, name| value.get(name));
                    found.is_some_and(|found| match found {
                        Value::String(text) => text == wanted,
                        other => serde_json::from_str::<Value>(wanted).is_ok_and(|wanted| *other == wanted),
                    })
                };
                value.as_array().into_iter().flatten().filter(holds).collect()
            }
        }
    }
}

/// The position of the closing bracket, after nested brackets and quotes.
fn closing(text: &str) -> Option<usize> {
    let mut quote = None;
    let mut depth = 0;
    for (at, letter) in text.char_indices() {
        match (quote, letter) {
            (Some(open), letter) if open == letter => quote = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => quote = Some(letter),
            (None, '[') => depth += 1,
            (None, ']') if depth == 0 => return Some(at),
            (None, ']') => depth -= 1,
            (None, _) => {}
        }
    }
    None
}

fn bracket(inside: &str) -> Result<Step, String> {
    let inside = inside.trim();
    if inside == "*" {
        return Ok(Step::All);
    }
    if inside.is_empty() {
        return Ok(Step::Range(None, None));
    }
    if let Some(name) = unquoted(inside) {
        return Ok(Step::Field(name.to_owned()));
    }
    if let Some(condition) = inside.strip_prefix("?(").and_then(|rest| rest.strip_suffix(')')) {
        let (left, right) = condition.split_once("==").ok_or("only `==` is supported in a filter")?;
        let left = left.trim().strip_prefix("@.").ok_or("a filter must begin with `@.`")?;
        let right = right.trim();
        let wanted = unquoted(right).unwrap_or(right);
        return Ok(Step::Where(left.split('.').map(str::to_owned).collect(), wanted.to_owned()));
    }
    let wrong = || format!("{inside:?} is not an index, name or filter");
    let number = |text: &str| if text.is_empty() { Ok(None) } else { text.parse().map(Some).map_err(|_| wrong()) };
    match inside.split_once(':') {
        Some((from, to)) => Ok(Step::Range(number(from)?, number(to)?)),
        None => inside.parse().map(Step::Index).map_err(|_| wrong()),
    }
}

fn unquoted(text: &str) -> Option<&str> {
    ['\'', '"'].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_a_path_finds() {
        let object = json!({
            "spec": {"size": 3, "a.b": "dotted"},
            "status": {"conditions": [{"type": "Ready", "status": "True"}, {"type": "Old", "status": "False"}]},
        });
        let cases = [
            (".spec.size", json!(3)),
            ("$.spec['a.b']", json!("dotted")),
            (".status.conditions[?(@.type==\"Old\")].status", json!("False")),
            (".status.conditions[0].type", json!("Ready")),
            (".status.conditions[-1].type", json!("Old")),
            (".status.conditions[*].type", json!("Ready")),
            (".status.conditions[].type", json!("Ready")),
            (".status.conditions[1:].type", json!("Old")),
            (".status.conditions[-2:-1].type", json!("Ready")),
            (".status.conditions[2:1].type", Value::Null),
            (".spec.absent", Value::Null),
            (".status.conditions[7]", Value::Null),
        ];
        for (path, expected) in cases {
            let found = JsonPath::parse(path).unwrap().find(&object).cloned().unwrap_or_default();
            assert_eq!(found, expected, "{path}");
        }
    }

    #[test]
    fn what_is_no_path_is_told() {
        for (path, why) in
            [("spec", "begin with"), (".a[", "unclosed"), (".a..b", "missing"), (".a[b]", "not an index")]
        {
            let said = JsonPath::parse(path).unwrap_err();
            assert!(said.contains(why), "{path}: {said}");
        }
    }
}
