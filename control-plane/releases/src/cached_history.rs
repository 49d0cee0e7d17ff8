//! The releases of a project, for the duration of one decision.
//!
//! The content of a large release takes long to decode, and the next release consults it for many of its objects.

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
};

use copepod_api::{
    Key,
    releases::{Release, ReleaseHistory, ReleasedObject, content::ReleaseContent},
};
use copepod_store::View;
use serde_json::Value;

/// A history that decodes the content of each release at most once, together with its clones.
#[derive(Clone)]
pub struct CachedHistory {
    history: ReleaseHistory,
    /// In the order of `ReleaseHistory::all`.
    contents: Arc<[OnceLock<Option<ReleaseContent>>]>,
}

impl CachedHistory {
    pub fn new(history: ReleaseHistory) -> CachedHistory {
        let contents = history.all().iter().map(|_| OnceLock::new()).collect();
        CachedHistory { history, contents }
    }

    /// Returns the content of one of these releases, or `None` if it is lost.
    pub(crate) fn content(&self, view: &View, release: &Release) -> Option<&ReleaseContent> {
        let index = self.history.all().iter().position(|it| it.spec.number == release.spec.number)?;
        self.contents.get(index)?.get_or_init(|| crate::content(view, release).ok()).as_ref()
    }

    /// Returns the objects of a release with their manifests. It has none if its content is lost, which must not keep the
    /// next release out.
    pub(crate) fn members<'a>(&'a self, view: &View, release: &'a Release) -> Vec<(&'a ReleasedObject, &'a Value)> {
        let manifests = self.content(view, release).into_iter().flat_map(|content| &content.manifests);
        release.spec.objects.iter().zip(manifests).collect()
    }

    pub(crate) fn manifest(&self, view: &View, release: &Release, key: &Key) -> Option<&Value> {
        let is_wanted = |it: &ReleasedObject| it.name == key.name() && it.key(&release.metadata.namespace) == *key;
        let index = release.spec.objects.iter().position(is_wanted)?;
        self.content(view, release)?.manifests.get(index)
    }
}

impl Deref for CachedHistory {
    type Target = ReleaseHistory;

    fn deref(&self) -> &ReleaseHistory {
        &self.history
    }
}
