//! No rollback or change of variables reopens a port, and other changes of a port's reach are hazards.

use copepod_api::{
    Revision,
    compose::{port_scopes::PORT_SCOPES_ANNOTATION, published_ports::PublishedPort},
    k8s_openapi::api::{core::v1::Service, networking::v1::Ingress},
    resource::SERVICES,
};
use copepod_forecast::hazards::review;

use super::{
    kept_access::{ingress, users},
    *,
};

const PUBLIC: &str = "public: 8080/TCP";
const PRIVATE: &str = "private: 8080/TCP";

fn service(name: &str, kind: &str, scopes: &str) -> Request {
    let spec = json!({"type": kind, "selector": {SERVICE_LABEL: "web"}, "ports": [{"port": 8080}]});
    let mut object = json!({"spec": spec});
    if !scopes.is_empty() {
        object["metadata"] = json!({"annotations": {PORT_SCOPES_ANNOTATION: scopes}});
    }
    apply::<Service>(name, object)
}

/// An empty text stands for a port from before 0.6.0.
fn published(scopes: &str) -> Request {
    service("published", "LoadBalancer", scopes)
}

fn unpublished() -> Request {
    Request::delete::<Service>(&ada(), "default", "published", Default::default())
}

fn version(number: u32, others: &[Request]) -> Vec<Request> {
    [&[deployment("web", &format!("shop:{number}"), ""), apply::<ConfigMap>("settings", json!({}))], others].concat()
}

fn reach(cluster: &Cluster) -> &'static str {
    let service = cluster.view.object(&Key::new(SERVICES, "default", "published")).unwrap();
    PublishedPort::of_service(&service.to_value())[0].reach().word()
}

fn hazards(cluster: &Cluster, requests: &[Request]) -> String {
    let found = review(&cluster.view, requests, cluster.now, &|_| true);
    Vec::from_iter(found.iter().map(|hazard| hazard.id.as_str())).join(" ")
}

fn rolled_back(first: &[Request], second: &[Request], is_automatic: bool) -> Cluster {
    let mut cluster = cluster();
    cluster.release(version(1, first)).unwrap();
    cluster.release(version(2, second)).unwrap();
    if is_automatic {
        cluster.web_keeps_exiting(1);
    } else {
        cluster.roll_back();
    }

    assert_eq!(cluster.history().live().unwrap().spec.restores, Some(1));
    cluster
}

#[test]
fn only_an_apply_reopens_a_port() {
    for is_automatic in [false, true] {
        for (first, second) in [("", published(PRIVATE)), ("", unpublished()), (PUBLIC, unpublished())] {
            let mut cluster = rolled_back(&[published(first)], &[second], is_automatic);
            assert_eq!(reach(&cluster), "private");

            for number in [3, 4] {
                let mut requests = version(number, &[published(first)]);
                requests.iter_mut().for_each(|request| request.options.changes_variables = true);
                cluster.release(requests).unwrap();
                assert_eq!(reach(&cluster), "private");
            }

            cluster.release(version(5, &[published(PUBLIC)])).unwrap();
            assert_eq!(reach(&cluster), "public");
        }
    }
}

#[test]
fn a_rollback_leaves_an_open_port_open_and_a_variable_can_open_one() {
    assert_eq!(reach(&rolled_back(&[published("")], &[published(PUBLIC)], false)), "public");

    let mut cluster = cluster();
    cluster.release(version(1, &[published(PRIVATE)])).unwrap();
    let mut requests = version(2, &[published(PUBLIC)]);
    requests.iter_mut().for_each(|request| request.options.changes_variables = true);
    cluster.release(requests).unwrap();
    assert_eq!(reach(&cluster), "public");
}

#[test]
fn a_change_of_reach_that_no_file_asks_for_is_a_hazard() {
    let (closes, opens) = ("closes-port:default/web:8080/tcp", "opens-port:default/web:8080/tcp");
    for (live, sent, is_undo, expected) in [
        ("", PRIVATE, false, closes),
        (PUBLIC, PRIVATE, false, closes),
        (PUBLIC, PRIVATE, true, ""),
        ("", PUBLIC, false, ""),
        (PRIVATE, PUBLIC, false, ""),
        (PRIVATE, PUBLIC, true, opens),
        (PRIVATE, "", false, opens),
    ] {
        let mut cluster = cluster();
        cluster.submit(&[published(live)]);

        let mut request = published(sent);
        if is_undo {
            request.options.purpose = Some(TxnPurpose::Undo(Revision(1)));
        }
        assert_eq!(hazards(&cluster, &[request]), expected, "{live} to {sent}");
        assert_eq!(hazards(&cluster, &[unpublished()]), "");
    }
}

#[test]
fn a_new_port_beside_a_protected_site_is_a_hazard() {
    let mut cluster = cluster();
    let site = [service("web", "ClusterIP", ""), ingress("web", "/", true), users("ann")];
    cluster.release(version(1, &site)).unwrap();

    let deletion = Request::delete::<Ingress>(&ada(), "default", "web", Default::default());
    assert_eq!(hazards(&cluster, &[published(PUBLIC)]), "opens-site:a.test/");
    assert_eq!(hazards(&cluster, &[published(PUBLIC), deletion]), "opens-site:a.test/");
    assert_eq!(hazards(&cluster, &[service("web", "NodePort", PUBLIC)]), "opens-site:a.test/");
    assert_eq!(hazards(&cluster, &[published(PRIVATE)]), "opens-site:a.test/");

    cluster.submit(&[published(PRIVATE)]);
    assert_eq!(hazards(&cluster, &[published(PUBLIC)]), "opens-site:a.test/");

    cluster.submit(&[published(PUBLIC)]);
    assert_eq!(hazards(&cluster, &[published("")]), "");
}
