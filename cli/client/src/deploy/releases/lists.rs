//! Watches workloads and their pods, for the verdicts that no Release has.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{
    EncodedObject, Key, Kind, Object, Resource, Revision, Timestamp,
    json::text_at,
    resource::{CONTROLLER_REVISIONS, DAEMON_SETS, DEPLOYMENTS, PERSISTENT_VOLUME_CLAIMS, PODS, REPLICA_SETS},
    rollouts::workloads::{WorkloadObjects, WorkloadVerdict, judge},
};
use kube_core::params::ListParams;

use crate::{
    connection::{Client, rest_mapper::built_in},
    error::{CliError, CliResult, ErrorContext},
    follow::{Wait, Wakeup, Watched},
};

pub struct WorkloadLists<'a> {
    client: &'a Client,
    /// A key without a name stands for all objects in its namespace. A list is `None` if the user may not read it.
    lists: BTreeMap<Key, Option<Watched<'a>>>,
    objects: BTreeMap<Key, Arc<Object>>,
    /// The objects by the uid of their controller.
    owned: BTreeMap<String, Vec<Arc<Object>>>,
}

impl<'a> WorkloadLists<'a> {
    pub fn new(client: &'a Client) -> WorkloadLists<'a> {
        WorkloadLists { client, lists: BTreeMap::new(), objects: BTreeMap::new(), owned: BTreeMap::new() }
    }

    /// Starts to watch these workloads, with one list for those of the same resource and namespace.
    pub async fn include(&mut self, wait: &mut Wait, workloads: &[Key]) -> CliResult {
        let mut lists = BTreeMap::new();
        for key in workloads {
            let all = Key::new(key.resource.clone(), key.namespace(), "");
            lists.entry(all.clone()).and_modify(|list| *list = all).or_insert_with(|| key.clone());
        }
        for list in lists.into_values() {
            self.watch(wait, list).await?;
        }
        Ok(())
    }

    /// Returns why an included workload is not ready. Its pods are watched only from then on.
    pub async fn judge(&mut self, wait: &mut Wait, workload: &Key) -> CliResult<Option<WorkloadVerdict>> {
        let verdict = judge(self, workload, Timestamp::now());
        let Some(verdict) = verdict.filter(|_| !self.is_hidden(workload)) else { return Ok(None) };

        let mut related = vec![PODS];
        related.extend((workload.resource == DEPLOYMENTS).then_some(REPLICA_SETS));
        related.extend((workload.resource == DAEMON_SETS).then_some(CONTROLLER_REVISIONS));
        related.extend(verdict.is_stuck().then_some(PERSISTENT_VOLUME_CLAIMS));
        for resource in related {
            // A user who may not list these still learns what the workload itself says.
            match self.watch(wait, Key::new(resource, workload.namespace(), "")).await {
                Err(error) if error.is_forbidden() => (),
                outcome => outcome?,
            }
        }

        // A pod may be waiting for its volume, which only its PVC would show.
        let mut verdict = judge(self, workload, Timestamp::now());
        if let Some(verdict) = &mut verdict
            && self.is_hidden(&Key::new(PERSISTENT_VOLUME_CLAIMS, workload.namespace(), ""))
        {
            verdict.allow_for_volumes(self, workload.namespace());
        }
        Ok(verdict)
    }

    /// Returns whether the user may not read an object.
    fn is_hidden(&self, key: &Key) -> bool {
        let all = Key::new(key.resource.clone(), key.namespace(), "");
        [key, &all].into_iter().any(|list| matches!(self.lists.get(list), Some(None)))
    }

    /// Returns when one of the objects or `other` has changed, or after a tick.
    pub async fn next(&mut self, wait: &mut Wait, other: Option<&mut Watched<'a>>) -> CliResult {
        let mut watched: Vec<_> = self.lists.values_mut().flatten().chain(other).collect();
        match wait.next_of(&mut watched).await? {
            Wakeup::Tick => Ok(()),
            Wakeup::Change => self.decode(),
        }
    }

    async fn watch(&mut self, wait: &mut Wait, key: Key) -> CliResult {
        if self.lists.contains_key(&key) {
            return Ok(());
        }

        let api = self.client.api_of(kind_of(&key.resource)?, key.namespace());
        let mut list = match key.name() {
            "" => Watched::list(api, ListParams::default()),
            name => Watched::object(api, name),
        };
        let outcome = wait.next([&mut list]).await;
        self.lists.insert(key, outcome.is_ok().then_some(list));
        outcome?;
        self.decode()
    }

    /// Decodes the objects that have changed.
    fn decode(&mut self) -> CliResult {
        let previous = std::mem::take(&mut self.objects);
        for (list, watched) in &self.lists {
            for value in watched.iter().flat_map(Watched::objects) {
                let key = Key::new(list.resource.clone(), list.namespace(), text_at(value, "metadata.name"));
                let revision = Revision(text_at(value, "metadata.resourceVersion").parse().context(&key)?);
                let object = match previous.get(&key).filter(|object| object.revision == revision) {
                    Some(unchanged) => unchanged.clone(),
                    None => {
                        Arc::new(Object::store(key.clone(), &EncodedObject::encode(value), revision).context(&key)?)
                    }
                };
                self.objects.insert(key, object);
            }
        }

        self.owned.clear();
        for object in self.objects.values() {
            if let Some(controller) = object.meta.controller() {
                self.owned.entry(controller.uid.clone()).or_default().push(object.clone());
            }
        }
        Ok(())
    }
}

impl WorkloadObjects for WorkloadLists<'_> {
    fn find(&self, key: &Key) -> Option<&Arc<Object>> {
        self.objects.get(key)
    }

    fn owned_by(&self, uid: &str) -> Vec<&Arc<Object>> {
        self.owned.get(uid).into_iter().flatten().collect()
    }

    fn pods<'a>(&'a self, namespace: &'a str) -> Vec<&'a Arc<Object>> {
        self.objects.values().filter(|it| it.key.resource == PODS && it.key.namespace() == namespace).collect()
    }
}

pub(super) fn kind_of(resource: &Resource) -> CliResult<&'static Kind> {
    let kind = built_in().find(|kind| kind.group == resource.group && kind.plural == resource.plural);
    kind.ok_or_else(|| CliError::new(format!("{} is not a built-in resource", resource.plural)))
}
