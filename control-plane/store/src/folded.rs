//! An index of a collection that follows its changes, so that a write does not cost a pass over all objects.

use std::{
    any::Any,
    sync::{Arc, OnceLock},
};

use copepod_api::Object;
use imbl::Vector;

type AnyIndex = Arc<dyn Any + Send + Sync>;

/// The object that left a collection, and the one that entered it.
type Change = (Option<Arc<Object>>, Option<Arc<Object>>);

/// Beyond so many changes that nobody asked about, the index is dropped, and with it the replaced objects.
const CHANGES_MAX: usize = 1024;

/// A value to which each object of a collection contributes. It must be cheap to clone.
pub trait CollectionIndex: Clone + Default + Send + Sync + 'static {
    fn add(&mut self, object: &Object);

    fn remove(&mut self, object: &Object);
}

#[derive(Clone, Default)]
pub(crate) struct Folded {
    /// Shared by all views with the same state of the collection.
    current: Arc<OnceLock<AnyIndex>>,
    /// The index of an earlier state, and the changes since.
    earlier: Option<(AnyIndex, Vector<Change>)>,
}

impl Folded {
    pub fn change(&mut self, removed: Option<&Arc<Object>>, added: Option<&Arc<Object>>) {
        if let Some(current) = self.current.get() {
            self.earlier = Some((current.clone(), Vector::new()));
        }
        if self.current.get().is_some() || Arc::strong_count(&self.current) > 1 {
            self.current = Arc::default();
        }
        self.earlier.take_if(|(_, changes)| changes.len() >= CHANGES_MAX);
        if let Some((_, changes)) = &mut self.earlier {
            changes.push_back((removed.cloned(), added.cloned()));
        }
    }

    pub fn get<'a, T: CollectionIndex>(&self, objects: impl Iterator<Item = &'a Arc<Object>>) -> Option<Arc<T>> {
        let make = || -> AnyIndex {
            let earlier =
                self.earlier.as_ref().and_then(|(index, changes)| Some((index.downcast_ref::<T>()?, changes)));
            let Some((index, changes)) = earlier else {
                let mut index = T::default();
                objects.for_each(|object| index.add(object));
                return Arc::new(index);
            };
            let mut index = index.clone();
            for (removed, added) in changes {
                removed.iter().for_each(|object| index.remove(object));
                added.iter().for_each(|object| index.add(object));
            }
            Arc::new(index)
        };
        self.current.get_or_init(make).clone().downcast().ok()
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, collections::BTreeSet};

    use copepod_api::{EncodedObject, Key, Op, Precondition, Timestamp, Txn, resource::CONFIG_MAPS};
    use serde_json::json;

    use super::*;
    use crate::View;

    thread_local!(static N_ADDED: Cell<usize> = const { Cell::new(0) });

    /// The names and revisions of the objects.
    #[derive(Clone, Default)]
    struct Names(BTreeSet<(String, u64)>);

    impl CollectionIndex for Names {
        fn add(&mut self, object: &Object) {
            N_ADDED.set(N_ADDED.get() + 1);
            assert!(self.0.insert((object.key.name().to_owned(), object.revision.0)));
        }

        fn remove(&mut self, object: &Object) {
            assert!(self.0.remove(&(object.key.name().to_owned(), object.revision.0)));
        }
    }

    fn write(view: &View, name: usize, data: Option<usize>) -> View {
        let (key, expect) = (Key::new(CONFIG_MAPS, "d", name.to_string()), Precondition::Any);
        let object = json!({"metadata": {"name": key.name(), "namespace": "d"}, "data": {"n": data}});
        let op = match data {
            Some(_) => Op::Put { key, body: EncodedObject::encode(&object), expect },
            None => Op::Delete { key, expect },
        };
        view.apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap().0
    }

    /// Checks the index of a view, and returns how many objects had to be added for it.
    fn cost_of_index(view: &View) -> usize {
        let index = view.index::<Names>(&CONFIG_MAPS).unwrap();
        let objects = view.objects(&CONFIG_MAPS, None).map(|it| (it.key.name().to_owned(), it.revision.0));
        assert_eq!(index.0, objects.collect());
        N_ADDED.take()
    }

    #[test]
    fn an_index_costs_what_has_changed_also_in_a_fork() {
        let view = (0..100).fold(View::default(), |view, name| write(&view, name, Some(0)));
        assert_eq!([cost_of_index(&view), cost_of_index(&view)], [100, 0]);
        let (one, other) = (write(&view, 1, Some(1)), write(&write(&view, 2, None), 200, Some(0)));
        assert_eq!([cost_of_index(&one), cost_of_index(&other), cost_of_index(&view)], [1, 1, 0]);
        let much_later = (0..=CHANGES_MAX).fold(one, |view, data| write(&view, 1, Some(2 + data)));
        assert_eq!(cost_of_index(&much_later), 100);
    }
}
