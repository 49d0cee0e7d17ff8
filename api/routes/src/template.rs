//! Texts with nginx's variables, such as `https://$host$request_uri`. Servers check them, and gateways fill them in.

/// Each variable can be as long as a request's head.
const VARIABLES_MAX: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NginxTextPart<'a> {
    Text(&'a str),
    /// A group of the path's pattern.
    Group(usize),
    Scheme,
    /// In lower case and without a port.
    Host,
    /// As the client wrote it.
    HostHeader,
    Method,
    ClientAddress,
    PathAndQuery,
    EscapedPathAndQuery,
    Path,
    Query,
    /// `?` if there is a query.
    QueryMark,
    /// With `_` for `-`.
    Header(&'a str),
    Cookie(&'a str),
    Parameter(&'a str),
    Unknown(&'a str),
}

pub fn template_parts(mut left: &str) -> impl Iterator<Item = NginxTextPart<'_>> {
    std::iter::from_fn(move || {
        let Some(rest) = left.strip_prefix('$') else {
            let text;
            (text, left) = left.split_at(left.find('$').unwrap_or(left.len()));
            return (!text.is_empty()).then_some(NginxTextPart::Text(text));
        };
        let is_in_name = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
        let name;
        (name, left) = match rest.strip_prefix('{').and_then(|rest| rest.split_once('}')) {
            Some(braced) => braced,
            None if rest.starts_with(|first: char| first.is_ascii_digit()) => rest.split_at(1),
            None => rest.split_at(rest.find(|letter| !is_in_name(letter)).unwrap_or(rest.len())),
        };
        Some(variable(name))
    })
}

fn variable(name: &str) -> NginxTextPart<'_> {
    match (name, name.split_once('_')) {
        ("scheme" | "pass_access_scheme", _) => NginxTextPart::Scheme,
        ("host", _) => NginxTextPart::Host,
        ("http_host" | "best_http_host", _) => NginxTextPart::HostHeader,
        ("request_method", _) => NginxTextPart::Method,
        ("remote_addr" | "binary_remote_addr", _) => NginxTextPart::ClientAddress,
        ("request_uri", _) => NginxTextPart::PathAndQuery,
        ("escaped_request_uri", _) => NginxTextPart::EscapedPathAndQuery,
        ("uri", _) => NginxTextPart::Path,
        ("args" | "query_string", _) => NginxTextPart::Query,
        ("is_args", _) => NginxTextPart::QueryMark,
        (_, Some(("http", name))) => NginxTextPart::Header(name),
        (_, Some(("cookie", name))) => NginxTextPart::Cookie(name),
        (_, Some(("arg", name))) => NginxTextPart::Parameter(name),
        _ => match name.as_bytes() {
            [digit @ b'1'..=b'9'] => NginxTextPart::Group(usize::from(digit - b'0')),
            _ => NginxTextPart::Unknown(name),
        },
    }
}

/// Why a gateway cannot fill in a template.
pub fn check_template(template: &str) -> Result<(), String> {
    let variables = template_parts(template).filter(|part| !matches!(part, NginxTextPart::Text(_)));
    for (n_before, variable) in variables.enumerate() {
        match variable {
            NginxTextPart::Unknown(name) => return Err(format!("the variable ${name:.60} is not supported")),
            _ if n_before == VARIABLES_MAX => return Err(format!("it has more than {VARIABLES_MAX} variables")),
            _ => (),
        }
    }
    match template.contains(char::is_control) {
        true => Err("it contains a control character".to_owned()),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::{NginxTextPart::*, *};

    #[test]
    fn names_end_where_nginx_ends_them() {
        let parts: Vec<_> = template_parts("ä$12${host}x$http_x_id/$").collect();
        assert_eq!(parts, [Text("ä"), Group(1), Text("2"), Host, Text("x"), Header("x_id"), Text("/"), Unknown("")]);
        assert_eq!(check_template("/$hostx").unwrap_err(), "the variable $hostx is not supported");
        assert!(check_template(&"$uri".repeat(16)).is_ok() && check_template(&"$uri".repeat(17)).is_err());
    }
}
