//! Finds the grants whose subjects can run pods, and says which of them are not confined.
//!
//! A pod that no Pod Security level restricts can be privileged or mount the node's files. A role in one namespace then
//! gives root on the nodes.

use std::{collections::BTreeSet, fmt};

use copepod_api::{
    Key, User,
    compose::networks::{BINDING_LEVEL_ANNOTATION, ENFORCED_LEVEL_LABEL},
    resource::NAMESPACES,
};
use copepod_store::View;

use crate::{
    AccessRequest, CLUSTER_ROLE_BINDINGS, PolicyRule, ROLE_BINDINGS, RbacIndex, RequestAttributes,
    policy_rule::{is_resource, names},
    subject::Grantee,
};

/// The group, resource and subresource of everything whose writers decide what a pod runs.
const POD_RESOURCES: [(&str, &str, &str); 9] = [
    ("", "pods", ""),
    ("", "pods", "ephemeralcontainers"),
    ("", "replicationcontrollers", ""),
    ("apps", "deployments", ""),
    ("apps", "replicasets", ""),
    ("apps", "statefulsets", ""),
    ("apps", "daemonsets", ""),
    ("batch", "jobs", ""),
    ("batch", "cronjobs", ""),
];

/// The subjects with the reserved prefix `system:` that include people.
const EVERYBODY: [&str; 3] = ["system:authenticated", "system:unauthenticated", "system:anonymous"];

/// A subject of a binding whose role can run pods. Administrators of the cluster are meant to have full access, and
/// have no such grants.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodGrant {
    pub binding: Key,
    subject: Grantee,
    can_change_namespace: bool,
}

/// Why the subject of a grant can become root on the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrantExposure {
    /// The only one that a level fixes.
    NoLevel,
    AllNamespaces,
    /// Pods in `kube-system` can mount the cluster's own Secrets at any level.
    SystemNamespace,
    CanChangeLevel,
}

impl PodGrant {
    pub fn all(view: &View) -> BTreeSet<PodGrant> {
        let index = RbacIndex::of(view);

        let mut found = BTreeSet::new();
        for (namespace, subject, grants) in index.grants_by_subject() {
            let user = subject.as_user();
            if index.allows(&user, &AccessRequest::EVERYTHING) {
                continue;
            }

            let own = RequestAttributes {
                resource: "namespaces",
                namespace,
                name: namespace,
                ..RequestAttributes::default()
            };
            let can_change_namespace = ["update", "patch"]
                .into_iter()
                .any(|verb| index.allows(&user, &AccessRequest::Object(RequestAttributes { verb, ..own })));

            let resource = if namespace.is_empty() { CLUSTER_ROLE_BINDINGS } else { ROLE_BINDINGS };
            for grant in grants.iter().filter(|grant| grant.rules.iter().any(can_run_pods)) {
                let binding = Key::new(resource.clone(), namespace, &*grant.name.name);
                found.insert(PodGrant { binding, subject: subject.clone(), can_change_namespace });
            }
        }
        found
    }

    /// Whether the subject is not a ServiceAccount or a component of the cluster, which charts bind for their operators.
    pub fn is_for_people(&self) -> bool {
        let (Grantee::User(name) | Grantee::Group(name)) = &self.subject;
        !name.starts_with("system:") || EVERYBODY.contains(&&**name)
    }

    pub fn applies_to(&self, user: &User) -> bool {
        Grantee::of(user).any(|own| own == self.subject)
    }

    /// Returns `None` if the grant is confined, or an administrator has chosen the level `privileged` for it.
    pub fn exposure(&self, view: &View) -> Option<GrantExposure> {
        let namespace = self.binding.namespace();
        if namespace.is_empty() {
            let level = view.object(&self.binding)?.meta.annotations.get(BINDING_LEVEL_ANNOTATION);
            return (level != Some("privileged")).then_some(GrantExposure::AllNamespaces);
        }

        match view.object(&Key::new(NAMESPACES, "", namespace))?.meta.labels.get(ENFORCED_LEVEL_LABEL) {
            Some("privileged") => None,
            _ if namespace == "kube-system" => Some(GrantExposure::SystemNamespace),
            _ if self.can_change_namespace => Some(GrantExposure::CanChangeLevel),
            Some(_) => None,
            None => Some(GrantExposure::NoLevel),
        }
    }

    pub fn subject(&self) -> impl fmt::Display {
        &self.subject
    }

    /// Returns the command that lets the subject be root on the nodes on purpose.
    pub fn command_to_allow(&self) -> String {
        let target = match self.binding.namespace() {
            "" => format!("annotate clusterrolebinding/{} {BINDING_LEVEL_ANNOTATION}", self.binding.name()),
            namespace => format!("label namespace/{namespace} {ENFORCED_LEVEL_LABEL}"),
        };
        format!("copepod {target}=privileged --overwrite")
    }
}

impl fmt::Display for GrantExposure {
    /// Continues "because".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            GrantExposure::NoLevel => "the namespace has no Pod Security level",
            GrantExposure::AllNamespaces => "no Pod Security level confines a role in all namespaces",
            GrantExposure::SystemNamespace => "no Pod Security level confines a role in kube-system",
            GrantExposure::CanChangeLevel => "its roles allow changing the namespace's Pod Security level",
        })
    }
}

/// Resource names are ignored, because changing one workload is enough.
fn can_run_pods(rule: &PolicyRule) -> bool {
    let is_covered = |(group, resource, subresource): &(&str, &str, &str)| {
        names(&rule.api_groups, group) && rule.resources.iter().any(|own| is_resource(own, resource, subresource))
    };
    ["create", "update", "patch"].iter().any(|verb| names(&rule.verbs, verb)) && POD_RESOURCES.iter().any(is_covered)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_is_judged_by_its_rules() {
        let cases = [
            ("create", "", "pods", true),
            ("patch", "apps", "deployments", true),
            ("*", "*", "*", true),
            ("list", "*", "*", false),
            ("patch", "apps", "deployments/scale", false),
            ("create", "", "configmaps", false),
            ("*", "example.org", "*", false),
        ];
        for (verb, group, resource, expected) in cases {
            let [verbs, api_groups, resources] = [verb, group, resource].map(|word| vec![word.to_owned()]);
            let rule = PolicyRule { verbs, api_groups, resources, ..PolicyRule::default() };
            assert_eq!(can_run_pods(&rule), expected, "{}", rule.brief());
        }
    }
}
