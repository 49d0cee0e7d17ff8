//! Implements the functions. `overloads` declares which functions there are, and for which types.

mod convert;
mod formats;
mod lists;
pub mod net;
mod operators;
mod quantity;
pub mod semver;
mod strings;
pub mod time;
pub mod url;

use crate::{Budget, CelValue, EvalError, budget::no_overload};

/// Calls a function. The target of a member function is its first argument.
pub fn call(name: &str, mut args: Vec<CelValue>, budget: &mut Budget) -> Result<CelValue, EvalError> {
    // A field of an optional is an optional again.
    if let ("_[_]" | "_[?_]", Some(CelValue::Optional(of))) = (name, args.first_mut()) {
        let Some(value) = of.take() else { return Ok(CelValue::Optional(None)) };
        args[0] = *value;
        return operators::call("_[?_]", &args, budget).unwrap_or_else(|| Err(no_overload()));
    }
    if let Some((CelValue::HostObject(host), rest)) = args.split_first() {
        budget.spend(host.cost(name))?;
        return host.call(name, rest).unwrap_or_else(|| Err(no_overload()));
    }
    let known = [operators::call, strings::call, lists::call, convert::call, time::call, quantity::call, net::call];
    let rest = [url::call, formats::call, semver::call];
    let found = known.into_iter().chain(rest).find_map(|call| call(name, &args, budget));
    found.unwrap_or_else(|| Err(no_overload()))
}

/// `None` if the file does not implement the function.
type CallResult = Option<Result<CelValue, EvalError>>;
