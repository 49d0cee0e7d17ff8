//! What autoscalers do at different loads.

use std::time::Duration;

use copepod_api::{
    Key, Object, Plan, Timestamp, UsageSource,
    node::resource_usage::{CpuAndMemory, UsageByContainer, UsageSample},
    resource::REPLICA_SETS,
    selector::LabelSelector,
};
use insta::assert_snapshot;
use serde_json::{Value, json};

use super::{AutoscalerState, MetricSample, MetricSamples, ScaleTarget, reconcile};
use crate::fixture::ControllerFixture;

/// Each pod uses so many thousandths of a core.
struct Busy {
    millicores: Option<u64>,
    at: Timestamp,
}

impl UsageSource for Busy {
    fn of_pod(&self, _: &Object) -> Option<UsageSample<UsageByContainer>> {
        let amount = CpuAndMemory { cpu_nanocores: self.millicores? * 1_000_000, memory_bytes: 64 << 20 };
        Some(UsageSample { at: self.at, window: Duration::from_secs(5), taken: vec![("c".into(), amount)] })
    }

    fn of_node(&self, _: &str) -> Option<UsageSample<CpuAndMemory>> {
        None
    }
}

/// A set whose pods request 100m each and are to use half of that.
struct Scaled {
    world: ControllerFixture,
    memory: AutoscalerState,
    /// What every query for a metric is answered.
    answer: Option<MetricSamples>,
}

impl Scaled {
    /// A set whose pods started a minute ago, and have not been measured.
    fn new(n_pods: usize, spec: Value) -> Scaled {
        let mut scaled = Scaled::just_started(n_pods, spec);
        scaled.wait(60);
        scaled
    }

    /// The same with an earlier measurement, which confirms up to so many millicores.
    fn confirmed(n_pods: usize, spec: Value, millicores: u64) -> Scaled {
        let mut scaled = Scaled::just_started(n_pods, spec);
        scaled.wait(52);
        scaled.look(Some(millicores));
        scaled.wait(8);
        scaled
    }

    fn just_started(n_pods: usize, spec: Value) -> Scaled {
        let mut world = ControllerFixture::read(&format!("replicaset web {n_pods}"));
        for pod in 0..n_pods {
            world.add(&format!("pod web-{pod} web ready on=n1"));
            let began = copepod_api::time::rfc3339(world.now);
            world.edit(&format!("pods default/web-{pod}"), |pod| {
                pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "100m"}});
                pod["status"]["startTime"] = json!(began);
            });
        }
        let target = json!({"type": "Utilization", "averageUtilization": 50});
        let mut object = json!({"spec": {
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web"},
            "minReplicas": 1, "maxReplicas": 10,
            "metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": target}}],
        }});
        for (field, value) in spec.as_object().into_iter().flatten() {
            object["spec"][field] = value.clone();
        }
        let plural = "horizontalpodautoscalers";
        world.create("autoscaling", plural, "HorizontalPodAutoscaler", "default", "web", object);
        world.edit("horizontalpodautoscalers.autoscaling default/web", |scaler| {
            scaler["apiVersion"] = json!("autoscaling/v2");
        });
        Scaled { world, memory: AutoscalerState::default(), answer: None }
    }

    fn wait(&mut self, seconds: i64) {
        self.world.wait(seconds);
    }

    fn look(&mut self, millicores: Option<u64>) -> Plan {
        self.reconcile(&Busy { millicores, at: self.world.now })
    }

    fn reconcile(&mut self, usages: &dyn UsageSource) -> Plan {
        let view = &self.world.view;
        let set = view.object(&Key::new(REPLICA_SETS, "default", "web")).unwrap().clone();
        let replicas = set.value()["spec"]["replicas"].as_i64().unwrap() as i32;
        let target = ScaleTarget { object: set, replicas, selector: LabelSelector::parse("app=web").unwrap() };
        reconcile(
            view,
            &view.get("default", "web").unwrap(),
            Ok(target),
            (usages, &|_, _| self.answer.clone()),
            &mut self.memory,
            self.world.now,
        )
    }

    /// The size after other programs have said these values, one for each pod in turn.
    fn size_at(&mut self, values: &[u64]) -> i64 {
        let sample =
            |(pod, value): (usize, &u64)| MetricSample { pod: format!("web-{pod}"), thousandths: value * 1000 };
        self.answer = Some(Ok(values.iter().enumerate().map(sample).collect()));
        self.tell(Some(1));
        self.size()
    }

    fn size(&self) -> i64 {
        let set = self.world.view.object(&Key::new(REPLICA_SETS, "default", "web")).unwrap();
        set.value()["spec"]["replicas"].as_i64().unwrap()
    }

    /// Reconciles, carries the plan out and prints it.
    fn tell(&mut self, millicores: Option<u64>) -> String {
        let plan = self.look(millicores);
        self.world.apply(&plan);
        self.world.print(&plan)
    }
}

#[test]
fn a_busy_target_grows_by_as_much_as_it_may() {
    let mut scaled = Scaled::confirmed(2, json!({}), 200);
    assert_snapshot!(scaled.tell(Some(200)), @r"
    patch replicaset web {spec:{replicas:6}}
    event SuccessfulRescale: New size: 6; reason: cpu resource utilization (percentage of request) above target
    status horizontalpodautoscaler web {conditions:[AbleToScale=True:SucceededRescale,ScalingActive=True:ValidMetricFound,ScalingLimited=True:ScaleUpLimit],currentMetrics:[{resource:{current:{averageUtilization:200,averageValue:200m},name:cpu},type:Resource}],currentReplicas:2,desiredReplicas:6,lastScaleTime:2001-09-09T01:47:40Z,observedGeneration:1}
    look again in 2s
    because New size: 6; reason: cpu resource utilization (percentage of request) above target
    ");
    assert_snapshot!(scaled.tell(Some(200)), @r"
    status horizontalpodautoscaler web {conditions:[AbleToScale=True:ReadyForNewScale,ScalingActive=True:ValidMetricFound,ScalingLimited=True:ScaleUpLimit],currentMetrics:[{resource:{current:{averageUtilization:200,averageValue:200m},name:cpu},type:Resource}],currentReplicas:6,desiredReplicas:6,lastScaleTime:2001-09-09T01:47:40Z,observedGeneration:1}
    look again in 2s
    ");
}

#[test]
fn an_idle_target_shrinks_when_it_was_idle_for_a_while() {
    let mut scaled = Scaled::confirmed(4, json!({}), 10);
    assert_snapshot!(scaled.tell(Some(10)), @r"
    status horizontalpodautoscaler web {conditions:[AbleToScale=True:ScaleDownStabilized,ScalingActive=True:ValidMetricFound,ScalingLimited=False:DesiredWithinRange],currentMetrics:[{resource:{current:{averageUtilization:10,averageValue:10m},name:cpu},type:Resource}],currentReplicas:4,desiredReplicas:4,observedGeneration:1}
    look again in 2s
    ");
    scaled.wait(291);
    assert_snapshot!(scaled.tell(Some(10)), @"look again in 2s");
    scaled.wait(2);
    assert_snapshot!(scaled.tell(Some(10)), @r"
    patch replicaset web {spec:{replicas:1}}
    event SuccessfulRescale: New size: 1; reason: All metrics below target
    status horizontalpodautoscaler web {conditions:[AbleToScale=True:SucceededRescale,ScalingActive=True:ValidMetricFound,ScalingLimited=False:DesiredWithinRange],currentMetrics:[{resource:{current:{averageUtilization:10,averageValue:10m},name:cpu},type:Resource}],currentReplicas:4,desiredReplicas:1,lastScaleTime:2001-09-09T01:52:33Z,observedGeneration:1}
    look again in 2s
    because New size: 1; reason: All metrics below target
    ");
}

#[test]
fn what_is_measured_is_written_down_now_and_then() {
    let mut scaled = Scaled::new(2, json!({}));
    scaled.tell(Some(50));
    scaled.wait(2);
    assert_snapshot!(scaled.tell(Some(51)), @"look again in 2s");
    scaled.wait(13);
    assert_snapshot!(scaled.tell(Some(51)), @r"
    status horizontalpodautoscaler web {conditions:[AbleToScale=True:ReadyForNewScale,ScalingActive=True:ValidMetricFound,ScalingLimited=False:DesiredWithinRange],currentMetrics:[{resource:{current:{averageUtilization:51,averageValue:51m},name:cpu},type:Resource}],currentReplicas:2,desiredReplicas:2,observedGeneration:1}
    look again in 2s
    ");
}

#[test]
fn nothing_is_done_about_what_nobody_knows() {
    let mut scaled = Scaled::new(2, json!({}));
    assert_snapshot!(scaled.tell(None), @"look again in 2s");
    scaled.wait(15);
    assert_snapshot!(scaled.tell(None), @r"
    event FailedGetResourceMetric: the HPA was unable to compute the replica count: failed to get cpu utilization: did not receive metrics for targeted pods (pods might be unready)
    status horizontalpodautoscaler web {conditions:[AbleToScale=True:SucceededGetScale,ScalingActive=False:FailedGetResourceMetric],currentReplicas:2,desiredReplicas:2,observedGeneration:1}
    look again in 2s
    because the HPA was unable to compute the replica count: failed to get cpu utilization: did not receive metrics for targeted pods (pods might be unready)
    ");
    assert_snapshot!(scaled.tell(None), @"look again in 2s");
}

#[test]
fn a_target_stays_within_its_bounds_whatever_its_load() {
    assert_snapshot!(Scaled::new(2, json!({"minReplicas": 3})).tell(None), @r"
    patch replicaset web {spec:{replicas:3}}
    event SuccessfulRescale: New size: 3; reason: Current number of replicas below Spec.MinReplicas
    status horizontalpodautoscaler web {conditions:[AbleToScale=True:SucceededRescale],currentReplicas:2,desiredReplicas:3,lastScaleTime:2001-09-09T01:47:40Z,observedGeneration:1}
    look again in 2s
    because New size: 3; reason: Current number of replicas below Spec.MinReplicas
    ");
    assert_snapshot!(Scaled::new(4, json!({"maxReplicas": 3})).tell(Some(200)), @r"
    patch replicaset web {spec:{replicas:3}}
    event SuccessfulRescale: New size: 3; reason: Current number of replicas above Spec.MaxReplicas
    status horizontalpodautoscaler web {conditions:[AbleToScale=True:SucceededRescale],currentReplicas:4,desiredReplicas:3,lastScaleTime:2001-09-09T01:47:40Z,observedGeneration:1}
    look again in 2s
    because New size: 3; reason: Current number of replicas above Spec.MaxReplicas
    ");
    assert_snapshot!(Scaled::confirmed(3, json!({"maxReplicas": 4}), 200).tell(Some(200)), @r"
    patch replicaset web {spec:{replicas:4}}
    event SuccessfulRescale: New size: 4; reason: cpu resource utilization (percentage of request) above target
    status horizontalpodautoscaler web {conditions:[AbleToScale=True:SucceededRescale,ScalingActive=True:ValidMetricFound,ScalingLimited=True:TooManyReplicas],currentMetrics:[{resource:{current:{averageUtilization:200,averageValue:200m},name:cpu},type:Resource}],currentReplicas:3,desiredReplicas:4,lastScaleTime:2001-09-09T01:47:40Z,observedGeneration:1}
    look again in 2s
    because New size: 4; reason: cpu resource utilization (percentage of request) above target
    ");
    assert_snapshot!(Scaled::new(0, json!({})).tell(Some(200)), @r"
    status horizontalpodautoscaler web {conditions:[AbleToScale=True:SucceededGetScale,ScalingActive=False:ScalingDisabled],currentReplicas:0,desiredReplicas:0,observedGeneration:1}
    look again in 2s
    ");
}

#[test]
fn pods_that_start_say_nothing_of_their_load() {
    let mut scaled = Scaled::confirmed(1, json!({}), 100);
    scaled.world.add("pod web-new web ready on=n1");
    scaled.world.edit("pods default/web-new", |pod| {
        pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "100m"}});
        pod["status"]["startTime"] = pod["metadata"]["creationTimestamp"].clone();
    });
    scaled.world.edit("replicasets.apps default/web", |set| set["spec"]["replicas"] = json!(2));
    // With both of them, four would be asked for; the new one may only be starting.
    assert_snapshot!(scaled.tell(Some(100)), @r"
    status horizontalpodautoscaler web {conditions:[AbleToScale=True:ReadyForNewScale,ScalingActive=True:ValidMetricFound,ScalingLimited=False:DesiredWithinRange],currentMetrics:[{resource:{current:{averageUtilization:100,averageValue:100m},name:cpu},type:Resource}],currentReplicas:2,desiredReplicas:2,observedGeneration:1}
    look again in 2s
    ");
    scaled.wait(5);
    assert!(!scaled.tell(Some(100)).contains("patch"), "what it used while starting confirms nothing");
    scaled.wait(7);
    assert_snapshot!(scaled.tell(Some(100)), @r"
    patch replicaset web {spec:{replicas:4}}
    event SuccessfulRescale: New size: 4; reason: cpu resource utilization (percentage of request) above target
    status horizontalpodautoscaler web {conditions:[AbleToScale=True:SucceededRescale,ScalingActive=True:ValidMetricFound,ScalingLimited=False:DesiredWithinRange],currentMetrics:[{resource:{current:{averageUtilization:100,averageValue:100m},name:cpu},type:Resource}],currentReplicas:2,desiredReplicas:4,lastScaleTime:2001-09-09T01:47:52Z,observedGeneration:1}
    look again in 2s
    because New size: 4; reason: cpu resource utilization (percentage of request) above target
    ");
}

/// The usage of pods that work at some times and are idle otherwise, as it follows from heartbeats.
struct Working<'a> {
    /// Whether the pod with this number uses a whole core in this tenth of a second.
    is_busy: &'a (dyn Fn(i64, i64) -> bool + Sync),
    start: Timestamp,
    /// The seconds between two heartbeats.
    heartbeat: i64,
    second: i64,
}

impl UsageSource for Working<'_> {
    fn of_pod(&self, pod: &Object) -> Option<UsageSample<UsageByContainer>> {
        let number = pod.key.name().strip_prefix("web-")?.parse().ok()?;
        let end = self.second - self.second % self.heartbeat;
        let seconds = self.heartbeat.max(5);

        let n_busy = (10 * (end - seconds)..10 * end).filter(|tenth| (self.is_busy)(number, *tenth)).count() as u64;
        let amount = CpuAndMemory { cpu_nanocores: n_busy * 100_000_000 / seconds as u64, memory_bytes: 64 << 20 };
        Some(UsageSample {
            at: crate::time::after(self.start, end),
            window: Duration::from_secs(seconds as u64),
            taken: vec![("c".into(), amount)],
        })
    }

    fn of_node(&self, _: &str) -> Option<UsageSample<CpuAndMemory>> {
        None
    }
}

/// Evaluates the autoscaler every two seconds, and returns the second and the size of its first change.
fn first_change(
    mut scaled: Scaled,
    heartbeat: i64,
    seconds: i64,
    is_busy: &(dyn Fn(i64, i64) -> bool + Sync),
) -> Option<(i64, i64)> {
    let start = scaled.world.now;
    let size = scaled.size();

    for second in (0..seconds).step_by(2) {
        let plan = scaled.reconcile(&Working { is_busy, start, heartbeat, second });
        scaled.world.apply(&plan);
        if scaled.size() != size {
            return Some((second, scaled.size()));
        }
        scaled.wait(2);
    }
    None
}

/// A spec whose target is so low that any work at all exceeds it, as with a very small request.
fn one_millicore() -> Value {
    json!({"metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": {"averageValue": "1m"}}}]})
}

#[test]
fn a_spike_of_a_second_adds_no_pod_whenever_it_comes() {
    for (heartbeat, period) in [(1, 25), (1, 40), (4, 40), (16, 80)] {
        for phase in (0..160).step_by(5) {
            let is_busy = |_, tenth: i64| (tenth - phase).rem_euclid(10 * period) < 10;
            let change = first_change(Scaled::new(1, one_millicore()), heartbeat, 2 * period, &is_busy);
            assert_eq!(change, None, "heartbeat {heartbeat} s, period {period} s, phase {phase}");
        }
    }
}

#[test]
fn spikes_of_different_pods_do_not_confirm_each_other_or_keep_pods() {
    let is_busy = |pod: i64, tenth: i64| (tenth - 80 * pod).rem_euclid(400) < 10;
    let change = first_change(Scaled::new(5, one_millicore()), 1, 320, &is_busy);
    assert_eq!(change.map(|(_, size)| size), Some(1));
}

#[test]
fn a_lasting_rise_adds_pods_as_soon_as_a_second_window_has_it() {
    let is_busy = |_, tenth| tenth >= 200;
    assert_eq!(first_change(Scaled::new(1, json!({})), 1, 60, &is_busy), Some((30, 5)));
    assert_eq!(first_change(Scaled::new(1, json!({})), 16, 90, &is_busy), Some((64, 5)));
}

#[test]
fn short_work_that_recurs_often_is_load() {
    for period in [2, 7, 10, 15] {
        let is_busy = |_, tenth: i64| tenth.rem_euclid(10 * period) < 10;
        let change = first_change(Scaled::new(1, json!({})), 1, 40, &is_busy);
        assert!(change.is_some_and(|(_, size)| size > 1), "period {period} s: {change:?}");
    }
}

/// A metric of a type, whose target has the field `target` at ten.
fn metric(type_: &str, name: &str, target: &str) -> Value {
    let about = json!({"kind": "Service", "name": "web"});
    json!({"type": type_, type_.to_lowercase(): {"describedObject": about, "metric": {"name": name}, "target": {target: "10"}}})
}

#[test]
fn metrics_of_other_programs_count_as_in_kubernetes() {
    for (type_, target, values, size) in [
        ("Pods", "averageValue", &[20, 25][..], 5),
        ("Pods", "averageValue", &[20], 2),
        ("External", "averageValue", &[20, 25], 5),
        ("External", "averageValue", &[21], 2),
        ("External", "value", &[21], 5),
        ("Object", "value", &[10], 2),
        ("Object", "averageValue", &[31], 4),
        ("Object", "averageValue", &[], 2),
    ] {
        let mut scaled = Scaled::new(2, json!({"metrics": [metric(type_, "jobs", target)]}));
        assert_eq!(scaled.size_at(values), size, "{type_} {target} {values:?}");
    }
}

#[test]
fn a_target_without_requests_has_no_pod_and_gets_the_first_at_once() {
    let cpu = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"averageUtilization": 50}}});
    let slowly =
        json!({"stabilizationWindowSeconds": 60, "policies": [{"type": "Percent", "value": 10, "periodSeconds": 1}]});
    let metrics = [cpu, metric("Object", "gateway-requests-per-second", "averageValue")];
    let mut scaled = Scaled::new(1, json!({"minReplicas": 0, "metrics": metrics, "behavior": {"scaleUp": slowly}}));
    assert_eq!(scaled.size_at(&[0]), 1);
    scaled.wait(301);
    assert_eq!([scaled.size_at(&[0]), scaled.size_at(&[0])], [0, 0]);
    scaled.wait(2);
    assert_eq!(scaled.size_at(&[10]), 1);
}

#[test]
fn requests_do_not_wake_a_stopped_target_until_it_is_started() {
    let metrics = [metric("Object", "gateway-requests-per-second", "averageValue")];
    let mut scaled = Scaled::new(0, json!({"minReplicas": 0, "metrics": metrics}));

    for (annotations, size) in [(json!({(copepod_api::stops::STOPPED): "0"}), 0), (json!({}), 1)] {
        scaled.world.edit("replicasets.apps default/web", |set| set["metadata"]["annotations"] = annotations);
        scaled.wait(2);
        assert_eq!(scaled.size_at(&[10]), size);
    }
}

#[test]
fn the_prometheus_of_another_namespace_is_asked_only_if_it_agrees() {
    let mut scaled = Scaled::new(2, json!({"metrics": [metric("External", "jobs", "averageValue")]}));
    scaled.world.create("", "services", "Service", "other", "prometheus", json!({"spec": {}}));
    scaled.world.edit("horizontalpodautoscalers.autoscaling default/web", |scaler| {
        scaler["metadata"]["annotations"] =
            json!({"copepod.io/prometheus": "prometheus.other:9090", "query.copepod.io/jobs": "up"});
    });
    assert!(scaled.tell(None).contains("has no Service prometheus with the label copepod.io/shared-metrics=true"));
    assert_eq!(scaled.size_at(&[40]), 2);
    scaled.world.edit("services other/prometheus", |service| {
        service["metadata"]["labels"] = json!({"copepod.io/shared-metrics": "true"});
    });
    assert_eq!(scaled.size_at(&[40]), 4);

    scaled.world.edit("namespaces default", |it| {
        it["metadata"]["labels"] = json!({copepod_api::previews::PARENT_LABEL: "staging"})
    });
    assert!(scaled.tell(None).contains("a preview cannot query the namespace other"));
}

#[test]
fn one_that_was_stored_beyond_the_limits_is_skipped_with_an_event() {
    let metric = json!({"type": "Pods", "pods": {"metric": {"name": "m"}, "target": {"averageValue": "1"}}});
    let mut scaled = Scaled::new(2, json!({"metrics": vec![metric; 101]}));
    scaled.answer = Some(Ok(vec![MetricSample { pod: "web-0".to_owned(), thousandths: 9000 }]));
    let told = scaled.tell(Some(200));
    assert!(told.starts_with("event LimitExceeded: the HPA is skipped: spec.metrics: Too many: 101"), "{told}");
    assert!(!told.contains("patch") && !scaled.tell(Some(200)).contains("event"), "{told}");
}
