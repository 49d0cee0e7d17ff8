//! Takes annotations one by one. What is invalid gets a notice or closes the Ingress, and what nobody takes is left over, so no
//! annotation is ignored in silence.

use std::collections::BTreeMap;

use copepod_api::{CollectMap, StringMap, cidr::ClientRange};
use copepod_routes::check_template;

use crate::access_rules::PREFIX;

pub struct AnnotationReader<'a> {
    /// Those of ingress-nginx that were not taken yet, without their prefix.
    pub left: BTreeMap<&'a str, &'a str>,
    pub notices: Vec<String>,
    /// Why all requests are rejected.
    pub closure: Option<String>,
    defaults: &'a BTreeMap<String, String>,
}

/// What a value should have been.
pub type Parsed<T> = Result<T, String>;

impl<'a> AnnotationReader<'a> {
    pub fn new(all: &'a StringMap, defaults: &'a BTreeMap<String, String>) -> AnnotationReader<'a> {
        let own = all.iter().filter_map(|(name, value)| Some((name.strip_prefix(PREFIX)?, value.trim())));
        let left = own.filter(|(_, value)| !value.is_empty()).collect_map();
        AnnotationReader { left, notices: Vec::new(), closure: None, defaults }
    }

    pub fn text(&mut self, name: &str) -> Option<&'a str> {
        self.left.remove(name).or_else(|| self.defaults.get(name).map(String::as_str))
    }

    /// An invalid value is ignored, with a notice.
    pub fn option<T>(&mut self, name: &str, parse: impl FnOnce(&'a str) -> Parsed<T>) -> Option<T> {
        let value = self.text(name)?;
        let notice = |why| self.notices.push(format!("{PREFIX}{name}: {value:.80} is ignored: {why}"));
        parse(value).map_err(notice).ok()
    }

    /// An invalid value closes the Ingress.
    pub fn rule<T>(&mut self, name: &str, parse: impl FnOnce(&'a str) -> Parsed<T>) -> Option<T> {
        parse(self.text(name)?).map_err(|why| self.close(name, &why)).ok()
    }

    pub fn close(&mut self, name: &str, why: &str) {
        self.closure.get_or_insert_with(|| format!("the gateway cannot apply the annotation {PREFIX}{name}: {why}"));
    }

    pub fn is_true(&mut self, name: &str) -> bool {
        self.option(name, flag) == Some(true)
    }

    /// Takes an annotation if its value asks for what the gateway does anyway.
    pub fn accept(&mut self, name: &str, values: &[&str]) {
        if self.left.get(name).is_some_and(|value| values.is_empty() || values.contains(value)) {
            self.left.remove(name);
        }
    }
}

pub fn expected<T>(value: Option<T>, what: &str) -> Parsed<T> {
    value.ok_or_else(|| format!("expected {what}"))
}

/// As Go reads it.
pub fn flag(text: &str) -> Parsed<bool> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(false),
        _ => expected(None, "true or false"),
    }
}

pub fn number(text: &str) -> Parsed<u32> {
    expected(text.parse().ok(), "a whole number without a unit")
}

pub fn one_of<'a>(text: &str, words: &[&'a str]) -> Parsed<&'a str> {
    expected(words.iter().copied().find(|word| word.eq_ignore_ascii_case(text)), &words.join(" or "))
}

/// Charts also write `true` and `false`, as YAML makes those of `on` and `off`.
pub fn on_or_off(text: &str) -> Parsed<bool> {
    flag(text).or_else(|_| one_of(text, &["on", "off"]).map(|word| word == "on"))
}

pub fn list(text: &str) -> Vec<String> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

pub fn is_range(text: &str) -> bool {
    ClientRange::parse(text).is_some()
}

pub fn ranges(text: &str) -> Parsed<Vec<String>> {
    let ranges = list(text);
    match ranges.iter().find(|range| !is_range(range)) {
        Some(range) => Err(format!("{range:.60} is not an IP address or a CIDR")),
        None => Ok(ranges),
    }
}

/// The name of a header, a cookie or a method.
pub fn token(text: &str) -> Parsed<String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"!#%&'*+-.^_`|~".contains(&byte);
    let is_valid = (1..=256).contains(&text.len()) && text.bytes().all(is_allowed);
    expected(is_valid.then(|| text.to_owned()), "a name without spaces or separators")
}

pub fn template(text: &str) -> Parsed<String> {
    check_template(text).map(|()| text.to_owned())
}

/// A template for a URL or a part of one.
pub fn url_template(text: &str) -> Parsed<String> {
    expected(text.bytes().all(|byte| byte.is_ascii_graphic()).then_some(()), "ASCII without spaces; use %-escapes")?;
    template(text)
}

/// A URL, taken apart as far as it has no variables before its path.
pub struct UrlParts<'a> {
    pub scheme: &'a str,
    pub host: &'a str,
    pub port: Option<u16>,
    pub rest: &'a str,
}

pub fn url(text: &str) -> Parsed<UrlParts<'_>> {
    url_template(text)?;
    let parts = text.split_once("://").filter(|(scheme, _)| ["http", "https", "$scheme"].contains(scheme));
    let (scheme, rest) = expected(parts, "a URL that begins with http:// or https://")?;
    let is_end = |(at, letter): &(usize, char)| "/?#".contains(*letter) || *letter == '$' && *at > 0;
    let (host, rest) = rest.split_at(rest.char_indices().find(is_end).map_or(rest.len(), |(at, _)| at));
    let (host, port) = match host.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
        Some((host, port)) => (host, Some(expected(port.parse().ok(), "a port number after the colon")?)),
        None => (host, None),
    };
    expected((!host.is_empty()).then_some(UrlParts { scheme, host, port, rest }), "a URL with a host")
}

/// `8m`, `100k`, `1g`; zero for no limit.
pub fn size(text: &str) -> Parsed<u64> {
    let text = text.to_ascii_lowercase();
    let units = [('k', 10), ('m', 20), ('g', 30)];
    let (digits, shift) =
        units.iter().find_map(|(unit, shift)| Some((text.strip_suffix(*unit)?, *shift))).unwrap_or((&text, 0));
    expected(digits.parse::<u64>().ok().and_then(|n| n.checked_mul(1 << shift)), "a size such as 512k, 8m or 1g")
}

pub fn seconds(text: &str) -> Parsed<u32> {
    expected(
        text.parse().ok().filter(|seconds| *seconds > 0),
        "a number of seconds from 1 to 4294967295, without a unit",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_seconds_are_refused_with_the_maximum() {
        let maximum = u32::MAX.to_string();
        assert_eq!(seconds(&maximum), Ok(u32::MAX));
        assert!(seconds("18446744073709551615").unwrap_err().contains(&maximum));
    }
}
