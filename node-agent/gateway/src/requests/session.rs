//! Clients that stay with one pod: how they are told which, and how they say so.

use copepod_routes::SessionPersistence;
use http::{HeaderMap, HeaderName, HeaderValue, header};

/// For routes that have no name for it.
const NAME: &str = "copepod-session";

fn name(session: &SessionPersistence) -> &str {
    if session.name.is_empty() { NAME } else { &session.name }
}

/// What the client was told of its pod.
pub fn told(session: &SessionPersistence, headers: &HeaderMap) -> Option<u64> {
    let read = |token: &str| u64::from_str_radix(token, 16).ok();
    if session.is_header {
        return read(headers.get(name(session))?.to_str().ok()?);
    }
    let cookies = headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
    let mut pairs = cookies.flat_map(|value| value.split(';')).filter_map(|pair| pair.trim().split_once('='));
    pairs.find_map(|(key, value)| if key == name(session) { read(value) } else { None })
}

/// The header that tells it.
pub fn header(session: &SessionPersistence, token: u64, is_tls: bool) -> Option<(HeaderName, HeaderValue)> {
    if session.is_header {
        let name = HeaderName::try_from(name(session)).ok()?;
        return Some((name, HeaderValue::try_from(format!("{token:016x}")).ok()?));
    }
    let attributes = session.attributes.as_deref().unwrap_or("; Path=/; SameSite=Lax");
    let mut cookie = format!("{}={token:016x}{attributes}; HttpOnly", name(session));
    if is_tls && !attributes.ends_with("; Secure") {
        cookie.push_str("; Secure");
    }
    if session.lifetime_seconds > 0 {
        cookie.push_str(&format!("; Max-Age={}", session.lifetime_seconds));
    }
    Some((header::SET_COOKIE, HeaderValue::try_from(cookie).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_say_what_they_were_told() {
        for is_header in [false, true] {
            let session =
                SessionPersistence { name: "pod".to_owned(), is_header, lifetime_seconds: 60, attributes: None };
            let (name, value) = header(&session, 0xab, true).unwrap();
            let value = value.to_str().unwrap();
            assert_eq!(name == header::SET_COOKIE && value.ends_with("; Secure; Max-Age=60"), !is_header);
            let (back, value) = match is_header {
                true => (name, value.to_owned()),
                false => (header::COOKIE, format!("a=b; {}", value.split(';').next().unwrap())),
            };
            let headers: HeaderMap = [(back, HeaderValue::try_from(value).unwrap())].into_iter().collect();
            assert_eq!(told(&session, &headers), Some(0xab));
            assert_eq!(told(&session, &HeaderMap::new()), None);
        }
    }
}
