//! URLs and their parts (RFC 3986).

use std::{collections::BTreeMap, sync::Arc};

use super::CallResult;
use crate::{
    Budget, CelValue, EvalError,
    value::{CelKey, url::Url},
};

pub fn call(name: &str, args: &[CelValue], _: &mut Budget) -> CallResult {
    let outcome = match (name, args) {
        ("url", [CelValue::String(text)]) => Url::parse(text)
            .map(|url| CelValue::Url(Arc::new(url)))
            .ok_or_else(|| EvalError::new(format!("URL parse error during conversion from string: {text:?}"))),
        ("isURL", [CelValue::String(text)]) => Ok(Url::parse(text).is_some().into()),
        (name, [CelValue::Url(url)]) => Ok(match name {
            "getScheme" => url.scheme.as_str().into(),
            "getHost" => url.host.as_str().into(),
            "getHostname" => url.split().0.trim_matches(['[', ']']).into(),
            "getPort" => url.port().into(),
            "getEscapedPath" => url.path.replace(' ', "%20").into(),
            "getQuery" => query(&url.query),
            _ => return None,
        }),
        _ => return None,
    };
    Some(outcome)
}

fn query(text: &str) -> CelValue {
    let mut found: BTreeMap<CelKey, Vec<CelValue>> = BTreeMap::new();
    for pair in text.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        found.entry(CelKey::text(&unescaped(name))).or_default().push(unescaped(value).into());
    }
    CelValue::Map(Arc::new(found.into_iter().map(|(name, values)| (name, values.into())).collect()))
}

fn unescaped(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        let ahead = rest.clone();
        let mut digit = || rest.next().and_then(|byte| char::from(byte).to_digit(16));
        match byte {
            b'+' => bytes.push(b' '),
            b'%' => match digit().zip(digit()) {
                Some((high, low)) => bytes.push((high * 16 + low) as u8),
                None => {
                    bytes.push(b'%');
                    rest = ahead;
                }
            },
            byte => bytes.push(byte),
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
