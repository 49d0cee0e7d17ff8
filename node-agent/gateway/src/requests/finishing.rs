//! What options of an Ingress change in a response. It is worked out while the request is still there.

use copepod_routes::ResponseRewrites;
use http::{HeaderValue, Response, header};

use super::{ClientRequest, answer::AnswerBody, compression, routing::RoutedRequest};

#[derive(Default)]
pub struct ResponseFinish {
    /// With their variables filled in.
    rewrites: Option<ResponseRewrites>,
    /// If the route compresses, whether the client accepts that.
    accepts_gzip: Option<bool>,
    /// Of the auth service, and whether they also go out with an error.
    pub cookies: (Vec<HeaderValue>, bool),
}

impl ResponseFinish {
    /// `None` for the usual route, which changes nothing.
    pub fn of(routed: &RoutedRequest<'_>, request: &ClientRequest) -> Option<Box<ResponseFinish>> {
        let action = &routed.action.source;
        if action.response_rewrites.is_none() && !action.compresses {
            return None;
        }
        let expand = |pair: &Option<[String; 2]>| Some(pair.as_ref()?.each_ref().map(|it| routed.expand(it, request)));
        let rewrites = action.response_rewrites.as_ref().map(|own| ResponseRewrites {
            location: expand(&own.location),
            cookie_domain: expand(&own.cookie_domain),
            cookie_path: expand(&own.cookie_path),
        });
        let accepts_gzip = action.compresses.then(|| compression::is_accepted(request));
        Some(Box::new(ResponseFinish { rewrites, accepts_gzip, ..ResponseFinish::default() }))
    }

    pub fn apply(self, response: &mut Response<AnswerBody>) {
        for (name, value) in response.headers_mut().iter_mut() {
            let Some((rewrites, text)) = self.rewrites.as_ref().zip(value.to_str().ok()) else { continue };
            let new = match *name {
                header::LOCATION => with_start(text, rewrites.location.as_ref()),
                header::REFRESH => text.split_once("url=").and_then(|(delay, url)| {
                    Some(format!("{delay}url={}", with_start(url, rewrites.location.as_ref())?))
                }),
                header::SET_COOKIE => Some(rewritten_cookie(text, rewrites)),
                _ => None,
            };
            if let Some(new) = new.and_then(|new| HeaderValue::try_from(new).ok()) {
                *value = new;
            }
        }
        let (cookies, is_always) = self.cookies;
        if is_always || response.status().as_u16() < 400 {
            for cookie in cookies {
                response.headers_mut().append(header::SET_COOKIE, cookie);
            }
        }
        if let Some(accepts_gzip) = self.accepts_gzip.filter(|_| compression::is_worthwhile(response)) {
            response.headers_mut().append(header::VARY, header::ACCEPT_ENCODING.into());
            if accepts_gzip {
                compression::describe(response.headers_mut());
                response.body_mut().compress();
            }
        }
    }
}

fn with_start(text: &str, pair: Option<&[String; 2]>) -> Option<String> {
    let [from, to] = pair?;
    Some(format!("{to}{}", text.strip_prefix(from.as_str())?))
}

fn rewritten_cookie(cookie: &str, rewrites: &ResponseRewrites) -> String {
    let attribute = |text: &str| {
        let (name, value) = text.split_once('=')?;
        let new = match name.trim().to_ascii_lowercase().as_str() {
            "path" => with_start(value, rewrites.cookie_path.as_ref())?,
            "domain" => {
                let [from, to] = rewrites.cookie_domain.as_ref()?;
                value.trim_start_matches('.').eq_ignore_ascii_case(from.trim_start_matches('.')).then(|| to.clone())?
            }
            _ => return None,
        };
        Some(format!("{name}={new}"))
    };
    let parts = cookie.split(';').enumerate();
    let parts = parts.map(|(place, text)| attribute(text).filter(|_| place > 0).unwrap_or_else(|| text.to_owned()));
    parts.collect::<Vec<_>>().join(";")
}
