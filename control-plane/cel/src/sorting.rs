//! Sorts lists for `sort` and `sortBy`.
//!
//! `CelValue::compare` is no total order, and the standard library's sort may panic without one: some values cannot be
//! compared, and two different integers can both equal one double. So each key is first turned into a `SortKey`.

use std::{cmp::Ordering, mem::discriminant};

use crate::{CelValue, EvalError, budget::no_overload};

enum SortKey<'a> {
    /// A number as the nearest double, and its distance from that.
    Number(f64, i128),
    /// Of a type whose values can all be compared with each other.
    Other(&'a CelValue),
}

impl<'a> SortKey<'a> {
    fn of(value: &'a CelValue) -> Option<SortKey<'a>> {
        let integer = |exact: i128| SortKey::Number(exact as f64, exact - exact as f64 as i128);
        match value {
            CelValue::Int(number) => Some(integer(i128::from(*number))),
            CelValue::Uint(number) => Some(integer(i128::from(*number))),
            // Adding zero turns -0.0 into 0.0.
            CelValue::Double(number) => (!number.is_nan()).then(|| SortKey::Number(number + 0.0, 0)),
            other => other.compare(other).map(|_| SortKey::Other(other)),
        }
    }

    fn is_like(&self, other: &SortKey<'_>) -> bool {
        match (self, other) {
            (SortKey::Number(..), SortKey::Number(..)) => true,
            (SortKey::Other(one), SortKey::Other(other)) => discriminant(*one) == discriminant(*other),
            _ => false,
        }
    }

    /// A total order among keys that are alike.
    fn order(&self, other: &SortKey<'_>) -> Ordering {
        match (self, other) {
            (SortKey::Number(one, its), SortKey::Number(other, theirs)) => one.total_cmp(other).then(its.cmp(theirs)),
            (SortKey::Other(one), SortKey::Other(other)) => one.compare(other).unwrap_or(Ordering::Equal),
            _ => Ordering::Equal,
        }
    }
}

/// `items` in the order of their `keys`; an error if two of the keys cannot be compared.
pub fn sorted_by_keys(items: &[CelValue], keys: &[CelValue]) -> Result<Vec<CelValue>, EvalError> {
    if items.len() < 2 {
        return Ok(items.to_vec());
    }
    let keys: Vec<SortKey<'_>> = keys.iter().map(SortKey::of).collect::<Option<_>>().ok_or_else(no_overload)?;
    if !keys.windows(2).all(|pair| pair[0].is_like(&pair[1])) {
        return Err(no_overload());
    }
    let mut pairs: Vec<_> = keys.iter().zip(items).collect();
    pairs.sort_by(|(one, _), (other, _)| one.order(other));
    Ok(pairs.into_iter().map(|(_, item)| item.clone()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Many orders of enough values for the standard library to notice an inconsistent comparison.
    fn shuffles(value: impl Fn(i64) -> CelValue) -> impl Iterator<Item = Vec<CelValue>> {
        (1..101).map(move |step| (0..101).map(|place| value(place * step % 101)).collect())
    }

    #[test]
    fn values_that_cannot_be_compared_are_an_error_in_any_order() {
        for odd in [CelValue::from("http"), CelValue::Double(f64::NAN), CelValue::Null] {
            for list in shuffles(|n| if n % 9 == 0 { odd.clone() } else { CelValue::Int(n) }) {
                assert!(sorted_by_keys(&list, &list).is_err());
            }
        }
    }

    #[test]
    fn integers_that_equal_the_same_double_keep_their_order() {
        const LARGE: i64 = 1 << 60;
        for list in shuffles(|n| if n % 3 == 0 { CelValue::Double(LARGE as f64) } else { CelValue::Int(LARGE + n) }) {
            let sorted = sorted_by_keys(&list, &list).unwrap();
            let integers = sorted.iter().filter_map(|it| if let CelValue::Int(n) = it { Some(n) } else { None });
            assert!(integers.is_sorted());
        }
    }
}
