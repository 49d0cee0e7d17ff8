//! What operators see of a gateway.

use copepod_routes::DemandReport;
use serde_json::Value;

use super::{
    Gateway,
    clients::{ask_on, get, request, status},
    log_path,
    pods::pod,
};

#[tokio::test]
async fn agents_can_ask_what_was_counted() {
    let mut gateway = Gateway::with_routes(&["a / web"], &[("web", pod("web").await)]).await;
    for (host, result) in [("a", "200"), ("a", "200"), ("b", "404")] {
        assert_eq!(status(&gateway.ask(&request("POST /", host, &[], "12345")).await), result);
    }
    // The last byte may be with the client before it is counted.
    let expected = [
        "copepod_gateway_requests_total{route=\"httproute/d/web\",backend=\"web\",code=\"2xx\"} 2\n",
        "copepod_gateway_received_bytes_total{route=\"httproute/d/web\",backend=\"web\"} 10\n",
        "copepod_gateway_requests_total{route=\"\",backend=\"\",code=\"4xx\"} 1\n",
        "copepod_gateway_active{route=\"httproute/d/web\",backend=\"web\"} 0\n",
        "copepod_gateway_connections 0\n",
    ];
    loop {
        let text = gateway.link.metrics().await.unwrap();
        if expected.iter().all(|line| text.contains(line)) {
            break;
        }
    }
    gateway.state.hosts.remove("http a");
    gateway.serve().await;
    assert_eq!(status(&gateway.ask(&get("a", "/")).await), "404", "the socket serves for both");
}

#[tokio::test]
async fn requests_of_routes_that_want_it_are_written_down() {
    let gateway = Gateway::with_action(pod("web").await, |action| action.has_access_log = true).await;
    gateway.ask(&request("POST /a?b", "a.test", &["user-agent: \"x\"\\"], "12345")).await;
    let path = log_path(gateway.directory.path());
    let line = loop {
        let text = std::fs::read_to_string(&path).unwrap();
        if text.ends_with('\n') {
            break text;
        }
        tokio::task::yield_now().await;
    };
    let line: Value = serde_json::from_str(&line).unwrap();
    for (field, value) in [
        ("client", "127.0.0.1"),
        ("method", "POST"),
        ("host", "a.test"),
        ("path", "/a?b"),
        ("protocol", "HTTP/1.1"),
        ("user_agent", "\"x\"\\"),
        ("route", "httproute/d/web"),
        ("backend", "web"),
    ] {
        assert_eq!(line[field], value, "{field}");
    }
    assert_eq!(line["trace"].as_str().map(str::len), Some(55));
    assert_eq!((&line["status"], &line["received_bytes"]), (&Value::from(200), &Value::from(5)));
}

#[tokio::test]
async fn a_request_waits_for_the_pod_that_its_report_brings() {
    let mut gateway = Gateway::with_routes(&["a / d/web:80", "b / d/other:80"], &[]).await;
    gateway.backend("d/web:80", &[]).is_autoscaled = true;
    gateway.backend("d/other:80", &[]);
    gateway.serve().await;
    let (tell, mut reports) = tokio::sync::mpsc::unbounded_channel();
    let link = crate::GatewayLink::connect(&gateway.socket).await.unwrap();
    tokio::spawn(link.follow_demand(move |report| drop(tell.send(report))));
    assert_eq!(status(&gateway.ask(&get("b", "/")).await), "503", "nobody would start a pod for it");

    let connection = gateway.connect().await;
    let held = tokio::spawn(async { ask_on(connection, &request("POST /", "a", &[], "12345")).await });
    let mut report = DemandReport::new();
    while report.is_empty() {
        report = serde_json::from_str(&reports.recv().await.unwrap()).unwrap();
        report.retain(|name, _| !name.starts_with(copepod_routes::ROUTE_PREFIX));
    }
    assert_eq!((report.len(), report["d/web"].n_active), (1, 1));
    gateway.backend("d/web:80", &[pod("web").await]).is_autoscaled = true;
    gateway.serve().await;
    assert_eq!(status(&held.await.unwrap()), "200");

    gateway.backend("d/web:80", &[]).is_autoscaled = true;
    gateway.change_action("http a", |action| action.timeout_milliseconds = 1);
    gateway.serve().await;
    assert_eq!(status(&gateway.ask(&get("a", "/")).await), "503", "it waits no longer than its route allows");
}
