//! Why a message was not delivered. The reason is sent to other receivers, so it must not contain credentials.

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::percent_encoding;
use copepod_problems::AlertReceiver;
use url::Url;

const QUOTE_BYTES_MAX: usize = 200;

/// Shorter secrets are hidden only as whole words, because they also occur within ordinary words.
const LONG_SECRET_BYTES: usize = 12;

#[derive(Debug)]
pub struct NotificationFailure {
    pub reason: String,
    /// If a mail has reached only some recipients, the addresses of the others, separated by commas.
    pub remaining: Option<String>,
}

impl From<String> for NotificationFailure {
    fn from(reason: String) -> NotificationFailure {
        NotificationFailure { reason, remaining: None }
    }
}

/// Returns the start of a response's body as one line. Error pages often repeat the request, so secrets are hidden.
pub fn quote(body: &str, receiver: &AlertReceiver) -> String {
    let text = secrets(receiver).iter().fold(body.to_owned(), |text, secret| hide(&text, secret));
    let words = text.split(|it: char| it.is_whitespace() || it.is_control()).filter(|word| !word.is_empty());
    let line = words.collect::<Vec<_>>().join(" ");
    line[..line.floor_char_boundary(QUOTE_BYTES_MAX)].to_owned()
}

/// Returns the token and each part of the URL that may be a credential, longest first.
fn secrets(receiver: &AlertReceiver) -> Vec<String> {
    let mut secrets = vec![receiver.token.clone()];
    if let Ok(url) = Url::parse(&receiver.url) {
        let login = [url.username(), url.password().unwrap_or_default()];
        secrets.push(BASE64_STANDARD.encode(login.map(decode).join(":")));

        let query = url.query().unwrap_or_default().split(['&', '=']);
        for part in url.path().split('/').chain(query).chain(login) {
            secrets.extend([part.to_owned(), decode(part)]);
        }
    }

    secrets.retain(|secret| !secret.trim_matches('*').is_empty());
    secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
    secrets
}

fn decode(text: &str) -> String {
    percent_encoding::decode(text).unwrap_or_else(|| text.to_owned())
}

fn hide(text: &str, secret: &str) -> String {
    let mut hidden = String::new();
    let mut copied = 0;
    for (start, _) in text.match_indices(secret) {
        let end = start + secret.len();
        let is_within_word = text[..start].ends_with(is_word_character) || text[end..].starts_with(is_word_character);
        if secret.len() >= LONG_SECRET_BYTES || !is_within_word {
            hidden.push_str(&text[copied..start]);
            hidden.push_str("***");
            copied = end;
        }
    }
    hidden + &text[copied..]
}

fn is_word_character(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_response_is_one_short_line_without_credentials() {
        let url = "https://ada:p%40ss@chat.test/archived/0123456789abcdef?key=k1".to_owned();
        let receiver = AlertReceiver { url, token: "tk_1".to_owned(), ..AlertReceiver::default() };
        for (body, expected) in [
            ("channel_is_archived\r\n", "channel_is_archived"),
            ("Cannot POST /archived/0123456789abcdef?key=k1", "Cannot POST /***/***?***=***"),
            ("next=%2F0123456789abcdef", "next=%2F***"),
            ("wrong:\np@ss, tk_1, YWRhOnBAc3M=", "wrong: ***, ***, ***"),
        ] {
            assert_eq!(quote(body, &receiver), expected);
        }
        assert_eq!(quote(&"€".repeat(500), &receiver), "€".repeat(66));
    }
}
