//! Which other sites may read answers, as the Fetch standard has it.

use copepod_routes::CorsPolicy;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, header};

/// What a browser asks before it sends a request of another site.
pub fn is_preflight<T>(request: &Request<T>) -> bool {
    *request.method() == Method::OPTIONS
        && request.headers().contains_key(header::ORIGIN)
        && request.headers().contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
}

/// What the answer to a request says of it. Empty for sites that may not read it.
pub fn answer_headers(policy: &CorsPolicy, request: &HeaderMap, is_preflight: bool) -> HeaderMap {
    let mut answer = HeaderMap::new();
    let origin = request.get(header::ORIGIN);
    let Some(origin) = origin.filter(|origin| origin.to_str().is_ok_and(|origin| allows(policy, origin))) else {
        return answer;
    };
    let is_any = policy.allow_origins.iter().any(|allowed| allowed == "*") && !policy.allow_credentials;
    if is_any {
        answer.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
    } else {
        answer.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
    }
    if policy.allow_credentials {
        answer.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
    }
    let is_star = |list: &[String]| list.iter().any(|name| name == "*");
    if !(is_star(&policy.expose_headers) && policy.allow_credentials) {
        put(&mut answer, header::ACCESS_CONTROL_EXPOSE_HEADERS, &policy.expose_headers);
    }
    if is_preflight {
        // With credentials a star means a header or method of that name, so what is asked for is repeated.
        for (list, name, asked) in [
            (&policy.allow_methods, header::ACCESS_CONTROL_ALLOW_METHODS, header::ACCESS_CONTROL_REQUEST_METHOD),
            (&policy.allow_headers, header::ACCESS_CONTROL_ALLOW_HEADERS, header::ACCESS_CONTROL_REQUEST_HEADERS),
        ] {
            match request.get(asked) {
                Some(asked) if is_star(list) => drop(answer.insert(name, asked.clone())),
                None if is_star(list) => (),
                _ => put(&mut answer, name, list),
            }
        }
        if policy.max_age_seconds > 0 {
            answer.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from(policy.max_age_seconds));
        }
    }
    answer
}

fn put(answer: &mut HeaderMap, name: HeaderName, list: &[String]) {
    if let Ok(value) = HeaderValue::try_from(list.join(", "))
        && !list.is_empty()
    {
        answer.insert(name, value);
    }
}

/// A star stands for whatever is in its place of a host.
fn allows(policy: &CorsPolicy, origin: &str) -> bool {
    policy.allow_origins.iter().any(|allowed| match allowed.split_once('*') {
        None => allowed.eq_ignore_ascii_case(origin),
        Some((before, after)) => {
            let rest = origin.get(before.len()..).filter(|_| origin[..before.len()].eq_ignore_ascii_case(before));
            let end = rest.and_then(|rest| rest.len().checked_sub(after.len()));
            let parts = rest.zip(end).and_then(|(rest, end)| Some((rest.get(..end)?, rest.get(end..)?)));
            parts.is_some_and(|(star, end)| {
                end.eq_ignore_ascii_case(after)
                    && !star.is_empty()
                    && (before.is_empty() || !star.contains('/'))
                    && !(policy.has_one_label_wildcards && !before.is_empty() && star.contains('.'))
            })
        }
    })
}

/// Pods must not say another thing.
pub fn remove(headers: &mut HeaderMap) {
    for name in [
        header::ACCESS_CONTROL_ALLOW_ORIGIN,
        header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
        header::ACCESS_CONTROL_ALLOW_METHODS,
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        header::ACCESS_CONTROL_EXPOSE_HEADERS,
        header::ACCESS_CONTROL_MAX_AGE,
    ] {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(origins: &[&str], methods: &[&str], headers: &[&str], allow_credentials: bool) -> CorsPolicy {
        let owned = |list: &[&str]| list.iter().map(|name| (*name).to_owned()).collect();
        CorsPolicy {
            allow_origins: owned(origins),
            allow_methods: owned(methods),
            allow_headers: owned(headers),
            expose_headers: owned(headers),
            allow_credentials,
            max_age_seconds: 5,
            ..CorsPolicy::default()
        }
    }

    fn said(policy: &CorsPolicy, origin: &str, is_preflight: bool) -> String {
        let request = [
            (header::ORIGIN, origin),
            (header::ACCESS_CONTROL_REQUEST_METHOD, "PUT"),
            (header::ACCESS_CONTROL_REQUEST_HEADERS, "x-a, x-b"),
        ];
        let request = request.map(|(name, value)| (name, HeaderValue::from_str(value).unwrap())).into_iter().collect();
        let answer = answer_headers(policy, &request, is_preflight);
        let said = answer
            .iter()
            .map(|(name, value)| format!("{}={}", &name.as_str()["access-control-".len()..], value.to_str().unwrap()));
        said.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn sites_that_are_named_may_read_answers() {
        let policy = policy(&["https://www.foo.com", "https://*.bar.com"], &["GET", "PUT"], &["x-a"], true);
        for (origin, is_allowed) in [
            ("https://www.foo.com", true),
            ("https://a.b.bar.com", true),
            ("https://bar.com", false),
            ("https://.bar.com", false),
            ("http://a.bar.com", false),
            ("https://foobar.com", false),
            ("https://a.bar.com.evil.com", false),
            ("null", false),
        ] {
            assert_eq!(!said(&policy, origin, false).is_empty(), is_allowed, "{origin}");
        }
        let of_ingress = CorsPolicy { has_one_label_wildcards: true, ..policy.clone() };
        assert!(allows(&of_ingress, "https://a.bar.com") && !allows(&of_ingress, "https://a.b.bar.com"));
        assert_eq!(
            said(&policy, "https://www.foo.com", true),
            "allow-origin=https://www.foo.com allow-credentials=true expose-headers=x-a allow-methods=GET, PUT \
             allow-headers=x-a max-age=5"
        );
    }

    #[test]
    fn with_credentials_a_star_is_spelled_out() {
        let stars = |allow_credentials| policy(&["*"], &["*"], &["*"], allow_credentials);
        let origin = "https://a.test:8443";
        assert_eq!(said(&stars(false), origin, false), "allow-origin=* expose-headers=*");
        assert_eq!(
            said(&stars(true), origin, true),
            "allow-origin=https://a.test:8443 allow-credentials=true allow-methods=PUT allow-headers=x-a, x-b max-age=5"
        );
    }
}
