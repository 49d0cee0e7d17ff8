//! Deletes the shared parts of release content that no Release lists any more. A key stands for a namespace.

use std::{collections::BTreeSet, sync::Arc};

use copepod_api::{
    Key, Object, Plan, Timestamp,
    json::{list_at, text},
    releases::{RELEASES, content::SHARED_PREFIX},
    resource::SECRETS,
};
use copepod_releases::records;
use copepod_store::{View, WatchEvent, WatchEventKind};

use crate::{Controller, requests, time};

pub const CONTROLLER: Controller =
    Controller { name: "release-parts-collector", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// How many parts one plan deletes.
const BURST: usize = 100;

fn parts<'a>(view: &'a View, namespace: Option<&'a str>) -> impl Iterator<Item = &'a Arc<Object>> {
    view.objects(&SECRETS, namespace).filter(|it| it.key.name().starts_with(SHARED_PREFIX) && !it.meta.is_terminating())
}

fn all(view: &View) -> Vec<Key> {
    let namespaces: BTreeSet<&str> = parts(view, None).map(|part| part.key.namespace()).collect();
    namespaces.into_iter().map(|namespace| Key::new(RELEASES, namespace, "")).collect()
}

fn wakes(_: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if event.kind != WatchEventKind::Deleted || key.resource != RELEASES {
        return Vec::new();
    }
    vec![Key::new(RELEASES, key.namespace(), "")]
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    // A Release that this version cannot decode keeps its parts too.
    let mut listed = BTreeSet::new();
    for release in view.objects(&RELEASES, Some(key.namespace())) {
        listed.extend(list_at(&release.to_value(), "spec.content").iter().map(|name| text(name).to_owned()));
    }

    let mut plan = Plan::nothing();
    for part in parts(view, Some(key.namespace())).filter(|part| !listed.contains(part.key.name())).take(BURST) {
        plan.push(requests::delete_unchanged(&records::user(), part));
    }
    if plan.requests.len() == BURST {
        plan.requeue_at(time::whole_seconds(now));
    }
    plan
}
