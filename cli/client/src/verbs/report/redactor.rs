//! Removes credentials from texts: whatever has the form of one, and whatever is stored in a Secret.

use std::{collections::BTreeSet, sync::LazyLock};

use aho_corasick::{AhoCorasick, AhoCorasickKind, MatchKind};
use base64::{Engine, engine::general_purpose::STANDARD};
use copepod_api::percent_encoding::encode;
use copepod_identity::JoinTokens;
use regex::Regex;
use serde_json::Value;

use crate::error::{CliResult, ErrorContext};

const REDACTED: &str = "[redacted]";

/// Shorter values, such as `true` or a port, are everywhere and protect nothing.
const VALUE_BYTES_MIN: usize = 6;

/// A longer value is found by its beginning, and removed up to the end of the word. This bounds the search's memory.
const VALUE_BYTES_MAX: usize = 128;

/// A word inside a value, such as a configuration file, counts from this length. With a digit it may be shorter.
const WORD_BYTES_MIN: usize = 12;
const WORD_WITH_DIGIT_BYTES_MIN: usize = 8;

/// The first group of each pattern is kept.
static FORMS: LazyLock<Vec<Regex>> = LazyLock::new(|| {
    let forms = [
        r"(?s)()-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\z)",
        // Join tokens, invitations and tokens of users.
        r"()copepod\.[a-z]+\.[A-Za-z0-9_.-]{24,}",
        // JSON Web Tokens.
        r"()eyJ[A-Za-z0-9_-]{8,}\.[A-Za-z0-9_-]{8,}\.[A-Za-z0-9_-]*",
        r"((?i-u:bearer|basic) )[A-Za-z0-9+/_.=~-]{16,}",
        // The user and the password of a URL, and its query, which may be a signature.
        r#"([a-z]://)[^/ \n"]*@"#,
        r#"(https?://[^? \n"]*\?)[^ \n"]+"#,
        r#"((?i-u:password|passwd|secret|token|api[_-]?key|access[_-]?key)(?:=\\?"?|\\?": ?\\?"))[^ \n"\\&]+"#,
    ];
    forms.iter().map(|form| Regex::new(form).expect("the patterns are valid")).collect()
});

/// The default one knows only the forms.
#[derive(Default)]
pub struct Redactor {
    secrets: Option<AhoCorasick>,
}

impl Redactor {
    pub fn of(secrets: &[Value]) -> CliResult<Redactor> {
        let mut found = BTreeSet::new();
        for secret in secrets {
            let data = secret["data"].as_object().into_iter().flatten();
            let data = data.filter(|(key, _)| !is_public(secret, key));
            for encoded in data.filter_map(|(_, value)| value.as_str()) {
                let decoded = STANDARD.decode(encoded).context("the data of a Secret")?;
                if decoded.len() >= VALUE_BYTES_MIN {
                    add(encoded, &mut found);
                }
                // Bytes that are no text cannot be in a log as they are.
                if let Ok(value) = String::from_utf8(decoded) {
                    add_with_parts(&value, &mut found);
                }
            }
        }
        let mut builder = AhoCorasick::builder();
        builder.match_kind(MatchKind::Standard).kind(Some(AhoCorasickKind::ContiguousNFA));
        Ok(Redactor { secrets: Some(builder.build(found).context("the values of Secrets")?) })
    }

    pub fn knows_secrets(&self) -> bool {
        self.secrets.is_some()
    }

    pub fn redact(&self, text: &str) -> String {
        // Forms come second, as they could cut a value in two.
        let mut text = self.without_values(text);
        for form in FORMS.iter() {
            text = form.replace_all(&text, format!("${{1}}{REDACTED}")).into_owned();
        }
        text
    }

    fn without_values(&self, text: &str) -> String {
        let matches = self.secrets.iter().flat_map(|secrets| secrets.find_overlapping_iter(text));
        let mut spans: Vec<(usize, usize)> = matches.map(|found| (found.start(), found.end())).collect();
        spans.sort_unstable();
        let mut redacted = String::new();
        let mut done = 0;
        for (start, mut end) in spans {
            if end - start >= VALUE_BYTES_MAX {
                end += text[end..].find(char::is_whitespace).unwrap_or(text.len() - end);
            }
            if start >= done {
                redacted.push_str(&text[done..start]);
                redacted.push_str(REDACTED);
            }
            done = done.max(end);
        }
        redacted + &text[done..]
    }
}

/// Whether an entry only describes a credential. Its value is a name, a word or a time that a report needs.
fn is_public(secret: &Value, key: &str) -> bool {
    match key {
        // Every ServiceAccount's token Secret has these two.
        "namespace" | "ca.crt" => true,
        "role" | "node" | "expires" => secret["type"] == JoinTokens::SECRET_TYPE,
        _ => false,
    }
}

fn add_with_parts(value: &str, found: &mut BTreeSet<String>) {
    add(value, found);
    value.lines().filter(|line| line.trim().len() >= WORD_BYTES_MIN).for_each(|line| add(line, found));
    for word in value.split(|letter: char| letter.is_whitespace() || "\"'=:,;@&<>{}[]".contains(letter)) {
        let has_digit = word.contains(|letter: char| letter.is_ascii_digit());
        // Addresses and dates are not secret, and a report needs them.
        let has_letter = word.contains(|letter: char| letter.is_alphabetic() && letter != 'T' && letter != 'Z');
        if has_letter && word.len() >= if has_digit { WORD_WITH_DIGIT_BYTES_MIN } else { WORD_BYTES_MIN } {
            add(word, found);
        }
    }
}

/// Adds a value as it is, and as it looks in JSON, in a quoted log field and in a URL.
fn add(value: &str, found: &mut BTreeSet<String>) {
    let value = value.trim();
    if value.len() < VALUE_BYTES_MIN {
        return;
    }
    let value = &value[..value.ceil_char_boundary(VALUE_BYTES_MAX)];
    let json = Value::from(value).to_string();
    found.insert(json[1..json.len() - 1].to_owned());
    found.insert(value.escape_debug().to_string());
    found.insert(encode(value).to_string());
    found.insert(value.to_owned());
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_has_the_form_of_a_credential_is_removed() {
        for (text, expected) in [
            ("join copepod.node.ab12cd.0123456789abcdef0123.fedcba98 failed", "join [redacted] failed"),
            ("with eyJhbGciOiJFUzI1NiJ9.eyJzdWIiOiJhZGEifQ.c2ln.", "with [redacted]."),
            ("a\n-----BEGIN EC PRIVATE KEY-----\nMHcCAQ\n-----END EC PRIVATE KEY-----\nb", "a\n[redacted]\nb"),
            ("mirror https://ada:p@ss@r.example/v2 is down", "mirror https://[redacted]r.example/v2 is down"),
            ("GET https://s3.example/b?X-Amz-Signature=abc: 403", "GET https://s3.example/b?[redacted] 403"),
            ("Authorization: Bearer 0123456789abcdef0123", "Authorization: Bearer [redacted]"),
            ("DB_PASSWORD=hunter2 {\"token\": \"x\"}", "DB_PASSWORD=[redacted] {\"token\": \"[redacted]\"}"),
            ("the token of pod web has expired at copepod.io/x", "the token of pod web has expired at copepod.io/x"),
        ] {
            assert_eq!(Redactor::default().redact(text), expected);
        }
    }

    #[test]
    fn the_role_and_the_node_of_a_join_token_are_not_secret() {
        let [role, node, hash] = ["server", "worker-1", "0a1b2c3d"].map(|value| STANDARD.encode(value));

        for (kind, expected) in
            [(JoinTokens::SECRET_TYPE, "server worker-1 [redacted]"), ("Opaque", "[redacted] [redacted] [redacted]")]
        {
            let secret = json!({"type": kind, "data": {"role": role, "node": node, "hash": hash}});
            assert_eq!(Redactor::of(&[secret]).unwrap().redact("server worker-1 0a1b2c3d"), expected);
        }
    }

    #[test]
    fn the_value_of_a_secret_is_removed_in_every_spelling() {
        let file = "host = 10.20.30.40\nkey = Xk29dk20sl\n";
        let values = ["open \"sesame\"", "sesame\" seeds", file, "true"].map(|value| STANDARD.encode(value));
        let long: String = (0..400).map(|number| format!("x{number}")).collect();
        let secret = json!({"data": {"long": STANDARD.encode(&long), "a": values[0], "b": values[1], "c": values[2], "d": values[3]}});
        let redactor = Redactor::of(&[secret]).unwrap();
        for (text, expected) in [
            ("said open \"sesame\" twice", "said [redacted] twice"),
            ("{\"message\": \"open \\\"sesame\\\"\"}", "{\"message\": \"[redacted]\"}"),
            ("open \"sesame\" seeds", "[redacted]"),
            (&values[0], "[redacted]"),
            (&format!("sent {long} twice"), "sent [redacted] twice"),
            ("10.20.30.40 refused Xk29dk20sl: true", "10.20.30.40 refused [redacted]: true"),
        ] {
            assert_eq!(redactor.redact(text), expected);
        }
    }
}
