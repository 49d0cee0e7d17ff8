//! URLs and their parts (RFC 3986).

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::CollectMap;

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
    for (name, value) in form_urlencoded::parse(text.as_bytes()) {
        found.entry(CelKey::text(&name)).or_default().push(value.into_owned().into());
    }
    CelValue::Map(Arc::new(found.into_iter().map(|(name, values)| (name, values.into())).collect_map()))
}
