//! The objects of a cluster, as far as backups look at them.

use std::{collections::BTreeSet, io};

use copepod_api::{
    Resource,
    json::{at, text_at},
    previews::PARENT_LABEL,
    resource::NAMESPACES,
};
use serde_json::Value;

/// A running cluster, or the state in a backup.
pub trait ObjectSource {
    /// In the version `v1`. A resource that the cluster does not have has no objects.
    fn objects(&self, resource: &Resource, namespace: Option<&str>) -> io::Result<Vec<Value>>;
}

/// Returns the namespaces that are previews. No backup has their volumes or images, or reports them as missing.
pub(crate) fn previews(source: &dyn ObjectSource) -> io::Result<BTreeSet<String>> {
    let namespaces = source.objects(&NAMESPACES, None)?;
    let marked = namespaces.iter().filter(|it| at(it, "metadata.labels").get(PARENT_LABEL).is_some());
    Ok(marked.map(|it| text_at(it, "metadata.name").to_owned()).collect())
}
