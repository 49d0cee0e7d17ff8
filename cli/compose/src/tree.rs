//! The values of Compose files, with their places.
//!
//! Scalars stay text until somebody asks for a number or a flag: `EULA: yes` reaches a container as it is written, and
//! any value may come from a variable.

use std::{
    cell::Cell,
    collections::BTreeMap,
    fmt::Display,
    ops::Range,
    path::{Component, Path, PathBuf},
    rc::Rc,
};

use copepod_api::time::parse_duration;

use crate::{Checked, ComposeHost, ComposeMessage};

#[derive(Default)]
pub struct ComposeFile {
    pub name: String,
    /// Where its relative paths begin.
    pub directory: PathBuf,
    /// Those of `.env`, which count where the environment has none.
    pub variables: BTreeMap<String, String>,
}

impl ComposeFile {
    pub fn variable(&self, name: &str, host: &dyn ComposeHost) -> Option<String> {
        host.variable(name).or_else(|| self.variables.get(name).cloned())
    }
}

#[derive(Clone, Default)]
pub struct YamlNode {
    /// Items of a list have the key of the list.
    pub key: Rc<str>,
    pub value: YamlValue,
    pub file: Rc<ComposeFile>,
    pub line: usize,
    pub merge: MergeTag,
    /// Part of it comes from a variable, and so may be a password that was kept out of the file.
    pub is_interpolated: bool,
    /// Where those parts are in its text, in order. A value made by `with` has none.
    pub substitutions: Vec<VariableSubstitution>,
    /// Every variable that its text refers to, with the value that it had.
    pub references: BTreeMap<String, Option<String>>,
    /// The references that have a default.
    pub optional: Vec<String>,
    /// A scalar by itself, without quotes, tag or variables.
    pub is_plain: bool,
    pub is_read: Cell<bool>,
}

/// The bytes of a text that are the value of a variable.
#[derive(Clone)]
pub struct VariableSubstitution {
    pub variable: String,
    pub range: Range<usize>,
}

#[derive(Clone, Default)]
pub enum YamlValue {
    #[default]
    Null,
    Text(Rc<str>),
    List(Vec<YamlNode>),
    Map(Vec<YamlNode>),
}

/// What a value does to that of an earlier file.
#[derive(Clone, Copy, Default, PartialEq)]
pub enum MergeTag {
    #[default]
    Merge,
    Override,
    Reset,
}

impl YamlNode {
    pub fn message(&self, text: impl Display) -> ComposeMessage {
        let text = if self.key.is_empty() { text.to_string() } else { format!("{}: {text}", self.key) };
        ComposeMessage::new(&self.file.name, self.line, text)
    }

    pub fn expected(&self, what: &str) -> ComposeMessage {
        let found = match &self.value {
            YamlValue::Null => "nothing".to_owned(),
            YamlValue::Text(text) => format!("{:?}", text.chars().take(80).collect::<String>()),
            YamlValue::List(_) => "a list".to_owned(),
            YamlValue::Map(_) => "a mapping".to_owned(),
        };
        self.message(format!("expected {what}, found {found}"))
    }

    /// Another value at the same place.
    pub fn with(&self, key: &str, value: YamlValue) -> YamlNode {
        YamlNode {
            key: key.into(),
            value,
            file: self.file.clone(),
            substitutions: Vec::new(),
            references: self.references.clone(),
            optional: self.optional.clone(),
            is_plain: false,
            is_read: Cell::new(false),
            ..*self
        }
    }

    pub fn children(&self) -> &[YamlNode] {
        match &self.value {
            YamlValue::List(children) | YamlValue::Map(children) => children,
            _ => &[],
        }
    }

    pub fn children_mut(&mut self) -> Option<&mut Vec<YamlNode>> {
        match &mut self.value {
            YamlValue::List(children) | YamlValue::Map(children) => Some(children),
            _ => None,
        }
    }

    /// The number of values in it, itself included.
    pub fn size(&self) -> usize {
        1 + self.children().iter().map(YamlNode::size).sum::<usize>()
    }

    /// Returns the number of levels below it.
    pub fn nesting(&self) -> usize {
        self.children().iter().map(|child| child.nesting() + 1).max().unwrap_or(0)
    }

    pub fn is_map(&self) -> bool {
        matches!(self.value, YamlValue::Map(_))
    }

    pub fn is_null(&self) -> bool {
        matches!(self.value, YamlValue::Null)
    }

    /// An entry of a mapping, also an empty one. It does not count as read.
    pub fn peek(&self, key: &str) -> Option<&YamlNode> {
        self.children().iter().find(|child| self.is_map() && *child.key == *key)
    }

    pub fn take(&mut self, key: &str) -> Option<YamlNode> {
        let children = self.children_mut()?;
        Some(children.remove(children.iter().position(|child| *child.key == *key)?))
    }

    /// The value at a path such as `deploy.replicas`.
    pub fn get(&self, path: &str) -> Option<&YamlNode> {
        let found = path.split('.').try_fold(self, |at, key| at.peek(key).inspect(|it| it.is_read.set(true)));
        found.filter(|found| !found.is_null())
    }

    pub fn require(&self, key: &str) -> Checked<&YamlNode> {
        self.get(key).ok_or_else(|| self.message(format!("{key} is missing")))
    }

    /// The value itself in the short syntax, or one of its keys in the long one.
    pub fn short_or(&self, key: &str) -> Checked<&YamlNode> {
        if self.is_map() { self.require(key) } else { Ok(self) }
    }

    /// Counts all of it as read.
    pub fn dismiss(&self) {
        self.is_read.set(true);
        self.children().iter().for_each(YamlNode::dismiss);
    }

    /// The entries of the mapping at a path.
    pub fn entries(&self, path: &str) -> Checked<&[YamlNode]> {
        match self.get(path) {
            None => Ok(&[]),
            Some(map) if map.is_map() => Ok(map.read_children()),
            Some(other) => Err(other.expected("a mapping")),
        }
    }

    /// The items of the list at a path. A text is a list of one.
    pub fn items(&self, path: &str) -> Checked<&[YamlNode]> {
        let Some(list) = self.get(path) else { return Ok(&[]) };
        match list.value {
            YamlValue::List(_) => Ok(list.read_children()),
            YamlValue::Text(_) => Ok(std::slice::from_ref(list)),
            _ => Err(list.expected("a list")),
        }
    }

    fn read_children(&self) -> &[YamlNode] {
        self.children().iter().for_each(|child| child.is_read.set(true));
        self.children()
    }

    pub fn texts(&self, path: &str) -> Checked<Vec<&str>> {
        self.items(path)?.iter().map(YamlNode::text).collect()
    }

    pub fn text(&self) -> Checked<&str> {
        match &self.value {
            YamlValue::Text(text) => Ok(text),
            YamlValue::Null => Ok(""),
            _ => Err(self.expected("a text")),
        }
    }

    pub fn text_at(&self, path: &str) -> Checked<Option<&str>> {
        Ok(self.get(path).map(YamlNode::text).transpose()?.filter(|text| !text.is_empty()))
    }

    /// The text at a path, which has to be one of some words.
    pub fn choice(&self, path: &str, words: &[&str]) -> Checked<Option<&str>> {
        match self.get(path) {
            Some(it) if !words.contains(&it.text()?) => Err(it.expected(&words.join(" or "))),
            _ => self.text_at(path),
        }
    }

    pub fn flag(&self, path: &str, otherwise: bool) -> Checked<bool> {
        let Some(flag) = self.get(path) else { return Ok(otherwise) };
        match flag.text()?.to_ascii_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => Ok(true),
            "false" | "no" | "n" | "off" => Ok(false),
            _ => Err(flag.expected("true or false")),
        }
    }

    pub fn number(&self) -> Checked<u32> {
        let number = self.text()?.parse::<i32>().ok().and_then(|number| u32::try_from(number).ok());
        number.ok_or_else(|| self.expected("a non-negative integer"))
    }

    pub fn number_at(&self, path: &str) -> Checked<Option<u32>> {
        self.get(path).map(YamlNode::number).transpose()
    }

    /// A duration in whole seconds, rounded up.
    pub fn seconds_at(&self, path: &str) -> Checked<Option<u64>> {
        let Some(it) = self.get(path) else { return Ok(None) };
        let duration = parse_duration(it.text()?).ok_or_else(|| it.expected("a duration such as 1m30s"))?;
        Ok(Some(duration.as_secs() + u64::from(duration.subsec_nanos() > 0)))
    }

    /// The absolute form of a path that is written here.
    pub fn resolve(&self, path: &str, host: &dyn ComposeHost) -> Checked<PathBuf> {
        let joined = match Path::new(path).strip_prefix("~") {
            Ok(rest) => Path::new(&host.variable("HOME").ok_or_else(|| self.message("HOME is not set"))?).join(rest),
            Err(_) => self.file.directory.join(path),
        };
        let mut resolved = PathBuf::new();
        for part in joined.components() {
            match part {
                Component::ParentDir => drop(resolved.pop()),
                part => resolved.push(part),
            }
        }
        Ok(resolved)
    }
}
