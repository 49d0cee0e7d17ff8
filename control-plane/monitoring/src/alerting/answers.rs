//! Answers the API server's questions about what is wrong, with only what the user may read.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use copepod_alerts::{
    ALERTS_NAMESPACE, Alert, AlertLedger, AlertReceiver, AlertSeverity, AlertSilence, DIAGNOSES_MAX, OpenAlert,
    StatusQuestion, WhyQuestion, is_site_alert, namespace_of,
};
use copepod_api::{
    Key, MetricsPage, Request, Status, StatusResult, Timestamp,
    json::set_field,
    k8s_openapi::api::core::v1::ConfigMap,
    resource::{CONFIG_MAPS, NAMESPACES, NODES, PERSISTENT_VOLUME_CLAIMS, PODS, SECRETS},
};
use copepod_apiserver::{DiagnosticsSource, DiskQuestion, ProblemsForm, ProblemsQuestion, ReceiverTrial};
use copepod_base::{lock, task};
use copepod_diagnosis::{Cause, Finding, FindingSubject, PortChecks};
use copepod_store::{LeaderLocation, View, cluster_store::BoxFuture};
use futures::future::join_all;
use serde_json::{Value, json};

use super::{
    ClusterAlerts, delivery::Courier, delivery_errors, disks, metrics, observations::Survey, overview, port_checks,
    servers::server,
};

impl ClusterAlerts {
    fn has_leader(&self) -> bool {
        self.replica.progress().has_leader
    }

    /// The stored alerts that fire, and those of this server.
    fn firing(&self, view: &View) -> Vec<Alert> {
        let mut alerts = self.observations.own_firing();
        alerts.extend(AlertLedger::load(view, Timestamp::now()).alerts);
        alerts.retain(|alert| alert.ended.is_none());
        alerts
    }

    /// Returns the findings of an object, and of the failing sites that need it. It may block.
    fn walk_findings(
        &self,
        view: &View,
        key: &Key,
        may_read: &dyn Fn(&Key) -> bool,
        checks_ports: bool,
    ) -> Vec<Finding> {
        let stored = || self.firing(view).into_iter().map(OpenAlert::stored).collect();
        let alerts = self.observations.evaluated().unwrap_or_else(stored);
        let question = WhyQuestion { view, key, may_read, alerts: &alerts, now: Timestamp::now() };

        if !checks_ports || self.store.leader() != LeaderLocation::Here {
            return question.answer(PortChecks::new());
        }
        let checks = port_checks::run(view, &*self.tunnels, question.ports_to_check());
        question.answer(tokio::runtime::Handle::current().block_on(checks))
    }

    /// Returns the alert about the disk of a node, or about the disk that has the local volume of a PVC.
    fn disk_finding(
        &self,
        view: &View,
        key: &Key,
        firing: &[Alert],
        may_read: &dyn Fn(&Key) -> bool,
    ) -> Option<Finding> {
        let is_claim = key.resource == PERSISTENT_VOLUME_CLAIMS;
        let machine = if is_claim { Key::new(NODES, "", disks::node_of_claim(view, key)?) } else { key.clone() };
        let mut alert = firing.iter().find(|it| disks::is_disk_alert(it) && it.object.key() == machine)?.clone();

        // The leader has newer figures than those that it has stored.
        if self.store.leader() == LeaderLocation::Here {
            let current = self.disks.symptoms(view, firing).into_iter().find(|symptom| symptom.object == alert.object);
            if let Some((message, cure)) = current.and_then(|symptom| symptom.text) {
                alert = Alert { message, cure, ..alert };
            }
        }
        copepod_alerts::alert_as_finding(&for_reader(alert, may_read))
    }

    /// Presents the same open alerts either as a list of those that fire, or as the problems of an overview.
    fn answer_problems(&self, view: &View, question: &ProblemsQuestion, mut survey: Survey) -> StatusResult<Value> {
        let namespace = question.namespace.as_str();
        let may_read: &dyn Fn(&Key) -> bool = &*question.may_read;

        // Nodes and servers concern every namespace.
        survey
            .alerts
            .retain(|open| namespace.is_empty() || ["", namespace].contains(&open.alert.object.namespace.as_str()));
        survey.alerts = survey.alerts.into_iter().filter_map(|open| visible_part(open, view, may_read)).collect();

        if question.form == ProblemsForm::Alerts {
            return Ok(self.list_alerts(view, namespace, may_read, survey.alerts));
        }
        if is_missing(view, namespace, may_read) {
            return Err(Status::not_found(&NAMESPACES, namespace));
        }

        let namespace = Some(namespace).filter(|name| !name.is_empty());
        let question = StatusQuestion { view, namespace, may_read, now: Timestamp::now() };
        Ok(json!(overview::build(&question, survey, &self.replica)))
    }

    fn list_alerts(
        &self,
        view: &View,
        namespace: &str,
        may_read: &dyn Fn(&Key) -> bool,
        open: Vec<OpenAlert>,
    ) -> Value {
        let (mut firing, pending): (Vec<OpenAlert>, Vec<OpenAlert>) = open.into_iter().partition(|open| open.is_firing);
        firing.sort_by_key(|open| (!open.is_critical(), open.alert.since));
        for open in firing.iter_mut().take(DIAGNOSES_MAX) {
            open.diagnose(view, may_read, Timestamp::now());
        }

        let silences = copepod_alerts::silences(view, Timestamp::now());
        let mut alerts = Vec::new();
        for OpenAlert { alert, .. } in firing {
            let until = silences.values().filter(|it| alert.is_silenced_by(it)).map(|it| it.until).max();
            let mut shown = json!(Alert { told: Default::default(), ..alert });
            if let Some(until) = until {
                set_field(&mut shown, ["silencedUntil"], json!(until));
            }
            alerts.push(shown);
        }

        let sees_servers = may_read(&Key::new(NODES, "", ""));
        let mut answer = json!({
            "alerts": alerts,
            "pending": pending.iter().filter(|open| !open.is_planned && !open.is_of_preview(view)).count(),
            "partial": !sees_servers || !may_read(&Key::new(PODS, namespace, "")),
            "namespaceMissing": is_missing(view, namespace, may_read),
            "hasLeader": self.has_leader(),
            "notReady": self.replica.progress().stall().map(|stall| stall.to_string()),
        });
        if sees_servers {
            set_field(&mut answer, ["servers"], self.servers());
        }
        add_settings(&mut answer, view, namespace, may_read);
        answer
    }

    fn servers(&self) -> Value {
        let (leader, peers) = (self.replica.role().borrow().leader.clone(), self.replica.health().peers);
        let servers = self.replica.members().into_iter().map(|member| {
            let is_leader = leader.as_ref().is_some_and(|leader| leader.id == member.id);
            let silent = peers.get(&member.id).map(|peer| peer.is_down);
            json!({"name": member.name, "leader": is_leader, "voter": !member.learner, "silent": silent})
        });
        servers.collect()
    }

    async fn try_in_namespace(&self, view: &View, trial: ReceiverTrial) -> StatusResult<Value> {
        let namespace = trial.namespace.clone();
        if !lock(&self.trials).insert(namespace.clone()) {
            let why = format!("another test of the receivers of {namespace} is under way; try again when it is over");
            return Err(Status::new(429, "TooManyRequests", why));
        }
        let subject = FindingSubject::new(&Key::new(NAMESPACES, "", namespace.as_str()), "Namespace");
        let (courier, view, trials) = (Courier::new(view, &self.replica), view.clone(), self.trials.clone());
        // It keeps its turn when its client leaves, as a slow mail server keeps its thread.
        let work = task::isolated("receiver test", async move {
            let answer = match trial.host.clone() {
                Some(host) => json!({"refusal": courier.permitted(&trial.namespace, (host, 0)).await.err()}),
                None => send_tests(&courier, &view, &trial, subject).await,
            };
            lock(&trials).remove(&trial.namespace);
            answer
        });
        work.await.map_err(|error| {
            lock(&self.trials).remove(&namespace);
            Status::internal(error.to_string())
        })
    }
}

/// Returns whether a namespace does not exist, if the user may know that.
fn is_missing(view: &View, namespace: &str, may_read: &dyn Fn(&Key) -> bool) -> bool {
    let key = Key::new(NAMESPACES, "", namespace);
    !namespace.is_empty() && view.object(&key).is_none() && may_read(&key)
}

/// Returns what a user may see of an alert. A text that was reduced for the user is final.
fn visible_part(open: OpenAlert, view: &View, may_read: &dyn Fn(&Key) -> bool) -> Option<OpenAlert> {
    let alert = if is_visible(&open.alert, may_read) {
        for_reader(open.alert.clone(), may_read)
    } else {
        copepod_alerts::alert_for_reader_of_pods(open.alert.clone(), view, may_read)?
    };

    Some(if alert == open.alert { open } else { OpenAlert { is_firing: open.is_firing, ..OpenAlert::stored(alert) } })
}

fn is_visible(alert: &Alert, may_read: &dyn Fn(&Key) -> bool) -> bool {
    match alert.object.namespace.as_str() {
        _ if alert.object.kind == "Server" => may_read(&Key::new(NODES, "", "")),
        "" => may_read(&alert.object.key()),
        // The message may be about the pods of the object.
        own => may_read(&alert.object.key()) && may_read(&Key::new(PODS, own, "")),
    }
}

/// An alert about a disk lists the PVCs of all namespaces, which only some readers may know.
fn for_reader(alert: Alert, may_read: &dyn Fn(&Key) -> bool) -> Alert {
    if !disks::is_disk_alert(&alert) {
        return alert;
    }

    let may_list_claims = may_read(&Key::new(PERSISTENT_VOLUME_CLAIMS, "", ""));
    if may_list_claims && is_visible(&alert, may_read) { alert } else { disks::without_consumers(alert) }
}

/// Adds the receivers and silences of the cluster and of the namespaces that are asked for, as far as they may be read.
fn add_settings(answer: &mut Value, view: &View, namespace: &str, may_read: &dyn Fn(&Key) -> bool) {
    let now = Timestamp::now();
    let sees_all = may_read(&Key::new(SECRETS, ALERTS_NAMESPACE, ""));
    let is_shown = |id: &str, key_in: fn(&str) -> Key| match namespace_of(id) {
        None => sees_all,
        Some(own) => (namespace.is_empty() || namespace == own) && may_read(&key_in(own)),
    };
    let errors = delivery_errors(view, &AlertLedger::load(view, now));
    let receivers = copepod_alerts::receivers(view).into_iter();
    let receivers = receivers.filter(|(id, _)| is_shown(id, |own| Key::new(SECRETS, own, ""))).map(|(id, receiver)| {
        let (format, invalid) = (receiver.as_ref().ok().map(|it| it.format), receiver.as_ref().err());
        let releases = receiver.as_ref().is_ok_and(|it| it.releases);
        json!({"name": id, "format": format, "releases": releases, "error": invalid.or(errors.get(&id))})
    });
    let receivers: Vec<Value> = receivers.collect();
    // An empty list says that nobody is notified.
    if sees_all || !receivers.is_empty() {
        set_field(answer, ["receivers"], receivers.into());
    }
    let mut silences: BTreeMap<String, AlertSilence> = copepod_alerts::silences(view, now);
    silences.retain(|id, _| is_shown(id, |own| Key::new(CONFIG_MAPS, own, AlertSilence::CONFIG_MAP)));
    set_field(answer, ["silences"], json!(silences));
    let networks = view.get::<ConfigMap>(ALERTS_NAMESPACE, AlertReceiver::NETWORKS_CONFIG_MAP).filter(|_| sees_all);
    set_field(answer, ["allowedNetworks"], json!(networks.and_then(|map| map.data.clone())));
    if copepod_api::Gate::ImpliedCapabilities.is_needed() {
        set_field(answer, ["namespaceSettings"], json!({"refusal": null}));
    }
}

async fn send_tests(courier: &Courier, view: &View, trial: &ReceiverTrial, object: FindingSubject) -> Value {
    let alert = [Alert {
        name: "Test".to_owned(),
        severity: AlertSeverity::Warning,
        object,
        message: "this is a test from `copepod alerts test`".to_owned(),
        cure: "nothing".to_owned(),
        since: Timestamp::now(),
        ended: None,
        told: Default::default(),
    }];
    let is_asked = |id: &str| {
        let (home, name) = id.split_once('/').unwrap_or((ALERTS_NAMESPACE, id));
        home == trial.namespace && (trial.name.is_empty() || trial.name == name)
    };
    let alert = &alert;
    let receivers = copepod_alerts::receivers(view).into_iter().filter(|(id, _)| is_asked(id));
    let tests = receivers.map(|(id, receiver)| async move {
        let outcome = match receiver {
            Ok(receiver) => courier.send(&id, &receiver, alert).await.map_err(|failure| failure.reason),
            Err(error) => Err(error),
        };
        json!({"name": id, "error": outcome.err()})
    });
    let tests: Vec<_> = tests.collect();
    json!({"results": join_all(tests).await})
}

impl DiagnosticsSource for ClusterAlerts {
    fn diagnose(&self, view: &View, key: &Key, may_read: &dyn Fn(&Key) -> bool, checks_ports: bool) -> Value {
        let mut findings = self.walk_findings(view, key, may_read, checks_ports);
        let firing = self.firing(view);
        let own = firing.iter().filter(|it| it.object.key() == *key && is_visible(it, may_read));
        let unreported = own.filter(|it| !disks::is_disk_alert(it) && !copepod_alerts::repeats_diagnosis(it, view));
        let unreported = unreported.filter(|it| !is_site_alert(&it.name));
        findings.extend(unreported.filter_map(copepod_alerts::alert_as_finding));
        findings.extend(self.disk_finding(view, key, &firing, may_read));

        // An alert can outlast its cause, as that of an OOM kill does. `why` must not deny what `status` lists.
        if let Some(object) = view.object(key)
            && findings.iter().all(|finding| finding.past.is_some() || finding.cause == Cause::Remark)
        {
            findings.extend(self.losses.findings(view, key, may_read));
            for alert in firing.iter().filter(|it| it.object.key() == *key && is_visible(it, may_read)) {
                let note = format!("the alert {} still fires; see `copepod alerts`", alert.name);
                findings.push(Finding::new(Cause::Remark, object, note));
            }
        }
        json!({"findings": findings, "hasLeader": self.has_leader()})
    }

    fn problems(self: Arc<Self>, view: View, question: ProblemsQuestion) -> BoxFuture<'static, StatusResult<Value>> {
        Box::pin(async move {
            let members = self.replica.members();
            let survey = self.observations.survey(&members, &view).await;

            let answer = move || self.answer_problems(&view, &question, survey);
            task::blocking("problems", answer).await.map_err(Status::internal)?
        })
    }

    fn test_receivers<'a>(&'a self, view: &'a View, trial: ReceiverTrial) -> BoxFuture<'a, StatusResult<Value>> {
        Box::pin(async move {
            if trial.namespace != ALERTS_NAMESPACE {
                return self.try_in_namespace(view, trial).await;
            }
            if trial.host.is_some() {
                return Ok(json!({"refusal": null}));
            }
            Ok(send_tests(&Courier::new(view, &self.replica), view, &trial, server(&self.name)).await)
        })
    }

    fn disks<'a>(
        &'a self,
        view: &'a View,
        question: DiskQuestion,
        namespace: &'a str,
        may_read: &'a (dyn Fn(&Key) -> bool + Sync),
    ) -> BoxFuture<'a, Value> {
        Box::pin(self.disks.answer(view, question, namespace, may_read))
    }

    fn node_loss(&self, view: &View, node: &str, may_read: &dyn Fn(&Key) -> bool) -> StatusResult<Value> {
        let report = if node.is_empty() {
            self.losses.report(view, may_read)
        } else {
            self.losses.rehearse(view, node, may_read)?
        };
        Ok(report.to_json(Timestamp::now()))
    }

    fn may_worsen_losses(&self, view: &View, requests: &[Request]) -> bool {
        copepod_forecast::may_worsen_losses(view, requests)
    }

    fn loss_warnings(
        &self,
        view: &View,
        requests: &[Request],
        may_read: &dyn Fn(&Key) -> bool,
        deadline: Instant,
    ) -> Result<Vec<String>, &'static str> {
        self.losses.warnings(view, requests, may_read, deadline)
    }

    fn write_metrics(&self, view: &View, page: &mut MetricsPage) {
        metrics::write(&self.replica, self.scheduling_seconds, &self.firing(view), page);
        metrics::write_standbys(view, page);
    }
}
