//! A `Shop` has one Ingress, whose pods and visitors a test changes. The leader looks at it every five seconds.

use serde_json::{Value, json};

use super::*;
use crate::{
    AlertLedger,
    tests::{at, gateway_class, object},
};

#[derive(Clone, Copy, PartialEq)]
enum Pods {
    Ready,
    NotReady,
    Pending,
    JustRestarted,
    ScaledToZero,
    NoService,
}

#[derive(Clone, Copy)]
enum Answers {
    Good,
    Errors,
    Abandoned,
    /// One in so many is an error.
    Some(u64),
}

#[derive(Default)]
struct Shop {
    watch: SiteWatch,
    ledger: AlertLedger,
    now: i64,
    /// Every alert that has started, with its second.
    started: Vec<(String, i64)>,
    /// What a receiver has got.
    sent: Vec<String>,
}

fn view(pods: Pods, now: i64) -> View {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let rule = json!({"host": "shop.test", "http": {"paths": [{"pathType": "Prefix", "backend": backend}]}});
    let ingress =
        json!({"metadata": {"creationTimestamp": at(0)}, "spec": {"ingressClassName": "copepod", "rules": [rule]}});
    let labels = json!({"app": "web"});
    let replicas = i32::from(pods != Pods::ScaledToZero);
    let spec = json!({"replicas": replicas, "selector": {}, "template": {"metadata": {"labels": labels}}});
    let mut objects = vec![
        gateway_class(),
        object("Ingress.networking.k8s.io", "web", ingress),
        object("Deployment.apps", "web", json!({"spec": spec})),
    ];
    if pods != Pods::NoService {
        objects.push(object("Service", "web", json!({"spec": {"selector": labels}})));
    }
    let running = |restarts: i32, since: i64| json!([{"name": "main", "restartCount": restarts, "state": {"running": {"startedAt": at(since)}}}]);
    let containers = match pods {
        Pods::Ready | Pods::NotReady => running(0, 0),
        Pods::JustRestarted => running(3, now - 1),
        _ => Value::Null,
    };
    let pod = json!({"metadata": {"labels": labels}, "status": {"containerStatuses": containers}});
    objects.extend((replicas > 0).then(|| object("Pod", "web-a", pod)));
    let is_ready = matches!(pods, Pods::Ready | Pods::JustRestarted);
    let endpoint =
        json!({"addresses": ["10.0.0.2"], "conditions": {"ready": is_ready}, "targetRef": {"name": "web-a"}});
    let metadata = json!({"labels": {"kubernetes.io/service-name": "web"}});
    let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": [endpoint]});
    objects.push(object("EndpointSlice.discovery.k8s.io", "web-1", slice));
    View::restore(copepod_api::Revision(1), at(0), objects)
}

impl Shop {
    /// After five good minutes.
    fn open(per_minute: i64) -> Shop {
        let mut shop = Shop::default();
        shop.pass(300, Pods::Ready, per_minute, Answers::Good);
        shop
    }

    fn pass(&mut self, seconds: i64, pods: Pods, per_minute: i64, answers: Answers) {
        for _ in 0..seconds / 5 {
            let [before, after] = [self.now, self.now + 5].map(|second| (second * per_minute / 60).unsigned_abs());
            self.now += 5;
            let requests = after - before;
            let (errors, abandoned) = match answers {
                Answers::Good => (0, 0),
                Answers::Errors => (requests, 0),
                Answers::Abandoned => (0, requests),
                Answers::Some(n) => (after / n - before / n, 0),
            };
            let counts = RequestCounts { requests, errors, abandoned, ..RequestCounts::default() };
            let (view, known) = (view(pods, self.now), self.firing());
            let traffic = BTreeMap::from([(Key::new(INGRESSES, "shop", "web"), counts)]);
            self.ledger.observe(&view, &self.watch.symptoms(&view, &traffic, at(self.now)), at(self.now));
            let new = self.firing().into_iter().filter(|name| !known.contains(name));
            self.started.extend(new.map(|name| (name, self.now)).collect::<Vec<_>>());
            self.notify();
        }
    }

    fn notify(&mut self) {
        let due = self.ledger.due("r", &[], false).concat();
        self.ledger.delivered("r", &due, at(self.now));
        for alert in due {
            let state = if alert.ended.is_some() { "resolved".to_owned() } else { format!("{:?}", alert.severity) };
            self.sent.push(format!("{state} {}", alert.name));
        }
    }

    fn firing(&self) -> Vec<String> {
        self.ledger.alerts.iter().filter(|alert| alert.ended.is_none()).map(|alert| alert.name.clone()).collect()
    }

    fn names(&self) -> Vec<&str> {
        self.started.iter().map(|(name, _)| name.as_str()).collect()
    }
}

#[test]
fn failing_requests_are_critical_within_two_minutes_at_any_rate_and_at_any_second() {
    for per_minute in [7, 10, 60, 6000] {
        for (offset, answers) in [(0, Answers::Errors), (25, Answers::Abandoned), (50, Answers::Errors)] {
            let mut shop = Shop::open(per_minute);
            shop.pass(offset, Pods::Ready, per_minute, Answers::Good);
            shop.pass(125, Pods::Ready, per_minute, answers);
            assert_eq!(shop.firing(), ["SiteFailing"], "{per_minute} a minute: {:?}", shop.started);
            assert!(shop.ledger.alerts[0].message.starts_with("shop.test: of the last"));
            shop.pass(300, Pods::Ready, 0, Answers::Good);
            assert_eq!(shop.firing(), ["SiteFailing"], "it is not over because the visitors have left");
            let n_started = shop.started.len();
            shop.pass(60, Pods::Ready, per_minute, Answers::Good);
            assert!(shop.firing().is_empty() && shop.started.len() == n_started, "{:?}", shop.started);
        }
    }
}

#[test]
fn one_request_a_minute_is_enough_in_the_end() {
    let mut shop = Shop::open(1);
    shop.pass(480, Pods::Ready, 1, Answers::Errors);
    assert_eq!(shop.names(), ["SiteFailing"]);
}

#[test]
fn some_errors_are_a_warning_and_a_few_are_nothing() {
    for (one_in, expected) in [(2, &["Critical SiteFailing"][..]), (10, &["Warning SiteFailing"]), (50, &[])] {
        let mut shop = Shop::default();
        shop.pass(900, Pods::Ready, 600, Answers::Some(one_in));
        assert_eq!(shop.sent, expected);
    }
}

#[test]
fn a_sudden_outage_is_one_notification() {
    for per_minute in [10, 60, 6000] {
        let mut shop = Shop::open(per_minute);
        shop.pass(600, Pods::Ready, per_minute, Answers::Errors);
        assert_eq!(shop.sent, ["Critical SiteFailing"], "{per_minute} a minute");
    }
}

#[test]
fn the_text_of_a_recovering_site_stays_within_its_budget() {
    let mut shop = Shop::open(60);
    shop.pass(300, Pods::Ready, 60, Answers::Errors);
    shop.ledger.alerts[0].message = "ä".repeat(300);

    shop.pass(300, Pods::Ready, 60, Answers::Some(10));
    let message = &shop.ledger.alerts[0].message;
    assert!(message.starts_with("fewer requests fail now") && message.len() <= 600, "{message}");
}

#[test]
fn errors_that_rise_and_fall_are_one_alert_that_is_resolved_at_their_end() {
    for per_minute in [60, 600] {
        let mut shop = Shop::open(per_minute);
        for answers in [Answers::Some(10), Answers::Errors] {
            shop.pass(300, Pods::Ready, per_minute, answers);
        }
        let of_outage = shop.ledger.alerts[0].message.clone();
        shop.pass(300, Pods::Ready, per_minute, Answers::Some(10));
        assert_eq!(shop.ledger.alerts[0].message, format!("fewer requests fail now; during the outage: {of_outage}"));
        assert_eq!(shop.sent, ["Warning SiteFailing", "Critical SiteFailing"]);
        assert_eq!(shop.ledger.alerts[0].severity, copepod_problems::AlertSeverity::Warning);

        shop.pass(60, Pods::Ready, per_minute, Answers::Good);
        assert_eq!(shop.sent[2..], ["resolved SiteFailing"]);
    }
}

#[test]
fn a_site_that_is_down_and_fails_in_turn_is_resolved_when_it_works() {
    let failing_then_down = [(300, Pods::Ready, 60), (1200, Pods::NotReady, 0)];
    let down_then_failing = [(300, Pods::NotReady, 60), (1200, Pods::Ready, 60)];
    for stages in [failing_then_down, down_then_failing] {
        let mut shop = Shop::open(60);
        for (seconds, pods, per_minute) in stages {
            shop.pass(seconds, pods, per_minute, Answers::Errors);
        }
        shop.sent.sort();
        assert_eq!(shop.sent, ["Critical SiteDown", "Critical SiteFailing"]);

        shop.pass(90, Pods::Ready, 60, Answers::Good);
        shop.sent.sort();
        assert_eq!(shop.sent[2..], ["resolved SiteDown", "resolved SiteFailing"]);
    }
}

#[test]
fn a_slow_start_after_an_outage_is_no_second_alert() {
    let mut shop = Shop::open(60);
    shop.pass(300, Pods::NotReady, 60, Answers::Errors);
    shop.pass(45, Pods::Ready, 60, Answers::Errors);
    shop.pass(90, Pods::Ready, 60, Answers::Good);
    assert_eq!(shop.sent, ["Critical SiteDown", "resolved SiteDown"]);
}

#[test]
fn a_host_without_a_ready_pod_is_one_critical_alert_with_or_without_visitors() {
    for pods in [Pods::NotReady, Pods::Pending, Pods::JustRestarted] {
        for per_minute in [0, 10, 600] {
            let mut shop = Shop::open(per_minute);
            shop.pass(600, pods, per_minute, Answers::Errors);
            assert!(shop.ledger.alerts[0].message.starts_with("shop.test is down: the Service web has no ready pod"));
            shop.pass(300, Pods::Ready, 0, Answers::Good);
            assert_eq!(shop.started, [("SiteDown".to_owned(), 425)]);
            assert!(shop.firing().is_empty());
        }
    }
}

#[test]
fn twenty_releases_that_stop_the_old_pod_first_raise_nothing() {
    for (per_minute, gap) in [(10, 10), (600, 30), (10, 110), (600, 110)] {
        let mut shop = Shop::open(per_minute);
        for _ in 0..20 {
            shop.pass(gap, Pods::Pending, per_minute, Answers::Errors);
            shop.pass(5, Pods::Ready, per_minute, Answers::Errors);
            shop.pass(40, Pods::Ready, per_minute, Answers::Good);
        }
        assert_eq!(shop.started, []);
    }
}

#[test]
fn pods_that_are_ready_only_now_and_then_are_judged_by_their_requests() {
    let mut shop = Shop::open(10);
    for _ in 0..3 {
        shop.pass(55, Pods::NotReady, 10, Answers::Errors);
        shop.pass(5, Pods::Ready, 10, Answers::Good);
    }
    assert_eq!(shop.names(), ["SiteFailing"]);
}

#[test]
fn a_stopped_site_and_its_start_raise_nothing() {
    let mut shop = Shop::open(60);
    shop.pass(900, Pods::ScaledToZero, 60, Answers::Errors);
    shop.pass(30, Pods::Pending, 60, Answers::Errors);
    shop.pass(300, Pods::Ready, 0, Answers::Good);
    assert_eq!(shop.started, []);
}

#[test]
fn a_new_site_has_ten_minutes_for_its_first_container() {
    let mut shop = Shop::default();
    shop.pass(900, Pods::Pending, 10, Answers::Errors);
    assert_eq!(shop.started, [("SiteDown".to_owned(), 720)]);
    let mut never_ready = Shop::default();
    never_ready.pass(125, Pods::NotReady, 0, Answers::Good);
    assert_eq!(never_ready.names(), ["SiteDown"]);
}

#[test]
fn a_missing_service_is_an_outage_even_if_it_was_never_seen_to_serve() {
    for mut shop in [Shop::open(0), Shop::default()] {
        shop.pass(125, Pods::NoService, 0, Answers::Good);
        assert_eq!(shop.names(), ["SiteDown"]);
    }
}

/// Returns a cluster with the Ingress `web`, whose only backend is the Service `web`.
fn with_ingress(mut ingress: Value, class: &str, others: Vec<Object>) -> View {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    ingress["spec"] = json!({"ingressClassName": class, "defaultBackend": backend});
    ingress["metadata"]["creationTimestamp"] = json!(at(0));

    let objects = [gateway_class(), object("Ingress.networking.k8s.io", "web", ingress)];
    View::restore(copepod_api::Revision(1), at(0), objects.into_iter().chain(others))
}

#[test]
fn a_service_may_be_missing_behind_a_redirect_another_controller_or_a_migration() {
    let annotations = json!({"nginx.ingress.kubernetes.io/permanent-redirect": "https://other.test"});
    let spec = json!({"project": "shop", "number": 1, "objects": [{"plural": "services", "name": "web", "step": 1}]});
    let release =
        object("Release.copepod.io", "shop-1", json!({"spec": spec, "status": {"phase": "Migrating", "step": 0}}));

    for (view, n_symptoms) in [
        (with_ingress(json!({}), "copepod", Vec::new()), 1),
        (with_ingress(json!({"metadata": {"annotations": annotations}}), "copepod", Vec::new()), 0),
        (with_ingress(json!({}), "alb", Vec::new()), 0),
        (with_ingress(json!({}), "copepod", vec![release]), 0),
    ] {
        assert_eq!(SiteWatch::default().symptoms(&view, &BTreeMap::new(), at(5)).len(), n_symptoms);
    }
}

#[test]
fn an_ingress_that_loses_its_controller_is_down() {
    let service = || vec![object("Service", "web", json!({"spec": {"type": "ExternalName"}}))];
    let published = json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}});
    let mut watch = SiteWatch::default();
    let mut rules = |ingress: Value, class: &str| {
        let found = watch.symptoms(&with_ingress(ingress, class, service()), &BTreeMap::new(), at(5));
        found.into_iter().map(|symptom| symptom.rule).collect::<Vec<_>>()
    };

    assert_eq!(rules(json!({}), "nginx"), []);
    assert_eq!(rules(published, "copepod"), []);
    // The built-in gateway serves also while no node is listed.
    assert_eq!(rules(json!({}), "copepod"), []);
    assert_eq!(rules(json!({}), "nginx"), [AlertRule::SITE_DOWN]);
}
