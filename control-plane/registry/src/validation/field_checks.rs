//! Checks that many kinds share. They report a field by its path: `spec.rules[0].host`.
//!
//! The schema has rejected values of the wrong type before these checks run, so a check may ignore them. `json.rs`
//! reads the fields.

use std::fmt::Display;

use copepod_api::{
    quantity::Quantity,
    validation::{field::FieldErrors, names},
};
use serde_json::Value;

use crate::json::{at, has, list_at, map_at, text_at};

/// Reports the error of a rule for a text.
pub fn report_invalid(result: Result<(), String>, value: &str, path: impl Display, errors: &mut FieldErrors) {
    if let Err(why) = result {
        errors.invalid(path, value, &why);
    }
}

/// Checks that a text is one of `supported`. It is required.
pub fn one_of(value: &str, path: impl Display, supported: &[&str], errors: &mut FieldErrors) {
    match value {
        "" => errors.required(path, ""),
        known if supported.contains(&known) => {}
        other => errors.not_supported(path, other, supported),
    }
}

/// Checks that a field, if set, is one of `supported`. An empty text is set.
pub fn one_of_at(value: &Value, field: &str, path: impl Display, supported: &[&str], errors: &mut FieldErrors) {
    let text = text_at(value, field);
    if has(value, field) && !supported.contains(&text) {
        errors.not_supported(path, text, supported);
    }
}

/// The elements of a list, each with its path.
pub fn each_with_path<'a>(value: &'a Value, path: &'a str) -> impl Iterator<Item = (String, &'a Value)> {
    list_at(value, path).iter().enumerate().map(move |(index, item)| (format!("{path}[{index}]"), item))
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        _ => false,
    }
}

/// A part of an object, with its path.
#[derive(Clone, Copy)]
pub struct LocatedValue<'a> {
    pub value: &'a Value,
    /// Empty for the whole object.
    pub path: &'a str,
}

impl<'a> LocatedValue<'a> {
    pub fn whole(object: &'a Value) -> LocatedValue<'a> {
        LocatedValue { value: object, path: "" }
    }

    pub fn path_of(&self, field: &str) -> String {
        if self.path.is_empty() { field.to_owned() } else { format!("{}.{field}", self.path) }
    }

    pub fn is_set(&self, field: &str) -> bool {
        !is_empty(at(self.value, field))
    }

    /// The field must be set and not be empty.
    pub fn required(&self, field: &str, errors: &mut FieldErrors) {
        if !self.is_set(field) {
            errors.required(self.path_of(field), "");
        }
    }

    /// The field, if not empty, must be one of `supported`.
    pub fn one_of(&self, field: &str, supported: &[&str], errors: &mut FieldErrors) {
        let value = text_at(self.value, field);
        if !value.is_empty() && !supported.contains(&value) {
            errors.not_supported(self.path_of(field), value, supported);
        }
    }

    /// The field, if not empty, must satisfy a rule for names.
    pub fn named(&self, field: &str, rule: fn(&str) -> Result<(), String>, errors: &mut FieldErrors) {
        let value = text_at(self.value, field);
        if let Err(why) = rule(value)
            && !value.is_empty()
        {
            errors.invalid(self.path_of(field), value, &why);
        }
    }

    /// The field, if set, must be one of `supported`. An empty text is set.
    pub fn one_of_if_set(&self, field: &str, supported: &[&str], errors: &mut FieldErrors) {
        if has(self.value, field) {
            one_of_at(self.value, field, self.path_of(field), supported, errors);
        }
    }

    /// The field must be one of `supported`, which an absent one is not.
    pub fn always_one_of(&self, field: &str, supported: &[&str], errors: &mut FieldErrors) {
        let value = text_at(self.value, field);
        if !supported.contains(&value) {
            errors.not_supported(self.path_of(field), value, supported);
        }
    }

    /// The field must satisfy a rule for names. An absent one counts as empty.
    pub fn always_named(&self, field: &str, rule: fn(&str) -> Result<(), String>, errors: &mut FieldErrors) {
        let value = text_at(self.value, field);
        if let Err(why) = rule(value) {
            errors.invalid(self.path_of(field), value, &why);
        }
    }

    /// The field, if set, must satisfy a rule for names. An empty text is set.
    pub fn named_if_set(&self, field: &str, rule: fn(&str) -> Result<(), String>, errors: &mut FieldErrors) {
        if has(self.value, field) {
            self.always_named(field, rule, errors);
        }
    }

    /// The field is required, and must satisfy a rule for names.
    pub fn required_name(&self, field: &str, rule: fn(&str) -> Result<(), String>, errors: &mut FieldErrors) {
        self.required(field, errors);
        self.named(field, rule, errors);
    }

    /// Checks each element of the list in a field.
    pub fn each(&self, field: &str, mut check: impl FnMut(&LocatedValue<'_>)) {
        for (own, value) in each_with_path(self.value, field) {
            check(&LocatedValue { value, path: &self.path_of(&own) });
        }
    }

    /// The value itself as a text; empty if it is none.
    pub fn text(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }

    /// The field, if set, must be at most `most`.
    pub fn at_most(&self, field: &str, most: i64, errors: &mut FieldErrors) {
        if let Some(number) = at(self.value, field).as_i64().filter(|number| *number > most) {
            errors.invalid(self.path_of(field), number, &format!("must be less than or equal to {most}"));
        }
    }

    /// The field, if set, must be at least `least`.
    pub fn at_least(&self, field: &str, least: i64, errors: &mut FieldErrors) {
        if let Some(number) = at(self.value, field).as_i64().filter(|number| *number < least) {
            errors.invalid(self.path_of(field), number, &format!("must be greater than or equal to {least}"));
        }
    }

    /// The field maps names to quantities, none of them negative.
    pub fn amounts(&self, field: &str, errors: &mut FieldErrors) {
        for (name, value) in map_at(self.value, field) {
            let path = format!("{}[{name}]", self.path_of(field));
            match parse_quantity(value) {
                Err(why) => errors.invalid(path, value, &why),
                Ok(amount) if amount.is_negative() => {
                    errors.invalid(path, value, "must be greater than or equal to 0");
                }
                Ok(_) => {}
            }
        }
    }
}

/// Parses a quantity, which may be a text or a number.
pub fn parse_quantity(value: &Value) -> Result<Quantity, String> {
    match value {
        Value::String(text) => Quantity::parse(text),
        Value::Number(number) => Quantity::parse(&number.to_string()),
        _ => Err("must be a quantity".to_owned()),
    }
}

/// Checks that fields have not changed since the object was created.
pub fn immutable(new: &Value, old: &Value, paths: &[&str], errors: &mut FieldErrors) {
    for path in paths {
        let new = at(new, path);
        if new != at(old, path) {
            errors.invalid(path, new, "field is immutable");
        }
    }
}

/// The name of a kind, which may have capital letters.
pub fn kind_name(name: &str) -> Result<(), String> {
    names::dns1035_label(&name.to_lowercase())
        .map_err(|why| format!("may have mixed case, but should otherwise match: {why}"))
}

/// `version` or `group/version`.
pub fn group_version(text: &str) -> Result<(), String> {
    match text.matches('/').count() {
        0 | 1 => Ok(()),
        _ => Err(format!("unexpected GroupVersion string: {text}")),
    }
}

/// The name of a controller: `acme.io/foo`.
pub fn domain_prefixed_path(text: &str) -> Result<(), String> {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&byte);
    match text.split_once('/') {
        Some((domain, path))
            if names::dns_subdomain(domain).is_ok() && !path.is_empty() && path.bytes().all(is_legal) =>
        {
            Ok(())
        }
        _ => Err("must be a domain-prefixed path (such as \"acme.io/foo\")".to_owned()),
    }
}
