//! Networks that projects share, and what is reported about keys without a counterpart.

use copepod_api::{
    compose::{NAMES_ANNOTATION, networks::NETWORKS_ANNOTATION},
    persistent_volumes::NOMINAL_SIZE_LABEL,
};

use super::*;

#[test]
fn an_alias_joins_only_its_network() {
    let file = "services: {web: {image: web, networks: {default: , edge: {aliases: [front]}}}}\n\
                networks: {edge: {external: true, name: proxy_net}}";
    let files = vec![("compose.yaml", file)];
    let project = ComposeProject { files, directory: "/shop".into(), ..Default::default() };
    let converted = convert(&project, &Files(BTreeMap::new())).unwrap();
    assert_eq!(converted.warnings, []);

    let services = converted.objects.iter().map(|made| &made.object).filter(|it| it["kind"] == "Service");
    let annotations: Value = services.map(|service| service["metadata"]["annotations"].clone()).collect();
    let expected = json!([
        {NETWORKS_ANNOTATION: "proxy-net=external"},
        {NETWORKS_ANNOTATION: "proxy-net=external,shop-default=project", NAMES_ANNOTATION: "shop-web-1"},
    ]);
    assert_eq!(annotations, expected);
}

#[test]
fn harmless_settings_get_no_warning() {
    for (keys, rest) in [
        ("logging: {driver: json-file, options: {max-size: 10m}}", ""),
        ("depends_on: {db: {condition: service_started, restart: false}}", "  db: {image: web}"),
        ("cpu_shares: 90, attach: false, userns_mode: host, external_links: []", ""),
        ("volumes: ['/etc/localtime:/etc/localtime:ro', '/proc:/host/proc:ro']", ""),
        ("volumes: ['a:/a']", "volumes: {a: {labels: {b: c}, driver_opts: {type: '', o: '', device: }}}"),
        ("", "networks: {default: {enable_ipv6: false, ipam: {driver: default}}}"),
    ] {
        let all = web(keys, rest);
        assert_eq!(all["warnings"], json!([]), "{keys}: {all}");
    }
}

#[test]
fn what_cannot_work_is_reported_with_its_alternative() {
    for (keys, rest, severity, alternative) in [
        ("volumes: ['/var/run/docker.sock:/var/run/docker.sock:ro']", "", "warnings", "x-copepod: {host: NAME}"),
        ("logging: {driver: gelf}", "", "warnings", "copepod logs"),
        ("pids_limit: 100", "", "warnings", "podPidsLimit"),
        ("", "networks: {default: {driver: macvlan}}", "warnings", "network_mode: host"),
        ("", "networks: {default: {ipam: {config: [{subnet: 192.0.2.0/24}]}}}", "warnings", "pod CIDR"),
        ("pre_start: [{command: migrate}]", "", "errors", "service_completed_successfully"),
        ("", "  ai: {provider: {type: model}}", "errors", "provider: not supported; run the service"),
    ] {
        let all = web(keys, rest);
        assert!(all[severity].to_string().contains(alternative), "{keys}: {all}");
    }
}

#[test]
fn one_warning_reports_what_is_lost() {
    let rest = "  db: {image: web}";
    for (keys, expected, misleading) in [
        ("volumes: ['/var/lib/docker/:/docker:ro']", "finds no containers", "named volume"),
        ("depends_on: {db: {condition: service_started, restart: true}}", "rollout restart", "not supported"),
        ("networks: {default: {ipv4_address: 192.0.2.2, ipv6_address: 'fd00::2'}}", "ipv4_address", "ipv6_address"),
        ("networks: {default: {ipv6_address: 'fd00::2'}}", "ipv6_address", "ipv4_address"),
    ] {
        let all = web(keys, rest);
        assert_eq!(all["warnings"].as_array().map(Vec::len), Some(1), "{keys}: {all}");

        let warning = all["warnings"][0].as_str().unwrap();
        assert!(warning.contains(expected) && !warning.contains(misleading), "{keys}: {warning}");
    }

    let data = web("volumes: ['/var/lib/docker/volumes/old/_data:/data']", rest);
    assert_eq!(data["warnings"].as_array().map(Vec::len), Some(0), "{data}");
}

#[test]
fn a_size_is_nominal_until_the_file_chooses_one() {
    const CLAIM: &str = "PersistentVolumeClaim/shop-a";
    let without_size = "services: {web: {image: web, volumes: ['a:/a']}}\nvolumes: {a: {}}";
    let with_size = without_size.replace("{}", "{x-copepod: {size: 1Gi}}");
    let nominal = [converted(without_size)[CLAIM].clone()];
    let chosen = [converted(&with_size)[CLAIM].clone()];

    for (live, file, expected) in [
        (&nominal, without_size, Some("1Gi")),
        (&nominal, with_size.as_str(), Some("none")),
        (&chosen, without_size, None),
    ] {
        let all = converted_in(live, file);
        assert_eq!(all[CLAIM]["metadata"]["labels"][NOMINAL_SIZE_LABEL].as_str(), expected, "{file}");
    }
}
