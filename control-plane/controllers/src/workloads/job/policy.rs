//! How a job judges the end of its pods: policies for failures (KEP-3329) and for success (KEP-3998).

use copepod_api::{
    k8s_openapi::api::{
        batch::v1::{JobSpec, PodFailurePolicyRule},
        core::v1::Pod,
    },
    pod::status,
};

use super::indexes::CompletionIndexes;

/// What the failure of a pod means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PodFailureAction {
    /// It counts towards the backoff limit.
    Count,
    Ignore,
    /// The job has failed, for this reason.
    FailJob(String),
    /// The index has failed and is not tried again.
    FailIndex,
}

pub fn failure_action(spec: &JobSpec, namespace: &str, name: &str, pod: &Pod) -> PodFailureAction {
    let rules = spec.pod_failure_policy.iter().flat_map(|policy| &policy.rules);
    for (place, rule) in rules.enumerate() {
        let Some(why) = matched_rule(rule, namespace, name, pod) else { continue };
        return match rule.action.as_str() {
            "Ignore" => PodFailureAction::Ignore,
            "FailIndex" => PodFailureAction::FailIndex,
            "FailJob" => PodFailureAction::FailJob(format!("{why} matching FailJob rule at index {place}")),
            _ => PodFailureAction::Count,
        };
    }
    PodFailureAction::Count
}

fn matched_rule(rule: &PodFailurePolicyRule, namespace: &str, name: &str, pod: &Pod) -> Option<String> {
    if let Some(codes) = &rule.on_exit_codes {
        let found = status::containers(pod).iter().chain(status::init_containers(pod)).find_map(|container| {
            let code = container.state.as_ref()?.terminated.as_ref()?.exit_code;
            let is_meant = codes.container_name.as_ref().is_none_or(|wanted| *wanted == container.name);
            let is_listed = codes.values.contains(&code);
            // A container that succeeded does not make its pod fail.
            let holds = code != 0 && is_meant && (codes.operator == "In") == is_listed;
            holds.then(|| (container.name.clone(), code))
        });
        return found.map(|(container, code)| {
            format!("Container {container} for pod {namespace}/{name} failed with exit code {code}")
        });
    }
    let wanted = rule.on_pod_conditions.iter().flatten();
    let found = wanted.filter_map(|wanted| {
        let own = status::condition(pod, &wanted.type_)?;
        (own.status == wanted.status.clone().unwrap_or("True".to_owned())).then(|| wanted.type_.clone())
    });
    found.map(|type_| format!("Pod {namespace}/{name} has condition {type_}")).next()
}

/// Which rule of the success policy is met by the indexes that succeeded, if any is.
pub fn success_message(spec: &JobSpec, succeeded: &CompletionIndexes) -> Option<String> {
    let below = u32::try_from(spec.completions.unwrap_or(0)).unwrap_or(0);
    let rules = spec.success_policy.iter().flat_map(|policy| &policy.rules);
    rules.enumerate().find_map(|(place, rule)| {
        let named = rule.succeeded_indexes.as_ref().map(|text| CompletionIndexes::parse(text, below));
        let counted = match &named {
            Some(named) => named.count() - named.without(succeeded).count(),
            None => succeeded.count(),
        };
        let wanted = match (rule.succeeded_count, &named) {
            (Some(count), _) => usize::try_from(count).unwrap_or(usize::MAX),
            (None, Some(named)) => named.count(),
            (None, None) => return None,
        };
        (counted >= wanted).then(|| format!("Matched rules at index {place}"))
    })
}
