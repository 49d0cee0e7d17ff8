//! DefaultTolerationSeconds: how long a pod tolerates the loss of its node if it does not say so itself.

use copepod_api::{StatusResult, pod::DEFAULT_TOLERATION_SECONDS, resource::PODS};
use serde_json::{Value, json};

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{
    json::{default, find_text, list_at, object},
    write_txn::WriteTxn,
};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { mutate, ..NONE };

const LOSSES: [&str; 2] = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];

fn mutate(_: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, pod: &mut Value) -> StatusResult<()> {
    // Updates are included, because they may have replaced the tolerations, which can only be added to.
    if !write.is_of(&PODS) || !write.request.target.subresource.is_empty() {
        return Ok(());
    }
    let Some(spec) = object(pod, "spec") else { return Ok(()) };
    for key in LOSSES {
        let endures = list_at(spec, "tolerations").iter().any(|known| {
            let own = find_text(known, "key");
            let effect = find_text(known, "effect");
            own.is_none_or(|own| own == key) && effect.is_none_or(|effect| effect == "NoExecute")
        });
        if endures {
            continue;
        }
        default(spec, "tolerations", json!([]));
        if let Some(tolerations) = spec.get_mut("tolerations").and_then(Value::as_array_mut) {
            tolerations.push(json!({
                "key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": DEFAULT_TOLERATION_SECONDS,
            }));
        }
    }
    Ok(())
}
