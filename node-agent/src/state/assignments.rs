//! The objects that were assigned to this node, on disk.
//!
//! Every object is written down before the agent acts on it (`journal.rs`, or `secret_store.rs` for those that must not
//! be on a disk). So after a restart the agent continues with the same state, whether or not a server answers. A pod
//! that the control plane no longer knows is kept among the terminating ones until nothing of it is left on this
//! machine, because its object says how to stop it.
//!
//! Endpoints and routes (`endpoints_and_routes.rs`) are written later. Until then, the revision on disk stays behind.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::Path,
    sync::Arc,
};

use bytes::Bytes;
use copepod_base::{Durability, replace_file};
use copepod_proto::nodes::{Change, Delta};
use copepod_routes::{ALL_ENTRIES, ROUTE_ENTRIES};
use serde::Deserialize;

use crate::{
    backends::network_state::{EndpointSlices, PodCidrRoutes},
    state::{
        endpoints_and_routes::EndpointsAndRoutes,
        journal::Journal,
        secret_store::{self, SecretStore},
    },
};

/// The prefixes of keys in the journal.
const OBJECTS: &str = "objects/";
const LEAVING: &str = "leaving/";
const REVISION: &str = "revision";

/// The key of an object: its collection, namespace and name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AssignedObjectKey {
    pub plural: String,
    pub namespace: String,
    pub name: String,
}

impl AssignedObjectKey {
    pub fn new(plural: &str, namespace: &str, name: &str) -> AssignedObjectKey {
        AssignedObjectKey { plural: plural.into(), namespace: namespace.into(), name: name.into() }
    }

    /// The key in the journal. Names of objects never contain `/`.
    fn key(&self) -> String {
        format!("{OBJECTS}{}/{}/{}", self.plural, self.namespace, self.name)
    }

    fn of_key(key: &str) -> Option<AssignedObjectKey> {
        let mut parts = key.splitn(3, '/');
        Some(AssignedObjectKey::new(parts.next()?, parts.next()?, parts.next()?))
    }

    fn is_secret(&self) -> bool {
        self.plural == secret_store::PLURAL
    }

    fn is_safe(&self) -> bool {
        is_safe(&self.plural) && is_safe(&self.namespace) && is_safe(&self.name) && !self.name.is_empty()
    }
}

/// Whether a name can be a part of a file name.
pub(crate) fn is_safe(text: &str) -> bool {
    !text.contains(['/', '_', '\0']) && !text.starts_with("..")
}

pub struct Assignments {
    journal: Arc<Journal>,
    secrets: SecretStore,
    revision: u64,
    /// The revision that everything on disk contains.
    written: u64,
    paths: EndpointsAndRoutes,
    objects: BTreeMap<AssignedObjectKey, Bytes>,
    /// Pods that are no longer assigned but still exist here, by uid.
    leaving: BTreeMap<String, Bytes>,
    /// Endpoints or routes may have changed without a notification, because another part of their delta could not be
    /// applied.
    has_new_paths: bool,
}

/// The changes in a delta.
#[derive(Debug, PartialEq, Eq)]
pub struct AssignmentChanges {
    pub places: BTreeSet<AssignedObjectKey>,
    /// Endpoints or routes have changed.
    pub paths: bool,
}

impl Assignments {
    /// Loads the assignments of the node `node`. Endpoints and routes are in `dir`.
    pub fn open(
        dir: &Path,
        node: &str,
        journal: Arc<Journal>,
        secrets: SecretStore,
    ) -> io::Result<(Assignments, EndpointSlices, PodCidrRoutes)> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        // Former versions had a file for each object. The node requests all of them again.
        for former in ["objects", "leaving"] {
            match fs::remove_dir_all(dir.join(former)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => (),
            }
        }
        let (paths, slices, peers, is_whole) = EndpointsAndRoutes::open(dir, node)?;
        let read = |beginning: &str| {
            let keys = journal.keys(beginning).into_iter();
            keys.filter_map(|key| {
                let value = journal.get(&format!("{beginning}{key}")).transpose()?;
                Some(value.map(|value| (key, Bytes::from(value))))
            })
            .collect::<io::Result<Vec<(String, Bytes)>>>()
        };
        let objects =
            read(OBJECTS)?.into_iter().filter_map(|(key, object)| Some((AssignedObjectKey::of_key(&key)?, object)));
        let mut objects: BTreeMap<AssignedObjectKey, Bytes> = objects.collect();
        let has_secrets = open_secrets(&mut objects, &journal, &secrets)?;
        let revision = journal.get(REVISION)?.and_then(|bytes| Some(u64::from_le_bytes(bytes.try_into().ok()?)));
        let revision = revision.filter(|_| is_whole && has_secrets).unwrap_or(0);
        let opened = Assignments {
            revision,
            written: revision,
            paths,
            objects,
            leaving: read(LEAVING)?.into_iter().collect(),
            has_new_paths: false,
            journal,
            secrets,
        };
        Ok((opened, slices, peers))
    }

    /// The revision of the last delta; zero to request everything.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Whether servers have told what gateways serve. Agents of former versions did not write that down.
    pub fn has_routes(&self) -> bool {
        self.objects.contains_key(&AssignedObjectKey::new(ROUTE_ENTRIES, "", ALL_ENTRIES))
    }

    pub fn get(&self, place: &AssignedObjectKey) -> Option<&Bytes> {
        self.objects.get(place)
    }

    pub fn of<'a>(&'a self, plural: &'a str) -> impl Iterator<Item = (&'a AssignedObjectKey, &'a Bytes)> {
        let first = AssignedObjectKey::new(plural, "", "");
        self.objects.range(first..).take_while(move |(place, _)| place.plural == plural)
    }

    pub fn leaving(&self) -> &BTreeMap<String, Bytes> {
        &self.leaving
    }

    /// Applies a delta. Everything but endpoints and routes is written to disk first.
    pub fn apply(
        &mut self,
        mut delta: Delta,
        slices: &mut EndpointSlices,
        peers: &mut PodCidrRoutes,
    ) -> io::Result<AssignmentChanges> {
        let (changes, reset, revision) = (std::mem::take(&mut delta.changes), delta.reset, delta.revision);
        match self.paths.apply(delta, slices, peers) {
            Ok(changed) => self.has_new_paths |= changed,
            Err(missing) => {
                (self.revision, self.has_new_paths) = (0, true);
                self.mark(0)?;
                return Err(io::Error::other(missing));
            }
        }
        let fresh = self.fresh(changes, reset);
        if !fresh.is_empty() {
            // If the revision on disk is too old, the node only gets some changes again. So it must never be newer than
            // what is on disk.
            let written = if self.paths.is_written() { revision } else { self.written };
            self.keep(&fresh, written)?;
        }
        let places = fresh.keys().cloned().collect();
        for (place, object) in fresh {
            match object {
                Some(object) => drop(self.objects.insert(place, object)),
                None => drop(self.objects.remove(&place)),
            }
        }
        self.revision = revision;
        Ok(AssignmentChanges { places, paths: std::mem::take(&mut self.has_new_paths) })
    }

    /// Writes changed objects, and keeps the pods that they replace.
    fn keep(&mut self, fresh: &BTreeMap<AssignedObjectKey, Option<Bytes>>, revision: u64) -> io::Result<()> {
        // If the agent ends between this and the write of the journal, it gets these objects again.
        for (place, object) in fresh.iter().filter(|(place, _)| place.is_secret()) {
            self.secrets.put(place, object.as_deref())?;
        }
        let leaving = self.replaced_pods(fresh);
        let left = leaving.iter().map(|(uid, object)| (format!("{LEAVING}{uid}"), Some(object)));
        let named = Bytes::new();
        let objects = fresh.iter().map(|(place, object)| {
            (place.key(), object.as_ref().map(|object| if place.is_secret() { &named } else { object }))
        });
        let keyed: Vec<(String, Option<&Bytes>)> = left.chain(objects).collect();
        let changes = keyed.iter().map(|(key, object)| (key.as_str(), object.map(|object| object.as_ref())));
        let revision_bytes = revision.to_le_bytes();
        self.journal.write(&changes.chain([(REVISION, Some(revision_bytes.as_slice()))]).collect::<Vec<_>>())?;
        self.written = revision;
        self.leaving.extend(leaving);
        Ok(())
    }

    /// The objects that differ from the current ones; `None` for deleted ones.
    fn fresh(&self, changes: Vec<Change>, reset: bool) -> BTreeMap<AssignedObjectKey, Option<Bytes>> {
        let mut changed = BTreeMap::new();
        for change in changes {
            let place = AssignedObjectKey { plural: change.plural, namespace: change.namespace, name: change.name };
            match place.is_safe() {
                true => drop(changed.insert(place, change.object)),
                false => tracing::warn!(?place, "an object with an impossible name was ignored"),
            }
        }
        let all_routes = AssignedObjectKey::new(ROUTE_ENTRIES, "", ALL_ENTRIES);
        let has_all_routes = changed.get(&all_routes).is_some_and(Option::is_some);
        let all = reset.then(|| self.objects.keys()).into_iter().flatten();
        let routes = has_all_routes.then(|| self.of(ROUTE_ENTRIES)).into_iter().flatten().map(|(place, _)| place);
        for place in all.chain(routes) {
            changed.entry(place.clone()).or_default();
        }
        changed.retain(|place, object| self.objects.get(place) != object.as_ref());
        changed
    }

    /// Pods that were deleted or replaced by another pod of the same name. They are kept until nothing of them is left.
    fn replaced_pods(&self, fresh: &BTreeMap<AssignedObjectKey, Option<Bytes>>) -> Vec<(String, Bytes)> {
        let pods = fresh.iter().filter(|(place, _)| place.plural == "pods");
        pods.filter_map(|(place, by)| {
            let old = self.objects.get(place)?;
            let uid = uid(old).filter(|uid| !uid.is_empty() && is_safe(uid))?;
            (by.as_ref().and_then(self::uid).as_ref() != Some(&uid)).then(|| (uid, old.clone()))
        })
        .collect()
    }

    /// Whether everything is on disk.
    pub fn is_written(&self) -> bool {
        self.written == self.revision
    }

    /// Whether there are endpoints that are not on disk yet.
    pub fn has_unwritten_slices(&self) -> bool {
        self.paths.has_unwritten_slices()
    }

    /// Writes endpoints and routes that are not on disk yet. Returns the number of bytes.
    pub fn write(&mut self, slices: &EndpointSlices, peers: &PodCidrRoutes) -> io::Result<usize> {
        let n_bytes = self.paths.write(slices, peers)?;
        self.mark(self.revision)?;
        Ok(n_bytes)
    }

    fn mark(&mut self, revision: u64) -> io::Result<()> {
        self.journal.write(&[(REVISION, Some(&revision.to_le_bytes()))])?;
        self.written = revision;
        Ok(())
    }

    /// Removes a terminating pod of which nothing is left.
    pub fn is_gone(&mut self, uid: &str) -> io::Result<()> {
        match self.leaving.remove(uid) {
            Some(_) => self.journal.write(&[(&format!("{LEAVING}{uid}"), None)]),
            None => Ok(()),
        }
    }
}

/// Loads the Secrets, of which the journal only has the names. False if one is missing and must be requested again.
/// Former versions had their content in the journal.
fn open_secrets(
    objects: &mut BTreeMap<AssignedObjectKey, Bytes>,
    journal: &Journal,
    secrets: &SecretStore,
) -> io::Result<bool> {
    let (mut former, mut lost) = (Vec::new(), Vec::new());
    for (place, object) in objects.iter_mut().filter(|(place, _)| place.is_secret()) {
        if !object.is_empty() {
            secrets.put(place, Some(object))?;
            former.push(place.key());
        } else if let Some(kept) = secrets.get(place)? {
            *object = kept.into();
        } else {
            lost.push(place.clone());
        }
    }
    if !former.is_empty() {
        journal.write(&former.iter().map(|key| (key.as_str(), Some(b"".as_slice()))).collect::<Vec<_>>())?;
        if let Err(error) = journal.forget_former() {
            tracing::warn!(%error, "Secrets that a former version wrote to the disk stay there for now");
        }
    }
    lost.iter().for_each(|place| drop(objects.remove(place)));
    secrets.keep_only(objects.keys().filter(|place| place.is_secret()))?;
    Ok(lost.is_empty())
}

#[derive(Deserialize)]
struct Named {
    metadata: NamedMeta,
}

#[derive(Deserialize)]
struct NamedMeta {
    uid: String,
}

fn uid(object: &Bytes) -> Option<String> {
    serde_json::from_slice::<Named>(object).ok().map(|named| named.metadata.uid)
}

/// Replaces a file whose content the agent can get again after a power cut.
pub(crate) fn write(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    replace_file(&dir.join(name), bytes, Durability::Processes)
}

pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use copepod_proto::nodes::{self, Change};

    fn delta(revision: u64, reset: bool, changes: &[(&str, Option<&str>)]) -> Delta {
        let changes = changes.iter().map(|(place, object)| {
            let parts: Vec<&str> = place.split('/').collect();
            Change {
                group: String::new(),
                plural: parts[0].into(),
                namespace: parts[1].into(),
                name: parts[2].into(),
                object: object.map(|uid| Bytes::from(format!(r#"{{"metadata":{{"uid":"{uid}"}}}}"#))),
            }
        });
        Delta { revision, reset, changes: changes.collect(), ..Delta::default() }
    }

    fn open(dir: &Path) -> (Assignments, EndpointSlices, PodCidrRoutes) {
        let journal = Journal::open(&dir.join("journal")).unwrap();
        Assignments::open(dir, "n1", journal.into(), SecretStore::new(dir.join("secrets"))).unwrap()
    }

    fn opened(dir: &Path) -> Assignments {
        open(dir).0
    }

    fn apply(assignments: &mut Assignments, delta: Delta) -> io::Result<AssignmentChanges> {
        assignments.apply(delta, &mut EndpointSlices::default(), &mut PodCidrRoutes::default())
    }

    fn told(assignments: &Assignments) -> String {
        let objects = assignments.objects.iter().map(|(p, o)| format!("{}/{}={}", p.plural, p.name, uid(o).unwrap()));
        let leaving = assignments.leaving.keys().map(|uid| format!("-{uid}"));
        format!("{}: {}", assignments.revision, objects.chain(leaving).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn what_was_told_outlives_the_agent() {
        let dir = tempfile::tempdir().unwrap();
        let mut assignments = opened(dir.path());
        assert_eq!(told(&assignments), "0: ");
        let three = [("pods/d/a", Some("1")), ("pods/d/b", Some("2")), ("services/d/n", Some("3"))];
        apply(&mut assignments, delta(5, true, &three)).unwrap();
        let two = [("pods/d/a", None), ("pods/d/b", Some("2"))];
        let changed = apply(&mut assignments, delta(6, false, &two)).unwrap();
        assert_eq!(changed.places.len(), 1, "what is the same has not changed");
        assert_eq!(told(&assignments), "6: pods/b=2 services/n=3 -1");

        let mut again = opened(dir.path());
        assert_eq!(told(&again), told(&assignments));
        again.is_gone("1").unwrap();
        // Another pod of the same name, and a reset that does not contain the node.
        apply(&mut again, delta(9, true, &[("pods/d/b", Some("4"))])).unwrap();
        assert_eq!(told(&opened(dir.path())), "9: pods/b=4 -2");
    }

    #[test]
    fn what_a_power_cut_has_taken_is_asked_for_again() {
        let dir = tempfile::tempdir().unwrap();
        let mut assignments = opened(dir.path());
        apply(&mut assignments, delta(5, true, &[("pods/d/a", Some("1"))])).unwrap();
        apply(&mut assignments, delta(6, false, &[("pods/d/a", None), ("pods/d/b", Some("2"))])).unwrap();
        let journal = dir.path().join("journal");
        let written = fs::read(&journal).unwrap();
        fs::write(&journal, &written[..written.len() - 1]).unwrap();
        assert_eq!(told(&opened(dir.path())), "5: pods/a=1");
    }

    #[test]
    fn the_text_of_a_secret_is_not_on_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        // As a former version wrote it.
        let journal = Journal::open(&dir.path().join("journal")).unwrap();
        let object = br#"{"metadata":{"uid":"swordfish"}}"#;
        journal.write(&[("objects/secrets/d/a", Some(object)), (REVISION, Some(&5_u64.to_le_bytes()))]).unwrap();
        let mut assignments = opened(dir.path());
        let is_written =
            || String::from_utf8_lossy(&fs::read(dir.path().join("journal")).unwrap()).contains("swordfish");
        assert_eq!((told(&assignments), is_written()), ("5: secrets/a=swordfish".to_owned(), false));
        apply(&mut assignments, delta(6, false, &[("secrets/d/b", Some("swordfish"))])).unwrap();
        assert_eq!((told(&opened(dir.path())), is_written()), (told(&assignments), false));

        // Deleted from disk and from memory.
        apply(&mut assignments, delta(7, false, &[("secrets/d/a", None)])).unwrap();
        assert_eq!(told(&opened(dir.path())), "7: secrets/b=swordfish");
        assert_eq!(fs::read_dir(dir.path().join("secrets")).unwrap().count(), 1);
        fs::remove_dir_all(dir.path().join("secrets")).unwrap();
        assert_eq!(told(&opened(dir.path())), "0: ", "after a start of the machine it is asked for again");
    }

    #[test]
    fn names_cannot_lead_out_of_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let mut assignments = opened(dir.path());
        let mut bad = delta(5, false, &[("pods/d/a", Some("1"))]);
        bad.changes[0].name = "../../x".into();
        apply(&mut assignments, bad).unwrap();
        assert_eq!(told(&assignments), "5: ");
    }

    #[test]
    fn the_revision_on_disk_waits_for_the_ways_to_others() {
        let dir = tempfile::tempdir().unwrap();
        let (mut assignments, mut slices, mut peers) = open(dir.path());
        let pod = |revision, peers| Delta { peers, ..delta(revision, false, &[("pods/d/a", Some("1"))]) };
        assignments.apply(pod(5, vec![]), &mut slices, &mut peers).unwrap();
        assert!(assignments.is_written());
        let peer = nodes::Peer { node: "n2".into(), range: "10.1.2.0/24".into(), address: "10.0.0.2".into() };
        let told = Delta { peers: vec![peer.clone()], ..delta(6, false, &[("pods/d/b", Some("2"))]) };
        assert!(assignments.apply(told, &mut slices, &mut peers).unwrap().paths);
        assert_eq!((assignments.revision(), opened(dir.path()).revision()), (6, 5));
        assert!(assignments.write(&slices, &peers).unwrap() > 0);
        assert_eq!((assignments.is_written(), opened(dir.path()).revision()), (true, 6));

        let slice = nodes::Slice { namespace: "d".into(), name: "s".into(), base: 4, ..nodes::Slice::default() };
        let told = Delta { slices: vec![slice], ..delta(7, false, &[("pods/d/c", Some("3"))]) };
        let refused = assignments.apply(told, &mut slices, &mut peers).unwrap_err();
        assert!(refused.to_string().contains("d/s"), "{refused}");
        assert_eq!((assignments.revision(), opened(dir.path()).revision()), (0, 0), "it asks for everything");
        // When the delta comes again, its other objects are new, and the agent acts on them.
        let again = delta(8, true, &[("pods/d/a", Some("1")), ("pods/d/b", Some("2")), ("pods/d/c", Some("3"))]);
        let changed = assignments.apply(again, &mut slices, &mut peers).unwrap();
        assert_eq!(
            changed,
            AssignmentChanges { places: BTreeSet::from([AssignedObjectKey::new("pods", "d", "c")]), paths: true }
        );
    }
}
