//! Lists, and whether their order matters.
//!
//! In Kubernetes, some lists have no order: sets, and lists whose elements are identified by keys
//! (`x-kubernetes-list-type`). Two such lists are equal if they have the same elements, and `+` merges them.

use std::{collections::BTreeMap, ops::Deref, sync::Arc};

use crate::{
    CelValue,
    value::{CelKey, json::to_json},
};

/// A list in an expression.
#[derive(Clone, Debug)]
pub struct List {
    items: Vec<CelValue>,
    order: CelListType,
}

/// How the elements of a list are identified.
#[derive(Clone, Debug, Default)]
pub enum CelListType {
    /// By their position.
    #[default]
    Atomic,
    /// By their value, which occurs once.
    Set,
    /// By the values of these fields.
    Map(Arc<[String]>),
}

impl Deref for List {
    type Target = Vec<CelValue>;

    fn deref(&self) -> &Vec<CelValue> {
        &self.items
    }
}

impl From<Vec<CelValue>> for List {
    fn from(items: Vec<CelValue>) -> List {
        List { items, order: CelListType::Atomic }
    }
}

impl List {
    pub fn new(items: Vec<CelValue>, order: CelListType) -> List {
        List { items, order }
    }

    pub fn is_equal(&self, other: &List) -> bool {
        if self.len() != other.len() {
            return false;
        }
        let order = match (&self.order, &other.order) {
            (CelListType::Atomic, CelListType::Atomic) => {
                return self.iter().zip(other.iter()).all(|(one, other)| one.is_equal(other));
            }
            (CelListType::Atomic, order) | (order, _) => order,
        };
        let known: BTreeMap<String, &CelValue> = other.iter().map(|item| (order.name(item), item)).collect();
        self.iter().all(|item| known.get(&order.name(item)).is_some_and(|other| item.is_equal(other)))
    }

    /// Merges two lists: the elements of this list keep their positions, with the values of the other list where both
    /// have an element. The remaining elements of the other list follow.
    pub fn with(&self, other: &List) -> List {
        let mut items = self.items.clone();
        if let CelListType::Atomic = self.order {
            items.extend(other.iter().cloned());
            return items.into();
        }
        let mut places: BTreeMap<String, usize> =
            items.iter().enumerate().map(|(place, item)| (self.order.name(item), place)).collect();
        for item in other.iter() {
            match places.get(&self.order.name(item)) {
                Some(place) => items[*place] = item.clone(),
                None => {
                    places.insert(self.order.name(item), items.len());
                    items.push(item.clone());
                }
            }
        }
        List::new(items, self.order.clone())
    }
}

impl CelListType {
    /// The identity of an element.
    fn name(&self, item: &CelValue) -> String {
        let text = |value: &CelValue| to_json(value).map(|json| json.to_string()).unwrap_or_default();
        match (self, item) {
            (CelListType::Map(keys), CelValue::Map(fields)) => {
                let values = keys.iter().map(|key| fields.get(&CelKey::text(key)).map(text).unwrap_or_default());
                values.collect::<Vec<_>>().join(",")
            }
            (_, item) => text(item),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn list(json: serde_json::Value, order: CelListType) -> List {
        let CelValue::List(list) = CelValue::from(&json) else { panic!("{json}") };
        List::new(list.to_vec(), order)
    }

    fn shown(list: List) -> String {
        to_json(&CelValue::List(Arc::new(list))).unwrap().to_string()
    }

    #[test]
    fn the_order_of_sets_means_nothing_and_that_of_others_does() {
        let set = |json| list(json, CelListType::Set);
        let given = |json| list(json, CelListType::Atomic);
        assert!(set(json!([1, 2])).is_equal(&given(json!([2, 1]))));
        assert!(given(json!([2, 1])).is_equal(&set(json!([1, 2]))));
        assert!(!set(json!([1, 2])).is_equal(&set(json!([1, 3]))));
        assert!(!given(json!([1, 2])).is_equal(&given(json!([2, 1]))));
        assert_eq!(shown(set(json!(["b", "a"])).with(&set(json!(["c", "b"])))), r#"["b","a","c"]"#);
        assert_eq!(shown(given(json!([1])).with(&given(json!([1])))), "[1,1]");
    }

    #[test]
    fn elements_with_keys_take_the_place_of_those_with_the_same() {
        let keyed = |json| list(json, CelListType::Map(["name".to_owned(), "port".to_owned()].into()));
        let one = keyed(json!([{"name": "a", "port": 1, "x": 1}, {"name": "b", "port": 1}]));
        let other = keyed(json!([{"name": "b", "port": 1}, {"name": "a", "port": 1, "x": 1}]));
        assert!(one.is_equal(&other));
        let changed = keyed(json!([{"name": "a", "port": 1, "x": 2}, {"name": "a", "port": 2}]));
        assert!(!one.is_equal(&changed));
        assert_eq!(
            shown(one.with(&changed)),
            r#"[{"name":"a","port":1,"x":2},{"name":"b","port":1},{"name":"a","port":2}]"#
        );
    }
}
