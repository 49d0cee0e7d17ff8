//! The objects of a collection that a list, a watch or a deletion applies to.

use std::sync::Arc;

use copepod_api::{FieldSelector, Key, LabelSelector, NamespacedName, Object, Status, StatusResult, resource::PODS};
use copepod_registry::KindEntry;
use copepod_store::View;

use crate::{
    frontend::ApiFrontend,
    requests::{query::Query, request_info::RequestInfo},
};

pub struct Selection {
    entry: Arc<KindEntry>,
    namespace: Option<String>,
    labels: LabelSelector,
    fields: FieldSelector,
}

impl Selection {
    pub fn of(info: &RequestInfo, query: &Query) -> StatusResult<Selection> {
        let labels = LabelSelector::parse(query.text("labelSelector").unwrap_or_default())
            .map_err(|error| Status::bad_request(format!("unable to parse requirement: {error}")))?;
        let fields =
            FieldSelector::parse(query.text("fieldSelector").unwrap_or_default()).map_err(Status::bad_request)?;
        for (field, ..) in fields.requirements() {
            if !info.entry.fields().any(|known| known == field) {
                let known: Vec<&str> = info.entry.fields().collect();
                return Err(Status::bad_request(format!(
                    "field label not supported: {field}; {} can be selected by {}",
                    info.entry.kind.plural,
                    known.join(", ")
                )));
            }
        }
        Ok(Selection { entry: info.entry.clone(), namespace: info.namespace().map(str::to_owned), labels, fields })
    }

    /// Whether there are no selectors, so that the objects need not be read to count them.
    pub fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_everything()
    }

    /// The number of objects, if there are no selectors.
    pub fn count(&self, view: &View) -> usize {
        view.count_in(&self.entry.resource(), self.namespace.as_deref())
    }

    /// Whether an object with this name exists in the view.
    pub fn is_live(&self, view: &View, name: &NamespacedName) -> bool {
        view.object(&Key { resource: self.entry.resource(), name: name.clone() }).is_some()
    }

    pub fn entry(&self) -> &Arc<KindEntry> {
        &self.entry
    }

    /// Whether selectors apply to converted objects, because a webhook converts the kind.
    pub fn needs_conversion(&self) -> bool {
        self.entry.converter().is_some()
    }

    pub fn matches(&self, object: &Object) -> bool {
        self.is_in_namespace(&object.key.name)
            && self.labels.matches(&object.meta.labels)
            && (self.fields.is_everything() || self.fields.matches(|field| self.entry.field(object, field)))
    }

    pub fn is_in_namespace(&self, name: &NamespacedName) -> bool {
        self.namespace.as_deref().is_none_or(|namespace| namespace == &*name.namespace)
    }

    /// The objects that may match, in order; read from an index if there is one.
    pub fn candidates<'a>(
        &'a self,
        view: &'a View,
        after: Option<&'a NamespacedName>,
    ) -> Box<dyn Iterator<Item = &'a Arc<Object>> + Send + 'a> {
        let resource = self.entry.resource();
        let later = move |object: &&Arc<Object>| after.is_none_or(|after| object.key.name > *after);
        if let Some(name) = self.required("metadata.name")
            && (self.namespace.is_some() || !self.entry.kind.is_namespaced())
        {
            let key = Key::new(resource, self.namespace.as_deref().unwrap_or_default(), name);
            return Box::new(view.object(&key).into_iter().filter(later));
        }
        if let (true, Some(node)) = (resource == PODS, self.required("spec.nodeName").filter(|node| !node.is_empty())) {
            return Box::new(view.pods_on(node).filter(later));
        }
        match after {
            Some(after) => view.objects_after(&resource, self.namespace.as_deref(), after),
            None => view.objects(&resource, self.namespace.as_deref()),
        }
    }

    /// All matching objects, in the version of this entry.
    pub async fn all(&self, front: &ApiFrontend, view: &View) -> StatusResult<Vec<Arc<Object>>> {
        let is_known = !self.needs_conversion();
        let candidates = self.candidates(view, None).filter(|object| !is_known || self.matches(object));
        let mut objects = front.versions.all(view, &self.entry, candidates.cloned().collect()).await?;
        objects.retain(|object| is_known || self.matches(object));
        Ok(objects)
    }

    fn required(&self, field: &str) -> Option<&str> {
        self.fields.requirements().find(|(own, is_equal, _)| *is_equal && *own == field).map(|(_, _, value)| value)
    }
}
