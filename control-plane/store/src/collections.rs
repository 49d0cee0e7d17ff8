//! The collections of a view, by their resource.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::Resource;
use imbl::OrdMap;

use crate::collection::Collection;

/// A write looks up some thirty collections and copies the node of one. Names are kept apart, so that neither has to
/// touch the names of the others.
#[derive(Clone, Default)]
pub(crate) struct Collections {
    /// Copied only when a resource gets its first object.
    numbers: Arc<Numbers>,
    by_number: OrdMap<usize, Arc<Collection>>,
}

#[derive(Clone, Default)]
struct Numbers {
    by_rank: Vec<(Resource, usize)>,
    by_name: BTreeMap<Resource, usize>,
}

/// Lengths tell most names apart.
fn rank(resource: &Resource) -> (usize, usize, &Resource) {
    (resource.plural.len(), resource.group.len(), resource)
}

impl Numbers {
    /// The number of a resource, or its position in `by_rank` if it has none.
    fn find(&self, resource: &Resource) -> Result<usize, usize> {
        let found = self.by_rank.binary_search_by_key(&rank(resource), |(known, _)| rank(known));
        found.map(|position| self.by_rank[position].1)
    }
}

impl Collections {
    pub fn get(&self, resource: &Resource) -> Option<&Collection> {
        self.by_number.get(&self.numbers.find(resource).ok()?).map(Arc::as_ref)
    }

    pub fn get_mut(&mut self, resource: &Resource) -> Option<&mut Collection> {
        self.by_number.get_mut(&self.numbers.find(resource).ok()?).map(Arc::make_mut)
    }

    pub fn get_or_create(&mut self, resource: &Resource) -> &mut Collection {
        let number = self.numbers.find(resource).unwrap_or_else(|position| {
            let (number, numbers) = (self.by_number.len(), Arc::make_mut(&mut self.numbers));
            numbers.by_rank.insert(position, (resource.clone(), number));
            numbers.by_name.insert(resource.clone(), number);
            number
        });
        Arc::make_mut(self.by_number.entry(number).or_default())
    }

    /// The resources that have objects, in order, from the first of this group on.
    pub fn resources_from<'a>(&'a self, group: &str) -> impl Iterator<Item = &'a Resource> + use<'a> {
        let has_objects = |number| self.by_number.get(number).is_some_and(|found| !found.objects.is_empty());
        let numbers = self.numbers.by_name.range(Resource::new(group, "")..);
        numbers.filter(move |(_, number)| has_objects(*number)).map(|(resource, _)| resource)
    }
}
