//! The words of a command, and which parts of them come from variables.

use crate::{Checked, tree::YamlNode};

/// One argument of a command.
#[derive(Default)]
pub(super) struct CommandWord<'a> {
    pub parts: Vec<WordPart<'a>>,
}

pub(super) struct WordPart<'a> {
    pub text: String,
    /// The variable that supplied the text, or `None` if the text is written in the Compose file.
    pub variable: Option<&'a str>,
}

impl<'a> CommandWord<'a> {
    pub fn literal(text: &str) -> Self {
        CommandWord { parts: vec![WordPart { text: text.to_owned(), variable: None }] }
    }

    /// Takes a complete value as one word.
    pub fn of(node: &'a YamlNode) -> Checked<Self> {
        let mut word = CommandWord::default();
        for (letter, variable) in letters(node)? {
            word.push(letter, variable);
        }
        Ok(word)
    }

    pub fn text(&self) -> String {
        self.parts.iter().map(|part| part.text.as_str()).collect()
    }

    pub fn first_variable(&self) -> Option<&'a str> {
        self.parts.iter().find_map(|part| part.variable)
    }

    fn push(&mut self, letter: char, variable: Option<&'a str>) {
        match self.parts.last_mut() {
            Some(part) if part.variable == variable => part.text.push(letter),
            _ => self.parts.push(WordPart { text: letter.into(), variable }),
        }
    }
}

/// Splits a line at spaces outside of quotes. As in Docker Compose, spaces and quotes from variables count too.
pub(super) fn split(line: &YamlNode) -> Checked<Vec<CommandWord<'_>>> {
    let unterminated = || line.message("unterminated quote or trailing backslash");
    let mut words = Vec::new();
    let mut word: Option<CommandWord> = None;
    let mut quote = None;

    let mut letters = letters(line)?;
    while let Some((letter, variable)) = letters.next() {
        match (letter, quote) {
            (_, None) if letter.is_ascii_whitespace() => words.extend(word.take()),
            ('"' | '\'', None) => {
                quote = Some(letter);
                word.get_or_insert_default();
            }
            (_, Some(open)) if letter == open => quote = None,
            ('\\', None | Some('"')) => {
                let (escaped, variable) = letters.next().ok_or_else(unterminated)?;
                word.get_or_insert_default().push(escaped, variable);
            }
            _ => word.get_or_insert_default().push(letter, variable),
        }
    }

    if quote.is_some() {
        return Err(unterminated());
    }
    words.extend(word);
    Ok(words)
}

/// Returns each character of a value with the variable that supplied it.
fn letters(node: &YamlNode) -> Checked<impl Iterator<Item = (char, Option<&str>)>> {
    Ok(node.text()?.char_indices().map(|(offset, letter)| {
        let next = node.substitutions.partition_point(|it| it.range.end <= offset);
        let substitution = node.substitutions.get(next).filter(|it| it.range.contains(&offset));
        (letter, substitution.map(|it| it.variable.as_str()))
    }))
}
