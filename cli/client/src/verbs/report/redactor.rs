//! Removes credentials from texts: whatever has the form of one, and whatever is stored in a Secret.

use std::{collections::BTreeSet, ops::Range, sync::LazyLock};

use base64::{Engine, engine::general_purpose::STANDARD};
use copepod_api::secret_mask::{MaskedValue, SecretMask, replace_spans};
use copepod_identity::JoinTokens;
use regex::Regex;
use serde_json::Value;

use crate::error::{CliResult, ErrorContext};

const REDACTED: &str = "[redacted]";

/// A line of a value, such as a configuration file, counts from this length.
const LINE_BYTES_MIN: usize = 12;

/// A value of any size is found in base64 by so many letters.
const ENCODED_PREFIX: usize = 128;

/// Words such as `CORRECT_HORSE`, which the mask takes for the names of variables.
static CAPITAL_WORDS: LazyLock<Regex> = LazyLock::new(|| Regex::new("[A-Z0-9_]{8,}").expect("the pattern is valid"));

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
    secrets: Option<SecretMask>,
}

impl Redactor {
    pub fn of(secrets: &[Value]) -> CliResult<Redactor> {
        let mut values = Vec::new();
        for (key, encoded) in distinct_entries(secrets) {
            let value = MaskedValue::new(key, &STANDARD.decode(encoded).context("the data of a Secret")?);

            // A report goes to strangers, so it also loses the lines and keywords of files.
            let lines = value.text.lines().filter(|line| line.trim().len() >= LINE_BYTES_MIN);
            let words = CAPITAL_WORDS.find_iter(&value.text).map(|word| word.as_str());
            let words = words.filter(|word| word.contains('_'));
            let parts = lines.chain(words).chain(encoded.get(..ENCODED_PREFIX));
            values.extend(parts.map(|part| MaskedValue::new(key, part.as_bytes())));
            values.push(value);
        }
        Ok(Redactor { secrets: Some(SecretMask::new(&values).context("redacting the report")?) })
    }

    pub fn knows_secrets(&self) -> bool {
        self.secrets.is_some()
    }

    pub fn redact(&self, text: &str) -> String {
        // All searches read the original text. A replaced form could cut a value in two, and a replaced value could
        // be what a form begins with, such as the name in `DB_PASSWORD=hunter2`.
        let mut spans = Vec::from_iter(form_spans(text).into_iter().map(|span| (span, "")));
        if let Some(secrets) = &self.secrets {
            spans.extend(secrets.spans(text));
        }
        replace_spans(text, spans, |_| REDACTED.to_owned())
    }
}

/// Returns the keys and encoded values of Secrets, each once. The services of a project repeat the same variables.
fn distinct_entries(secrets: &[Value]) -> BTreeSet<(&str, &str)> {
    let mut entries = BTreeSet::new();
    for secret in secrets {
        let data = secret["data"].as_object().into_iter().flatten().filter(|(key, _)| !is_public(secret, key));
        entries.extend(data.filter_map(|(key, value)| Some((key.as_str(), value.as_str()?))));
    }
    entries
}

/// Returns where a text has the form of a credential, without the groups that are kept.
fn form_spans(text: &str) -> Vec<Range<usize>> {
    let matches = FORMS.iter().flat_map(|form| form.captures_iter(text));
    matches.filter_map(|groups| Some(groups.get(1)?.end()..groups.get(0)?.end())).collect()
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
    fn a_file_is_removed_by_its_long_words_and_in_base64() {
        let file =
            format!("user ada password correcthorsebattery\nuser bob password OPEN_SESAME\n{}", "#\n".repeat(9000));
        let encoded = STANDARD.encode(file);
        let redactor = Redactor::of(&[json!({"data": {"users": encoded}})]).unwrap();
        for text in ["correcthorsebattery", "OPEN_SESAME", encoded.as_str()] {
            assert_eq!(redactor.redact(&format!("ada sent {text} twice")), "ada sent [redacted] twice");
        }
    }

    #[test]
    fn a_value_of_a_secret_and_a_form_do_not_hide_each_other() {
        let key = |body: &str| format!("-----BEGIN EC PRIVATE KEY-----\n{body}\n-----END EC PRIVATE KEY-----");
        let (stored_key, other_key) = (key("MHcCAQ"), key("b3RoZXI"));
        for (stored, text, expected) in [
            ("DB_PASSWORD=other\nPORT=80", "DB_PASSWORD=hunter2 failed", "[redacted]=[redacted] failed"),
            ("password", "password=hunter2 password", "[redacted]=[redacted] [redacted]"),
            ("postgres", "postgres://ada:hunter2@db", "[redacted]://[redacted]db"),
            ("https://s3.example", "GET https://s3.example/b?sig=abc 403", "GET [redacted]/b?[redacted] 403"),
            (stored_key.as_str(), other_key.as_str(), "[redacted]"),
            ("open sesame", "token=open sesame failed", "token=[redacted] failed"),
        ] {
            let redactor = Redactor::of(&[json!({"data": {"a": STANDARD.encode(stored)}})]).unwrap();
            assert_eq!(redactor.redact(text), expected);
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
