//! The annotations that change where a request goes: redirects, rewrites and canaries.

use copepod_routes::{PathRewrite, Redirect, ResponseRewrites, TextMatch};

use super::{
    IngressOptions,
    reader::{AnnotationReader, Parsed, expected, flag, number, template, token, url, url_template},
};

const WEIGHT_TOTAL: u32 = 100;

/// A second Ingress for a host and path, whose Service gets some of the first one's requests.
#[derive(Clone, Debug, PartialEq)]
pub struct Canary {
    /// Headers by which clients choose, and whether that is for the canary. The first that a request has decides.
    pub choices: Vec<(String, TextMatch, bool)>,
    /// Its share of all other requests.
    pub weight: u32,
    pub total: u32,
}

impl IngressOptions {
    pub(super) fn read_routing(&mut self, reader: &mut AnnotationReader<'_>) {
        self.redirects_with_tls = reader.option("ssl-redirect", flag) != Some(false);
        self.always_redirects = reader.is_true("force-ssl-redirect");
        reader.accept("preserve-trailing-slash", &["true"]);
        self.redirects_www = reader.is_true("from-to-www-redirect");
        self.uses_regex = reader.is_true("use-regex");
        // Without its rewrite, a pod would get paths that the author meant to hide.
        self.rewrite_target = reader.rule("rewrite-target", url_template);
        self.action.redirect = redirect(reader, "temporal-redirect", (302, 307))
            .or_else(|| redirect(reader, "permanent-redirect", (301, 308)));
        let root =
            reader.option("app-root", |text| url_template(expected(text.starts_with('/').then_some(text), "a path")?));
        self.app_root = root.map(|path| Redirect {
            location: Some(format!("$scheme://$http_host{path}")),
            path: Some(PathRewrite::Full(path)),
            status: 302,
            ..Redirect::default()
        });
        self.canary = canary(reader);
        let rewrites = ResponseRewrites {
            location: location_rewrite(reader),
            cookie_domain: reader.option("proxy-cookie-domain", pair).flatten(),
            cookie_path: reader.option("proxy-cookie-path", pair).flatten(),
        };
        self.action.response_rewrites = (rewrites != ResponseRewrites::default()).then(|| Box::new(rewrites));
    }
}

/// `codes` are the usual status and the highest.
fn redirect(reader: &mut AnnotationReader<'_>, name: &str, (usual, last): (u16, u16)) -> Option<Redirect> {
    let (location, url) = reader.rule(name, |text| Ok((text, url(text)?)))?;
    let code = |text: &str| {
        expected(text.parse().ok().filter(|code| (300..=last).contains(code)), &format!("a status from 300 to {last}"))
    };
    let literal = |text: &str| (!text.contains('$')).then(|| text.to_owned());
    Some(Redirect {
        scheme: literal(url.scheme),
        host: literal(url.host),
        port: url.port,
        path: literal(url.rest).map(|path| PathRewrite::Full(if path.is_empty() { "/".to_owned() } else { path })),
        is_for_plain_requests: false,
        status: reader.option(&format!("{name}-code"), code).unwrap_or(usual),
        location: Some(location.to_owned()),
    })
}

fn text_to_replace(text: &str) -> Parsed<String> {
    template(expected((!text.starts_with('~')).then_some(text), "a text; regular expressions are not supported here")?)
}

fn location_rewrite(reader: &mut AnnotationReader<'_>) -> Option<[String; 2]> {
    reader.accept("proxy-redirect-from", &["off", "default"]);
    reader.accept("proxy-redirect-to", &["off"]);
    let names = ["proxy-redirect-from", "proxy-redirect-to"];
    let has_both = names.iter().all(|name| reader.left.contains_key(name));
    let [from, to] = has_both.then(|| names.map(|name| reader.option(name, text_to_replace)))?;
    Some([from?, to?])
}

/// `FROM TO`, or `off`.
fn pair(text: &str) -> Parsed<Option<[String; 2]>> {
    if text == "off" {
        return Ok(None);
    }
    let (from, to) = expected(text.split_once(' '), "two words: what to replace, and with what")?;
    Ok(Some([text_to_replace(from.trim_matches('"'))?, template(to.trim().trim_matches('"'))?]))
}

fn canary(reader: &mut AnnotationReader<'_>) -> Option<Canary> {
    const WORDS: [(&str, bool); 2] = [("always", true), ("never", false)];
    if !reader.is_true("canary") {
        return None;
    }
    let mut choices = Vec::new();
    if let Some(header) = reader.option("canary-by-header", token).map(|name| name.to_ascii_lowercase()) {
        if let Some(value) = reader.text("canary-by-header-value") {
            choices.push((header, TextMatch::Exact(value.to_owned()), true));
        } else if let Some(pattern) = reader.text("canary-by-header-pattern") {
            choices.push((header, TextMatch::Pattern(format!(".*(?:{pattern}).*")), true));
        } else {
            choices.extend(WORDS.map(|(word, is_for)| (header.clone(), TextMatch::Exact(word.to_owned()), is_for)));
        }
    }
    if let Some(cookie) = reader.text("canary-by-cookie").map(regex::escape) {
        let says = |word| TextMatch::Pattern(format!("(?:.*; *)?{cookie}={word}(?:;.*)?"));
        choices.extend(WORDS.map(|(word, is_for)| ("cookie".to_owned(), says(word), is_for)));
    }
    let total = reader.option("canary-weight-total", number).filter(|total| *total > 0).unwrap_or(WEIGHT_TOTAL);
    Some(Canary { choices, weight: reader.option("canary-weight", number).unwrap_or(0).min(total), total })
}
