//! The flags with which servers set something for the whole cluster.
//!
//! If each leader used its own flag, servers that disagree would change the setting at every election. If each start
//! wrote the flag, a restart would undo a later command. So the cluster stores what each server has reported, in the
//! order of the changes, and the latest change is in effect. Removing a flag withdraws its value.
//!
//! The values are in Secrets, because some have credentials.

use std::time::Duration;

use copepod_api::{
    Key, Request, RequestAction, User,
    k8s_openapi::{ByteString, api::core::v1::Secret},
    patch,
    resource::SECRETS,
};
use copepod_store::View;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

const NAMESPACE: &str = "kube-system";

/// The key of the Secret that has the list of `SettingChange`s.
const CHANGES_KEY: &str = "flags.json";

/// How long a node must have been ready before pods are moved to it, unless a flag says otherwise.
const DEFAULT_REBALANCING_DELAY: Duration = Duration::from_secs(300);

/// The value of a flag that applies to the whole cluster.
pub trait FlagValue: Clone + PartialEq + Serialize + DeserializeOwned {
    /// The Secret that stores the setting, and the user who writes it.
    const SECRET: &str;
    const WRITER: &str;

    fn key() -> Key {
        Key::new(SECRETS, NAMESPACE, Self::SECRET)
    }
}

/// One server's flag, which may be unset.
#[derive(Clone, Serialize, Deserialize)]
pub struct ServerFlag<T> {
    pub server: String,
    pub value: Option<T>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum SettingChange<T> {
    Flag {
        server: String,
        value: T,
    },
    /// A command has replaced the flags before it. It stores its own value.
    Command,
}

/// The value of `--rebalance-after`, which is `None` for `never`.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct RebalancingDelay(pub Option<Duration>);

impl FlagValue for RebalancingDelay {
    const SECRET: &str = "copepod-rebalancing";
    const WRITER: &str = "system:rebalancing-setting";
}

impl ServerFlag<RebalancingDelay> {
    /// Returns the cluster's delay, or `None` if rebalancing is off.
    pub fn delay(&self, view: &View) -> Option<Duration> {
        match self.changes(view).pop() {
            Some(SettingChange::Flag { value, .. }) => value.0,
            Some(SettingChange::Command) | None => Some(DEFAULT_REBALANCING_DELAY),
        }
    }
}

impl<T: FlagValue> ServerFlag<T> {
    /// Returns the changes of the setting, the latest last. This flag counts even before it is stored.
    pub fn changes(&self, view: &View) -> Vec<SettingChange<T>> {
        let mut changes = stored_changes::<T>(view);
        let own = self.value.clone().map(|value| SettingChange::Flag { server: self.server.clone(), value });
        if own.as_ref().is_some_and(|own| changes.contains(own)) {
            return changes;
        }

        // A server that reports for the first time usually repeats the flag of the others, which is no change.
        let is_first_report = changes.iter().all(|change| change.server() != Some(&self.server));
        let is_repeated = is_first_report && changes.iter().any(|change| change.value() == self.value.as_ref());

        changes.retain(|change| change.server() != Some(&self.server));
        if let Some(own) = own {
            changes.insert(if is_repeated { 0 } else { changes.len() }, own);
        }
        changes
    }

    /// Returns the request that stores this flag, if it has changed. That also withdraws the flags of removed servers,
    /// which nobody else could.
    pub fn request(&self, view: &View, servers: &[String]) -> Option<Request> {
        let mut changes = self.changes(view);
        if changes == stored_changes::<T>(view) {
            return None;
        }

        changes.retain(|change| change.server().is_none_or(|server| servers.contains(server)));
        Some(write(view, &changes, json!({})))
    }

    /// Returns the request with which a command replaces the flags. `data` is a merge patch for the Secret's other keys.
    pub fn command_request(&self, view: &View, data: Value) -> Request {
        let mut changes = self.changes(view);
        changes.retain(|change| *change != SettingChange::Command);
        changes.push(SettingChange::Command);
        write(view, &changes, data)
    }
}

impl<T> SettingChange<T> {
    pub fn value(&self) -> Option<&T> {
        match self {
            SettingChange::Flag { value, .. } => Some(value),
            SettingChange::Command => None,
        }
    }

    fn server(&self) -> Option<&String> {
        match self {
            SettingChange::Flag { server, .. } => Some(server),
            SettingChange::Command => None,
        }
    }
}

fn stored_changes<T: FlagValue>(view: &View) -> Vec<SettingChange<T>> {
    let data = view.object(&T::key()).and_then(|secret| secret.decoded::<Secret>().ok()?.data);
    match data.as_ref().and_then(|data| data.get(CHANGES_KEY)).map(|json| serde_json::from_slice(&json.0)) {
        Some(Ok(changes)) => changes,
        // Somebody has replaced the Secret, so every flag counts as new.
        Some(Err(_)) | None => Vec::new(),
    }
}

/// The request fails if another one has written the Secret since the view.
fn write<T: FlagValue>(view: &View, changes: &[SettingChange<T>], other_data: Value) -> Request {
    let user = User::system(T::WRITER);
    let data = patch::merge(other_data, &json!({CHANGES_KEY: ByteString(json!(changes).to_string().into_bytes())}));
    if let Some(stored) = view.object(&T::key()) {
        let patch = json!({"metadata": {"resourceVersion": stored.revision.to_string()}, "data": data});
        return Request::merge::<Secret>(&user, NAMESPACE, T::SECRET, patch);
    }

    let empty = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": NAMESPACE, "name": T::SECRET}});
    let object = patch::merge(empty, &json!({"data": data}));
    Request::of::<Secret>(&user, NAMESPACE, T::SECRET, "", RequestAction::Create { object })
}
