//! The values of `-o` that print objects: JSON, YAML, and kubectl's JSONPath templates and custom columns.

use std::io::{self, IsTerminal};

use copepod_api::{decode, json, jsonpath::JsonPath};
use serde_json::Value;

use crate::output::{self, list};

#[derive(Clone, Debug, PartialEq)]
pub enum OutputFormat {
    Wide,
    Name,
    Json,
    Yaml,
    Template(Vec<TemplatePart>),
    Columns(Vec<(String, JsonPath)>),
}

#[derive(Clone, Debug, PartialEq)]
pub enum TemplatePart {
    Text(String),
    Path(TemplatePath),
    Range(TemplatePath, Vec<TemplatePart>),
}

#[derive(Clone, Debug, PartialEq)]
pub struct TemplatePath {
    path: JsonPath,
    /// It begins with `$`, and so ignores the ranges around it.
    is_absolute: bool,
}

impl OutputFormat {
    pub fn parse(text: &str) -> Result<OutputFormat, String> {
        let column = |text: &str| {
            let (heading, field) = text.split_once(':').ok_or_else(|| format!("{text:?} must be HEADING:PATH"))?;
            Ok::<_, String>((heading.to_owned(), field_path(field)?))
        };
        match text.split_once('=').unwrap_or((text, "")) {
            ("wide", "") => Ok(OutputFormat::Wide),
            ("name", "") => Ok(OutputFormat::Name),
            ("json", "") => Ok(OutputFormat::Json),
            ("yaml", "") => Ok(OutputFormat::Yaml),
            ("jsonpath", template) if !template.is_empty() => parse_template(template).map(OutputFormat::Template),
            ("custom-columns", all) => all.split(',').map(column).collect::<Result<_, _>>().map(OutputFormat::Columns),
            _ => Err("use json, yaml, wide, name, jsonpath=TEMPLATE or custom-columns=HEADING:PATH,...".to_owned()),
        }
    }

    /// Whether the server's `Table` has what it prints.
    pub fn is_table(&self) -> bool {
        matches!(self, OutputFormat::Wide | OutputFormat::Name)
    }

    /// An object, or a `List`, as text.
    pub fn render(&self, value: &Value, with_header: bool) -> String {
        match self {
            // A file keeps them, because they tell `apply` which fields are the user's.
            OutputFormat::Yaml if io::stdout().is_terminal() => decode::to_yaml(&without_managed_fields(value.clone())),
            OutputFormat::Yaml => decode::to_yaml(value),
            OutputFormat::Template(parts) => expand(parts, value, value),
            OutputFormat::Columns(columns) => {
                let objects = if value["kind"] == "List" { list(&value["items"]) } else { std::slice::from_ref(value) };
                let cell =
                    |found: Vec<&Value>| if found.is_empty() { "<none>".to_owned() } else { joined(&found, ",") };
                let row = |object| columns.iter().map(|(_, path)| cell(path.all(object))).collect::<Vec<_>>();
                let header: Option<Vec<String>> =
                    with_header.then(|| columns.iter().map(|(heading, _)| heading.clone()).collect());
                output::table(&header.into_iter().chain(objects.iter().map(row)).collect::<Vec<_>>())
            }
            _ => format!("{value:#}\n"),
        }
    }
}

/// One path, as `--sort-by` and custom columns take it: the braces and the first dot are optional.
pub fn field_path(text: &str) -> Result<JsonPath, String> {
    let bare = text.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).unwrap_or(text);
    let dot = if bare.starts_with(['.', '[', '$']) { "" } else { "." };
    JsonPath::parse_with_descent(&format!("{dot}{bare}")).map_err(|why| format!("invalid path {text:?}: {why}"))
}

/// Removes `managedFields` from an object, or from the items of a `List`.
fn without_managed_fields(mut value: Value) -> Value {
    let objects = match value["kind"] == "List" {
        true => value.get_mut("items").and_then(Value::as_array_mut).map_or(&mut [][..], Vec::as_mut_slice),
        false => std::slice::from_mut(&mut value),
    };
    for metadata in objects.iter_mut().filter_map(|object| object.get_mut("metadata")) {
        json::remove(metadata, "managedFields");
    }
    value
}

fn parse_template(mut rest: &str) -> Result<Vec<TemplatePart>, String> {
    let path = |text: &str| {
        let is_absolute = text.starts_with('$');
        let bare = text.trim_start_matches(['@', '$']);
        if bare.contains(' ') && !bare.contains('[') {
            return Err(format!("invalid path {text:?}"));
        }
        Ok(TemplatePath { path: field_path(bare)?, is_absolute })
    };
    let (mut parts, mut open) = (Vec::new(), Vec::new());
    while let Some((before, after)) = rest.split_once('{') {
        parts.push(TemplatePart::Text(before.to_owned()));
        let end = closing_brace(after).ok_or("a { is not closed")?;
        let action = after[..end].trim();
        rest = &after[end + 1..];
        if let Some(over) = action.strip_prefix("range ") {
            open.push((path(over.trim())?, std::mem::take(&mut parts)));
        } else if action == "end" {
            let (over, outer) = open.pop().ok_or("{end} has no {range}")?;
            let inner = std::mem::replace(&mut parts, outer);
            parts.push(TemplatePart::Range(over, inner));
        } else if let Some(text) = action.strip_prefix('\'').and_then(|text| text.strip_suffix('\'')) {
            parts.push(TemplatePart::Text(text.replace("\\n", "\n").replace("\\t", "\t")));
        } else if action.starts_with('"') {
            parts.push(TemplatePart::Text(serde_json::from_str(action).map_err(|_| format!("invalid text {action}"))?));
        } else {
            parts.push(TemplatePart::Path(path(action)?));
        }
    }
    parts.push(TemplatePart::Text(rest.to_owned()));
    // kubectl lets the end of the template end a range.
    Ok(open.into_iter().rfold(parts, |inner, (over, mut outer)| {
        outer.push(TemplatePart::Range(over, inner));
        outer
    }))
}

fn closing_brace(text: &str) -> Option<usize> {
    let (mut quote, mut is_escaped) = (None, false);
    for (at, letter) in text.char_indices() {
        match (quote, letter) {
            _ if std::mem::take(&mut is_escaped) => (),
            (_, '\\') => is_escaped = true,
            (Some(open), _) => quote = (open != letter).then_some(open),
            (None, '"' | '\'') => quote = Some(letter),
            (None, '}') => return Some(at),
            (None, _) => (),
        }
    }
    None
}

fn expand(parts: &[TemplatePart], root: &Value, current: &Value) -> String {
    let find = |it: &TemplatePath| it.path.all(if it.is_absolute { root } else { current });
    let one = |part: &TemplatePart| match part {
        TemplatePart::Text(text) => text.clone(),
        TemplatePart::Path(path) => joined(&find(path), " "),
        TemplatePart::Range(over, inner) => find(over).into_iter().map(|item| expand(inner, root, item)).collect(),
    };
    parts.iter().map(one).collect()
}

fn joined(values: &[&Value], between: &str) -> String {
    values.iter().map(|value| output::unquoted(value)).collect::<Vec<_>>().join(between)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn templates_print_what_kubectl_prints() {
        let item = |name: &str, port: u16| json!({"name": name, "labels": {"a.b/c": name}, "ports": [{"port": port}]});
        let all = json!({"kind": "List", "items": [item("a", 80), item("b", 443)]});
        for (format, expected) in [
            ("jsonpath={.items[*].name}", "a b"),
            ("jsonpath=first: {.items[0].ports}!{.nothing}", r#"first: [{"port":80}]!"#),
            (r#"jsonpath={range .items[*]}{.name}{"}\t"}{$.kind}{'\n'}{end}."#, "a}\tList\nb}\tList\n."),
            ("jsonpath={range .items[*]}{range .ports[*].port}{@},{end};", "80,;443,;"),
            (r"jsonpath={.items[-1:].labels.a\.b/c}", "b"),
            ("jsonpath={..port}", "80 443"),
            ("jsonpath={.items[?(@.ports[0].port > 100)].name}", "b"),
            ("custom-columns=NAME:name,X:{.x}", "NAME   X\na      <none>\nb      <none>\n"),
        ] {
            assert_eq!(OutputFormat::parse(format).unwrap().render(&all, true), expected, "{format}");
        }
        for wrong in ["xml", "jsonpath", "jsonpath={.a", "jsonpath={end}", "jsonpath={.a[}", "custom-columns=A"] {
            assert!(OutputFormat::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn managed_fields_are_removed_from_objects_and_lists() {
        let object = json!({"kind": "Pod", "metadata": {"name": "web", "managedFields": [{}]}});
        let shown = json!({"kind": "Pod", "metadata": {"name": "web"}});
        let list = |item: &Value| json!({"kind": "List", "items": [item]});

        assert_eq!(without_managed_fields(list(&object)), list(&shown));
        assert_eq!(without_managed_fields(object), shown);
    }
}
