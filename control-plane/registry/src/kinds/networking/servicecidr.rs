//! ServiceCIDRs: the address ranges of Services as objects.

use std::net::IpAddr;

use copepod_api::{
    Key, Kind, Object, Status, StatusResult,
    cidr::{self, IpNet, Ipv6PodRange},
    cluster_network::check_usable,
    resource::{ENDPOINT_SLICES, NODES},
    service_cidrs::{DEFAULT_SERVICE_CIDR, IPV6_POD_CIDR, SERVICE_CIDR_FINALIZER},
    validation::field::FieldErrors,
};
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use serde_json::{Value, json};

use crate::{
    KindEntry,
    entry::{self, AGE, NAME, STATUS, Strategy, TableColumn, column, kind},
    json::{self, at, list_at, set_field, text_at},
    validation::field_checks::{LocatedValue, each_with_path, immutable},
    write_txn::WriteTxn,
};

pub fn address() -> KindEntry {
    const COLUMNS: &[TableColumn] = &[NAME, column("ParentRef", "string", "The object that owns the IP address.")];
    KindEntry::new(
        kind::<IPAddress>(&[]),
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
        ranges(),
        Strategy {
            protects_from_status: &["finalizers"],
            admit: |txn, object| admit(txn, object, &Value::Null),
            admit_update: |txn, object, old| admit(txn, object, old.value()),
            admit_delete: |_, live| match live.key.name() == DEFAULT_SERVICE_CIDR && ipv6_pods(live.value()).is_some() {
                true => {
                    let why = "it stores the cluster's IPv6 ranges and cannot be deleted";
                    Err(Status::forbidden(&live.key.resource, live.key.name(), why.to_owned()))
                }
                false => Ok(()),
            },
            validate,
            validate_update: |new, old, errors| {
                // A second family may be added.
                if list_at(new, "spec.cidrs").get(..1) != Some(list_at(old, "spec.cidrs")) {
                    immutable(new, old, &["spec.cidrs"], errors);
                }
            },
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

fn ranges() -> Kind {
    kind::<ServiceCIDR>(&[STATUS])
}

fn cidrs(object: &Value) -> Vec<IpNet> {
    list_at(object, "spec.cidrs").iter().filter_map(|text| cidr::parse_range(text.as_str()?)).collect()
}

fn ipv6_pods(object: &Value) -> Option<&str> {
    at(object, "metadata.annotations")[IPV6_POD_CIDR].as_str()
}

/// Checks the ranges against the rest of the cluster, and makes them count (`api/src/service_cidrs.rs`).
fn admit(txn: &mut WriteTxn<'_>, object: &mut Value, old: &Value) -> StatusResult<()> {
    let name = text_at(object, "metadata.name").to_owned();
    let admitted = match name == DEFAULT_SERVICE_CIDR {
        true => admit_ipv6(txn, object, old),
        false => admit_further(txn, object, old).map_err(|why| ("spec.cidrs".to_owned(), why)),
    };
    let Err((field, why)) = admitted else { return Ok(()) };
    let mut errors = FieldErrors::default();
    errors.forbidden(field, &why);
    Err(Status::invalid(&ranges(), &name, errors))
}

/// A second CIDR makes the cluster dual-stack. Fails with the field and the reason.
fn admit_ipv6(txn: &mut WriteTxn<'_>, object: &mut Value, old: &Value) -> Result<(), (String, String)> {
    let of_pods = |why: String| (format!("metadata.annotations[{IPV6_POD_CIDR}]"), why);
    let of_services = |why: String| ("spec.cidrs".to_owned(), why);
    let services = cidrs(object).into_iter().find(|range| range.addr().is_ipv6());
    let text = match (ipv6_pods(old), ipv6_pods(object), services) {
        (Some(old), Some(new), _) if old != new => return Err(of_pods("field is immutable".to_owned())),
        (Some(old), ..) => old.to_owned(),
        (None, None, None) => return Ok(()),
        (None, Some(_), None) => return Err(of_pods("add an IPv6 CIDR to spec.cidrs in the same change".to_owned())),
        (None, asked, Some(services)) => {
            // Unique local, with a random global ID (RFC 4193).
            let random = Ipv6PodRange((0xfd << 120 | u128::from(txn.random() >> 24) << 80).into());
            let text = asked.map_or_else(|| random.whole().to_string(), str::to_owned);
            let pods = Ipv6PodRange::parse(&text).map_err(of_pods)?.whole();
            check_usable(pods).map_err(of_pods)?;
            check_range(txn, services, Some(pods)).map_err(of_services)?;
            text
        }
    };
    if let Some(annotations) = json::object(object, "metadata").and_then(|it| json::object(it, "annotations")) {
        json::set(annotations, IPV6_POD_CIDR, text);
    }
    Ok(())
}

fn admit_further(txn: &WriteTxn<'_>, object: &mut Value, old: &Value) -> Result<(), String> {
    let finalizers = |object: &Value| list_at(object, "metadata.finalizers").to_vec();
    let (own, mut all) = (json!(SERVICE_CIDR_FINALIZER), finalizers(object));
    if json::has(old, "metadata.deletionTimestamp") && cidrs(object) == cidrs(old) {
        return Ok(());
    }
    let (pods, checked) = (txn.view.added_ranges().ipv6_pods, finalizers(old).contains(&own).then(|| cidrs(old)));
    for range in cidrs(object).into_iter().filter(|range| checked.as_ref().is_none_or(|all| !all.contains(range))) {
        if range.addr().is_ipv6() && pods.is_none() {
            return Err(format!(
                "the cluster has no IPv6; first add an IPv6 CIDR to the ServiceCIDR {DEFAULT_SERVICE_CIDR}"
            ));
        }
        check_range(txn, range, pods.map(Ipv6PodRange::whole))?;
    }
    if !all.contains(&own) {
        all.push(own);
        set_field(object, ["metadata", "finalizers"], all.into());
    }
    Ok(())
}

/// Nodes reject packets to a Service range that no Service has, so it must hold no pod and no machine.
fn check_range(txn: &WriteTxn<'_>, range: IpNet, ipv6_pods: Option<IpNet>) -> Result<(), String> {
    check_usable(range)?;
    if range.prefix_len() + 3 > range.max_prefix_len() {
        return Err(format!("{range} is too small; use a /{} or larger", range.max_prefix_len() - 3));
    }
    let mut pods = txn.view.network().pods.into_iter().map(IpNet::from).chain(ipv6_pods);
    if let Some(pods) = pods.find(|pods| cidr::overlap(*pods, range)) {
        return Err(format!("{range} overlaps the pod CIDR {pods}; use another range"));
    }
    let listed = |machine: &Object| {
        let machine = machine.to_value();
        let of_node = list_at(&machine, "status.addresses").iter().map(|it| &it["address"]);
        let of_servers = list_at(&machine, "endpoints").iter().map(|it| &it["addresses"][0]);
        of_node.chain(of_servers).filter_map(|it| it.as_str()?.parse::<IpAddr>().ok()).find(|it| range.contains(it))
    };
    let servers = txn.view.object(&Key::new(ENDPOINT_SLICES, "default", "kubernetes"));
    match txn.view.objects(&NODES, None).chain(servers).find_map(|machine| listed(machine)) {
        Some(address) => Err(format!("{range} contains {address}, the address of a node or server; use another range")),
        None => Ok(()),
    }
}

fn validate(range: &Value, errors: &mut FieldErrors) {
    let cidrs = list_at(range, "spec.cidrs");
    if cidrs.is_empty() {
        errors.required("spec.cidrs", "at least one CIDR required");
    }
    if cidrs.len() > 2 {
        errors.invalid("spec.cidrs", cidrs, "may only hold up to 2 values");
    }
    if let [one, other] = self::cidrs(range)[..]
        && one.addr().is_ipv4() == other.addr().is_ipv4()
    {
        errors.invalid(
            "spec.cidrs",
            cidrs,
            "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64",
        );
    }
    for (path, cidr) in each_with_path(range, "spec.cidrs") {
        let text = cidr.as_str().unwrap_or_default();
        if let Err(why) = cidr::parse_strict(text) {
            errors.invalid(path, text, &why);
        }
    }
}
