//! The continue token of a list: where the next page begins.
//!
//! A token names the revision that all pages show, and the last object of the previous page. Only this program reads
//! tokens, but clients can change them, so they are checked like any other input.

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use copepod_api::{NamespacedName, Revision, Status, StatusResult, Timestamp};
use serde::{Deserialize, Serialize};

use crate::requests::query::Query;

/// The position at which a page starts.
pub struct PageStart {
    /// The revision that all pages show; `None` for the current state.
    pub at: Option<Revision>,
    pub after: NamespacedName,
    /// When the first page was made.
    pub since: Timestamp,
    /// How many objects remained after the previous page, if that was known and all pages show the same revision.
    pub remaining: Option<usize>,
}

#[derive(Serialize, Deserialize)]
struct Token {
    v: u8,
    /// The revision that all pages show; negative for the current state.
    rv: i64,
    namespace: String,
    name: String,
    /// When the first page was made, in seconds since 1970.
    since: i64,
    /// The number of objects on the next page and those after it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    left: Option<usize>,
}

/// Tokens with another version come from other versions of this program, and count as expired.
const TOKEN_VERSION: u8 = 2;

/// How long a list may be continued at its first revision. Each page undoes all changes since the first one, so a slow
/// client makes its pages more expensive for everybody. Kubernetes' tokens live for five to ten minutes.
const SECONDS_MAX: i64 = 8 * 60;

impl PageStart {
    pub fn of(query: &Query, now: Timestamp) -> StatusResult<Option<PageStart>> {
        let Some(text) = query.text("continue") else { return Ok(None) };
        if query.revision()?.is_some_and(|revision| revision != Revision::ZERO) {
            return Err(Status::bad_request("specifying resource version is not allowed when using continue"));
        }
        let malformed = |why: &str| Status::bad_request(format!("continue key is not valid: {why}"));
        let token = BASE64_URL_SAFE_NO_PAD.decode(text).map_err(|error| malformed(&error.to_string()))?;
        let token: Token = serde_json::from_slice(&token).map_err(|error| malformed(&error.to_string()))?;
        if token.v != TOKEN_VERSION {
            return Err(malformed("it was issued by a different server version"));
        }
        if token.rv == 0 || token.name.is_empty() {
            return Err(malformed("it has no start key"));
        }
        let since = Timestamp::from_second(token.since).map_err(|error| malformed(&error.to_string()))?;
        let at = u64::try_from(token.rv).ok().map(Revision);
        let remaining = token.left.filter(|_| at.is_some());
        let start = PageStart { at, after: NamespacedName::new(token.namespace, token.name), since, remaining };
        let age = now.as_second().saturating_sub(token.since);
        if start.at.is_some() && age > SECONDS_MAX { Err(start.expired()) } else { Ok(Some(start)) }
    }

    /// The error for a page that cannot be shown at its revision any more, with a token to continue at the current
    /// state.
    pub fn expired(&self) -> Status {
        Status::expired(
            "The provided continue parameter is too old to display a consistent list result. Start a new list \
             without it, or continue with the token in metadata.continue of this response. The rest of the list then \
             reflects the current state and may be inconsistent with earlier pages.",
        )
        .with_continue(encode_token(None, &self.after, self.since, None))
    }
}

/// The token for the page after `last`, with `remaining` objects to come.
pub fn encode_token(at: Option<Revision>, last: &NamespacedName, since: Timestamp, remaining: Option<usize>) -> String {
    let token = Token {
        v: TOKEN_VERSION,
        rv: at.and_then(|at| i64::try_from(at.0).ok()).unwrap_or(-1),
        namespace: last.namespace.to_string(),
        name: last.name.to_string(),
        since: since.as_second(),
        left: remaining,
    };
    BASE64_URL_SAFE_NO_PAD.encode(serde_json::to_vec(&token).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(text: &str, now: i64) -> StatusResult<Option<PageStart>> {
        let query = Query::of(&format!("/api/v1/pods?continue={text}").parse().unwrap()).unwrap();
        PageStart::of(&query, Timestamp::from_second(now).unwrap())
    }

    #[test]
    fn a_token_expires_into_one_that_takes_what_is_there() {
        let first = encode_token(
            Some(Revision(7)),
            &NamespacedName::new("default", "a"),
            Timestamp::from_second(1_000).unwrap(),
            Some(3),
        );
        let soon = start(&first, 1_000 + SECONDS_MAX).unwrap().unwrap();
        assert_eq!((soon.at, &*soon.after.name, soon.remaining), (Some(Revision(7)), "a", Some(3)));
        let expired = start(&first, 1_001 + SECONDS_MAX).err().unwrap().to_value();
        assert_eq!((&expired["code"], &expired["reason"]), (&410.into(), &"Expired".into()));
        let on = start(expired["metadata"]["continue"].as_str().unwrap(), 1_000_000).unwrap().unwrap();
        assert_eq!((on.at, &*on.after.name, on.remaining), (None, "a", None));
    }

    #[test]
    fn what_is_no_token_is_refused() {
        let encoded = |text: &str| BASE64_URL_SAFE_NO_PAD.encode(text);
        for text in [
            "nonsense".to_owned(),
            "%ff".to_owned(),
            encoded("{}"),
            encoded(r#"{"v":1,"rv":1,"namespace":"","name":"a","since":0}"#),
            encoded(r#"{"v":2,"rv":0,"namespace":"","name":"a","since":0}"#),
            encoded(r#"{"v":2,"rv":-1,"namespace":"","name":"a","since":9223372036854775807}"#),
            "A".repeat(50_000),
        ] {
            assert_eq!(start(&text, 0).err().unwrap().code(), 400, "{text}");
        }
    }
}
