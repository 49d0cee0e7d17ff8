//! All permissions that roles and bindings grant, indexed by user and group.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{
    NamespacedName, Object, User,
    previews::{DOMAIN_ANNOTATION, PreviewMark},
    resource::NAMESPACES,
};
use copepod_store::{CollectionSnapshot, View};
use serde::{Deserialize, de::DeserializeOwned};

use crate::{
    AccessRequest, CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, PolicyRule, ROLE_BINDINGS, ROLES,
    previews::{DERIVED_ROLES, possible_previews, preview_access},
    subject::{BindingSubject, Grantee},
};

/// Members of this group may do everything, so that a mistake in a role cannot lock out the administrators.
const MASTERS: &str = "system:masters";

/// The result of an authorization. There are no deny rules: whatever no rule allows is not allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    pub is_allowed: bool,
    /// The binding that allows the request; empty if it is not allowed.
    pub reason: String,
}

/// The permissions that a view grants. It is large: share it behind a pointer.
#[derive(Default)]
pub struct RbacIndex {
    roles: DecodedCollection<Role>,
    cluster_roles: DecodedCollection<Role>,
    bindings: DecodedCollection<Binding>,
    cluster_bindings: DecodedCollection<Binding>,
    grants: Arc<GrantsByNamespace>,
    /// For the marks of previews.
    namespaces: CollectionSnapshot,
}

/// By namespace (empty for the whole cluster), then by subject.
type GrantsByNamespace = BTreeMap<Arc<str>, BTreeMap<Grantee, Vec<Grant>>>;

/// One binding, for one of its subjects.
pub(crate) struct Grant {
    pub name: NamespacedName,
    role: RoleRef,
    /// Empty if the role does not exist.
    pub rules: Arc<[PolicyRule]>,
}

#[derive(Deserialize)]
struct Role {
    #[serde(default)]
    rules: Option<Arc<[PolicyRule]>>,
}

#[derive(Deserialize)]
struct Binding {
    #[serde(default)]
    subjects: Option<Vec<BindingSubject>>,
    #[serde(rename = "roleRef")]
    role: RoleRef,
}

/// The role that a binding refers to.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct RoleRef {
    pub kind: String,
    pub name: String,
}

/// A collection with its decoded objects. Objects that did not change are not decoded again.
struct DecodedCollection<T> {
    snapshot: CollectionSnapshot,
    rows: BTreeMap<NamespacedName, (Arc<Object>, Arc<T>)>,
}

impl<T> Default for DecodedCollection<T> {
    fn default() -> Self {
        DecodedCollection { snapshot: CollectionSnapshot::default(), rows: BTreeMap::new() }
    }
}

impl<T: DeserializeOwned> DecodedCollection<T> {
    fn of(snapshot: CollectionSnapshot, before: &DecodedCollection<T>) -> DecodedCollection<T> {
        let mut rows = BTreeMap::new();
        for object in snapshot.objects() {
            let known = before.rows.get(&object.key.name).filter(|(known, _)| Arc::ptr_eq(known, object));
            let row = match known {
                Some((_, row)) => row.clone(),
                // The registry accepts only objects that can be decoded; any other grants nothing.
                None => match serde_json::from_slice(&object.bytes()) {
                    Ok(row) => Arc::new(row),
                    Err(_) => continue,
                },
            };
            rows.insert(object.key.name.clone(), (object.clone(), row));
        }
        DecodedCollection { snapshot, rows }
    }
}

impl RbacIndex {
    /// The permissions that `view` grants.
    pub fn of(view: &View) -> RbacIndex {
        RbacIndex::default().updated(view)
    }

    /// Whether the index is up to date for `view`.
    pub fn is_of(&self, view: &View) -> bool {
        self.has_grants_of(view) && self.namespaces.ptr_eq(&view.snapshot(&NAMESPACES))
    }

    fn has_grants_of(&self, view: &View) -> bool {
        self.roles.snapshot.ptr_eq(&view.snapshot(&ROLES))
            && self.cluster_roles.snapshot.ptr_eq(&view.snapshot(&CLUSTER_ROLES))
            && self.bindings.snapshot.ptr_eq(&view.snapshot(&ROLE_BINDINGS))
            && self.cluster_bindings.snapshot.ptr_eq(&view.snapshot(&CLUSTER_ROLE_BINDINGS))
    }

    /// The index of another view, usually a later one. Reuses what has not changed.
    pub fn updated(&self, view: &View) -> RbacIndex {
        let mut index = RbacIndex {
            roles: DecodedCollection::of(view.snapshot(&ROLES), &self.roles),
            cluster_roles: DecodedCollection::of(view.snapshot(&CLUSTER_ROLES), &self.cluster_roles),
            bindings: DecodedCollection::of(view.snapshot(&ROLE_BINDINGS), &self.bindings),
            cluster_bindings: DecodedCollection::of(view.snapshot(&CLUSTER_ROLE_BINDINGS), &self.cluster_bindings),
            grants: self.grants.clone(),
            namespaces: view.snapshot(&NAMESPACES),
        };
        if self.has_grants_of(view) {
            return index;
        }

        let mut grants = GrantsByNamespace::new();
        for (name, (_, binding)) in index.cluster_bindings.rows.iter().chain(&index.bindings.rows) {
            let place: &str = &name.namespace;
            let rules = index.rules_of(&binding.role, place).unwrap_or_default();
            for holder in binding.subjects.iter().flatten().filter_map(|subject| subject.holder(place)) {
                let grant = Grant { name: name.clone(), role: binding.role.clone(), rules: rules.clone() };
                grants.entry(place.into()).or_default().entry(holder).or_default().push(grant);
            }
        }
        index.grants = Arc::new(grants);
        index
    }

    /// The rules of the role to which a binding in `namespace` (empty: a cluster role binding) refers; `None` if the
    /// role does not exist.
    pub(crate) fn rules_of(&self, role: &RoleRef, namespace: &str) -> Option<Arc<[PolicyRule]>> {
        let rows = match role.kind.as_str() {
            "ClusterRole" => self.cluster_roles.rows.get(&NamespacedName::new("", role.name.as_str())),
            "Role" => self.roles.rows.get(&NamespacedName::new(namespace, role.name.as_str())),
            _ => None,
        };
        rows.map(|(_, role)| role.rules.clone().unwrap_or_default())
    }

    pub fn decide(&self, user: &User, wish: &AccessRequest<'_>) -> Decision {
        if user.is_in(MASTERS) {
            return Decision { is_allowed: true, reason: String::new() };
        }
        let in_preview = || {
            let mut derived = self.derived_rules(user, wish.namespace());
            derived.find(|(_, rules)| rules.iter().any(|rule| rule.allows(wish))).map(|(grant, _)| grant)
        };
        match self.allowing(user, wish).or_else(in_preview) {
            None => Decision { is_allowed: false, reason: String::new() },
            Some((holder, grant)) => Decision { is_allowed: true, reason: grant.reason(&holder) },
        }
    }

    pub fn allows(&self, user: &User, wish: &AccessRequest<'_>) -> bool {
        self.decide(user, wish).is_allowed
    }

    /// All rules that apply to a user in a namespace, those of cluster role bindings first. The group `system:masters`
    /// may do everything without a rule, so its members only have the rules that bindings give them.
    pub fn rules(&self, user: &User, namespace: &str) -> Vec<PolicyRule> {
        let granted = self.grants_to(user, namespace).flat_map(|(_, grant)| grant.rules.iter());
        granted.chain(self.derived_rules(user, namespace).flat_map(|(_, rules)| rules)).cloned().collect()
    }

    /// Whether this namespace does not exist, and would be a preview that the user may view.
    pub fn is_missing_preview(&self, user: &User, namespace: &str) -> bool {
        let get = |name: &str| self.namespaces.get(&NamespacedName::new("", name));
        get(namespace).is_none()
            && possible_previews(namespace).any(|(parent, name)| {
                get(parent).is_some_and(|parent| parent.meta.annotations.contains_key(DOMAIN_ANNOTATION))
                    && self.allowing(user, &preview_access("get", parent, name)).is_some()
            })
    }

    fn allowing<'a>(&'a self, user: &'a User, wish: &AccessRequest<'a>) -> Option<(Grantee, &'a Grant)> {
        self.grants_to(user, wish.namespace()).find(|(_, grant)| grant.rules.iter().any(|rule| rule.allows(wish)))
    }

    /// Returns the roles that a user has in a preview, each with the grant in the parent that it follows from.
    fn derived_rules<'a>(
        &'a self,
        user: &'a User,
        namespace: &'a str,
    ) -> impl Iterator<Item = ((Grantee, &'a Grant), &'a [PolicyRule])> {
        let mark = self.namespaces.get(&NamespacedName::new("", namespace)).and_then(|it| PreviewMark::of(&it.meta));
        let preview = mark.and_then(|mark| possible_previews(namespace).find(|(parent, _)| *parent == mark.parent));

        let held = DERIVED_ROLES.into_iter().filter_map(move |(verb, roles)| {
            let (parent, name) = preview?;
            Some((self.allowing(user, &preview_access(verb, parent, name))?, roles))
        });
        held.flat_map(move |(grant, roles)| {
            let roles = roles.iter().filter_map(|role| self.cluster_roles.rows.get(&NamespacedName::new("", *role)));
            roles.filter_map(move |(_, role)| Some((grant.clone(), role.rules.as_deref()?)))
        })
    }

    /// Returns each subject's grants in each namespace, which is empty for the whole cluster.
    pub(crate) fn grants_by_subject(&self) -> impl Iterator<Item = (&str, &Grantee, &[Grant])> {
        self.grants.iter().flat_map(|(namespace, held)| {
            held.iter().map(move |(subject, grants)| (&**namespace, subject, grants.as_slice()))
        })
    }

    fn grants_to<'a>(&'a self, user: &'a User, namespace: &'a str) -> impl Iterator<Item = (Grantee, &'a Grant)> {
        let places = std::iter::once("").chain((!namespace.is_empty()).then_some(namespace));
        places.filter_map(|place| self.grants.get(place)).flat_map(move |held| {
            Grantee::of(user).flat_map(move |holder| {
                let grants = held.get(&holder).into_iter().flatten();
                grants.map(move |grant| (holder.clone(), grant))
            })
        })
    }
}

impl Grant {
    fn reason(&self, holder: &Grantee) -> String {
        let binding = match &*self.name.namespace {
            "" => format!("ClusterRoleBinding {:?}", self.name.name),
            namespace => format!("RoleBinding \"{}/{namespace}\"", self.name.name),
        };
        format!("RBAC: allowed by {binding} of {} {:?} to {holder}", self.role.kind, self.role.name)
    }
}
