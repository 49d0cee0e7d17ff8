//! Validates `status.loadBalancer`, where Services and Ingresses have their outside addresses.

use std::net::IpAddr;

use copepod_api::validation::{field::FieldErrors, names};
use serde_json::Value;

use crate::{
    json::{has, text_at},
    validation::{addresses, field_checks::LocatedValue},
};

pub fn validate(object: &Value, errors: &mut FieldErrors) {
    LocatedValue::whole(object).each("status.loadBalancer.ingress", |entry| {
        entry.named("ip", addresses::ip, errors);
        entry.named("hostname", names::dns_subdomain, errors);
        let host = text_at(entry.value, "hostname");
        if host.parse::<IpAddr>().is_ok() {
            errors.invalid(entry.path_of("hostname"), host, "must be a DNS name, not an IP address");
        }
        entry.one_of_if_set("ipMode", &["Proxy", "VIP"], errors);
        if has(entry.value, "ipMode") && !entry.is_set("ip") {
            errors.forbidden(entry.path_of("ipMode"), "may not be specified when `ip` is not set");
        }
    });
}
