//! Parameters in the query of a request.

use std::borrow::Cow;

/// The first value of a parameter. Plus signs are spaces, as forms send them.
pub fn parameter<'a>(query: &'a str, name: &str) -> Option<Cow<'a, str>> {
    query.split('&').find_map(|pair| {
        let (key, value) = form_urlencoded::parse(pair.as_bytes()).next()?;
        // A route may also spell the name with its escapes.
        (key == name || pair.split('=').next() == Some(name)).then_some(value)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_read_as_forms_write_them() {
        let query = "a=1&b+c=%C3%A4+x&d&a=2&e=%zz%4";
        let found = |name| parameter(query, name).map(Cow::into_owned);
        assert_eq!(found("a").as_deref(), Some("1"));
        assert_eq!(found("b c").as_deref(), Some("ä x"));
        assert_eq!(found("d").as_deref(), Some(""));
        assert_eq!(found("e").as_deref(), Some("%zz%4"));
        assert_eq!(found("f"), None);
    }
}
