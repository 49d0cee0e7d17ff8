//! Who may use the console's port: pages that know the session's token.

use std::sync::{Mutex, PoisonError};

use copepod_identity::random_uuid;
use http::{
    HeaderMap, Uri,
    header::{AUTHORIZATION, HOST, ORIGIN},
    uri::Authority,
};
use subtle::ConstantTimeEq;

/// The names of this machine for itself. With a forwarded port (`ssh -L`), the port may be another one.
const OWN_NAMES: [&str; 2] = ["127.0.0.1", "localhost"];

pub struct Session {
    /// What pages write into each request.
    token: String,
    /// What the next link has. It works once.
    code: Mutex<String>,
}

impl Session {
    pub fn new() -> Session {
        Session { token: secret(), code: Mutex::new(secret()) }
    }

    pub fn code(&self) -> String {
        self.code.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The token for a page with a good code, after which the code is another one.
    pub fn login(&self, code: &[u8]) -> Option<&str> {
        let mut own = self.code.lock().unwrap_or_else(PoisonError::into_inner);
        if !bool::from(own.as_bytes().ct_eq(code)) {
            return None;
        }
        *own = secret();
        Some(&self.token)
    }

    /// Whether a request has the token.
    pub fn is_of(&self, headers: &HeaderMap) -> bool {
        let token = headers.get(AUTHORIZATION).and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
        token.is_some_and(|token| self.token.as_bytes().ct_eq(token).into())
    }
}

/// Two random UUIDs have 244 random bits.
fn secret() -> String {
    format!("{}{}", random_uuid(), random_uuid()).replace('-', "")
}

/// Whether a request is for this machine by one of its own names, and from a page that was served here or from none.
pub fn is_own_page(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).and_then(|value: &http::HeaderValue| value.to_str().ok());
    let Some(host) = text(HOST).and_then(|host| host.parse::<Authority>().ok()) else { return false };
    let origin = text(ORIGIN).map(str::parse::<Uri>);
    OWN_NAMES.contains(&host.host())
        && match origin {
            None => !headers.contains_key(ORIGIN),
            Some(origin) => origin.is_ok_and(|origin| origin.authority() == Some(&host)),
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(of: &[(http::HeaderName, &str)]) -> HeaderMap {
        of.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect()
    }

    #[test]
    fn a_code_works_once_and_the_token_until_the_end() {
        let session = Session::new();
        let code = session.code();
        assert_eq!(session.login(b"other"), None);
        let token = session.login(code.as_bytes()).unwrap().to_owned();
        assert_eq!(session.login(code.as_bytes()), None);
        assert_eq!(session.login(session.code().as_bytes()), Some(&*token));
        assert!(session.is_of(&headers(&[(AUTHORIZATION, &format!("Bearer {token}"))])));
        assert!(!session.is_of(&headers(&[(AUTHORIZATION, &format!("Bearer {code}"))])));
        assert!(!session.is_of(&headers(&[])));
    }

    #[test]
    fn pages_of_other_sites_and_names_are_refused() {
        let is_own = |host: &str, origin: Option<&str>| {
            is_own_page(&headers(
                &[&[(HOST, host)][..], &origin.map(|it| (ORIGIN, it)).into_iter().collect::<Vec<_>>()].concat(),
            ))
        };
        assert!(is_own("127.0.0.1:4000", None) && is_own("localhost:80", Some("http://localhost:80")));
        assert!(!is_own("rebound.example.org:4000", None));
        assert!(!is_own("127.0.0.1.example.org:4000", None));
        for origin in ["http://127.0.0.1:4001", "https://example.org", "null", "http://localhost:4000"] {
            assert!(!is_own("127.0.0.1:4000", Some(origin)), "{origin}");
        }
        assert!(!is_own_page(&headers(&[])));
    }
}
