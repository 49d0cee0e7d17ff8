//! Devices, GPUs, `host-gateway` and sysctls.

use copepod_api::{backups::host_data::HostData, compose::machine::MachineTie};

use super::*;

/// Returns the Deployment of a service with these keys, or null, and all warnings or errors.
fn deployment(live: &[Value], keys: &str) -> (Value, String) {
    deployment_with(false, live, keys)
}

/// A portable Deployment has the form of one that has run since before the `level` annotation.
fn deployment_with(is_portable: bool, live: &[Value], keys: &str) -> (Value, String) {
    let text = format!("services: {{web: {{image: web, {keys}}}}}");
    let files = vec![("compose.yaml", text.as_str())];
    let project = ComposeProject { files, directory: "/shop".into(), is_portable, live, ..ComposeProject::default() };
    let (objects, messages) = match convert(&project, &Files(BTreeMap::new())) {
        Ok(converted) => (converted.objects, converted.warnings),
        Err(errors) => (Vec::new(), errors),
    };

    let deployment = objects.into_iter().map(|made| made.object).find(|object| object["kind"] == "Deployment");
    (deployment.unwrap_or_default(), messages.iter().map(ToString::to_string).collect())
}

#[test]
fn a_device_has_a_source_a_target_and_permissions() {
    for (device, target, permissions) in [
        ("/dev/dri/", "/dev/dri", "rwm"),
        ("'/dev/dri:r'", "/dev/dri", "r"),
        ("'/dev/dri:/dev/gpu:rw'", "/dev/gpu", "rw"),
        ("{source: /dev/dri, target: /dev/gpu}", "/dev/gpu", "rwm"),
    ] {
        let (made, messages) = deployment(&[], &format!("devices: [{device}]"));
        let spec = &made["spec"]["template"]["spec"];
        let name = format!("compose-device-{permissions}-0");

        assert_eq!(messages, "");
        assert_eq!(spec["volumes"], json!([{"name": name, "hostPath": {"path": "/dev/dri"}}]));
        assert_eq!(spec["containers"][0]["volumeMounts"], json!([{"name": name, "mountPath": target}]));
    }
}

#[test]
fn a_path_of_the_node_can_opt_out_of_backups() {
    let saved = |extension: &str| {
        let (made, messages) = deployment(
            &[],
            &format!("volumes: ['/srv/db:/db', {{type: bind, source: /srv/films, target: /films{extension}}}]"),
        );
        let paths = HostData::of_pod(&made["spec"]["template"], "", "").into_iter().map(|data| data.path);
        Vec::from_iter(paths).join(" ") + &messages
    };

    assert_eq!(saved(""), "/srv/db /srv/films");
    assert_eq!(saved(", x-copepod: {backup: false}"), "/srv/db");
    assert!(saved(", x-copepod: {size: 1Gi}").contains("takes only x-copepod.backup"));
}

#[test]
fn what_no_node_could_do_is_refused() {
    for (keys, expected) in [
        ("devices: [ttyUSB0]", "absolute paths"),
        ("devices: ['/dev/a:/dev/b:x']", "r, w and m"),
        ("sysctls: {vm.max_map_count: 262144}", "/etc/sysctl.d"),
        ("sysctls: [net.ipv4.ip_forward=1], network_mode: host", "/etc/sysctl.d"),
        ("extra_hosts: ['a b:host-gateway']", "a host name"),
    ] {
        let (made, messages) = deployment(&[], keys);
        assert!(made.is_null() && messages.contains(expected), "{keys}: {messages}");
    }
}

#[test]
fn only_what_differs_between_machines_is_a_tie() {
    for (keys, expected) in [
        ("volumes: ['/srv/media:/media:ro']", Some(MachineTie::Path("/srv/media"))),
        ("devices: [/dev/apex_0], privileged: true", Some(MachineTie::Path("/dev"))),
        ("ports: ['127.0.0.1:80:80']", Some(MachineTie::Ports)),
        ("network_mode: host", Some(MachineTie::Ports)),
        ("extra_hosts: ['host.docker.internal:host-gateway']", Some(MachineTie::HostGateway)),
        ("ports: ['80:80'], volumes: ['/etc/localtime:/etc/localtime'], devices: [/dev/net/tun]", None),
    ] {
        let (made, messages) = deployment(&[], keys);
        assert!(made.is_object(), "{messages}");
        assert_eq!(MachineTie::of(&made["spec"]["template"]), Vec::from_iter(expected), "{keys}");
    }
}

#[test]
fn an_upgrade_alone_restarts_no_service_but_a_change_brings_its_devices() {
    let keys = "devices: [/dev/dri], extra_hosts: ['host:host-gateway']";
    let old = [deployment_with(true, &[], keys).0];
    let (unchanged, messages) = deployment(&old, keys);
    assert_eq!(unchanged["spec"], old[0]["spec"]);
    assert!(messages.contains("next change"), "{messages}");

    let (changed, _) = deployment(&old, &format!("{keys}, environment: [A=1]"));
    assert_eq!(MachineTie::of(&changed["spec"]["template"]).len(), 2);

    let new = [deployment(&[], "").0];
    let (added, _) = deployment(&new, keys);
    assert_eq!(MachineTie::of(&added["spec"]["template"]).len(), 2);
}

/// Returns the number of a Deployment's GPUs for a device plugin, and their selection for CDI.
fn gpus(deployment: &Value) -> Value {
    let template = &deployment["spec"]["template"];
    let count = &template["spec"]["containers"][0]["resources"]["limits"]["nvidia.com/gpu"];
    json!([count, template["metadata"]["annotations"]["gpus.compose.copepod.io/web"]])
}

#[test]
fn each_way_to_ask_for_gpus_selects_them() {
    let reserved = |device: &str| format!("deploy: {{resources: {{reservations: {{devices: [{{{device}}}]}}}}}}");
    for (keys, expected) in [
        ("gpus: all".to_owned(), ["1", "all"]),
        ("gpus: all, runtime: nvidia".to_owned(), ["1", "all"]),
        ("runtime: nvidia".to_owned(), ["1", "NVIDIA_VISIBLE_DEVICES"]),
        ("devices: [nvidia.com/gpu=1]".to_owned(), ["1", "1"]),
        (reserved("driver: nvidia, count: 2, capabilities: [gpu]"), ["2", "0,1"]),
        (reserved("device_ids: ['0', GPU-3a]"), ["2", "0,GPU-3a"]),
        (reserved("driver: cdi, device_ids: [nvidia.com/gpu=all]"), ["1", "all"]),
    ] {
        let (made, messages) = deployment(&[], &keys);
        assert_eq!((gpus(&made), messages.as_str()), (json!(expected), ""), "{keys}");
    }

    for (device, expected) in [
        ("driver: cdi", "requires `device_ids`"),
        ("driver: cdi, device_ids: [amd.com/gpu=all]", "an NVIDIA GPU"),
        ("device_ids: ['']", "the index or the UUID"),
        ("count: 1000000", "the number of GPUs"),
    ] {
        let (made, messages) = deployment(&[], &reserved(device));
        assert!(made.is_null() && messages.contains(expected), "{device}: {messages}");
    }
}

#[test]
fn an_upgrade_alone_restarts_no_service_with_a_gpu() {
    for keys in ["gpus: all", "gpus: [{device_ids: ['0', '1']}]", "runtime: nvidia"] {
        let old = [deployment_with(true, &[], keys).0];
        assert_eq!(deployment(&old, keys).0["spec"], old[0]["spec"], "{keys}");

        let changed = [deployment(&old, &format!("{keys}, environment: [A=1]")).0];
        assert!(gpus(&changed[0])[1].is_string(), "{keys}");
        assert_eq!(gpus(&deployment(&changed, "gpus: [{device_ids: ['3']}]").0), json!(["1", "3"]));
    }
}
