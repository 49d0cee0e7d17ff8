//! The objects that were assigned to this node, on disk.
//!
//! Every object is written down before the agent acts on it (`journal.rs`, or `secret_store.rs` for those that must not
//! be on a disk). So after a restart the agent continues with the same state, whether or not a server answers. A pod
//! that the control plane no longer knows is kept among the terminating ones until nothing of it is left on this
//! machine, because its object says how to stop it.
//!
//! Endpoints and routes (`endpoints_and_routes.rs`) are written later. Until then, the revision on disk stays behind.
//! So are all objects while the disk refuses them: a full disk must not keep a policy or a deletion from applying.
//!
//! An object that cannot be decoded, and a Secret without room, are left out (`left_out.rs`).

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

use crate::{
    backends::network_state::{EndpointSlices, PodCidrRoutes},
    state::{
        endpoints_and_routes::EndpointsAndRoutes,
        journal::Journal,
        left_out::{self, AssignedObjectHeader, LeftOutFallback, LeftOutObject},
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
    /// Keys of `objects` and `leaving` whose changes are not in the journal yet.
    unwritten: BTreeSet<AssignedObjectKey>,
    unwritten_leaving: BTreeSet<String>,
    /// Newer versions of objects, which the node does not use.
    left_out: BTreeMap<AssignedObjectKey, LeftOutObject>,
    /// Endpoints or routes may have changed without a notification, because another part of their delta could not be
    /// applied.
    has_new_paths: bool,
}

/// Objects by key; `None` for deleted ones.
type ChangedObjects = BTreeMap<AssignedObjectKey, Option<Bytes>>;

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
        mut secrets: SecretStore,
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
        let has_secrets = open_secrets(&mut objects, &journal, &mut secrets)?;
        let revision = journal.get(REVISION)?.and_then(|bytes| Some(u64::from_le_bytes(bytes.try_into().ok()?)));
        let revision = revision.filter(|_| is_whole && has_secrets).unwrap_or(0);
        let opened = Assignments {
            revision,
            written: revision,
            paths,
            objects,
            leaving: read(LEAVING)?.into_iter().collect(),
            unwritten: BTreeSet::new(),
            unwritten_leaving: BTreeSet::new(),
            left_out: BTreeMap::new(),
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

    pub fn left_out(&self) -> &BTreeMap<AssignedObjectKey, LeftOutObject> {
        &self.left_out
    }

    /// Whether this is a Secret of which the node has only the certificate.
    pub fn is_gateway_only(&self, place: &AssignedObjectKey) -> bool {
        self.secrets.is_gateway_only(place)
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
        let places = self.replace(fresh);
        self.revision = revision;
        if !places.is_empty() {
            // If the revision on disk is too old, the node only gets some changes again. So it must never be newer than
            // what is on disk. After an error, `is_written` is false, and `write` reports it.
            let _ = self.mark(if self.paths.is_written() { revision } else { self.written });
        }
        Ok(AssignmentChanges { places, paths: std::mem::take(&mut self.has_new_paths) })
    }

    /// Tries again to store the Secrets that had no room. Call `write` if something has changed.
    pub fn retry_left_out(&mut self) -> AssignmentChanges {
        let mut pending: Vec<_> = self.left_out.extract_if(.., |_, left| left.pending.is_some()).collect();
        pending.sort_by_key(|(_, left)| left.header.gateway_only);
        let mut places = BTreeSet::new();
        for (place, left) in pending {
            let Some(object) = &left.pending else { continue };
            match self.secrets.put(&place, object, left.header.gateway_only) {
                Ok(()) => {
                    self.set(&place, left.pending);
                    places.insert(place);
                }
                Err(_) => drop(self.left_out.insert(place, left)),
            }
        }
        AssignmentChanges { places, paths: false }
    }

    /// Takes over those changes that can be decoded and stored. Returns the keys whose objects have changed.
    fn replace(&mut self, fresh: ChangedObjects) -> BTreeSet<AssignedObjectKey> {
        let mut fresh: Vec<_> = fresh.into_iter().collect();
        // Deletions make room, and pods get it before the gateway.
        fresh.sort_by_cached_key(|(place, object)| {
            object.as_ref().map(|object| place.is_secret() && AssignedObjectHeader::of(object).gateway_only)
        });
        let mut places = BTreeSet::new();
        for (place, object) in fresh {
            let object = object.and_then(|object| self.admit(&place, object));
            if self.objects.get(&place) != object.as_ref() {
                self.set(&place, object);
                places.insert(place);
            }
        }
        places
    }

    /// Returns the version of an object that the node is to use: this one, or a fallback if this one is left out.
    fn admit(&mut self, place: &AssignedObjectKey, object: Bytes) -> Option<Bytes> {
        let (cause, pending) = match left_out::check_decodes(place, &object) {
            Err(cause) => (cause, None),
            Ok(()) if !place.is_secret() => return Some(object),
            // If the agent ends between this and the write of the journal, it gets the Secret again.
            Ok(()) => match self.secrets.put(place, &object, AssignedObjectHeader::of(&object).gateway_only) {
                Ok(()) => return Some(object),
                Err(error) => (error.to_string(), Some(object.clone())),
            },
        };
        let header = AssignedObjectHeader::of(&object);
        // An object that was deleted and created again has no previous version.
        let previous = self.objects.get(place).filter(|previous| uid(previous) == header.metadata.uid);
        let previous = previous.filter(|previous| left_out::check_decodes(place, previous).is_ok()).cloned();
        let (fallback, used) = match previous {
            // It serves the gateway, and no pod.
            Some(previous) if self.is_gateway_only(place) && !header.gateway_only => {
                (LeftOutFallback::Nothing, Some(previous))
            }
            Some(previous) => (LeftOutFallback::PreviousVersion, Some(previous)),
            None if place.plural == "networkpolicies" => {
                (LeftOutFallback::DenyAll, Some(left_out::deny_all(place, &object)))
            }
            None => (LeftOutFallback::Nothing, None),
        };
        self.left_out.insert(place.clone(), LeftOutObject { header, cause, pending, fallback });
        used
    }

    /// Changes an object in memory. A pod that is deleted or replaced is kept until nothing of it is left.
    fn set(&mut self, place: &AssignedObjectKey, object: Option<Bytes>) {
        if place.is_secret()
            && object.is_none()
            && let Err(error) = self.secrets.remove(place)
        {
            tracing::warn!(place.namespace, place.name, %error, "failed to remove a Secret; it stays until the agent restarts");
        }
        let old = match &object {
            Some(object) => self.objects.insert(place.clone(), object.clone()),
            None => self.objects.remove(place),
        };
        self.unwritten.insert(place.clone());
        let Some(old) = old.filter(|_| place.plural == "pods") else { return };
        let old_uid = uid(&old);
        if !old_uid.is_empty() && is_safe(&old_uid) && object.is_none_or(|object| uid(&object) != old_uid) {
            self.unwritten_leaving.insert(old_uid.clone());
            self.leaving.insert(old_uid, old);
        }
    }

    /// The objects that differ from the current ones. Forgets those that were left out and are replaced now.
    fn fresh(&mut self, changes: Vec<Change>, reset: bool) -> ChangedObjects {
        let mut changed = BTreeMap::new();
        for change in changes {
            let place = AssignedObjectKey { plural: change.plural, namespace: change.namespace, name: change.name };
            match place.is_safe() {
                true => drop(changed.insert(place, change.object)),
                false => tracing::warn!(?place, "ignored an object with an invalid name"),
            }
        }
        let all_routes = AssignedObjectKey::new(ROUTE_ENTRIES, "", ALL_ENTRIES);
        let has_all_routes = changed.get(&all_routes).is_some_and(Option::is_some);
        let all = reset.then(|| self.objects.keys()).into_iter().flatten();
        let routes = has_all_routes.then(|| self.of(ROUTE_ENTRIES)).into_iter().flatten().map(|(place, _)| place);
        for place in all.chain(routes) {
            changed.entry(place.clone()).or_default();
        }
        self.left_out.retain(|place, _| !reset && !changed.contains_key(place));
        changed.retain(|place, object| self.objects.get(place) != object.as_ref());
        changed
    }

    /// Whether everything is on disk.
    pub fn is_written(&self) -> bool {
        self.written == self.revision && self.unwritten.is_empty()
    }

    /// Whether there are endpoints that are not on disk yet.
    pub fn has_unwritten_slices(&self) -> bool {
        self.paths.has_unwritten_slices()
    }

    /// Writes what is not on disk yet. Returns the number of bytes of endpoints and routes.
    pub fn write(&mut self, slices: &EndpointSlices, peers: &PodCidrRoutes) -> io::Result<usize> {
        let n_bytes = self.paths.write(slices, peers)?;
        self.mark(self.revision)?;
        Ok(n_bytes)
    }

    /// Writes the changed objects together with a revision.
    fn mark(&mut self, revision: u64) -> io::Result<()> {
        let leaving = self
            .unwritten_leaving
            .iter()
            .map(|uid| (format!("{LEAVING}{uid}"), self.leaving.get(uid).map(Bytes::as_ref)));
        let objects = self.unwritten.iter().map(|place| {
            (
                place.key(),
                self.objects.get(place).map(|object| if place.is_secret() { &[][..] } else { object.as_ref() }),
            )
        });
        let keyed: Vec<(String, Option<&[u8]>)> = leaving.chain(objects).collect();
        // What is left out is only in memory, so the next agent requests everything.
        let stored = if self.left_out.is_empty() { revision } else { 0 }.to_le_bytes();
        let changes = keyed.iter().map(|(key, object)| (key.as_str(), *object));
        self.journal.write(&changes.chain([(REVISION, Some(stored.as_slice()))]).collect::<Vec<_>>())?;
        self.written = revision;
        self.unwritten.clear();
        self.unwritten_leaving.clear();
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
    secrets: &mut SecretStore,
) -> io::Result<bool> {
    let (mut former, mut lost) = (Vec::new(), Vec::new());
    for (place, object) in objects.iter_mut().filter(|(place, _)| place.is_secret()) {
        if !object.is_empty() {
            lost.extend(secrets.put(place, object, false).is_err().then(|| place.clone()));
            former.push(place.key());
        } else if let Some(kept) = secrets.load(place)? {
            *object = kept.into();
        } else {
            lost.push(place.clone());
        }
    }
    if !former.is_empty() {
        journal.write(&former.iter().map(|key| (key.as_str(), Some(b"".as_slice()))).collect::<Vec<_>>())?;
        if let Err(error) = journal.forget_former() {
            tracing::warn!(%error, "failed to erase Secrets that an older version wrote to disk");
        }
    }
    lost.iter().for_each(|place| drop(objects.remove(place)));
    secrets.remove_others()?;
    Ok(lost.is_empty())
}

fn uid(object: &Bytes) -> String {
    AssignedObjectHeader::of(object).metadata.uid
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
        let objects = assignments.objects.iter().map(|(p, o)| format!("{}/{}={}", p.plural, p.name, uid(o)));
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

    /// An object `d/a` with this uid and spec.
    fn with_spec(revision: u64, plural: &str, uid: &str, spec: serde_json::Value) -> Delta {
        let mut delta = delta(revision, false, &[(&format!("{plural}/d/a"), Some(uid)), ("pods/d/other", Some("9"))]);
        delta.changes[0].object = Some(serde_json::json!({"metadata": {"uid": uid}, "spec": spec}).to_string().into());
        delta
    }

    #[test]
    fn an_object_that_cannot_be_decoded_fails_alone_and_keeps_its_last_version() {
        use serde_json::json;
        let (dir, place) = (tempfile::tempdir().unwrap(), AssignedObjectKey::new("services", "d", "a"));
        let mut assignments = opened(dir.path());
        apply(&mut assignments, delta(5, true, &[("services/d/a", Some("1"))])).unwrap();
        let good = assignments.get(&place).cloned();
        apply(&mut assignments, with_spec(6, "services", "1", json!({"ports": 7}))).unwrap();
        assert_eq!(told(&assignments), "6: pods/other=9 services/a=1");
        assert_eq!(assignments.left_out()[&place].fallback, LeftOutFallback::PreviousVersion);
        let restarted = opened(dir.path());
        assert_eq!((restarted.get(&place), restarted.revision()), (good.as_ref(), 0));

        apply(&mut assignments, with_spec(7, "services", "2", json!({"ports": 7}))).unwrap();
        assert_eq!(told(&assignments), "7: pods/other=9", "another object of that name");
        apply(&mut assignments, delta(8, false, &[("services/d/a", None)])).unwrap();
        assert!(assignments.left_out().is_empty());
    }

    #[test]
    fn a_policy_that_cannot_be_decoded_closes_its_pods() {
        use serde_json::{Value, json};
        let used = |spec: Value| {
            let dir = tempfile::tempdir().unwrap();
            let mut assignments = opened(dir.path());
            apply(&mut assignments, with_spec(5, "networkpolicies", "1", spec)).unwrap();
            let used = assignments.get(&AssignedObjectKey::new("networkpolicies", "d", "a")).unwrap();
            serde_json::from_slice::<Value>(used).unwrap()["spec"].take()
        };
        let web = json!({"matchLabels": {"app": "web"}});
        let narrow = used(json!({"podSelector": web, "policyTypes": ["Ingress"], "ingress": 7}));
        assert_eq!(narrow, json!({"podSelector": web, "policyTypes": ["Ingress"]}));
        assert_eq!(used(json!({"podSelector": 7})), json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}));
    }

    #[test]
    fn changes_apply_while_the_journal_cannot_be_written_and_are_written_later() {
        let dir = tempfile::tempdir().unwrap();
        let (journal, away) = (dir.path().join("journal"), dir.path().join("away"));
        let (mut assignments, slices, peers) = open(dir.path());
        apply(&mut assignments, delta(5, true, &[("pods/d/a", Some("1"))])).unwrap();
        fs::rename(&journal, &away).unwrap();
        apply(&mut assignments, delta(6, false, &[("pods/d/a", None), ("services/d/b", Some("2"))])).unwrap();
        assert_eq!(told(&assignments), "6: services/b=2 -1");
        assert!(assignments.write(&slices, &peers).is_err() && !assignments.is_written());
        fs::rename(&away, &journal).unwrap();
        assignments.write(&slices, &peers).unwrap();
        assert_eq!((told(&opened(dir.path())), assignments.is_written()), (told(&assignments), true));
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
