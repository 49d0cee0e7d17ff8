//! Converts the stored state of any earlier release into the form that this release expects.
//!
//! Servers run a cluster only from `ClusterLevel::OLDEST` on, but a data directory or a backup can have any level. So a
//! new leader commits the result of [`convert`] before any other write, and no other code handles the lower levels.
//!
//! Each level has at most one step, which sees the original state. A released step is never changed. The result is a
//! plain transaction, because admission could refuse an old object, and no webhook is reachable before the nodes are.
//! No step may change a pod template, which would restart the pods.

mod level_1;
mod level_2;
mod level_3;
mod level_5;

use copepod_api::{
    ClusterLevel, EncodedObject, Key, Object, Op, Precondition, Timestamp, Txn,
    json::set_field,
    resource::{CONFIG_MAPS, NAMESPACES},
    time,
};
use copepod_store::View;
use serde_json::{Value, json};

type Step = fn(&View, &mut Conversion);

/// Each step runs for states at its level or below. Two steps must not change the same object.
const STEPS: [(ClusterLevel, Step); 4] = [
    (ClusterLevel(1), level_1::convert),
    (ClusterLevel(2), level_2::convert),
    (ClusterLevel(3), level_3::convert),
    (ClusterLevel(5), level_5::convert),
];

#[derive(Default)]
pub struct Conversion {
    /// It is empty if the state is up to date.
    pub txn: Txn,
    /// What takes effect because of the conversion, for the administrator.
    pub notes: Vec<String>,
    /// What changes in the ConfigMap of the cluster level.
    level_data: Vec<(&'static str, String)>,
}

/// Returns whether a cluster exists, and has a level that this release does not run.
pub fn is_below_oldest_level(view: &View) -> bool {
    view.level() < ClusterLevel::OLDEST && is_founded(view)
}

/// Returns the changes that bring a state up to date. `random` becomes the UID if an object has to be created.
///
/// The previous release can read the result, so a state at `ClusterLevel::OLDEST` keeps its level.
pub fn convert(view: &View, now: Timestamp, random: u128) -> Conversion {
    let mut conversion = Conversion::default();
    for (level, step) in STEPS {
        if view.level() <= level {
            step(view, &mut conversion);
        }
    }

    if is_below_oldest_level(view) {
        conversion.level_data.push((ClusterLevel::KEY, ClusterLevel::OLDEST.to_string()));
    }
    if !conversion.level_data.is_empty() {
        conversion.write_level_data(view, now, random);
    }
    conversion
}

fn is_founded(view: &View) -> bool {
    // A new cluster gets this namespace and its level in one transaction.
    view.object(&Key::new(NAMESPACES, "", ClusterLevel::NAMESPACE)).is_some()
}

fn level_config_map() -> Key {
    Key::new(CONFIG_MAPS, ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP)
}

impl Conversion {
    fn edit(&mut self, object: &Object, change: impl FnOnce(&mut Value)) {
        let mut value = object.to_value();
        change(&mut value);

        let body = EncodedObject::encode(&value);
        self.txn.ops.push(Op::Put { key: object.key.clone(), body, expect: Precondition::Present });
    }

    /// Deletes an object, even if it has finalizers.
    fn delete(&mut self, object: &Object) {
        self.txn.ops.push(Op::Delete { key: object.key.clone(), expect: Precondition::Present });
    }

    fn write_level_data(&mut self, view: &View, now: Timestamp, random: u128) {
        let key = level_config_map();
        let data = std::mem::take(&mut self.level_data);
        let write = |value: &mut Value| {
            for (name, text) in data {
                set_field(value, ["data", name], text.into());
            }
        };
        if let Some(stored) = view.object(&key) {
            return self.edit(stored, write);
        }

        let metadata = json!({
            "namespace": key.namespace(), "name": key.name(), "creationTimestamp": time::rfc3339(now),
            "uid": format!("{random:032x}"),
        });
        let mut value = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
        write(&mut value);
        self.txn.ops.push(Op::Put { key, body: EncodedObject::encode(&value), expect: Precondition::Absent });
    }
}

#[cfg(test)]
mod tests;
