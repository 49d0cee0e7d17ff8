//! The content of a list of kubeconfig files, for editing. Fields that Copepod does not know are kept.
//!
//! As in kubectl, the first file that defines a name decides what it means, and is the one that an edit changes.

use std::collections::BTreeMap;

use copepod_api::{
    CollectMap,
    json::{self, list, text},
};
use serde_json::{Value, json};

use super::EntryOrigin;

const CURRENT_CONTEXT: &str = "current-context";

/// The three lists of a kubeconfig.
#[derive(Clone, Copy)]
pub enum KubeconfigList {
    Clusters,
    Users,
    Contexts,
}

impl KubeconfigList {
    pub const ALL: [KubeconfigList; 3] = [KubeconfigList::Clusters, KubeconfigList::Users, KubeconfigList::Contexts];

    /// The field of a kubeconfig that has the list.
    pub fn field(self) -> &'static str {
        match self {
            KubeconfigList::Clusters => "clusters",
            KubeconfigList::Users => "users",
            KubeconfigList::Contexts => "contexts",
        }
    }

    /// The field of a list item that has the entry itself.
    fn entry_field(self) -> &'static str {
        self.field().trim_end_matches('s')
    }
}

#[derive(Clone)]
pub struct KubeconfigDocuments {
    pub(super) documents: Vec<Value>,
    /// The index of the document that gets new entries and the current context.
    pub(super) primary: usize,
}

impl KubeconfigDocuments {
    pub fn current_context(&self) -> Option<&str> {
        self.documents.iter().map(|document| text(&document[CURRENT_CONTEXT])).find(|name| !name.is_empty())
    }

    pub fn set_current_context(&mut self, name: &str) {
        if self.current_context() != Some(name) {
            json::set(&mut self.documents[self.primary], CURRENT_CONTEXT, name);
        }
    }

    /// Returns the entries of all files by their names.
    pub fn entries(&self, kind: KubeconfigList) -> BTreeMap<&str, &Value> {
        // An earlier file replaces the entry of a later one.
        let items = self.documents.iter().rev().flat_map(|document| list(&document[kind.field()]));
        items.map(|item| (text(&item["name"]), &item[kind.entry_field()])).collect_map()
    }

    pub fn get(&self, kind: KubeconfigList, name: &str) -> Option<&Value> {
        self.entries(kind).remove(name)
    }

    /// Replaces an entry in the file that defines it, or adds it to the primary file.
    pub fn put(&mut self, kind: KubeconfigList, name: &str, entry: Value) {
        let mut items = self.documents.iter_mut().flat_map(|document| json::each(document, kind.field()));
        if let Some(item) = items.find(|item| item["name"] == name) {
            return json::set(item, kind.entry_field(), entry);
        }
        drop(items);

        let primary = &mut self.documents[self.primary];
        let mut items = list(&primary[kind.field()]).to_vec();
        items.push(json!({"name": name, kind.entry_field(): entry}));
        json::set(primary, kind.field(), items);
    }

    /// Removes an entry from the file that defines it.
    pub fn remove(&mut self, kind: KubeconfigList, name: &str) {
        for document in &mut self.documents {
            if let Some(items) = document.get_mut(kind.field()).and_then(Value::as_array_mut)
                && let Some(index) = items.iter().position(|item| item["name"] == name)
            {
                items.remove(index);
                return;
            }
        }
    }

    /// Removes a context. If it was the current one, no other context takes its place.
    pub fn remove_context(&mut self, name: &str) {
        self.remove(KubeconfigList::Contexts, name);

        // Clearing the field would select the current context of a later file. The name then stays, and refers to nothing.
        let selects_another = |document: &Value| !["", name].contains(&text(&document[CURRENT_CONTEXT]));
        if self.current_context() == Some(name) && self.documents.iter().any(selects_another) {
            return;
        }

        for document in self.documents.iter_mut().filter(|document| document[CURRENT_CONTEXT] == name) {
            json::set(document, CURRENT_CONTEXT, "");
        }
    }

    /// Returns the names of the contexts that refer to a cluster entry.
    pub fn contexts_of(&self, cluster: &str) -> Vec<&str> {
        let contexts = self.entries(KubeconfigList::Contexts).into_iter();
        contexts.filter(|(_, context)| context["cluster"] == cluster).map(|(name, _)| name).collect()
    }

    /// Returns the name and the content of the cluster entry that `copepod up` has written for a local cluster.
    pub fn local_entry(&self, cluster_name: &str) -> Option<(&str, &Value)> {
        self.entries(KubeconfigList::Clusters).into_iter().find(|(_, cluster)| {
            EntryOrigin::of_cluster(cluster).is_some_and(|origin| origin.local_cluster() == Some(cluster_name))
        })
    }

    /// Returns a context of a local cluster, preferring the current one.
    pub fn local_context(&self, cluster_name: &str) -> Option<&str> {
        let (entry, _) = self.local_entry(cluster_name)?;
        let contexts = self.contexts_of(entry);

        let preferred = [self.current_context(), Some(entry)].into_iter().flatten().find(|it| contexts.contains(it));
        preferred.or(contexts.first().copied())
    }

    /// Returns the name of the local cluster that the current context refers to, if it refers to one.
    pub fn current_local_cluster(&self) -> Option<String> {
        let context = self.get(KubeconfigList::Contexts, self.current_context()?)?;
        let cluster = self.get(KubeconfigList::Clusters, text(&context["cluster"]))?;

        EntryOrigin::of_cluster(cluster)?.local_cluster().map(str::to_owned)
    }

    /// Parses one YAML text for each file. The first is the primary one.
    #[cfg(test)]
    pub fn of_texts(texts: &[&str]) -> KubeconfigDocuments {
        KubeconfigDocuments {
            documents: texts.iter().map(|it| serde_yaml::from_str(it).unwrap()).collect(),
            primary: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_the_current_context_selects_no_other() {
        let first = "{current-context: local, contexts: [{name: local}, {name: staging}]}";

        let mut alone = KubeconfigDocuments::of_texts(&[first]);
        alone.remove_context("local");
        assert_eq!(alone.current_context(), None);

        let mut listed = KubeconfigDocuments::of_texts(&[first, "{current-context: prod, contexts: [{name: prod}]}"]);
        listed.remove_context("staging");
        listed.remove_context("local");
        assert_eq!(listed.current_context(), Some("local"));
        assert_eq!(Vec::from_iter(listed.entries(KubeconfigList::Contexts).into_keys()), ["prod"]);
    }
}
