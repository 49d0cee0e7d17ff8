//! Services. Their cluster addresses and node ports are allocated here, in the transaction that stores them.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap, FromJson, Kind, Object, Status, StatusResult, Subresource, Timestamp, cidr,
    compose::{ALL_PORTS_ANNOTATION, PROJECT_LABEL},
    node::cloud_provider::has_cloud_provider,
    resource::NODES,
    validation::{
        endpoint_ip::validate_endpoint_ip,
        field::{FieldErrors, FieldPath},
        names,
    },
};
use copepod_store::View;
use k8s_openapi::{
    api::core::v1::{Service, ServicePort, ServiceSpec},
    apimachinery::pkg::util::intstr::IntOrString,
};
use serde_json::{Value, json};

use super::{allocate, service_addresses};
use crate::{
    KindEntry,
    entry::{self, AGE, NAME, STATUS, Strategy, TableColumn, column, field_text, kind, wide_column},
    json::{self, at, find, find_number, find_text, list_at, text_at},
    stable_address,
    validation::{
        addresses,
        field_checks::report_invalid,
        load_balancer_status,
        warnings::{self, Warnings},
    },
    write_txn::WriteTxn,
};

const PROXY: Subresource = Subresource::proxy(("", "v1", "ServiceProxyOptions"));

const COLUMNS: &[TableColumn] = &[
    NAME,
    column("Type", "string", "The type of the Service."),
    column("Cluster-IP", "string", "The cluster IP address."),
    column("External-IP", "string", "The external IP addresses."),
    column("Port(s)", "string", "The ports, each with its node port after a colon."),
    AGE,
    wide_column("Selector", "The pod selector."),
];

const TYPES: &[&str] = &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
const PROTOCOLS: &[&str] = &["SCTP", "TCP", "UDP"];
const TRAFFIC_POLICIES: &[&str] = &["Cluster", "Local"];
const DISTRIBUTIONS: &[&str] = &["PreferClose", "PreferSameNode", "PreferSameZone"];
const AFFINITY_SECONDS_MAX: i32 = 86_400;
const AFFINITY_SECONDS: i32 = 10_800;

fn services() -> Kind {
    kind::<Service>(&[PROXY, STATUS])
}

pub fn entry() -> KindEntry {
    KindEntry::new(
        services(),
        Strategy {
            default,
            admit: |txn, object| allocate(txn, object, None),
            admit_update: |txn, object, old| {
                keep_allocations(&txn.view, object, old.value());
                allocate(txn, object, Some(old.value()))
            },
            validate_typed: |object, errors| {
                validate(&Service::from_value(object)?, errors);
                Ok(())
            },
            validate_update,
            validate_foreign_status: |service, _, errors| match kind_of(service) == "LoadBalancer"
                || list_at(service, "status.loadBalancer.ingress").is_empty()
            {
                true => load_balancer_status::validate(service, errors),
                false => errors
                    .forbidden("status.loadBalancer.ingress", "may only be used when `spec.type` is 'LoadBalancer'"),
            },
            warn,
            fields: &[
                ("spec.clusterIP", |object| field_text(object, "spec.clusterIP")),
                ("spec.type", |object| field_text(object, "spec.type")),
            ],
            columns: COLUMNS,
            cells,
            returns_deleted: true,
            name_rule: names::dns_label,
            creates_on_update: true,
            ..Strategy::DEFAULT
        },
    )
}

fn kind_of(object: &Value) -> &str {
    find_text(object, "spec.type").unwrap_or("ClusterIP")
}

fn is_headless(object: &Value) -> bool {
    find_text(object, "spec.clusterIP") == Some("None")
}

fn has_node_ports(view: &View, object: &Value) -> bool {
    match kind_of(object) {
        "NodePort" => true,
        "LoadBalancer" => {
            at(object, "spec.allocateLoadBalancerNodePorts").as_bool().unwrap_or(true)
                || is_published_by_cloud(view, object)
        }
        _ => false,
    }
}

/// Compose's published ports ask for no node ports, but a cloud's load balancer needs them. The server decides this, because
/// the user who applies a project may not be allowed to list nodes.
fn is_published_by_cloud(view: &View, object: &Value) -> bool {
    let mut nodes = view.objects(&NODES, None).peekable();
    at(object, "metadata.labels").get(PROJECT_LABEL).is_some()
        && nodes.peek().is_some()
        && nodes.all(|node| has_cloud_provider(&node.meta))
}

/// Whether an external load balancer must ask each node if it has pods of the service.
fn needs_health_port(object: &Value) -> bool {
    kind_of(object) == "LoadBalancer" && find_text(object, "spec.externalTrafficPolicy") == Some("Local")
}

/// Whether the service gets traffic from outside, which `externalTrafficPolicy` could apply to.
fn is_reached_from_outside(object: &Value) -> bool {
    match kind_of(object) {
        "NodePort" | "LoadBalancer" => true,
        "ClusterIP" => !list_at(object, "spec.externalIPs").is_empty(),
        _ => false,
    }
}

fn default(object: &mut Value) {
    let kind = kind_of(object).to_owned();
    let status = json::object(object, "status").map(|status| json::default(status, "loadBalancer", json!({})));
    let Some(spec) = status.and_then(|()| json::object(object, "spec")) else { return };
    json::default(spec, "type", "ClusterIP");
    json::default(spec, "sessionAffinity", "None");
    if find_text(spec, "sessionAffinity") == Some("ClientIP") {
        if let Some(config) = json::object(spec, "sessionAffinityConfig").and_then(|all| json::object(all, "clientIP"))
        {
            json::default(config, "timeoutSeconds", AFFINITY_SECONDS);
        }
    } else {
        json::remove(spec, "sessionAffinityConfig");
    }
    if kind == "ExternalName" {
        if find_text(spec, "internalTrafficPolicy").is_some_and(|policy| TRAFFIC_POLICIES.contains(&policy)) {
            json::remove(spec, "internalTrafficPolicy");
        }
    } else if let Some(fields) = spec.as_object_mut() {
        // An empty text is not defaulted: validation rejects it.
        fields.entry("internalTrafficPolicy").or_insert("Cluster".into());
    }
    if ["NodePort", "LoadBalancer"].contains(&&*kind)
        || (kind == "ClusterIP" && !list_at(spec, "externalIPs").is_empty())
    {
        json::default(spec, "externalTrafficPolicy", "Cluster");
    }
    if kind == "LoadBalancer" {
        json::default(spec, "allocateLoadBalancerNodePorts", true);
    }

    for port in json::each(spec, "ports") {
        // Kubernetes ignores it. If it were stored here, it would count as allocated.
        if kind == "ExternalName" {
            json::remove(port, "nodePort");
        }
        json::default(port, "protocol", "TCP");
        let target = port.get("targetPort");
        if target.is_none_or(|target| target == 0 || target == "") {
            json::set(port, "targetPort", find_number(port, "port").unwrap_or(0));
        }
    }
}

/// An update that omits the cluster address or a node port keeps it: clients apply manifests without them.
fn keep_allocations(view: &View, object: &mut Value, old: &Value) {
    let external = kind_of(object) == "ExternalName";
    let ported = has_node_ports(view, object);
    let checked = needs_health_port(object);
    let (is_balanced, is_reached) = (kind_of(object) == "LoadBalancer", is_reached_from_outside(object));
    let Some(spec) = json::object(object, "spec") else { return };
    let old_spec = old.get("spec").unwrap_or(&Value::Null);
    match old_spec.get("healthCheckNodePort") {
        Some(before) if checked && find_number(spec, "healthCheckNodePort").unwrap_or(0) == 0 => {
            json::set(spec, "healthCheckNodePort", before.clone());
        }
        Some(before) if !checked && spec.get("healthCheckNodePort") == Some(before) => {
            json::remove(spec, "healthCheckNodePort");
        }
        _ => {}
    }
    let mut of_others: Vec<&str> = Vec::new();
    if external {
        of_others.extend(["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"]);
    }
    if !is_balanced {
        of_others.extend(["allocateLoadBalancerNodePorts", "loadBalancerClass"]);
    }
    if !is_reached {
        of_others.push("externalTrafficPolicy");
    }
    // Fields that belong to the old type are dropped with it, unless the update sets them anew.
    for field in of_others {
        if spec.get(field) == old_spec.get(field) {
            json::remove(spec, field);
        }
    }
    if !external && find_text(spec, "clusterIP").is_none() {
        json::copy_field(spec, "clusterIP", old_spec);
    }
    if !external && spec.get("clusterIP") == old_spec.get("clusterIP") && list_at(spec, "clusterIPs").is_empty() {
        json::copy_field(spec, "clusterIPs", old_spec);
    }
    for port in json::each(spec, "ports") {
        let before = list_at(old_spec, "ports")
            .iter()
            .find(|before| before.get("port") == port.get("port") && before.get("protocol") == port.get("protocol"))
            .and_then(|before| before.get("nodePort"));
        match before {
            Some(before) if ported && find_number(port, "nodePort").unwrap_or(0) == 0 => {
                json::set(port, "nodePort", before.clone());
            }
            Some(number) if !ported && port.get("nodePort") == Some(number) => json::remove(port, "nodePort"),
            _ => {}
        }
    }
}

/// Allocates the addresses and ports that the service needs and does not have.
fn allocate(txn: &mut WriteTxn<'_>, object: &mut Value, old: Option<&Value>) -> StatusResult<()> {
    stable_address::admit(object, old);
    let name = text_at(object, "metadata.name").to_owned();
    let mut errors = FieldErrors::default();
    let needs_ports = has_node_ports(&txn.view, object);
    let needs_health_port = needs_health_port(object);
    let path = FieldPath::root("spec");
    if (needs_ports || needs_health_port) && old.is_none_or(|old| old.get("spec") != object.get("spec")) {
        allocate::exclude_balanced_ports(txn, text_at(object, "metadata.uid"));
    }
    let Some(spec) = json::object(object, "spec") else { return Ok(()) };

    let old_spec = old.and_then(|old| old.get("spec"));
    service_addresses::assign(txn, spec, old_spec, &mut errors);

    if needs_health_port {
        let path = path.at("healthCheckNodePort");
        let before = old.and_then(|old| find_number(old, "spec.healthCheckNodePort"));
        match find_number(spec, "healthCheckNodePort").filter(|port| *port != 0) {
            Some(wanted) if before != Some(wanted) => {
                allocate::claim_node_port(txn, u32::try_from(wanted).unwrap_or(0), &path, &mut errors);
            }
            Some(_) => {}
            None => match allocate::node_port(txn) {
                Ok(given) => json::set(spec, "healthCheckNodePort", given),
                Err(why) => errors.add("InternalError", path, why),
            },
        }
    }

    // One port number may be used for several protocols by the same service.
    let mut own: BTreeSet<i64> = old
        .into_iter()
        .flat_map(|old| list_at(old, "spec.ports"))
        .filter_map(|port| find_number(port, "nodePort"))
        .collect();
    let numbers =
        |port: &Value| Some((find_number(port, "port")?, find_number(port, "nodePort").filter(|port| *port != 0)?));
    let mut by_port: BTreeMap<i64, i64> = list_at(spec, "ports").iter().filter_map(numbers).collect_map();
    for (index, port) in json::each(spec, "ports").enumerate().filter(|_| needs_ports) {
        let ports = path.at("ports");
        let path = ports.index(index);
        let of_same_port = find_number(port, "port").and_then(|port| by_port.get(&port).copied());
        match find_number(port, "nodePort").filter(|port| *port != 0).or(of_same_port) {
            None => match allocate::node_port(txn) {
                Ok(given) => {
                    let given = i64::from(given);
                    by_port.extend(find_number(port, "port").map(|port| (port, given)));
                    own.insert(given);
                    json::set(port, "nodePort", given);
                }
                Err(why) => errors.add("InternalError", path.at("nodePort"), why),
            },
            Some(wanted) => {
                if own.insert(wanted) {
                    let number = u32::try_from(wanted).unwrap_or(0);
                    allocate::claim_node_port(txn, number, &path.at("nodePort"), &mut errors);
                }
                json::set(port, "nodePort", wanted);
            }
        }
    }
    match errors.is_empty() {
        true => Ok(()),
        false => Err(Status::invalid(&services(), &name, errors)),
    }
}

fn validate(service: &Service, errors: &mut FieldErrors) {
    let root = FieldPath::root("spec");
    let empty = ServiceSpec::default();
    let spec = service.spec.as_ref().unwrap_or(&empty);
    let kind = spec.type_.as_deref().unwrap_or("ClusterIP");
    let headless = spec.cluster_ip.as_deref() == Some("None");
    let ports = spec.ports.as_deref().unwrap_or_default();

    if !TYPES.contains(&kind) {
        errors.not_supported(root.at("type"), kind, TYPES);
    }
    let mut annotations = service.metadata.annotations.iter().flatten();
    let has_all_ports = kind == "ClusterIP" && annotations.any(|(key, it)| key == ALL_PORTS_ANNOTATION && it == "true");
    if ports.is_empty() && !headless && !has_all_ports && kind != "ExternalName" {
        errors.required(root.at("ports"), "");
    }
    if headless && ["NodePort", "LoadBalancer"].contains(&kind) {
        errors.invalid(
            root.at("clusterIPs").index(0),
            "None",
            &format!("may not be set to 'None' for {kind} services"),
        );
    }
    if kind == "ExternalName" {
        if spec.cluster_ip.as_deref().is_some_and(|address| !address.is_empty()) {
            errors.forbidden(root.at("clusterIPs"), "may not be set for ExternalName services");
        }
        let name = spec.external_name.as_deref().unwrap_or_default();
        if name.is_empty() {
            errors.required(root.at("externalName"), "");
        } else if let Err(why) = names::dns_subdomain(name.strip_suffix('.').unwrap_or(name)) {
            errors.invalid(root.at("externalName"), name, &why);
        }
    } else if let Some(address) = spec.cluster_ip.as_deref().filter(|address| !address.is_empty() && !headless)
        && address.parse::<std::net::IpAddr>().is_err()
    {
        errors.invalid(
            root.at("clusterIPs").index(0),
            address,
            "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)",
        );
    }
    validate_families(spec, kind, &root, errors);
    validate_outside(spec, kind, &root, errors);
    for (key, value) in spec.selector.iter().flatten() {
        if let Err(why) = names::label_key(key) {
            errors.invalid(root.at("selector"), key, &why);
        }
        if let Err(why) = names::label_value(value) {
            errors.invalid(root.at("selector"), value, &why);
        }
    }
    match spec.session_affinity.as_deref() {
        Some("ClientIP") => {
            let config = spec.session_affinity_config.as_ref().and_then(|config| config.client_ip.as_ref());
            if let Some(seconds) = config.and_then(|config| config.timeout_seconds)
                && !(1..=AFFINITY_SECONDS_MAX).contains(&seconds)
            {
                let why = format!("must be greater than 0 and less than {AFFINITY_SECONDS_MAX}");
                errors.invalid(root.at("sessionAffinityConfig").at("clientIP").at("timeoutSeconds"), seconds, &why);
            }
        }
        None | Some("None") => {}
        Some(other) => errors.not_supported(root.at("sessionAffinity"), other, &["ClientIP", "None"]),
    }
    if let Some(policy) = spec.internal_traffic_policy.as_deref().filter(|policy| !TRAFFIC_POLICIES.contains(policy)) {
        errors.not_supported(root.at("internalTrafficPolicy"), policy, TRAFFIC_POLICIES);
    }
    if let Some(way) = spec.traffic_distribution.as_deref().filter(|way| !DISTRIBUTIONS.contains(way)) {
        errors.not_supported(root.at("trafficDistribution"), way, DISTRIBUTIONS);
    }
    validate_ports(ports, kind, &root.at("ports"), errors);
}

/// Which families the cluster has is checked when addresses are assigned.
fn validate_families(spec: &ServiceSpec, kind: &str, root: &FieldPath<'_>, errors: &mut FieldErrors) {
    let families = spec.ip_families.as_deref().unwrap_or_default();
    let policy = spec.ip_family_policy.as_deref();
    if kind == "ExternalName" {
        for (field, is_set) in [("ipFamilyPolicy", policy.is_some()), ("ipFamilies", !families.is_empty())] {
            if is_set {
                errors.forbidden(root.at(field), "may not be set for ExternalName services");
            }
        }
        return;
    }
    match policy {
        None | Some("SingleStack" | "PreferDualStack" | "RequireDualStack") => {}
        Some(other) => {
            let known = &["PreferDualStack", "RequireDualStack", "SingleStack"];
            errors.not_supported(root.at("ipFamilyPolicy"), other, known);
        }
    }
    let mut seen = BTreeSet::new();
    for (index, family) in families.iter().enumerate() {
        let path = root.at("ipFamilies");
        if !seen.insert(family) {
            errors.duplicate(path.index(index), family);
        }
        if cidr::IpFamily::named(family).is_none() {
            errors.not_supported(path.index(index), family, &["IPv4", "IPv6"]);
        }
    }
}

/// Validates how the service is reached from outside the cluster.
fn validate_outside(spec: &ServiceSpec, kind: &str, root: &FieldPath<'_>, errors: &mut FieldErrors) {
    if kind != "LoadBalancer" && spec.allocate_load_balancer_node_ports.is_some() {
        let why = "may only be used when `type` is 'LoadBalancer'";
        errors.forbidden(root.at("allocateLoadBalancerNodePorts"), why);
    }
    if let Some(class) = &spec.load_balancer_class {
        if kind != "LoadBalancer" {
            errors.forbidden(root.at("loadBalancerClass"), "may only be used when `type` is 'LoadBalancer'");
        } else if let Err(why) = names::qualified_name(class) {
            errors.invalid(root.at("loadBalancerClass"), class, &why);
        }
    }
    let policy = spec.external_traffic_policy.as_deref().unwrap_or_default();
    let has_addresses = kind == "ClusterIP" && spec.external_ips.as_ref().is_some_and(|all| !all.is_empty());
    if !policy.is_empty() && !["NodePort", "LoadBalancer"].contains(&kind) && !has_addresses {
        let why = "may only be set for externally-accessible services";
        errors.invalid(root.at("externalTrafficPolicy"), policy, why);
    } else if !policy.is_empty() && !TRAFFIC_POLICIES.contains(&policy) {
        errors.not_supported(root.at("externalTrafficPolicy"), policy, TRAFFIC_POLICIES);
    }
    for (index, address) in spec.external_ips.iter().flatten().enumerate() {
        let checked = addresses::parse_ip(address).and_then(|address| match address.is_multicast() {
            true => Err("may not be in the multicast range (224.0.0.0/4, ff00::/8)".to_owned()),
            false => validate_endpoint_ip(address),
        });
        report_invalid(checked, address, root.at("externalIPs").index(index), errors);
    }
    for (index, range) in spec.load_balancer_source_ranges.iter().flatten().enumerate() {
        let path = root.at("loadBalancerSourceRanges");
        if kind != "LoadBalancer" && index == 0 {
            errors.forbidden(path, "may only be used when `type` is 'LoadBalancer'");
        }
        report_invalid(cidr::parse_strict(range.trim()).map(drop), range, path.index(index), errors);
    }
    let is_local = spec.external_traffic_policy.as_deref() == Some("Local");
    if let Some(port) = spec.health_check_node_port.filter(|port| *port != 0 && !(kind == "LoadBalancer" && is_local)) {
        let why = "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
        errors.invalid(root.at("healthCheckNodePort"), port, why);
    }
}

fn validate_ports(ports: &[ServicePort], kind: &str, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let mut names_seen = BTreeSet::new();
    let mut numbers_seen = BTreeSet::new();
    let mut node_ports_seen = BTreeSet::new();
    for (index, port) in ports.iter().enumerate() {
        let path = path.index(index);
        match port.name.as_deref().unwrap_or_default() {
            "" if ports.len() > 1 => errors.required(path.at("name"), ""),
            "" => {}
            name => {
                if let Err(why) = names::dns_label(name) {
                    errors.invalid(path.at("name"), name, &why);
                } else if !names_seen.insert(name) {
                    errors.duplicate(path.at("name"), name);
                }
            }
        }
        if let Err(why) = names::port_number(port.port.into()) {
            errors.invalid(path.at("port"), port.port, &why);
        }
        let protocol = port.protocol.as_deref().unwrap_or_default();
        match protocol {
            "" => errors.required(path.at("protocol"), ""),
            known if PROTOCOLS.contains(&known) => {}
            other => errors.not_supported(path.at("protocol"), other, PROTOCOLS),
        }
        match &port.target_port {
            Some(IntOrString::Int(number)) => {
                if let Err(why) = names::port_number((*number).into()) {
                    errors.invalid(path.at("targetPort"), number, &why);
                }
            }
            Some(IntOrString::String(name)) => {
                if let Err(why) = names::port_name(name) {
                    errors.invalid(path.at("targetPort"), name, &why);
                }
            }
            None => {}
        }
        if let Some(name) = &port.app_protocol {
            report_invalid(names::qualified_name(name), name, path.at("appProtocol"), errors);
        }
        if !numbers_seen.insert((port.port, protocol)) {
            errors.duplicate(path, json!({"port": port.port, "protocol": protocol}));
        }
        if let Some(number) = port.node_port.filter(|number| *number != 0) {
            if !["NodePort", "LoadBalancer"].contains(&kind) {
                errors.forbidden(path.at("nodePort"), &format!("may not be used when `type` is '{kind}'"));
            } else if !node_ports_seen.insert((number, protocol)) {
                errors.duplicate(path.at("nodePort"), number);
            }
        }
    }
}

fn warn(service: &Value, _: Option<&Value>, warnings: &mut Warnings) {
    const HINTS: &str = "service.kubernetes.io/topology-aware-hints";
    let (spec, path) = (service.get("spec").unwrap_or(&Value::Null), FieldPath::root("spec"));
    if find(service, "metadata.annotations").is_some_and(|annotations| annotations.get(HINTS).is_some()) {
        let instead = "service.kubernetes.io/topology-mode";
        warnings.add(format_args!("annotation {HINTS} is deprecated, please use {instead} instead"));
    }
    let (balancer, outside) = (find_text(spec, "loadBalancerIP"), list_at(spec, "externalIPs"));
    let is_headless = is_headless(service) && kind_of(service) == "ClusterIP";
    for (field, is_said) in [
        ("loadBalancerIP", balancer.is_some()),
        ("externalIPs", !outside.is_empty()),
        ("SessionAffinity", find_text(spec, "sessionAffinity") != Some("None")),
    ] {
        if is_headless && is_said {
            warnings.add(format_args!("spec.{field} is ignored for headless services"));
        }
    }
    for (index, address) in outside.iter().enumerate() {
        warnings::address(address.as_str().unwrap_or_default(), path.at("externalIPs").index(index), warnings);
    }
    let leads_outside = kind_of(service) == "ExternalName";
    if !outside.is_empty() && !is_headless && !leads_outside {
        warnings.add("spec.externalIPs is deprecated and may no longer be implemented in some clusters");
    }
    warnings::address(balancer.unwrap_or_default(), path.at("loadBalancerIP"), warnings);
    if leads_outside && !outside.is_empty() {
        warnings.add("spec.externalIPs is ignored when spec.type is \"ExternalName\"");
    }
    if !leads_outside && find_text(spec, "externalName").is_some() {
        warnings.add("spec.externalName is ignored when spec.type is not \"ExternalName\"");
    }
}

fn validate_update(new: &Value, old: &Value, errors: &mut FieldErrors) {
    let external = |object: &Value| kind_of(object) == "ExternalName";
    if external(new) || external(old) {
        return;
    }
    let health_port = |object: &Value| find_number(object, "spec.healthCheckNodePort");
    if needs_health_port(old)
        && needs_health_port(new)
        && health_port(old).is_some_and(|old| health_port(new) != Some(old))
    {
        errors.invalid(
            FieldPath::root("spec").at("healthCheckNodePort"),
            json!(health_port(new)),
            "field is immutable",
        );
    }
    let address = |object: &Value| find_text(object, "spec.clusterIP").map(str::to_owned);
    if address(old).is_some() && address(new) != address(old) && !stable_address::is_switched(new, old) {
        let path = FieldPath::root("spec");
        errors.invalid(path.at("clusterIPs").index(0), json!([address(new)]), "may not change once set");
    }
}

fn cells(object: &Object, now: Timestamp) -> Vec<Value> {
    let service = object.value();
    let selector: Vec<String> = at(service, "spec.selector")
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()))
        .collect();
    vec![
        entry::name(object),
        json!(kind_of(service)),
        json!(find_text(service, "spec.clusterIP").unwrap_or("<none>")),
        json!(external_addresses(service)),
        json!(ports(service)),
        entry::age(object, now),
        json!(if selector.is_empty() { "<none>".to_owned() } else { selector.join(",") }),
    ]
}

fn external_addresses(service: &Value) -> String {
    let outside = list_at(service, "spec.externalIPs").iter().filter_map(Value::as_str);
    let ingress = list_at(service, "status.loadBalancer.ingress")
        .iter()
        .filter_map(|entry| find_text(entry, "ip").or_else(|| find_text(entry, "hostname")));
    let all: Vec<&str> = match kind_of(service) {
        "ExternalName" => return find_text(service, "spec.externalName").unwrap_or("<none>").to_owned(),
        "LoadBalancer" => ingress.chain(outside).collect(),
        _ => outside.collect(),
    };
    match (all.is_empty(), kind_of(service)) {
        (true, "LoadBalancer") => "<pending>".to_owned(),
        (true, _) => "<none>".to_owned(),
        (false, _) => all.join(","),
    }
}

fn ports(service: &Value) -> String {
    let ports: Vec<String> = list_at(service, "spec.ports")
        .iter()
        .map(|port| {
            let own = find_number(port, "port").unwrap_or(0);
            let protocol = find_text(port, "protocol").unwrap_or("TCP");
            match find_number(port, "nodePort").filter(|number| *number > 0) {
                Some(node) => format!("{own}:{node}/{protocol}"),
                None => format!("{own}/{protocol}"),
            }
        })
        .collect();
    if ports.is_empty() { "<none>".to_owned() } else { ports.join(",") }
}
