//! Operators, indexing, optionals, and math functions.

use std::{cmp::Ordering, sync::Arc};

use super::CallResult;
use crate::{Budget, CelValue, EvalError, value::CelKey};

pub fn call(name: &str, args: &[CelValue], budget: &mut Budget) -> CallResult {
    let outcome = match (name, args) {
        ("!_", [CelValue::Bool(value)]) => Ok(CelValue::Bool(!value)),
        ("-_", [CelValue::Int(number)]) => number.checked_neg().map(CelValue::Int).ok_or_else(overflow),
        ("-_", [CelValue::Double(number)]) => Ok(CelValue::Double(-number)),
        ("_==_" | "_!=_", [one, other]) => {
            // A comparison stops at the end of the smaller value.
            let smaller =
                if one.element_count(budget.left()) < other.element_count(budget.left()) { one } else { other };
            budget.spend_on_traversal(smaller, 1).map(|()| CelValue::Bool(one.is_equal(other) == (name == "_==_")))
        }
        ("_<_" | "_<=_" | "_>_" | "_>=_", [one, other]) => ordered(name, one, other, budget)?,
        ("_+_", [one, other]) => add(one, other, budget)?,
        ("_-_", [one, other]) => subtract(one, other)?,
        ("_*_" | "_/_" | "_%_", [one, other]) => multiply(name, one, other)?,
        ("@in", [item, all @ CelValue::List(items)]) => {
            budget.spend_on_traversal(all, 1).map(|()| CelValue::Bool(items.iter().any(|other| item.is_equal(other))))
        }
        ("@in", [item, CelValue::Map(fields)]) => {
            Ok(CelValue::Bool(CelKey::of(item).is_some_and(|key| fields.contains_key(&key))))
        }
        // A field of an optional is an optional again.
        ("_[_]" | "_[?_]", [CelValue::Optional(of), at]) => match of {
            Some(of) => index(of, at)?.map(|found| CelValue::Optional(found.map(Box::new))),
            None => Ok(CelValue::Optional(None)),
        },
        ("_[_]", [of, at]) => index(of, at)?.and_then(|found| found.ok_or_else(|| missing(of, at))),
        ("_[?_]", [of, at]) => index(of, at)?.map(|found| CelValue::Optional(found.map(Box::new))),
        ("optional.of", [value]) => Ok(some(value)),
        ("optional.ofNonZeroValue", [value]) => Ok(if is_zero(value) { CelValue::Optional(None) } else { some(value) }),
        ("optional.none", []) => Ok(CelValue::Optional(None)),
        ("hasValue", [CelValue::Optional(value)]) => Ok(CelValue::Bool(value.is_some())),
        ("value", [CelValue::Optional(value)]) => {
            value.as_deref().cloned().ok_or_else(|| EvalError::new("optional.none() dereference"))
        }
        ("orValue", [CelValue::Optional(value), other]) => Ok(value.as_deref().unwrap_or(other).clone()),
        ("or", [CelValue::Optional(value), other]) => Ok(if value.is_some() { args[0].clone() } else { other.clone() }),
        ("math.greatest" | "math.least", all) => extreme(name, all)?,
        ("math.abs", [CelValue::Int(number)]) => number.checked_abs().map(CelValue::Int).ok_or_else(overflow),
        ("math.abs", [CelValue::Double(number)]) => Ok(CelValue::Double(number.abs())),
        ("math.ceil", [CelValue::Double(number)]) => Ok(CelValue::Double(number.ceil())),
        ("math.floor", [CelValue::Double(number)]) => Ok(CelValue::Double(number.floor())),
        ("math.round", [CelValue::Double(number)]) => Ok(CelValue::Double(number.round())),
        ("math.trunc", [CelValue::Double(number)]) => Ok(CelValue::Double(number.trunc())),
        ("math.sign", [CelValue::Int(number)]) => Ok(CelValue::Int(number.signum())),
        ("math.sign", [CelValue::Double(number)]) => {
            Ok(CelValue::Double(if *number == 0.0 { 0.0 } else { number.signum() }))
        }
        _ => return None,
    };
    Some(outcome)
}

fn some(value: &CelValue) -> CelValue {
    CelValue::Optional(Some(Box::new(value.clone())))
}

/// The first second of the year 1, which is Go's zero time.
const YEAR_ONE: i64 = -62_135_596_800;

fn is_zero(value: &CelValue) -> bool {
    match value {
        CelValue::Null => true,
        CelValue::Bool(value) => !value,
        CelValue::Int(number) => *number == 0,
        CelValue::Uint(number) => *number == 0,
        CelValue::Double(number) => *number == 0.0,
        CelValue::Duration(duration) => duration.is_zero(),
        CelValue::Timestamp(at) => at.as_second() == YEAR_ONE && at.subsec_nanosecond() == 0,
        CelValue::String(_) | CelValue::Bytes(_) | CelValue::List(_) | CelValue::Map(_) => value.size() == 0,
        _ => false,
    }
}

fn overflow() -> EvalError {
    EvalError::new("integer overflow")
}

fn ordered(name: &str, one: &CelValue, other: &CelValue, budget: &mut Budget) -> CallResult {
    let order = match (one, other) {
        (CelValue::Double(one), _) if one.is_nan() => return Some(Ok(CelValue::Bool(false))),
        (_, CelValue::Double(other)) if other.is_nan() => return Some(Ok(CelValue::Bool(false))),
        _ => one.compare(other)?,
    };
    let holds = match name {
        "_<_" => order == Ordering::Less,
        "_<=_" => order != Ordering::Greater,
        "_>_" => order == Ordering::Greater,
        _ => order != Ordering::Less,
    };
    Some(budget.walk(one.size().min(other.size())).map(|()| CelValue::Bool(holds)))
}

fn add(one: &CelValue, other: &CelValue, budget: &mut Budget) -> CallResult {
    Some(match (one, other) {
        (CelValue::Int(one), CelValue::Int(other)) => one.checked_add(*other).map(CelValue::Int).ok_or_else(overflow),
        (CelValue::Uint(one), CelValue::Uint(other)) => {
            one.checked_add(*other).map(CelValue::Uint).ok_or_else(overflow)
        }
        (CelValue::Double(one), CelValue::Double(other)) => Ok(CelValue::Double(one + other)),
        (CelValue::String(one), CelValue::String(other)) => {
            budget.walk(one.len() + other.len()).map(|()| CelValue::from(format!("{one}{other}")))
        }
        (CelValue::Bytes(one), CelValue::Bytes(other)) => {
            budget.walk(one.len() + other.len()).map(|()| CelValue::Bytes([&**one, &**other].concat().into()))
        }
        (CelValue::List(one), CelValue::List(other)) => {
            budget.spend((one.len() + other.len()) as u64).map(|()| CelValue::List(Arc::new(one.with(other))))
        }
        (CelValue::Duration(one), CelValue::Duration(other)) => {
            one.checked_add(*other).map(CelValue::Duration).ok_or_else(overflow)
        }
        (CelValue::Timestamp(at), CelValue::Duration(by)) | (CelValue::Duration(by), CelValue::Timestamp(at)) => {
            at.checked_add(*by).map(CelValue::Timestamp).map_err(|_| overflow())
        }
        _ => return None,
    })
}

fn subtract(one: &CelValue, other: &CelValue) -> CallResult {
    Some(match (one, other) {
        (CelValue::Int(one), CelValue::Int(other)) => one.checked_sub(*other).map(CelValue::Int).ok_or_else(overflow),
        (CelValue::Uint(one), CelValue::Uint(other)) => {
            one.checked_sub(*other).map(CelValue::Uint).ok_or_else(overflow)
        }
        (CelValue::Double(one), CelValue::Double(other)) => Ok(CelValue::Double(one - other)),
        (CelValue::Duration(one), CelValue::Duration(other)) => {
            one.checked_sub(*other).map(CelValue::Duration).ok_or_else(overflow)
        }
        (CelValue::Timestamp(one), CelValue::Timestamp(other)) => Ok(CelValue::Duration(one.duration_since(*other))),
        (CelValue::Timestamp(at), CelValue::Duration(by)) => {
            at.checked_sub(*by).map(CelValue::Timestamp).map_err(|_| overflow())
        }
        _ => return None,
    })
}

fn multiply(name: &str, one: &CelValue, other: &CelValue) -> CallResult {
    let by_zero = || EvalError::new(if name == "_%_" { "modulus by zero" } else { "division by zero" });
    Some(match (name, one, other) {
        ("_/_" | "_%_", CelValue::Int(_), CelValue::Int(0)) | ("_/_" | "_%_", CelValue::Uint(_), CelValue::Uint(0)) => {
            Err(by_zero())
        }
        ("_*_", CelValue::Int(one), CelValue::Int(other)) => {
            one.checked_mul(*other).map(CelValue::Int).ok_or_else(overflow)
        }
        ("_/_", CelValue::Int(one), CelValue::Int(other)) => {
            one.checked_div(*other).map(CelValue::Int).ok_or_else(overflow)
        }
        ("_%_", CelValue::Int(one), CelValue::Int(other)) => {
            one.checked_rem(*other).map(CelValue::Int).ok_or_else(overflow)
        }
        ("_*_", CelValue::Uint(one), CelValue::Uint(other)) => {
            one.checked_mul(*other).map(CelValue::Uint).ok_or_else(overflow)
        }
        ("_/_", CelValue::Uint(one), CelValue::Uint(other)) => Ok(CelValue::Uint(one / other)),
        ("_%_", CelValue::Uint(one), CelValue::Uint(other)) => Ok(CelValue::Uint(one % other)),
        ("_*_", CelValue::Double(one), CelValue::Double(other)) => Ok(CelValue::Double(one * other)),
        ("_/_", CelValue::Double(one), CelValue::Double(other)) => Ok(CelValue::Double(one / other)),
        _ => return None,
    })
}

type Found = Result<Option<CelValue>, EvalError>;

fn index(of: &CelValue, at: &CelValue) -> Option<Found> {
    Some(match (of, at) {
        (CelValue::List(items), CelValue::Int(_) | CelValue::Uint(_) | CelValue::Double(_)) => match CelKey::of(at) {
            Some(CelKey::Int(at)) => Ok(usize::try_from(at).ok().and_then(|at| items.get(at)).cloned()),
            _ => Ok(None),
        },
        (CelValue::Map(fields), at) => match CelKey::of(at) {
            Some(key) => Ok(fields.get(&key).cloned()),
            None => Err(EvalError::new(format!("unsupported key type: {}", at.type_name()))),
        },
        (CelValue::Structure(structure), CelValue::String(name)) => Ok(structure.fields.get(&**name).cloned()),
        _ => return None,
    })
}

fn missing(of: &CelValue, at: &CelValue) -> EvalError {
    let shown = crate::value::text_of(at).unwrap_or_default();
    match of {
        CelValue::List(_) => EvalError::new(format!("index out of bounds: {shown}")),
        _ => EvalError::new(format!("no such key: {shown}")),
    }
}

fn extreme(name: &str, args: &[CelValue]) -> CallResult {
    let all = match args {
        [CelValue::List(items)] => Arc::clone(items),
        args => Arc::new(args.to_vec().into()),
    };
    let wanted = if name == "math.greatest" { Ordering::Greater } else { Ordering::Less };
    let mut all = all.iter();
    let mut best = all.next()?;
    for value in all {
        if value.compare(best)? == wanted {
            best = value;
        }
    }
    Some(Ok(best.clone()))
}
