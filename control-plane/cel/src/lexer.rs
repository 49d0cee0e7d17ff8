//! The lexer: splits an expression into names, numbers, strings and symbols.

use std::{iter::Peekable, str::CharIndices};

use crate::CelValue;

/// A token with its position: line and column, from 1.
#[derive(Clone, Debug)]
pub struct CelToken {
    pub kind: CelTokenKind,
    pub at: (usize, usize),
}

#[derive(Clone, Debug, PartialEq)]
pub enum CelTokenKind {
    Name(String),
    /// `` `a-b` ``: a field name that is not a valid identifier.
    Quoted(String),
    /// An integer without its sign. Whether it is too large depends on the sign.
    Integer(u64),
    /// Any other literal.
    Literal(CelValue),
    Symbol(&'static str),
    End,
}

/// Longer symbols come first, so that `<=` is not read as `<`.
const SYMBOLS: &[&str] = &[
    "==", "!=", "<=", ">=", "&&", "||", "<", ">", "[", "]", "{", "}", "(", ")", ".", ",", "-", "!", "?", ":", "+", "*",
    "/", "%",
];

/// The position and description of an invalid token.
pub type LexError = ((usize, usize), String);

/// All tokens of a text; the last one is `End`.
pub fn tokenize(text: &str) -> Result<Vec<CelToken>, LexError> {
    let mut reader = Lexer { text, letters: text.char_indices().peekable(), line: 1, column: 1 };
    let mut words = Vec::new();
    loop {
        reader.pass_space();
        let at = (reader.line, reader.column);
        let kind = reader.token().map_err(|why| (at, why))?;
        let is_end = kind == CelTokenKind::End;
        words.push(CelToken { kind, at });
        if is_end {
            return Ok(words);
        }
    }
}

struct Lexer<'a> {
    text: &'a str,
    letters: Peekable<CharIndices<'a>>,
    line: usize,
    column: usize,
}

impl<'a> Lexer<'a> {
    fn rest(&mut self) -> &'a str {
        self.letters.peek().map_or("", |(at, _)| &self.text[*at..])
    }

    fn next(&mut self) -> Option<char> {
        let (_, letter) = self.letters.next()?;
        if letter == '\n' {
            (self.line, self.column) = (self.line + 1, 1);
        } else {
            self.column += 1;
        }
        Some(letter)
    }

    fn pass(&mut self, letters: usize) {
        for _ in 0..letters {
            self.next();
        }
    }

    fn take_while(&mut self, fits: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest();
        let taken = &rest[..rest.find(|letter| !fits(letter)).unwrap_or(rest.len())];
        self.pass(taken.chars().count());
        taken
    }

    /// Skips white space and comments.
    fn pass_space(&mut self) {
        loop {
            self.take_while(|letter| " \t\r\n\u{c}".contains(letter));
            if !self.rest().starts_with("//") {
                return;
            }
            self.take_while(|letter| letter != '\n');
        }
    }

    fn token(&mut self) -> Result<CelTokenKind, String> {
        let rest = self.rest();
        let Some(first) = rest.chars().next() else { return Ok(CelTokenKind::End) };
        let is_digit = |letter: Option<char>| letter.is_some_and(|letter| letter.is_ascii_digit());
        if is_digit(Some(first)) || first == '.' && is_digit(rest.chars().nth(1)) {
            return self.number();
        }
        if let Some(text) = self.text(rest)? {
            return Ok(text);
        }
        if first.is_ascii_alphabetic() || first == '_' {
            let name = self.take_while(|letter| letter.is_ascii_alphanumeric() || letter == '_');
            return Ok(match name {
                "in" => CelTokenKind::Symbol("in"),
                "true" => CelTokenKind::Literal(CelValue::Bool(true)),
                "false" => CelTokenKind::Literal(CelValue::Bool(false)),
                "null" => CelTokenKind::Literal(CelValue::Null),
                name => CelTokenKind::Name(name.to_owned()),
            });
        }
        if first == '`' {
            self.next();
            let name = self.take_while(|letter| letter.is_ascii_alphanumeric() || "_.-/ ".contains(letter));
            return match self.next() {
                Some('`') if !name.is_empty() => Ok(CelTokenKind::Quoted(name.to_owned())),
                _ => Err("a name in backticks may contain only letters, digits and \"_.-/ \"".to_owned()),
            };
        }
        let sign = SYMBOLS.iter().find(|sign| rest.starts_with(**sign));
        let sign = sign.ok_or_else(|| match first {
            '=' => "'=' is not an operator; use '==' to compare".to_owned(),
            '&' | '|' => format!("'{first}' is not an operator; use '{first}{first}'"),
            _ => format!("unexpected character '{first}'"),
        })?;
        self.pass(sign.len());
        Ok(CelTokenKind::Symbol(sign))
    }

    fn number(&mut self) -> Result<CelTokenKind, String> {
        let rest = self.rest();
        let digits = |text: &str| text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
        let hex = rest.strip_prefix("0x").map(|hex| {
            let end = hex.find(|letter: char| !letter.is_ascii_hexdigit()).unwrap_or(hex.len());
            &hex[..end]
        });
        let hex = hex.filter(|hex| !hex.is_empty());
        let mut length = hex.map_or_else(|| digits(rest), |hex| 2 + hex.len());
        let mut is_whole = true;
        if hex.is_none() {
            let fraction = rest[length..].strip_prefix('.').map_or(0, digits);
            if fraction > 0 {
                (length, is_whole) = (length + 1 + fraction, false);
            }
            let exponent = rest[length..].strip_prefix(['e', 'E']).map_or(0, |exponent| {
                let sign = usize::from(exponent.starts_with(['+', '-']));
                let digits = digits(&exponent[sign..]);
                if digits > 0 { 1 + sign + digits } else { 0 }
            });
            if exponent > 0 {
                (length, is_whole) = (length + exponent, false);
            }
        }
        let text = &rest[..length];
        let is_unsigned = is_whole && rest[length..].starts_with(['u', 'U']);
        self.pass(length + usize::from(is_unsigned));
        if !is_whole {
            let number = text.parse().ok().filter(|number: &f64| number.is_finite());
            return number
                .map(|number| CelTokenKind::Literal(CelValue::Double(number)))
                .ok_or(format!("{text} is too large"));
        }
        let number = hex.map_or_else(|| text.parse(), |hex| u64::from_str_radix(hex, 16));
        let number = number.map_err(|_| format!("{text} is too large"))?;
        Ok(if is_unsigned { CelTokenKind::Literal(CelValue::Uint(number)) } else { CelTokenKind::Integer(number) })
    }

    /// A string or bytes literal, if one starts here: `'a'`, `"""a"""`, `r'\d'`, `b'a'`.
    fn text(&mut self, rest: &str) -> Result<Option<CelTokenKind>, String> {
        let letter = |at: usize| rest.as_bytes().get(at).copied().unwrap_or_default();
        let is_bytes = matches!(letter(0), b'b' | b'B');
        let is_raw = matches!(letter(usize::from(is_bytes)), b'r' | b'R');
        let prefix = usize::from(is_bytes) + usize::from(is_raw);
        let quote = match letter(prefix) {
            b'"' => "\"\"\"",
            b'\'' => "'''",
            _ => return Ok(None),
        };
        let is_long = rest[prefix..].starts_with(quote);
        let quote = if is_long { quote } else { &quote[..1] };
        self.pass(prefix + quote.len());
        let mut bytes = Vec::new();
        loop {
            if self.rest().starts_with(quote) {
                self.pass(quote.len());
                break;
            }
            match self.next() {
                None => return Err(format!("unterminated string: missing closing {quote}")),
                Some('\n' | '\r') if !is_long => return Err("a multi-line string must be enclosed in '''".to_owned()),
                Some('\\') if !is_raw => self.escaped(is_bytes, &mut bytes)?,
                // Every line end in a string becomes `\n`.
                Some('\r') => {
                    if !self.rest().starts_with('\n') {
                        bytes.push(b'\n');
                    }
                }
                Some(letter) => bytes.extend(letter.encode_utf8(&mut [0; 4]).bytes()),
            }
        }
        if is_bytes {
            return Ok(Some(CelTokenKind::Literal(CelValue::Bytes(bytes.into()))));
        }
        let text = String::from_utf8(bytes).map_err(|_| "a string must be valid UTF-8".to_owned())?;
        Ok(Some(CelTokenKind::Literal(CelValue::from(text))))
    }

    /// Decodes an escape sequence after its backslash.
    fn escaped(&mut self, is_bytes: bool, bytes: &mut Vec<u8>) -> Result<(), String> {
        let letter = self.next().unwrap_or('\\');
        let plain = match letter {
            'a' => Some(7),
            'b' => Some(8),
            't' => Some(b'\t'),
            'n' => Some(b'\n'),
            'v' => Some(11),
            'f' => Some(12),
            'r' => Some(b'\r'),
            '\\' | '\'' | '"' | '`' | '?' => Some(letter as u8),
            _ => None,
        };
        if let Some(plain) = plain {
            bytes.push(plain);
            return Ok(());
        }
        let (radix, length) = match letter {
            'x' | 'X' => (16, 2),
            'u' if !is_bytes => (16, 4),
            'U' if !is_bytes => (16, 8),
            '0'..='3' => (8, 2),
            _ => return Err(format!("invalid escape sequence \\{letter}; write \\\\ for a backslash")),
        };
        let rest = self.rest();
        let digits = rest.get(..length).filter(|digits| digits.chars().all(|digit| digit.is_digit(radix)));
        let digits = digits.ok_or_else(|| format!("\\{letter} must be followed by {length} more digits"))?;
        self.pass(length);
        let digits = if radix == 8 { format!("{letter}{digits}") } else { digits.to_owned() };
        let code = u32::from_str_radix(&digits, radix).unwrap_or(u32::MAX);
        if is_bytes {
            // An escape in bytes has two hexadecimal digits, or three octal digits up to 377, so it fits.
            bytes.push(code as u8);
            return Ok(());
        }
        let letter = char::from_u32(code).ok_or_else(|| format!("invalid Unicode code point {digits}"))?;
        bytes.extend(letter.encode_utf8(&mut [0; 4]).bytes());
        Ok(())
    }
}
