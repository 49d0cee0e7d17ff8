//! The annotation that records the positions of an object's claims on hosts and ports.

use std::{collections::BTreeMap, fmt};

use copepod_api::{CollectMap, Object};

/// Written by the registry alone: `NAME=POSITION`, separated by commas.
pub const CLAIM_ORDER: &str = "copepod.io/claim-order";

/// By host, port (`8080/TCP`) or listener (`8080/HTTP/HOST`). What is not listed has position 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimOrder(BTreeMap<String, u32>);

impl ClaimOrder {
    pub fn of(object: &Object) -> ClaimOrder {
        let pairs = object.meta.annotations.get(CLAIM_ORDER).into_iter().flat_map(|text| text.split(','));
        let pairs = pairs.filter_map(|pair| pair.split_once('='));
        ClaimOrder(pairs.filter_map(|(name, position)| Some((name.to_owned(), position.parse().ok()?))).collect_map())
    }

    pub fn position(&self, name: &str) -> u32 {
        self.0.get(name).copied().unwrap_or_default()
    }

    pub(crate) fn raise(&mut self, name: &str, position: u32) {
        if position > self.position(name) {
            self.0.insert(name.to_owned(), position);
        }
    }
}

impl fmt::Display for ClaimOrder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs: Vec<String> = self.0.iter().map(|(name, position)| format!("{name}={position}")).collect();
        f.write_str(&pairs.join(","))
    }
}

/// How the claim on a port is recorded.
pub(crate) fn port_claim(port: u16, wire: &str) -> String {
    format!("{port}/{wire}")
}
