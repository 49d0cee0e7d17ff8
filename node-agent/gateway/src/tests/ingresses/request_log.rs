//! From an Ingress to the lines of its request log.

use copepod_api::resource::NAMESPACES;
use copepod_proto::nodes::{LogRequest, RequestLogTerms};
use copepod_request_logs::RequestLogReader;
use regex::Regex;

use super::*;

impl Site {
    /// With the namespace `default`, which owns the logs.
    async fn with_logs() -> Site {
        let mut site = Site::start().await;
        site.store(NAMESPACES, "/default", Some(json!({})));
        site
    }

    /// Waits for this many lines of the Ingress `main`. Returns them with `_` for the values that vary.
    async fn logged(&self, n_lines: usize) -> Vec<String> {
        let namespace_uid = Key::new(NAMESPACES, "", "default").to_string();
        let terms = RequestLogTerms { route: "ingress/default/main".into(), namespace_uid, ..Default::default() };
        let request = LogRequest { requests: Some(terms), ..LogRequest::default() };
        let varying = Regex::new(" (ms|bytes)=[0-9]+| (trace)=[0-9a-f]{32}").unwrap();

        loop {
            let path = copepod_request_logs::dir(self.gateway.directory.path());
            let mut reader = RequestLogReader::open(path, "n1", &request).unwrap();
            let text = String::from_utf8(std::iter::from_fn(|| reader.step().unwrap()).flatten().collect()).unwrap();
            let lines = text.lines().filter_map(|line| line.split_once("Z n1 "));
            let lines: Vec<String> = lines.map(|(_, text)| varying.replace_all(text, " $1$2=_").into_owned()).collect();
            if lines.len() >= n_lines {
                return lines;
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    }
}

#[tokio::test]
async fn a_line_has_no_query_and_no_field_of_the_visitor() {
    let mut site = Site::with_logs().await;
    site.main(ingress("a.test / web", &[])).await;
    site.ask("a.test/cart?token=sesame", &["referer: https://b.test/?sesame"]).await;
    site.logged(1).await;
    site.ask("a.test/status=500\"%0A\u{e4}", &[]).await;
    site.logged(2).await;
    site.ask(&format!("a.test/{}", "x".repeat(5000)), &[]).await;

    let line = |path: &str| {
        format!("status=200 ms=_ method=GET host=a.test path={path} bytes=_ client=127.0.0.1 pod=127.0.0.1 trace=_")
    };
    let cut = format!("/{}...", "x".repeat(1023));
    assert_eq!(site.logged(3).await, ["/cart", "/status%3D500%22%0A%C3%A4", &cut].map(line));
}

#[tokio::test]
async fn requests_that_no_pod_answers_are_logged() {
    let mut site = Site::with_logs().await;
    site.service("dead", &[SocketAddr::from(([127, 0, 0, 1], reserved_port()))]);
    let cases: [(&str, &[&str], &str, &str); 4] = [
        ("a.test /api web", &[], "404", r#"client=127.0.0.1 error="no route matches a.test/a%3Db""#),
        ("a.test / web", &["whitelist-source-range=192.0.2.0/24"], "403", r#"client=127.0.0.1 error="access denied"#),
        ("a.test / web", &["permanent-redirect=https://b.test"], "301", "client=127.0.0.1"),
        ("a.test / dead", &[], "502", r#"pod=127.0.0.1 trace=_ error="default/dead:80: "#),
    ];

    for (index, (rule, annotations, status, part)) in cases.into_iter().enumerate() {
        site.main(ingress(rule, annotations)).await;
        site.get("a.test/a=b?sesame").await;
        let line = &site.logged(index + 1).await[index];
        assert!(line.starts_with(&format!("status={status} ")) && line.contains(part), "{line}");
        assert!(!line.contains("sesame"), "{line}");
    }
}

#[tokio::test]
async fn the_log_can_be_turned_off_for_an_ingress_or_by_default() {
    let mut site = Site::with_logs().await;
    site.main(ingress("a.test / web", &["enable-access-log=false"])).await;
    site.get("a.test/off").await;
    site.main(ingress("a.test / web", &[])).await;
    site.settings(json!({"enable-access-log": "false"})).await;
    site.get("a.test/off-by-default").await;
    site.main(ingress("a.test / web", &["enable-access-log=true"])).await;
    site.get("a.test/on").await;

    let lines = site.logged(1).await;
    assert!(lines[0].contains(" path=/on "), "{lines:?}");
}
