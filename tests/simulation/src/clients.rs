//! Simulated clients: the calls they make, and what they record of the answers.

use std::collections::BTreeMap;

use copepod_api::{
    DeleteOptions, Key, Request, RequestAction, Revision, User, k8s_openapi::api::core::v1::ConfigMap,
    resource::CONFIG_MAPS,
};
use copepod_store::View;
use serde_json::{Value, json};

use crate::{
    Mutation,
    checks::{
        history::SimHistory,
        linearizability::{SimCall, SimCallAnswer, SimCallKind, SimValue},
    },
    random::SimRng,
    server::SimRequestOutcome,
};

/// Objects that are created and deleted; few, so that clients conflict.
const SINGLE: [&str; 3] = ["a", "b", "c"];

/// Two objects that are always written in one transaction, with the same value.
const PAIR: [&str; 2] = ["left", "right"];

/// The initial value of the pair.
const FIRST: u64 = 1;

pub struct SimClients {
    dice: SimRng,
    /// What each client has last read of each object: value and resourceVersion.
    seen: Vec<BTreeMap<&'static str, (u64, Revision)>>,
    made: BTreeMap<u64, SimPendingCall>,
}

/// A call without an answer yet.
pub struct SimPendingCall {
    client: usize,
    /// Empty for a read.
    pub requests: Vec<Request>,
    kinds: Vec<(&'static str, SimCallKind)>,
    began: u64,
    newest: Revision,
}

impl SimClients {
    pub fn new(n_clients: usize, dice: SimRng) -> SimClients {
        SimClients { dice, seen: vec![BTreeMap::new(); n_clients], made: BTreeMap::new() }
    }

    pub fn pair(&self, user: &User) -> Vec<Request> {
        PAIR.iter().map(|name| create(user, name, FIRST)).collect()
    }

    /// Records the creation of the pair, whose answer no client waits for.
    pub fn founded(&mut self, facts: &mut SimHistory, now: u64) {
        for name in PAIR {
            let call = SimCall {
                kind: SimCallKind::Create(FIRST),
                began: now,
                ended: u64::MAX,
                answer: SimCallAnswer::Unknown,
            };
            facts.histories.entry(name.to_owned()).or_default().push(call);
        }
    }

    /// Makes a call. Its number is the value that it writes.
    pub fn call(&mut self, client: usize, call: u64, newest: Revision, mutation: Option<Mutation>) {
        let user = User::system("admin");
        let name = SINGLE[self.dice.below(SINGLE.len() as u64) as usize];
        let data = json!({"data": {"value": call.to_string()}});
        let known = self.seen[client].get(name).copied();
        let merge = |name: &str| Request::merge::<ConfigMap>(&user, "default", name, data.clone());
        let (requests, kinds) = match (self.dice.below(10), known) {
            (0 | 1, _) => (Vec::new(), vec![(name, SimCallKind::Read)]),
            (2, _) => (Vec::new(), PAIR.map(|name| (name, SimCallKind::Read)).to_vec()),
            (3 | 4, _) => (PAIR.map(merge).to_vec(), PAIR.map(|name| (name, SimCallKind::Patch(call))).to_vec()),
            (5, _) => {
                let delete = Request::delete::<ConfigMap>(&user, "default", name, DeleteOptions::default());
                (vec![delete], vec![(name, SimCallKind::Delete)])
            }
            (6 | 7, Some((value, revision))) => {
                let mut object = json!({
                    "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "default"},
                    "data": {"value": call.to_string()},
                });
                if mutation != Some(Mutation::DropPrecondition) {
                    object["metadata"]["resourceVersion"] = revision.to_string().into();
                }
                let update = Request::of::<ConfigMap>(&user, "default", name, "", RequestAction::Update { object });
                (vec![update], vec![(name, SimCallKind::Swap(value, call))])
            }
            (8, _) => (vec![merge(name)], vec![(name, SimCallKind::Patch(call))]),
            _ => (vec![create(&user, name, call)], vec![(name, SimCallKind::Create(call))]),
        };
        self.made.insert(call, SimPendingCall { client, requests, kinds, began: call, newest });
    }

    pub fn made(&self, call: u64) -> Option<&SimPendingCall> {
        self.made.get(&call)
    }

    pub fn client_of(&self, call: u64) -> Option<usize> {
        self.made.get(&call).map(|made| made.client)
    }

    /// Records an answer. Returns a line about it for the trace.
    pub fn answer(&mut self, call: u64, outcome: &SimRequestOutcome, now: u64, facts: &mut SimHistory) -> String {
        let Some(made) = self.made.remove(&call) else { return String::new() };
        let mut shown = Vec::new();
        if let (SimRequestOutcome::Written(revision), Some((name, _))) = (outcome, made.kinds.last()) {
            facts.acknowledged((*name).to_owned(), *revision, made.newest);
        }
        for (name, kind) in &made.kinds {
            let answer = match outcome {
                SimRequestOutcome::Written(_) => SimCallAnswer::Done,
                SimRequestOutcome::Seen(view) => {
                    let found = view.object(&key(name)).map(|object| (value(&object.bytes()), object.revision));
                    match found {
                        Some(found) => drop(self.seen[made.client].insert(name, found)),
                        None => drop(self.seen[made.client].remove(name)),
                    }
                    SimCallAnswer::Seen(found.map(|(value, _)| value))
                }
                // The refusal of a transaction does not say which object it is about.
                SimRequestOutcome::Refused(_) if made.kinds.len() > 1 => SimCallAnswer::Never,
                SimRequestOutcome::Refused(status) => match status.code() {
                    409 => SimCallAnswer::Conflict,
                    404 => SimCallAnswer::Absent,
                    _ => {
                        facts.fail(format!("{kind:?} of {name} was refused: {status}"));
                        SimCallAnswer::Never
                    }
                },
                SimRequestOutcome::Never | SimRequestOutcome::Same => SimCallAnswer::Never,
                SimRequestOutcome::Unknown => SimCallAnswer::Unknown,
            };
            shown.push(format!("{kind:?} of {name}: {answer:?}"));
            let ended = if answer == SimCallAnswer::Unknown { u64::MAX } else { now };
            facts.histories.entry((*name).to_owned()).or_default().push(SimCall {
                kind: *kind,
                began: made.began,
                ended,
                answer,
            });
        }
        if let SimRequestOutcome::Seen(view) = outcome {
            check_pair(view, facts);
        }
        format!("client {}: {}", made.client, shown.join(", "))
    }

    /// Reads every object once more at the end.
    pub fn last_look(&mut self, view: &View, now: u64, facts: &mut SimHistory) {
        check_pair(view, facts);
        for name in SINGLE.iter().chain(&PAIR) {
            let state: SimValue = view.object(&key(name)).map(|object| value(&object.bytes()));
            let call =
                SimCall { kind: SimCallKind::Read, began: now, ended: now + 1, answer: SimCallAnswer::Seen(state) };
            facts.histories.entry((*name).to_owned()).or_default().push(call);
        }
    }
}

/// Checks that a transaction is visible as a whole.
fn check_pair(view: &View, facts: &mut SimHistory) {
    let [left, right] = PAIR.map(|name| view.object(&key(name)).map(|object| value(&object.bytes())));
    if left != right {
        facts.fail(format!("half of a transaction at revision {}: {left:?} and {right:?}", view.revision()));
    }
}

fn value(bytes: &[u8]) -> u64 {
    let object: Value = serde_json::from_slice(bytes).unwrap_or_default();
    object["data"]["value"].as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// The key of a client's object.
pub fn key(name: &str) -> Key {
    Key::new(CONFIG_MAPS, "default", name.to_owned())
}

/// A request that creates a client's object.
pub fn create(user: &User, name: &str, value: u64) -> Request {
    let object = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"value": value.to_string()},
    });
    Request::of::<ConfigMap>(user, "default", name, "", RequestAction::Create { object })
}
