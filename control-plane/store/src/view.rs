//! Views: immutable, consistent snapshots of the cluster's state.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use copepod_api::{
    ClusterLevel, ClusterNetwork, Key, NamespacedName, Object, Resource, Revision, StringMap, Timestamp, TypedObject,
    TypedResource,
    backups::{REHEARSAL_ANNOTATION, RESTORES_ANNOTATION, RESTORES_NAMESPACE, last_restore_time},
    cidr::{AddedRanges, IpNet},
    persistent_volumes,
    previews::PreviewMark,
    resource::{ENDPOINT_SLICES, NAMESPACES, PODS},
    rollouts::workloads::WorkloadObjects,
    selector::LabelSelector,
    service_cidrs::added_ranges,
};
use imbl::{OrdMap, OrdSet};
use k8s_openapi::api::{
    core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim},
    networking::v1::ServiceCIDR,
};

use crate::{
    collections::Collections,
    dependents,
    folded::CollectionIndex,
    orphans::{ADOPTABLE, OrphanIndex},
    pod_counts::{ManagedPodState, PodCountIndex},
    service_index::{ServiceAllocation, ServiceIndex},
};

/// The whole state at one revision. Clones share all data.
#[derive(Clone, Default)]
pub struct View {
    pub(crate) inner: Arc<ViewData>,
}

#[derive(Clone, Default)]
pub(crate) struct ViewData {
    pub revision: Revision,
    /// When the last transaction was proposed, by the clock of the leader at that time.
    pub at: Timestamp,
    pub collections: Collections,
    /// Dependents, by the uid of their owner and by their resource.
    pub by_owner: OrdMap<(Arc<str>, Resource), OrdSet<NamespacedName>>,
    pub pods_by_node: OrdMap<Arc<str>, OrdSet<NamespacedName>>,
    /// Objects that controllers may adopt.
    pub orphans: OrphanIndex,
    /// The number of pods of each set by their state.
    pub tallies: PodCountIndex,
    /// The pod address ranges of the nodes, `spec.podCIDR`.
    pub node_ranges: OrdSet<Box<str>>,
    pub services: ServiceIndex,
}

impl View {
    pub fn revision(&self) -> Revision {
        self.inner.revision
    }

    pub fn at(&self) -> Timestamp {
        self.inner.at
    }

    pub fn object(&self, key: &Key) -> Option<&Arc<Object>> {
        self.inner.collections.get(&key.resource)?.objects.get(&key.name)
    }

    /// Whether both are the very same view. Equal revisions are not enough: different transactions may lead to
    /// different states with the same revision.
    pub fn ptr_eq(&self, other: &View) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }

    pub fn identity(&self) -> ViewIdentity {
        ViewIdentity(Arc::downgrade(&self.inner))
    }

    /// The objects of a resource in one namespace, or in all, ordered by namespace and name.
    pub fn objects<'a>(
        &'a self,
        resource: &Resource,
        namespace: Option<&'a str>,
    ) -> Box<dyn Iterator<Item = &'a Arc<Object>> + Send + 'a> {
        let Some(collection) = self.inner.collections.get(resource) else {
            return Box::new(std::iter::empty());
        };
        match namespace {
            Some(namespace) => Box::new(collection.in_namespace(namespace)),
            None => Box::new(collection.objects.values()),
        }
    }

    /// The keys of all objects of a resource, in the order of `objects`.
    pub fn keys(&self, resource: &Resource) -> Vec<Key> {
        self.objects(resource, None).map(|object| object.key.clone()).collect()
    }

    /// Like `objects`, starting after `after`: the next page of a list.
    pub fn objects_after<'a>(
        &'a self,
        resource: &Resource,
        namespace: Option<&'a str>,
        after: &NamespacedName,
    ) -> Box<dyn Iterator<Item = &'a Arc<Object>> + Send + 'a> {
        let Some(collection) = self.inner.collections.get(resource) else {
            return Box::new(std::iter::empty());
        };
        let rest = collection.objects.range((std::ops::Bound::Excluded(after.clone()), std::ops::Bound::Unbounded));
        match namespace {
            Some(namespace) => Box::new(
                rest.skip_while(move |(name, _)| &*name.namespace < namespace)
                    .take_while(move |(name, _)| &*name.namespace == namespace)
                    .map(|(_, object)| object),
            ),
            None => Box::new(rest.map(|(_, object)| object)),
        }
    }

    /// The objects of a resource as a value of its own, to keep with what was computed from them. It is cheap to
    /// compare with the collection of a later view.
    pub fn snapshot(&self, resource: &Resource) -> CollectionSnapshot {
        let collection = self.inner.collections.get(resource);
        CollectionSnapshot { objects: collection.map(|collection| collection.objects.clone()).unwrap_or_default() }
    }

    /// A value that is computed from the objects of a resource. It is computed once and shared by all views with the
    /// same objects. A resource has one such type. `None` for a resource without objects.
    pub fn derived<T: Send + Sync + 'static>(
        &self,
        resource: &Resource,
        make: impl FnOnce(&mut dyn Iterator<Item = &Arc<Object>>) -> T,
    ) -> Option<Arc<T>> {
        let collection = self.inner.collections.get(resource).filter(|collection| !collection.objects.is_empty())?;
        let derived = collection.derived.get_or_init(|| Arc::new(make(&mut collection.objects.values())));
        derived.clone().downcast::<T>().ok()
    }

    /// Like `derived`, but brought up to date from the index of an earlier view, at the cost of what has changed.
    pub fn index<T: CollectionIndex>(&self, resource: &Resource) -> Option<Arc<T>> {
        let collection = self.inner.collections.get(resource).filter(|collection| !collection.objects.is_empty())?;
        collection.index.get(collection.objects.values())
    }

    pub fn count(&self, resource: &Resource) -> usize {
        self.count_in(resource, None)
    }

    /// The number of objects in one namespace, or in all.
    pub fn count_in(&self, resource: &Resource, namespace: Option<&str>) -> usize {
        self.inner.collections.get(resource).map_or(0, |collection| collection.count(namespace))
    }

    /// The size of the objects of a resource in a namespace that controllers may have generated: those with a controller,
    /// and all PVCs. Pods count only while they are Pending, because the nodes bound the others.
    pub fn generated_bytes(&self, resource: &Resource, namespace: &str) -> usize {
        self.inner.collections.get(resource).map_or(0, |collection| collection.generated(namespace))
    }

    /// All resources that have objects.
    pub fn resources(&self) -> impl Iterator<Item = &Resource> {
        self.inner.collections.resources_from("")
    }

    /// The resources of one API group that have objects.
    pub fn resources_of<'a>(&'a self, group: &str) -> impl Iterator<Item = &'a Resource> {
        self.inner.collections.resources_from(group).take_while(move |resource| resource.group == group)
    }

    /// One object, decoded. An object that cannot be decoded counts as absent: the registry accepts none.
    pub fn get<T: TypedResource>(&self, namespace: &str, name: &str) -> Option<TypedObject<T>> {
        self.object(&Key::new(T::resource(), namespace, name)).and_then(|object| TypedObject::new(object.clone()).ok())
    }

    /// All objects of a type, decoded.
    pub fn list<'a, T: TypedResource>(
        &'a self,
        namespace: Option<&'a str>,
    ) -> impl Iterator<Item = TypedObject<T>> + 'a {
        self.objects(&T::resource(), namespace).filter_map(|object| TypedObject::new(object.clone()).ok())
    }

    /// The objects that have `uid` among their owners.
    pub fn dependents<'a>(&'a self, uid: &str) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        const FIRST: Resource = Resource::known("", "");
        let uid: Arc<str> = uid.into();
        let sets = self.inner.by_owner.range((uid.clone(), FIRST)..);
        sets.take_while(move |((owner, _), _)| *owner == uid).flat_map(|((_, resource), names)| {
            let collection = self.inner.collections.get(resource);
            collection.into_iter().flat_map(|collection| dependents::find(&collection.objects, names))
        })
    }

    /// The dependents of one type, decoded.
    pub fn dependents_of<'a, T: TypedResource>(
        &'a self,
        uid: &str,
    ) -> impl Iterator<Item = TypedObject<T>> + use<'a, T> {
        let resource = T::resource();
        self.dependents(uid)
            .filter(move |o| o.key.resource == resource)
            .filter_map(|o| TypedObject::new(o.clone()).ok())
    }

    /// The objects of a resource in a namespace that match a selector and have no controller. [`ADOPTABLE`] resources
    /// are looked up by label, all others are searched.
    pub fn orphans<'a>(
        &'a self,
        resource: &'a Resource,
        namespace: &'a str,
        selector: &'a LabelSelector,
    ) -> Box<dyn Iterator<Item = &'a Arc<Object>> + 'a> {
        let matches = |object: &&Arc<Object>| selector.matches(&object.meta.labels);
        let is_known = ADOPTABLE.contains(resource);
        match is_known.then(|| self.inner.orphans.candidates(resource, namespace, selector)).flatten() {
            Some(names) => {
                let collection = self.inner.collections.get(resource);
                Box::new(names.filter_map(move |name| collection?.objects.get(name)).filter(matches))
            }
            None => {
                let all = self.objects(resource, Some(namespace));
                Box::new(all.filter(|object| object.meta.controller().is_none()).filter(matches))
            }
        }
    }

    /// The pods that a ReplicaSet or ReplicationController manages, by its uid: their labels and state, and the number
    /// of pods with these.
    pub fn pod_counts<'a>(
        &'a self,
        set: &str,
    ) -> impl Iterator<Item = (&'a StringMap, ManagedPodState, usize)> + use<'a> {
        self.inner.tallies.of(set)
    }

    /// The volume that a claim is bound to: each names the other.
    pub fn bound_volume(&self, namespace: &str, claim: &str) -> Option<TypedObject<PersistentVolume>> {
        let claim = self.get::<PersistentVolumeClaim>(namespace, claim)?;
        let volume = self.get::<PersistentVolume>("", claim.spec.as_ref()?.volume_name.as_deref()?)?;
        persistent_volumes::is_bound_to(&claim, &volume).then_some(volume)
    }

    /// The network settings of the cluster. Clusters that were created before the settings existed have the defaults.
    pub fn network(&self) -> ClusterNetwork {
        let settings = self.get::<ConfigMap>(ClusterNetwork::NAMESPACE, ClusterNetwork::CONFIG_MAP);
        let settings = settings.and_then(|settings| settings.data.clone()).unwrap_or_default();
        ClusterNetwork::of(&settings).unwrap_or_default()
    }

    /// The level at which the cluster was created; `None` if that was before level 3.
    pub fn founding_level(&self) -> Option<ClusterLevel> {
        let settings = self.get::<ConfigMap>(ClusterNetwork::NAMESPACE, ClusterNetwork::CONFIG_MAP)?;
        settings.data.as_ref()?.get(ClusterLevel::FOUNDING_KEY)?.parse().ok().map(ClusterLevel)
    }

    /// The ranges that the cluster has beyond those of `network`.
    pub fn added_ranges(&self) -> AddedRanges {
        added_ranges(self.list::<ServiceCIDR>(None))
    }

    /// The cluster IPs in a range, with their Services.
    pub fn cluster_ips(&self, range: IpNet) -> impl Iterator<Item = (IpAddr, &NamespacedName)> {
        self.inner.services.cluster_ips(range)
    }

    /// Says which formats, kinds and fields may be written. Clusters that version 0.1.0 created are at level 1.
    pub fn level(&self) -> ClusterLevel {
        let stored = self.get::<ConfigMap>(ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP);
        let level = stored.and_then(|stored| stored.data.as_ref()?.get(ClusterLevel::KEY)?.parse().ok());
        level.map(ClusterLevel).unwrap_or_default()
    }

    /// When an upgrade last raised the level; `None` if none has, or if the previous release did.
    pub fn level_raised_at(&self) -> Option<Timestamp> {
        let stored = self.get::<ConfigMap>(ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP)?;
        stored.data.as_ref()?.get(ClusterLevel::RAISED_AT_KEY)?.parse().ok()
    }

    /// Whether this is a restored copy that must not act on the outside world.
    pub fn is_rehearsal(&self) -> bool {
        let namespace = self.object(&Key::new(NAMESPACES, "", RESTORES_NAMESPACE));
        namespace.is_some_and(|namespace| namespace.meta.annotations.contains_key(REHEARSAL_ANNOTATION))
    }

    /// Returns the mark of a namespace that is a preview.
    pub fn preview(&self, namespace: &str) -> Option<PreviewMark<'_>> {
        PreviewMark::of(&self.object(&Key::new(NAMESPACES, "", namespace))?.meta)
    }

    /// Returns the Namespace and the mark of each preview.
    pub fn previews(&self) -> impl Iterator<Item = (&Key, PreviewMark<'_>)> {
        self.objects(&NAMESPACES, None).filter_map(|it| Some((&it.key, PreviewMark::of(&it.meta)?)))
    }

    /// Returns when the state was last restored from a backup.
    pub fn restored_at(&self) -> Option<Timestamp> {
        let namespace = self.object(&Key::new(NAMESPACES, "", RESTORES_NAMESPACE))?;
        last_restore_time(namespace.meta.annotations.get(RESTORES_ANNOTATION)?)
    }

    /// Whether a node has this pod address range, `spec.podCIDR`.
    pub fn has_node_range(&self, range: &str) -> bool {
        self.inner.node_ranges.contains(range)
    }

    /// Whether a Service has this address or port.
    pub fn is_allocated(&self, allocation: ServiceAllocation) -> bool {
        self.inner.services.is_allocated(allocation)
    }

    /// The names of the Services of a namespace that may select one of these sets of labels. No other Service does.
    pub fn services_that_may_select<'a>(
        &'a self,
        namespace: &str,
        labels: impl Iterator<Item = &'a StringMap>,
    ) -> BTreeSet<&'a str> {
        labels.flat_map(|labels| self.inner.services.candidates(namespace, labels)).map(|name| &**name).collect()
    }

    /// The EndpointSlices that name a Service, whoever keeps them.
    pub fn slices_of<'a>(&'a self, namespace: &str, service: &str) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let slices = self.inner.collections.get(&ENDPOINT_SLICES);
        self.inner.services.slices_of(namespace, service).filter_map(move |name| slices?.objects.get(name))
    }

    /// The pods bound to a node.
    pub fn pods_on<'a>(&'a self, node: &str) -> impl Iterator<Item = &'a Arc<Object>> + 'a {
        let pods = self.inner.collections.get(&PODS);
        self.inner
            .pods_by_node
            .get(node)
            .into_iter()
            .flatten()
            .filter_map(move |name| pods.and_then(|pods| pods.objects.get(name)))
    }
}

impl WorkloadObjects for View {
    fn find(&self, key: &Key) -> Option<&Arc<Object>> {
        self.object(key)
    }

    fn owned_by(&self, uid: &str) -> Vec<&Arc<Object>> {
        self.dependents(uid).collect()
    }

    fn pods<'a>(&'a self, namespace: &'a str) -> Vec<&'a Arc<Object>> {
        self.objects(&PODS, Some(namespace)).collect()
    }
}

/// Recognizes a view, as `View::ptr_eq` does, without keeping its objects in memory.
#[derive(Default)]
pub struct ViewIdentity(std::sync::Weak<ViewData>);

impl ViewIdentity {
    pub fn is_of(&self, view: &View) -> bool {
        self.0.as_ptr() == Arc::as_ptr(&view.inner)
    }
}

/// The objects of one resource at one revision.
#[derive(Clone, Default)]
pub struct CollectionSnapshot {
    objects: OrdMap<NamespacedName, Arc<Object>>,
}

impl CollectionSnapshot {
    /// Whether the collection did not change between the two.
    pub fn ptr_eq(&self, other: &CollectionSnapshot) -> bool {
        self.objects.ptr_eq(&other.objects)
    }

    pub fn get(&self, name: &NamespacedName) -> Option<&Arc<Object>> {
        self.objects.get(name)
    }

    /// The objects, ordered by namespace and name.
    pub fn objects(&self) -> impl Iterator<Item = &Arc<Object>> {
        self.objects.values()
    }
}

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "View@{}", self.inner.revision)
    }
}
