//! Parses YAML into settings, with anchors, `<<`, and the tags `!reset` and `!override`.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use copepod_api::decode::{DecodeError, libyaml_compat};
use saphyr_parser::{Event, Marker, Parser, ScalarStyle, StrInput};

use super::VALUES_MAX;
use crate::{
    Checked, ComposeMessage,
    tree::{ComposeFile, MergeTag, YamlNode, YamlValue},
};

/// Compose itself nests nine levels deep.
const DEPTH_MAX: usize = 32;

/// The documents of a text, without empty ones.
pub fn parse(text: &str, file: &Rc<ComposeFile>) -> Checked<Vec<YamlNode>> {
    let read = |text: &str| {
        Reader { parser: Parser::new_from_str(text), file, anchors: BTreeMap::new(), n_values: 0 }.documents()
    };
    libyaml_compat::read(text, read)
        .map(|(documents, _)| documents)
        .map_err(|error| ComposeMessage::new(&file.name, error.at.map_or(1, |(line, _)| line), error.message))
}

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    file: &'a Rc<ComposeFile>,
    anchors: BTreeMap<usize, YamlNode>,
    n_values: usize,
}

fn error(message: impl Into<String>, at: Marker) -> DecodeError {
    DecodeError::syntax(message, (at.line(), at.col() + 1))
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<(Event<'a>, Marker), DecodeError> {
        match self.parser.next_event() {
            Some(Ok((event, span))) => Ok((event, span.start)),
            Some(Err(scan)) => Err(error(scan.info(), *scan.marker())),
            None => Ok((Event::StreamEnd, Marker::new(0, 1, 0))),
        }
    }

    fn documents(mut self) -> Result<Vec<YamlNode>, DecodeError> {
        let mut documents = Vec::new();
        loop {
            match self.next()?.0 {
                Event::StreamEnd => return Ok(documents),
                Event::DocumentStart(_) => documents.extend(self.value(&"".into(), 0)?.filter(|it| !it.is_null())),
                _ => (),
            }
        }
    }

    /// The next value; `None` at the end of a list or mapping.
    fn value(&mut self, key: &Rc<str>, depth: usize) -> Result<Option<YamlNode>, DecodeError> {
        let (event, at) = self.next()?;
        self.n_values += 1;
        if depth > DEPTH_MAX || self.n_values > VALUES_MAX {
            return Err(error(
                format!("a file may have at most {VALUES_MAX} values and {DEPTH_MAX} levels of nesting"),
                at,
            ));
        }
        let is_plain = matches!(&event, Event::Scalar(text, ScalarStyle::Plain, _, None) if !text.contains('$'));
        let (value, anchor, tag) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                let is_null = style == ScalarStyle::Plain && ["", "~", "null", "Null", "NULL"].contains(&&*text);
                (if is_null { YamlValue::Null } else { YamlValue::Text(text.into()) }, anchor, tag)
            }
            Event::SequenceStart(anchor, tag) => {
                let items = std::iter::from_fn(|| self.value(key, depth + 1).transpose());
                (YamlValue::List(items.collect::<Result<_, _>>()?), anchor, tag)
            }
            Event::MappingStart(anchor, tag) => (YamlValue::Map(self.entries(depth + 1)?), anchor, tag),
            Event::Alias(anchor) => {
                let known = self.anchors.get(&anchor).ok_or_else(|| error("this alias refers to itself", at))?;
                if depth + known.nesting() > DEPTH_MAX {
                    return Err(error(format!("this alias exceeds the limit of {DEPTH_MAX} levels of nesting"), at));
                }
                self.n_values += known.size();
                return Ok(Some(YamlNode { is_plain: known.is_plain, ..known.with(key, known.value.clone()) }));
            }
            _ => return Ok(None),
        };
        let merge = match tag.as_ref().map(|tag| tag.suffix.as_str()) {
            Some("reset") => MergeTag::Reset,
            Some("override") => MergeTag::Override,
            _ => MergeTag::Merge,
        };
        let (key, file) = (key.clone(), self.file.clone());
        let setting = YamlNode { key, value, file, line: at.line(), merge, is_plain, ..YamlNode::default() };
        if anchor != 0 {
            self.anchors.insert(anchor, setting.clone());
        }
        Ok(Some(setting))
    }

    fn entries(&mut self, depth: usize) -> Result<Vec<YamlNode>, DecodeError> {
        let (mut entries, mut merged, mut keys) = (Vec::new(), Vec::new(), BTreeSet::new());
        while let Some(YamlNode { value: key, line, .. }) = self.value(&"".into(), depth)? {
            let wrong = |message: &str| DecodeError::syntax(message, (line, 1));
            let YamlValue::Text(key) = key else { return Err(wrong("a key must be a string")) };
            let entry = self.value(&key, depth)?.ok_or_else(|| wrong("a value is missing"))?;
            match entry.value {
                YamlValue::Map(more) if &*key == "<<" => merged.extend(more),
                YamlValue::List(maps) if &*key == "<<" && maps.iter().all(YamlNode::is_map) => {
                    merged.extend(maps.iter().flat_map(YamlNode::children).cloned());
                }
                _ if &*key == "<<" => return Err(wrong("<< requires a mapping or a list of mappings")),
                _ if !keys.insert(key.clone()) => return Err(wrong(&format!("duplicate key {key}"))),
                _ => entries.push(YamlNode { line, ..entry }),
            }
        }
        entries.extend(merged.into_iter().filter(|entry| keys.insert(entry.key.clone())));
        Ok(entries)
    }
}
