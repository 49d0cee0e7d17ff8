//! Functions of lists, and of lists as sets.

use std::cmp::Ordering;

use super::CallResult;
use crate::{Budget, CelValue, EvalError, budget::no_overload, sorting};

pub fn call(name: &str, args: &[CelValue], budget: &mut Budget) -> CallResult {
    match args {
        [all @ CelValue::List(items), rest @ ..] => {
            if let Err(fault) = work(name, all, rest, budget) {
                return Some(Err(fault));
            }
            list(name, items, rest)
        }
        [CelValue::Map(fields)] if name == "size" => Some(Ok(CelValue::Int(fields.len() as i64))),
        [CelValue::Bytes(bytes)] if name == "size" => Some(Ok(CelValue::Int(bytes.len() as i64))),
        [CelValue::Int(count)] if name == "lists.range" => Some(range(*count, budget)),
        _ => None,
    }
}

fn range(count: i64, budget: &mut Budget) -> Result<CelValue, EvalError> {
    // The budget also limits the memory that the list takes.
    budget.spend(u64::try_from(count).unwrap_or(0))?;
    Ok((0..count).map(CelValue::Int).collect::<Vec<_>>().into())
}

/// Charges for traversing the list, once for each element that it is compared with.
fn work(name: &str, all: &CelValue, rest: &[CelValue], budget: &mut Budget) -> Result<(), EvalError> {
    match (name, rest) {
        ("size" | "first" | "last", _) => Ok(()),
        ("distinct", _) => budget.spend_on_traversal(all, all.size()),
        ("sets.contains" | "sets.intersects" | "sets.equivalent", [other]) => {
            budget.spend_on_traversal(all, other.size())?;
            budget.spend_on_traversal(other, 1)
        }
        ("flatten", _) => {
            let CelValue::List(items) = all else { return Ok(()) };
            budget.spend(items.iter().map(|item| item.size() as u64 + 1).fold(0, u64::saturating_add))
        }
        ("indexOf" | "lastIndexOf" | "isSorted" | "min" | "max" | "sort" | "sum", _) => {
            budget.spend_on_traversal(all, 1)
        }
        _ => budget.spend(all.size() as u64),
    }
}

fn list(name: &str, items: &[CelValue], rest: &[CelValue]) -> CallResult {
    let has = |items: &[CelValue], wanted: &CelValue| items.iter().any(|item| item.is_equal(wanted));
    let optional = |found: Option<&CelValue>| CelValue::Optional(found.cloned().map(Box::new));
    let outcome = match (name, rest) {
        ("size", []) => Ok(CelValue::Int(items.len() as i64)),
        ("indexOf", [wanted]) => Ok(place(items.iter().position(|item| item.is_equal(wanted)))),
        ("lastIndexOf", [wanted]) => Ok(place(items.iter().rposition(|item| item.is_equal(wanted)))),
        ("isSorted", []) => {
            let is_right = |pair: &[CelValue]| pair[0].compare(&pair[1]).map(|order| order != Ordering::Greater);
            let all: Option<Vec<bool>> = items.windows(2).map(is_right).collect();
            all.map(|all| all.into_iter().all(|is_right| is_right).into()).ok_or_else(no_overload)
        }
        ("sum", []) => sum(items),
        ("min", []) => extreme(items, Ordering::Less, "min"),
        ("max", []) => extreme(items, Ordering::Greater, "max"),
        ("slice", [CelValue::Int(start), CelValue::Int(end)]) => {
            let range = usize::try_from(*start).ok().zip(usize::try_from(*end).ok());
            let part = range.and_then(|(start, end)| items.get(start..end));
            part.map(|part| part.to_vec().into()).ok_or_else(|| {
                EvalError::new(format!("cannot slice({start}, {end}), list has {} elements", items.len()))
            })
        }
        ("distinct", []) => {
            let mut kept: Vec<CelValue> = Vec::new();
            for item in items {
                if !has(&kept, item) {
                    kept.push(item.clone());
                }
            }
            Ok(kept.into())
        }
        ("sort", []) => sorting::sorted_by_keys(items, items).map(CelValue::from),
        ("reverse", []) => Ok(items.iter().rev().cloned().collect::<Vec<_>>().into()),
        ("flatten", []) => {
            let mut flat = Vec::new();
            for item in items {
                match item {
                    CelValue::List(inner) => flat.extend(inner.iter().cloned()),
                    other => flat.push(other.clone()),
                }
            }
            Ok(flat.into())
        }
        ("first", []) => Ok(optional(items.first())),
        ("last", []) => Ok(optional(items.last())),
        ("unwrapOpt" | "optional.unwrap", []) => {
            let there = items.iter().filter_map(|item| match item {
                CelValue::Optional(value) => value.as_deref().cloned(),
                _ => None,
            });
            Ok(there.collect::<Vec<_>>().into())
        }
        ("sets.contains", [CelValue::List(others)]) => Ok(others.iter().all(|other| has(items, other)).into()),
        ("sets.intersects", [CelValue::List(others)]) => Ok(others.iter().any(|other| has(items, other)).into()),
        ("sets.equivalent", [CelValue::List(others)]) => {
            let is_same = others.iter().all(|other| has(items, other)) && items.iter().all(|item| has(others, item));
            Ok(is_same.into())
        }
        _ => return None,
    };
    Some(outcome)
}

fn place(found: Option<usize>) -> CelValue {
    CelValue::Int(found.map_or(-1, |at| at as i64))
}

fn sum(items: &[CelValue]) -> Result<CelValue, EvalError> {
    // The traversal has been charged already, so the additions are free.
    let mut free = Budget::new(items.len() as u64);
    let Some((first, rest)) = items.split_first() else { return Ok(CelValue::Int(0)) };
    rest.iter().try_fold(first.clone(), |sum, item| super::call("_+_", vec![sum, item.clone()], &mut free))
}

fn extreme(items: &[CelValue], wanted: Ordering, name: &str) -> Result<CelValue, EvalError> {
    let mut items = items.iter();
    let mut best = items.next().ok_or_else(|| EvalError::new(format!("{name} called on empty list")))?;
    for item in items {
        if item.compare(best).ok_or_else(no_overload)? == wanted {
            best = item;
        }
    }
    Ok(best.clone())
}
