//! Finds the values of Secrets in a text, and replaces them.
//!
//! A program rarely prints a value exactly as it is stored. It prints the password of a URL, one line of a key, or the
//! value in JSON or base64. So each value is searched for with its parts, and in its common encodings.
//!
//! The beginning of a value is not searched for. Whoever can make a program log a text could then find out the value
//! letter by letter. Callers therefore mask a text before they truncate it.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use aho_corasick::{AhoCorasick, AhoCorasickKind};
use base64::{Engine, engine::general_purpose::STANDARD};
use k8s_openapi::api::core::v1::Secret;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{compose::LITERALS_ANNOTATION, percent_encoding, releases::VARIABLES_PREFIX};

/// Shorter values, such as `true` or a port, are everywhere and protect nothing.
const VALUE_BYTES_MIN: usize = 6;

/// A literal, or a part of a value, counts from this length. With a letter and a digit it may be shorter.
const WORD_BYTES_MIN: usize = 12;
const WORD_WITH_DIGIT_BYTES_MIN: usize = 8;

/// A longer value is found by so many bytes. This bounds the memory of the search.
const PATTERN_BYTES_MAX: usize = 128;

/// A larger file is searched for only by its parts.
const VALUE_BYTES_MAX: usize = 16 << 10;

/// One entry of a Secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaskedValue {
    pub name: String,
    pub text: String,
    /// The Compose file spells it out. Most such values are ordinary words, such as `production`.
    pub is_literal: bool,
}

/// The default mask replaces nothing.
#[derive(Default)]
pub struct SecretMask {
    searcher: Option<AhoCorasick>,
    /// Each spelling with the name of its value, in the order of the searcher's patterns.
    spellings: Vec<(String, String)>,
}

impl MaskedValue {
    /// Bytes that are no text can be in a log only encoded.
    pub fn new(name: &str, bytes: &[u8]) -> MaskedValue {
        let text = str::from_utf8(bytes).map_or_else(|_| STANDARD.encode(bytes), str::to_owned);
        MaskedValue { name: name.to_owned(), text, is_literal: false }
    }

    pub fn all_in(secret: &Secret) -> Vec<MaskedValue> {
        // The Secret with a project's env files is mostly names and paths. The Secrets of the services repeat its values.
        let name = secret.metadata.name.as_deref().unwrap_or_default();
        if name.starts_with(VARIABLES_PREFIX) && name.ends_with(".files") {
            return Vec::new();
        }

        let literals = secret.metadata.annotations.as_ref().and_then(|all| all.get(LITERALS_ANNOTATION));
        let literals: BTreeSet<&str> = literals.iter().flat_map(|keys| keys.split(',')).collect();
        // The other entries of a token are the name of its namespace and the cluster's certificate.
        let is_token = secret.type_.as_deref() == Some("kubernetes.io/service-account-token");

        let stored = secret.data.iter().flatten().map(|(key, value)| (key, value.0.as_slice()));
        let written = secret.string_data.iter().flatten().map(|(key, value)| (key, value.as_bytes()));
        let entries = stored.chain(written).filter(|(key, _)| !is_token || *key == "token");
        entries
            .map(|(key, bytes)| MaskedValue {
                is_literal: literals.contains(key.as_str()),
                ..MaskedValue::new(key, bytes)
            })
            .collect()
    }

    /// The value itself, unless it is too ordinary or too large.
    fn complete(&self) -> Option<&str> {
        let text = self.text.trim();
        let is_distinct = !self.is_literal || is_distinct(text);
        Some(text).filter(|_| is_distinct && (VALUE_BYTES_MIN..=VALUE_BYTES_MAX).contains(&text.len()))
    }

    /// The words that may be credentials. Most words of a configuration file are keywords that error messages repeat.
    fn words(&self) -> Vec<&str> {
        let is_one_line = !self.text.trim().contains('\n');
        let mut found = Vec::new();
        for line in self.text.lines() {
            let words = line.split(|letter: char| letter.is_whitespace() || "\"'=:,;@&<>{}[]".contains(letter));
            let words: Vec<&str> =
                words.map(|word| word.trim_start_matches('/')).filter(|word| !word.is_empty()).collect();
            for (position, word) in words.iter().enumerate() {
                let is_assigned = words.len() <= 2 && position + 1 == words.len();
                let counts_without_digit = if is_one_line { !self.is_literal } else { is_assigned };
                let is_candidate = is_alphanumeric(word) || counts_without_digit && has_letter(word);
                if is_candidate && is_distinct(word) && !is_variable_name(word) {
                    found.push(*word);
                }
            }
        }
        found
    }

    /// The passwords of the URLs in the value, as they are written and decoded.
    fn url_passwords(&self) -> Vec<String> {
        let mut found = Vec::new();
        for url in self.text.split("://").skip(1) {
            let url = url.split(char::is_whitespace).next().unwrap_or(url);
            if let Some((login, _)) = url.rsplit_once('@')
                && let Some((_, password)) = login.split_once(':')
            {
                found.push(password.to_owned());
                found.extend(percent_encoding::decode(password));
            }
        }
        found.retain(|password| password.len() >= VALUE_BYTES_MIN);
        found
    }
}

impl SecretMask {
    /// Fails only if the values have gigabytes.
    pub fn new(values: &[MaskedValue]) -> Result<SecretMask, String> {
        // Of equal spellings, a complete value gives the name rather than a part, and then the earlier value.
        let mut names = BTreeMap::new();
        let mut add = |spellings: Vec<String>, value: &MaskedValue| {
            for spelling in spellings {
                names.entry(spelling).or_insert_with(|| value.name.clone());
            }
        };
        for value in values {
            if let Some(text) = value.complete() {
                add([escaped(text), in_base64(text), vec![STANDARD.encode(&value.text)]].concat(), value);
            }
        }
        for value in values {
            for password in value.url_passwords() {
                add([escaped(&password), in_base64(&password)].concat(), value);
            }
            for word in value.words() {
                add(escaped(pattern(word)), value);
            }
        }

        let spellings: Vec<(String, String)> = names.into_iter().collect();
        let patterns = spellings.iter().map(|(spelling, _)| pattern(spelling));
        let searcher = AhoCorasick::builder().kind(Some(AhoCorasickKind::ContiguousNFA)).build(patterns);
        let searcher = searcher.map_err(|error| format!("cannot search for the values of Secrets: {error}"))?;
        Ok(SecretMask { searcher: Some(searcher), spellings })
    }

    /// Replaces each value with `${NAME}`.
    pub fn apply(&self, text: &str) -> String {
        replace_spans(text, self.spans(text), |name| format!("${{{name}}}"))
    }

    /// Returns where a text has values, with the name of each.
    pub fn spans(&self, text: &str) -> Vec<(Range<usize>, &str)> {
        let mut spans = Vec::new();
        for found in self.searcher.iter().flat_map(|searcher| searcher.find_overlapping_iter(text)) {
            let (spelling, name) = &self.spellings[found.pattern().as_usize()];
            let mut end = found.end();
            if found.len() >= PATTERN_BYTES_MAX {
                if text[found.start()..].starts_with(spelling.as_str()) {
                    end = found.start() + spelling.len();
                }
                end += text[end..].find(char::is_whitespace).unwrap_or(text.len() - end);
            }
            spans.push((found.start()..end, name.as_str()));
        }
        spans
    }
}

/// Replaces each span with what `replacement` returns for its name. Spans that overlap are replaced together.
pub fn replace_spans(text: &str, mut spans: Vec<(Range<usize>, &str)>, replacement: impl Fn(&str) -> String) -> String {
    spans.sort_unstable_by_key(|(span, _)| (span.start, std::cmp::Reverse(span.end)));

    let mut masked = String::new();
    let mut done = 0;
    for (span, name) in spans {
        if span.start >= done {
            masked.push_str(&text[done..span.start]);
            masked.push_str(&replacement(name));
        }
        done = done.max(span.end);
    }
    masked + &text[done..]
}

fn pattern(spelling: &str) -> &str {
    &spelling[..spelling.ceil_char_boundary(PATTERN_BYTES_MAX.min(spelling.len()))]
}

/// Addresses and dates have none.
fn has_letter(word: &str) -> bool {
    word.contains(|letter: char| letter.is_alphabetic() && letter != 'T' && letter != 'Z')
}

/// Whether a word has both a letter and a digit.
fn is_alphanumeric(word: &str) -> bool {
    has_letter(word) && word.contains(|letter: char| letter.is_ascii_digit())
}

fn is_distinct(word: &str) -> bool {
    word.len() >= if is_alphanumeric(word) { WORD_WITH_DIGIT_BYTES_MIN } else { WORD_BYTES_MIN }
}

/// Such as `S3_BUCKET` in an env file.
fn is_variable_name(word: &str) -> bool {
    word.contains('_') && word.bytes().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_')
}

/// A text as it is, and as it looks in JSON, in a quoted log field, in a URL and in a form.
fn escaped(text: &str) -> Vec<String> {
    let json = Value::from(text).to_string();
    let json = &json[1..json.len() - 1];
    let url = percent_encoding::encode(text);
    let form = url.replace("%20", "+");
    vec![text.to_owned(), json.to_owned(), json.replace('/', "\\/"), text.escape_debug().to_string(), url, form]
}

/// The letters of base64 that depend only on the text, for each position that it can have in a longer one.
fn in_base64(text: &str) -> Vec<String> {
    let mut spellings = Vec::new();
    for n_skipped in 0..3 {
        let bytes = &text.as_bytes()[n_skipped..];
        let encoded = STANDARD.encode(&bytes[..bytes.len() / 3 * 3]);
        if encoded.len() >= WORD_WITH_DIGIT_BYTES_MIN {
            spellings.push(encoded.replace('+', "-").replace('/', "_"));
            spellings.push(encoded);
        }
    }
    spellings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn mask(values: Value, literals: &str) -> SecretMask {
        let secret = json!({"metadata": {"annotations": {LITERALS_ANNOTATION: literals}}, "stringData": values});
        SecretMask::new(&MaskedValue::all_in(&serde_json::from_value(secret).unwrap())).unwrap()
    }

    #[test]
    fn a_value_is_found_in_its_parts_and_encodings() {
        let values = json!({
            "DB_URL": "postgres://shop:sun%2Fshine@db/shop", "PHRASE": "open \"sesame\"\n", "TOKEN": "Xk29dk20sl",
            "URL": "https://Xk29dk20sl@git", "WORKERS": "4",
        });
        let mask = mask(values, "");
        for (text, expected) in [
            ("cannot reach postgres://shop:sun%2Fshine@db/shop", "cannot reach ${DB_URL}"),
            ("user=shop password=sun/shine host=db", "user=shop password=${DB_URL} host=db"),
            (r#"{"said": "open \"sesame\""}"#, r#"{"said": "${PHRASE}"}"#),
            ("GET /?q=open+%22sesame%22", "GET /?q=${PHRASE}"),
            ("4 workers use Xk29dk20sl", "4 workers use ${TOKEN}"),
            ("WGsyOWRrMjBzbA==", "${TOKEN}"),
            // `ada:Xk29dk20sl`
            ("Basic YWRhOlhrMjlkazIwc2w=", "Basic YWRhOlhr${TOKEN}c2w="),
            ("https://Xk29", "https://Xk29"),
        ] {
            assert_eq!(mask.apply(text), expected);
        }
    }

    #[test]
    fn an_ordinary_literal_stays() {
        let values =
            json!({"MODE": "production", "KEY": "s3cr3t-99", "URL": "redis://:sunshine@cache", "OWN": "winter"});
        let masked = mask(values, "MODE,KEY,URL").apply("production s3cr3t-99 sunshine winter");
        assert_eq!(masked, "production ${KEY} ${URL} ${OWN}");
    }

    #[test]
    fn a_file_is_found_complete_and_by_its_credentials_but_not_by_its_keywords() {
        let comment = "# a long comment with common words\n".repeat(5);
        let file = format!("{comment}worker_connections 64;\nS3_PASSWORD=onlylettersinhere\nMHcCAQEEIB7x/k+9\nthe end");
        let mask = mask(json!({"file": file}), "");

        assert_eq!(mask.apply(&format!("read {file} twice")), "read ${file} twice");
        assert_eq!(mask.apply("MHcCAQEEIB7x/k+9\nthe end"), "${file}\nthe end");
        assert_eq!(
            mask.apply("worker_connections S3_PASSWORD onlylettersinhere"),
            "worker_connections S3_PASSWORD ${file}"
        );
    }
}
