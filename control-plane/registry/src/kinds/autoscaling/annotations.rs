//! The annotations in which `autoscaling/v1` carries what it has no fields for.
//!
//! They hold JSON with Kubernetes' own names, in its order: clients compare the text. The names of `autoscaling/v2` are read, too.

use copepod_api::{CollectMap, from_value_strictly};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use serde_json::{Value, json};

use super::METRICS;
use crate::json::{self, at, has};

pub struct CarriedField {
    pub annotation: &'static str,
    pub part: &'static str,
    pub field: &'static str,
    pub write: fn(&Value) -> String,
    read: fn(Value) -> Value,
}

impl CarriedField {
    /// `None` if the field could not hold it: typed clients could not read any list with such an autoscaler.
    pub fn value_of(&self, annotation: &Value) -> Option<Value> {
        let value = (self.read)(serde_json::from_str(annotation.as_str()?).ok()?);
        from_value_strictly::<HorizontalPodAutoscaler>(&json!({self.part: {self.field: value}}))
            .is_ok()
            .then_some(value)
    }
}

pub const CARRIED: &[CarriedField] = &[
    CarriedField {
        annotation: "autoscaling.alpha.kubernetes.io/metrics",
        part: "spec",
        field: "metrics",
        write: |metrics| list(metrics, |metric| write_metric(metric, TARGETS)),
        read: |metrics| read_metrics(metrics, TARGETS),
    },
    CarriedField {
        annotation: "autoscaling.alpha.kubernetes.io/behavior",
        part: "spec",
        field: "behavior",
        write: write_behavior,
        read: with_small_initials,
    },
    CarriedField {
        annotation: "autoscaling.alpha.kubernetes.io/conditions",
        part: "status",
        field: "conditions",
        write: |conditions| {
            list(conditions, |condition| {
                fields(condition, &["type", "status", "lastTransitionTime", "reason", "message"])
            })
        },
        read: |conditions| conditions,
    },
    CarriedField {
        annotation: "autoscaling.alpha.kubernetes.io/current-metrics",
        part: "status",
        field: "currentMetrics",
        write: |metrics| list(metrics, |metric| write_metric(metric, READINGS)),
        read: |metrics| read_metrics(metrics, READINGS),
    },
];

/// For each of [`METRICS`]: the names in an annotation, and their paths in `autoscaling/v2`. Amounts with `!` are `"0"` if absent.
type MetricNames = [&'static [(&'static str, &'static str)]; 5];

const TARGETS: MetricNames = [
    &[
        ("target", "describedObject"),
        ("metricName", "metric.name"),
        ("targetValue!", "target.value"),
        ("selector", "metric.selector"),
        ("averageValue", "target.averageValue"),
    ],
    &[
        ("metricName", "metric.name"),
        ("metricSelector", "metric.selector"),
        ("targetValue", "target.value"),
        ("targetAverageValue", "target.averageValue"),
    ],
    &[("metricName", "metric.name"), ("targetAverageValue!", "target.averageValue"), ("selector", "metric.selector")],
    &[
        ("name", "name"),
        ("targetAverageUtilization", "target.averageUtilization"),
        ("targetAverageValue", "target.averageValue"),
    ],
    &[
        ("name", "name"),
        ("targetAverageUtilization", "target.averageUtilization"),
        ("targetAverageValue", "target.averageValue"),
        ("container", "container"),
    ],
];

const READINGS: MetricNames = [
    &[
        ("target", "describedObject"),
        ("metricName", "metric.name"),
        ("currentValue!", "current.value"),
        ("selector", "metric.selector"),
        ("averageValue", "current.averageValue"),
    ],
    &[
        ("metricName", "metric.name"),
        ("metricSelector", "metric.selector"),
        ("currentValue!", "current.value"),
        ("currentAverageValue", "current.averageValue"),
    ],
    &[("metricName", "metric.name"), ("currentAverageValue!", "current.averageValue"), ("selector", "metric.selector")],
    &[
        ("name", "name"),
        ("currentAverageUtilization", "current.averageUtilization"),
        ("currentAverageValue!", "current.averageValue"),
    ],
    &[
        ("name", "name"),
        ("currentAverageUtilization", "current.averageUtilization"),
        ("currentAverageValue!", "current.averageValue"),
        ("container", "container"),
    ],
];

fn list(items: &Value, write: impl Fn(&Value) -> String) -> String {
    format!("[{}]", items.as_array().into_iter().flatten().map(write).collect::<Vec<_>>().join(","))
}

/// A JSON object of names and the JSON of their values, in this order.
fn in_order<'a>(fields: impl IntoIterator<Item = (&'a str, String)>) -> String {
    let fields: Vec<String> = fields.into_iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", fields.join(","))
}

/// Those of these fields that the object has.
fn fields(object: &Value, names: &[&'static str]) -> String {
    in_order(names.iter().filter_map(|name| Some((*name, object.get(name)?.to_string()))))
}

fn write_metric(metric: &Value, names: MetricNames) -> String {
    let sources = METRICS.iter().zip(names).filter(|((_, source), _)| has(metric, source));
    let sources = sources.map(|((_, source), names)| {
        let written = names.iter().filter_map(|(name, path)| {
            let value = match (at(&metric[source], path), *name) {
                (Value::Null, _) => name.ends_with('!').then(|| "\"0\"".to_owned())?,
                (reference, "target") => fields(reference, &["kind", "name", "apiVersion"]),
                (selector, "selector" | "metricSelector") => fields(selector, &["matchLabels", "matchExpressions"]),
                (value, _) => value.to_string(),
            };
            Some((name.trim_end_matches('!'), value))
        });
        (*source, in_order(written))
    });
    in_order([("type", metric["type"].to_string())].into_iter().chain(sources))
}

fn read_metrics(mut metrics: Value, names: MetricNames) -> Value {
    for metric in metrics.as_array_mut().into_iter().flatten() {
        for ((_, source), names) in METRICS.iter().zip(names) {
            let is_of_v2 = |source: &Value| ["metric", "target.type", "current"].iter().any(|path| has(source, path));
            if let Some(source) = metric.get_mut(source).filter(|source| !is_of_v2(source)) {
                *source = read_source(source, names);
            }
        }
    }
    metrics
}

fn read_source(written: &Value, names: &[(&str, &str)]) -> Value {
    let mut source = json!({});
    for (name, path) in names {
        let Some(value) = written.get(name.trim_end_matches('!')) else { continue };
        match path.split_once('.') {
            Some((part, field)) => source[part][field] = value.clone(),
            None => source[path] = value.clone(),
        }
    }
    if let Some(target) = source.get_mut("target") {
        if has(target, "averageValue") && target["value"] == "0" {
            json::remove(target, "value");
        }
        let kind = match (has(target, "averageUtilization"), has(target, "averageValue")) {
            (true, _) => "Utilization",
            (_, true) => "AverageValue",
            _ => "Value",
        };
        json::set(target, "type", kind);
    }
    source
}

fn write_behavior(behavior: &Value) -> String {
    let policy = |policy: &Value| {
        let names = [("Type", "type"), ("Value", "value"), ("PeriodSeconds", "periodSeconds")];
        in_order(names.map(|(name, field)| (name, policy[field].to_string())))
    };
    let rules = |rules: &Value| {
        in_order([
            ("StabilizationWindowSeconds", rules["stabilizationWindowSeconds"].to_string()),
            ("SelectPolicy", rules["selectPolicy"].to_string()),
            ("Policies", list(&rules["policies"], policy)),
            ("Tolerance", rules["tolerance"].to_string()),
        ])
    };
    let direction = |field| behavior.get(field).map_or_else(|| "null".to_owned(), rules);
    in_order([("ScaleUp", direction("scaleUp")), ("ScaleDown", direction("scaleDown"))])
}

/// Also without the fields that are null.
fn with_small_initials(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(with_small_initials).collect(),
        Value::Object(fields) => {
            let renamed = |(mut name, value): (String, Value)| {
                name.get_mut(..1).into_iter().for_each(str::make_ascii_lowercase);
                (name, with_small_initials(value))
            };
            Value::Object(fields.into_iter().filter(|(_, value)| !value.is_null()).map(renamed).collect_map())
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The texts are parts of those of a kube-apiserver 1.34.3.
    #[test]
    fn annotations_have_the_form_of_kubernetes() {
        let average = json!({"type": "AverageValue", "averageValue": "3"});
        let service = json!({"apiVersion": "v1", "kind": "Service", "name": "s"});
        let metrics = json!([
            {"type": "ContainerResource", "containerResource":
                {"name": "cpu", "container": "c", "target": {"type": "Utilization", "averageUtilization": 5}}},
            {"type": "Object", "object": {"describedObject": service, "metric": {"name": "o"}, "target": average}},
            {"type": "External", "external": {"metric": {"name": "e"}, "target": {"type": "Value", "value": "3"}}},
        ]);
        let of_metrics = concat!(
            r#"[{"type":"ContainerResource","containerResource":{"name":"cpu","targetAverageUtilization":5,"container":"c"}},"#,
            r#"{"type":"Object","object":{"target":{"kind":"Service","name":"s","apiVersion":"v1"},"metricName":"o","#,
            r#""targetValue":"0","averageValue":"3"}},{"type":"External","external":{"metricName":"e","targetValue":"3"}}]"#,
        );
        let policies = json!([{"type": "Percent", "value": 100, "periodSeconds": 15}]);
        let behavior = json!({"scaleDown": {"selectPolicy": "Max", "policies": policies, "tolerance": "50m"}});
        let of_behavior = concat!(
            r#"{"ScaleUp":null,"ScaleDown":{"StabilizationWindowSeconds":null,"SelectPolicy":"Max","#,
            r#""Policies":[{"Type":"Percent","Value":100,"PeriodSeconds":15}],"Tolerance":"50m"}}"#,
        );
        for (carried, value, text) in [(&CARRIED[0], metrics, of_metrics), (&CARRIED[1], behavior, of_behavior)] {
            assert_eq!((carried.write)(&value), text);
            assert_eq!(carried.value_of(&json!(text)).as_ref(), Some(&value));
            assert_eq!((carried.read)(value.clone()), value, "with the names of autoscaling/v2");
        }
    }

    #[test]
    fn what_a_field_cannot_hold_is_not_read() {
        for carried in CARRIED {
            for odd in ["", "7", "[7]", r#"[{"type": 7}]"#, r#"{"ScaleUp": 7}"#] {
                assert_eq!(carried.value_of(&json!(odd)), None, "{}: {odd}", carried.field);
            }
        }
        assert_eq!(CARRIED[0].value_of(&json!(r#"[{"pods": {"metricName": 7}}]"#)), None);
    }
}
