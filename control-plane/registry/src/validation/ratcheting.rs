//! Which schema errors an update of a custom resource may keep: those of values that it leaves as they are (KEP-4008).
//!
//! A value is matched with its old self by the names of fields and by the keys of map lists. Items of other lists cannot
//! be matched, so a change to such a list has all of it validated.

use copepod_api::{
    schema::{ListType, Schema, SchemaCursor},
    validation::field::FieldErrors,
};
use serde_json::Value;

/// The errors of `new` that the change from `old` is responsible for.
pub fn ratchet(schema: &Schema, (new, old): (&Value, &Value), errors: FieldErrors) -> FieldErrors {
    let (mut kept, known) = (FieldErrors::default(), schema.check(old).errors);
    for cause in errors.into_causes() {
        let path = cause.field.as_deref().unwrap_or_default();
        // The root changes with its metadata and status, and an object must still be able to lose a finalizer.
        let is_of_root = !path.contains(['.', '[']) && new.get(path).is_none();
        let is_old = if is_of_root { known.causes().contains(&cause) } else { is_kept(schema.root(), path, new, old) };
        if !is_old {
            kept.add(cause.reason.as_deref().unwrap_or_default(), path, cause.message.clone().unwrap_or_default());
        }
    }
    kept
}

/// Whether the value at `path`, or one that contains it, is unchanged.
fn is_kept(cursor: SchemaCursor<'_>, path: &str, new: &Value, old: &Value) -> bool {
    match (new, old, cursor.list()) {
        _ if new == old => true,
        (Value::Object(new), Value::Object(old), _) => {
            // A key may contain dots, so the longest one that fits is meant.
            let below =
                |name: &str| path.strip_prefix(name).filter(|rest| rest.is_empty() || rest.starts_with(['.', '[']));
            let found = new.iter().filter_map(|(name, value)| Some((name, value, below(name)?)));
            found.max_by_key(|(name, ..)| name.len()).is_some_and(|(name, value, rest)| {
                let rest = rest.strip_prefix('.').unwrap_or(rest);
                old.get(name).is_some_and(|old| is_kept(cursor.field(name), rest, value, old))
            })
        }
        (Value::Array(new), Value::Array(old), ListType::Map(keys)) => {
            let Some((index, rest)) = path.strip_prefix('[').and_then(|path| path.split_once(']')) else {
                return false;
            };
            let Some(item) = index.parse::<usize>().ok().and_then(|index| new.get(index)) else { return false };
            let before = old.iter().find(|old| keys.iter().all(|(key, _)| old.get(&**key) == item.get(&**key)));
            before.is_some_and(|old| is_kept(cursor.items(), rest.strip_prefix('.').unwrap_or(rest), item, old))
        }
        _ => false,
    }
}
