//! ServiceCIDRs: the address ranges of Services as objects.

use copepod_api::{Scope, cidr, validation::field::FieldErrors};
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use serde_json::{Value, json};

use crate::{
    KindEntry,
    entry::{self, AGE, NAME, STATUS, Strategy, TableColumn, column, kind},
    json::{at, list_at, text_at},
    validation::field_checks::{LocatedValue, each_with_path, immutable},
};

pub fn address() -> KindEntry {
    const COLUMNS: &[TableColumn] = &[NAME, column("ParentRef", "string", "The object that owns the IP address.")];
    KindEntry::new(
        kind::<IPAddress>("ipaddresses", &["ip"], Scope::Cluster, &[]),
        Strategy {
            validate: |address, errors| {
                let whole = LocatedValue::whole(address);
                whole.required("spec.parentRef", errors);
                whole.required("spec.parentRef.resource", errors);
                whole.required("spec.parentRef.name", errors);
            },
            validate_update: |new, old, errors| immutable(new, old, &["spec.parentRef"], errors),
            columns: COLUMNS,
            cells: |object, _| {
                let parent = at(object.value(), "spec.parentRef");
                let parts = ["group", "resource", "namespace", "name"].map(|field| text_at(parent, field));
                let shown: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
                vec![entry::name(object), json!(shown.join("/"))]
            },
            name_rule: |name| match name.parse::<std::net::IpAddr>() {
                Ok(address) if address.to_string() == name => Ok(()),
                Ok(address) => Err(format!("must be in canonical form (\"{address}\")")),
                Err(_) => Err("must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)".to_owned()),
            },
            ..Strategy::DEFAULT
        },
    )
}

pub fn range() -> KindEntry {
    const COLUMNS: &[TableColumn] =
        &[NAME, column("CIDRs", "string", "The CIDRs that Service IP addresses are allocated from."), AGE];
    KindEntry::new(
        kind::<ServiceCIDR>("servicecidrs", &[], Scope::Cluster, &[STATUS]),
        Strategy {
            validate,
            validate_update: |new, old, errors| immutable(new, old, &["spec.cidrs"], errors),
            columns: COLUMNS,
            cells: |object, now| {
                let cidrs: Vec<&str> = list_at(object.value(), "spec.cidrs").iter().filter_map(Value::as_str).collect();
                vec![entry::name(object), json!(cidrs.join(",")), entry::age(object, now)]
            },
            generation: true,
            ..Strategy::DEFAULT
        },
    )
}

fn validate(range: &Value, errors: &mut FieldErrors) {
    let cidrs = list_at(range, "spec.cidrs");
    if cidrs.is_empty() {
        errors.required("spec.cidrs", "at least one CIDR required");
    }
    if cidrs.len() > 2 {
        errors.invalid("spec.cidrs", cidrs, "may only hold up to 2 values");
    }
    for (path, cidr) in each_with_path(range, "spec.cidrs") {
        let text = cidr.as_str().unwrap_or_default();
        if cidr::parse(text).is_none() {
            errors.invalid(path, text, "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)");
        }
    }
}
