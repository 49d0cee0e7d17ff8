//! The settings of all gateways: a ConfigMap with the keys that ingress-nginx's has.

use std::{collections::BTreeMap, net::Ipv4Addr};

use copepod_api::{Key, k8s_openapi::api::core::v1::ConfigMap, resource::CONFIG_MAPS, validation::names};
use copepod_routes::PortSettings;
use copepod_store::View;

use crate::ingress_annotations::{
    error_status,
    reader::{Parsed, expected, flag, number, on_or_off, ranges, seconds, size, token},
};

const NAMESPACE: &str = "kube-system";
const NAME: &str = "copepod-gateway";

/// CDNs publish a few hundred. Each request from a proxy is compared with them.
const PROXY_RANGES_MAX: usize = 1_000;

const YEAR_SECONDS: &str = "31536000";

#[derive(Debug, Default)]
pub struct GatewaySettings {
    /// The valid keys. Those that are named as an annotation are its default.
    pub(crate) values: BTreeMap<String, String>,
}

impl GatewaySettings {
    pub fn key() -> Key {
        Key::new(CONFIG_MAPS, NAMESPACE, NAME)
    }

    pub fn is_at(key: &Key) -> bool {
        key.resource == CONFIG_MAPS && (key.namespace(), key.name()) == (NAMESPACE, NAME)
    }

    /// The registry rejects invalid keys. Those that are stored all the same count as absent.
    pub fn of(view: &View) -> GatewaySettings {
        let data = view.get::<ConfigMap>(NAMESPACE, NAME).and_then(|map| map.data.clone());
        GatewaySettings::read(data.unwrap_or_default()).0
    }

    /// With the keys that are wrong, and why.
    pub fn read(data: BTreeMap<String, String>) -> (GatewaySettings, Vec<(String, String)>) {
        let (mut settings, mut faults) = (GatewaySettings::default(), Vec::new());
        for (key, value) in data {
            match check(&key, value.trim()) {
                Ok(()) => drop(settings.values.insert(key, value.trim().to_owned())),
                Err(why) => faults.push((key, why)),
            }
        }
        for key in ["use-forwarded-headers", "use-proxy-protocol"] {
            if settings.is_on(key) == Some(true) && settings.proxies().is_empty() {
                let why = "set proxy-real-ip-cidr to the addresses of your load balancer or CDN";
                faults.push((key.to_owned(), why.to_owned()));
            }
        }
        (settings, faults)
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.values.get(key).map(String::as_str)
    }

    pub(crate) fn is_on(&self, key: &str) -> Option<bool> {
        flag(self.get(key)?).ok()
    }

    fn proxies(&self) -> Vec<String> {
        self.get("proxy-real-ip-cidr").and_then(|text| ranges(text).ok()).unwrap_or_default()
    }

    /// Whether the address of a client may be another than that of its connection.
    fn has_proxies(&self) -> bool {
        ["use-forwarded-headers", "use-proxy-protocol"].iter().any(|key| self.is_on(key) == Some(true))
    }

    /// `port` is `GATEWAY:NUMBER`.
    pub(crate) fn of_port(&self, port: &str) -> PortSettings {
        let is_on = |key| self.is_on(key) == Some(true);
        let header = self.get("forwarded-for-header").unwrap_or("x-forwarded-for").to_ascii_lowercase();
        let mut hsts = format!("max-age={}", self.get("hsts-max-age").unwrap_or(YEAR_SECONDS));
        hsts.extend(is_on("hsts-include-subdomains").then_some("; includeSubDomains"));
        hsts.extend(is_on("hsts-preload").then_some("; preload"));
        PortSettings {
            trusted_proxies: if self.has_proxies() { self.proxies() } else { Vec::new() },
            forwarded_for_header: is_on("use-forwarded-headers").then_some(header),
            has_proxy_protocol: is_on("use-proxy-protocol") && (port.ends_with(":80") || port.ends_with(":443")),
            hsts: (self.is_on("hsts") != Some(false)).then_some(hsts),
            keep_alive_seconds: self.get("keep-alive").and_then(|text| seconds(text).ok()),
        }
    }
}

fn check(key: &str, value: &str) -> Parsed<()> {
    match key {
        "use-forwarded-headers" | "use-proxy-protocol" | "hsts" | "hsts-include-subdomains" | "hsts-preload" => {
            flag(value).map(drop)
        }
        "use-gzip" | "allow-external-name" | "ssl-redirect" | "force-ssl-redirect" | "enable-access-log" => {
            flag(value).map(drop)
        }
        "proxy-connect-timeout" | "proxy-read-timeout" | "proxy-send-timeout" | "keep-alive" => {
            seconds(value).map(drop)
        }
        "proxy-real-ip-cidr" => {
            expected((ranges(value)?.len() <= PROXY_RANGES_MAX).then_some(()), "at most 1000 CIDRs")
        }
        "forwarded-for-header" => token(value).map(drop),
        "hsts-max-age" => number(value).map(drop),
        "proxy-request-buffering" | "proxy-buffering" => on_or_off(value).map(drop),
        "proxy-body-size" => size(value).map(drop),
        "limit-req-status-code" => error_status(value).map(drop),
        "address-pool" => names::dns_subdomain(value),
        "load-balancer-ip" => expected(value.parse::<Ipv4Addr>().ok(), "an IPv4 address").map(drop),
        _ => Err("the gateway has no such setting; remove it".to_owned()),
    }
}
