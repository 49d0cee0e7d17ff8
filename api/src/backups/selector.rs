//! Which PVCs a backup or a restore is about.

use std::collections::BTreeMap;

use crate::{
    CollectMap,
    selector::{LabelOperator, LabelSelector},
};

const NAME: &str = "metadata.name";
const NAMESPACE: &str = "metadata.namespace";

/// `all`, or a label selector in which `metadata.name` and `metadata.namespace` count as labels.
#[derive(Clone, Debug)]
pub struct ClaimSelector {
    text: String,
    labels: LabelSelector,
}

impl ClaimSelector {
    pub fn parse(text: &str, namespace: Option<&str>) -> Result<ClaimSelector, String> {
        if text.trim().is_empty() {
            return Err("it is empty: write all, or a selector of claims such as app=db".to_owned());
        }
        let text = match namespace {
            Some(namespace) if text == "all" => format!("{NAMESPACE}={namespace}"),
            Some(namespace) => format!("{NAMESPACE}={namespace},{text}"),
            None => text.to_owned(),
        };
        let labels = if text == "all" { LabelSelector::everything() } else { LabelSelector::parse(&text)? };
        Ok(ClaimSelector { text, labels })
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }

    pub fn is_everything(&self) -> bool {
        self.labels.is_everything()
    }

    /// Whether it takes every PVC of the namespaces that it covers.
    pub fn takes_whole_namespaces(&self) -> bool {
        self.labels.requirements().iter().all(|requirement| requirement.key == NAMESPACE)
    }

    /// Whether it can match a PVC of any namespace.
    pub fn covers_all_namespaces(&self) -> bool {
        self.labels.requirements().iter().all(|requirement| requirement.key != NAMESPACE)
    }

    /// Whether it lists PVCs by their names.
    pub fn names_claims(&self) -> bool {
        self.lists_values_of(NAME)
    }

    /// Whether it lists namespaces by their names.
    pub fn names_namespaces(&self) -> bool {
        self.lists_values_of(NAMESPACE)
    }

    fn lists_values_of(&self, key: &str) -> bool {
        let mut requirements = self.labels.requirements().iter();
        requirements.any(|requirement| requirement.key == key && matches!(requirement.test, LabelOperator::In(_)))
    }

    /// Whether it can match a PVC of this namespace.
    pub fn covers(&self, namespace: &str) -> bool {
        let mut requirements = self.labels.requirements().iter().filter(|requirement| requirement.key == NAMESPACE);
        requirements.all(|requirement| match &requirement.test {
            LabelOperator::In(namespaces) => namespaces.contains(namespace),
            LabelOperator::NotIn(namespaces) => !namespaces.contains(namespace),
            _ => true,
        })
    }

    pub fn matches<'a>(&self, namespace: &str, name: &str, labels: impl Iterator<Item = (&'a str, &'a str)>) -> bool {
        let mut labels: BTreeMap<String, String> = labels.map(|(key, value)| (key.into(), value.into())).collect_map();
        labels.insert(NAME.to_owned(), name.to_owned());
        labels.insert(NAMESPACE.to_owned(), namespace.to_owned());
        self.labels.matches(&labels)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selector_says_how_far_it_reaches() {
        let reach = |text: &str, namespace: Option<&str>| {
            let selector = ClaimSelector::parse(text, namespace).unwrap();
            [selector.covers("shop"), selector.takes_whole_namespaces(), selector.names_claims()]
        };
        assert_eq!(reach("all", None), [true, true, false]);
        assert_eq!(reach("all", Some("blog")), [false, true, false]);
        assert_eq!(reach("app=db,metadata.namespace!=shop", None), [false, false, false]);
        assert_eq!(reach("metadata.name!=cache", None), [true, false, false]);
        assert_eq!(reach("metadata.name=data", Some("shop")), [true, false, true]);
    }
}
