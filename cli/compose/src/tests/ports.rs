//! Who can reach a published port.

use copepod_api::compose::published_ports::{PublishedPort, PublishedRange};

use super::*;

/// Converts the service `web`. The default project is applied to a current Copepod cluster.
fn objects(project: ComposeProject, keys: &str) -> Result<Vec<Value>, String> {
    let file = format!("services: {{web: {{image: web, {keys}}}}}\nvolumes: {{data: }}");
    let project = ComposeProject { files: vec![("compose.yaml", file.as_str())], directory: "/shop".into(), ..project };

    let converted = convert(&project, &Files(BTreeMap::new())).map_err(|errors| errors[0].to_string())?;
    Ok(converted.objects.into_iter().map(|made| made.object).collect())
}

/// Lists the ports, as in `80/tcp public`.
fn reach(project: ComposeProject, ports: &str) -> Result<String, String> {
    let (services, others): (Vec<Value>, Vec<Value>) =
        objects(project, &format!("ports: [{ports}]"))?.into_iter().partition(|it| it["kind"] == "Service");
    let ports = PublishedPort::of_compose(&services, &others);

    let words = PublishedRange::all(&ports).map(|range| {
        let word = if range.first.is_unconfirmed() { "unconfirmed" } else { range.first.reach().word() };
        format!("{} {word}", range.label())
    });
    Ok(Vec::from_iter(words).join(", "))
}

/// Returns the objects as version 0.5.0 made them.
fn without_scopes(keys: &str) -> Vec<Value> {
    let mut all = objects(ComposeProject::default(), keys).unwrap();
    for service in all.iter_mut().filter(|it| it["kind"] == "Service") {
        service["metadata"]["annotations"] = json!({});
        service["spec"]["externalTrafficPolicy"] = json!("Cluster");
    }
    all
}

#[test]
fn a_port_is_public_only_if_the_file_says_so() {
    for (ports, expected) in [
        ("'5432:5432'", "5432/tcp private"),
        ("80", "80/tcp private"),
        ("'8080:80'", "8080/tcp private"),
        ("'80:8080', '443:443/udp'", "80/tcp public, 443/udp public"),
        ("'78-81:78-81'", "78-79/tcp private, 80/tcp public, 81/tcp private"),
        ("'0.0.0.0:53:53/udp', '53:53'", "53/udp public, 53/tcp private"),
        ("'[::]:25:25'", "25/tcp public"),
        ("'0.0.0.0::25'", "25/tcp public"),
        ("'25:25', '0.0.0.0:25:25'", "25/tcp public"),
        ("{target: 25, published: 25, mode: host}", "25/tcp private"),
        ("{target: 25, published: 25, mode: host, host_ip: 0.0.0.0}", "25/tcp public"),
        ("'203.0.113.1:25:25'", "25/tcp public"),
        ("'10.0.0.5:80:80'", "80/tcp private"),
        ("'127.0.0.1:80:80'", "80/tcp local"),
    ] {
        assert_eq!(reach(ComposeProject::default(), ports).as_deref(), Ok(expected), "{ports}");
    }

    let mixed = reach(ComposeProject::default(), "'10.0.0.5:25:2525', '203.0.113.1:25:25'");
    assert!(mixed.unwrap_err().contains("both public and private"));
}

#[test]
fn only_an_apply_to_a_current_cluster_closes_a_running_port() {
    let ports = "'8080:80', 81, {target: 82, published: 82, mode: host}";
    let live = &without_scopes(&format!("ports: [{ports}]"));
    let current = || ComposeProject { live, ..ComposeProject::default() };
    let previous_level = || ComposeProject { private_ports_refusal: Some("too early"), ..current() };
    let replayed = || ComposeProject { is_replayed: true, ..current() };
    let portable = || ComposeProject { is_portable: true, ..current() };

    assert_eq!(reach(current(), ports).unwrap(), "81/tcp private, 8080/tcp private, 82/tcp private");
    for project in [previous_level(), replayed(), portable()] {
        assert_eq!(reach(project, ports).unwrap(), "81/tcp unconfirmed, 8080/tcp unconfirmed, 82/tcp unconfirmed");
    }

    assert!(reach(previous_level(), "'9090:80'").unwrap_err().contains("too early"));
    assert_eq!(reach(previous_level(), "'0.0.0.0:9090:80'").unwrap(), "9090/tcp public");
    assert_eq!(reach(replayed(), "'9090:80'").unwrap(), "9090/tcp private");
    assert_eq!(reach(portable(), "'9090:80', '80:80'").unwrap(), "80/tcp public");
}

#[test]
fn a_new_public_port_of_a_service_with_a_volume_sees_its_clients() {
    let (public, volume) = ("ports: ['0.0.0.0:25:25']", "volumes: ['data:/data']");
    let both = format!("{public}, {volume}");
    let ingress = "ports: [{target: 25, published: 25, host_ip: 0.0.0.0, mode: ingress}]";
    let private = format!("ports: ['25:25'], {volume}");

    for (live, keys, is_local) in [
        (Vec::new(), both.clone(), true),
        (Vec::new(), public.to_owned(), false),
        (Vec::new(), private.clone(), false),
        (Vec::new(), format!("{ingress}, {volume}"), false),
        (without_scopes(&both), both.clone(), false),
        (without_scopes(public), both.clone(), true),
        (objects(ComposeProject::default(), &private).unwrap(), both.clone(), true),
        (objects(ComposeProject::default(), &both).unwrap(), both.clone(), true),
    ] {
        let all = objects(ComposeProject { live: &live, ..ComposeProject::default() }, &keys).unwrap();
        let service = all.iter().find(|it| it["metadata"]["name"] == "web-published").unwrap();
        assert_eq!(service["spec"]["externalTrafficPolicy"] == "Local", is_local, "{keys} after {live:?}");
    }
}

#[test]
fn only_a_loopback_port_is_allowed_beside_an_access_rule() {
    let site = "x-copepod: {host: a.test}, labels: {nginx.ingress.kubernetes.io/allowlist-source-range: 192.0.2.0/24}";
    let convert = |port: &str| objects(ComposeProject::default(), &format!("{site}, ports: [{port}]"));

    assert!(convert("'127.0.0.1:8080:80'").is_ok());
    for port in
        ["'8080:80'", "80", "'10.0.0.5:8080:80'", "'0.0.0.0:8080:80'", "{target: 80, published: 81, mode: host}"]
    {
        assert!(convert(port).unwrap_err().contains("reach port 80 directly"), "{port}");
    }
}
