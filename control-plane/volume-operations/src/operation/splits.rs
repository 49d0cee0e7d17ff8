//! Warns if an operation leaves volumes that are mounted together on different nodes.

use std::collections::BTreeMap;

use copepod_forecast::companions;

use super::step::OperationStep;

/// Returns a warning for each other node that has volumes which belong with a claim on `target`.
pub fn warnings(step: &OperationStep<'_, '_>, claim: &str, target: &str) -> Vec<String> {
    let mut by_node: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for companion in companions(step.view, step.namespace, claim, &[]) {
        by_node.entry(companion.node).or_default().push(companion.name);
    }
    by_node.remove(target);

    let warnings = by_node.iter().map(|(node, others)| {
        format!(
            "warning: pods that mount PVC {claim} (on {target}) with {} (on {node}) cannot start until you run \
             `copepod volume move {} -n {} --to {target}`",
            others.join(" or "),
            others.join(" "),
            step.namespace
        )
    });
    warnings.collect()
}
