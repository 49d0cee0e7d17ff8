//! Finds the policies and webhooks that would see the creation of a pod, without running them.

use copepod_api::{Key, Object, RequestTarget, Resource, Status, StatusResult, Timestamp, User, resource::PODS};
use copepod_store::View;
use serde_json::Value;

use super::{
    AdmissionAttributes, AdmissionOperation, matching::MatchConstraints, mutating_policies, validating_policies,
    webhooks,
};
use crate::{
    TxnEnv,
    json::{at, list_at, text_at},
    webhook_calls::WebhookAnswers,
    write_txn::WriteTxn,
};

/// The kinds of policies, each with the kind of its bindings.
const POLICY_KINDS: [(Resource, Resource); 2] = [
    (validating_policies::POLICIES, validating_policies::BINDINGS),
    (mutating_policies::POLICIES, mutating_policies::BINDINGS),
];

/// Returns the webhook configurations and bound policies whose rules and selectors match the creation of this pod.
pub fn pod_guards(view: &View, user: &User, pod: &Object, now: Timestamp) -> StatusResult<Vec<Key>> {
    let entry = crate::entry(&PODS, "v1").ok_or_else(Status::no_such_path)?;
    let target = RequestTarget::of(Key::new(PODS, pod.key.namespace(), pod.key.name()), "v1");
    let operation = AdmissionOperation::Create;
    let attributes = AdmissionAttributes { entry, user, target: &target, operation, old: None, asked: None };

    // Matching needs no random numbers.
    let mut env = TxnEnv { now, dice: &mut || 0 };
    let txn = WriteTxn::fork(view, &mut env, WebhookAnswers::default());
    let pod = pod.to_value();
    let matches = |constraints: &Value, rules: &str, is_binding: bool| {
        MatchConstraints::of(constraints, rules).find(&txn, &attributes, &pod, is_binding).is_some()
    };

    let mut guards = Vec::new();
    for resource in webhooks::CONFIGURATIONS {
        for configuration in view.objects(&resource, None) {
            if list_at(configuration.value(), "webhooks").iter().any(|webhook| matches(webhook, "rules", false)) {
                guards.push(configuration.key.clone());
            }
        }
    }

    for (policies, bindings) in POLICY_KINDS {
        for binding in view.objects(&bindings, None) {
            let key = Key::new(policies.clone(), "", text_at(binding.value(), "spec.policyName"));
            if let Some(policy) = view.object(&key)
                && matches(at(policy.value(), "spec.matchConstraints"), "resourceRules", false)
                && matches(at(binding.value(), "spec.matchResources"), "resourceRules", true)
            {
                guards.push(key);
            }
        }
    }
    Ok(guards)
}
