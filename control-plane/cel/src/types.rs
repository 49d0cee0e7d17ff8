//! The static types of expressions.

use std::{collections::BTreeMap, fmt, sync::Arc};

use copepod_api::CollectMap;

/// The maximum number of elements of a list in a request: a request has at most three megabytes, and an element takes
/// at least three bytes with its comma.
pub const ELEMENTS_MAX: u64 = 1024 * 1024;

/// The maximum length of a string in a request: the whole request except for the quotes.
pub const LETTERS_MAX: u64 = 3 * 1024 * 1024 - 2;

#[derive(Clone, Debug)]
pub enum Type {
    /// Known only during evaluation.
    Dyn,
    Null,
    Bool,
    Int,
    Uint,
    Double,
    String,
    /// A string with a known maximum length in bytes.
    Text(u64),
    Bytes,
    Duration,
    Timestamp,
    Type,
    /// With the maximum number of elements.
    List(Arc<Type>, u64),
    Map(Arc<Type>, Arc<Type>, u64),
    Object(Arc<ObjectType>),
    Optional(Arc<Type>),
    /// A type that only functions use: `kubernetes.Quantity`.
    Named(&'static str),
    /// A type parameter, which stands for the same type everywhere in one declaration.
    Param(char),
}

/// An object with known fields.
#[derive(Clone, Debug, Default)]
pub struct ObjectType {
    pub name: String,
    pub fields: BTreeMap<String, Type>,
}

impl Type {
    pub fn list(of: Type) -> Type {
        Type::List(Arc::new(of), ELEMENTS_MAX)
    }

    pub fn map(key: Type, value: Type) -> Type {
        Type::Map(Arc::new(key), Arc::new(value), ELEMENTS_MAX)
    }

    pub fn object(name: &str, fields: impl IntoIterator<Item = (String, Type)>) -> Type {
        Type::Object(Arc::new(ObjectType { name: name.to_owned(), fields: fields.into_iter().collect_map() }))
    }

    /// The maximum number of elements to iterate over.
    pub fn elements(&self) -> u64 {
        match self {
            Type::List(_, max) | Type::Map(_, _, max) => *max,
            _ => ELEMENTS_MAX,
        }
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Type::Dyn => "dyn",
            Type::Null => "null",
            Type::Bool => "bool",
            Type::Int => "int",
            Type::Uint => "uint",
            Type::Double => "double",
            Type::String | Type::Text(_) => "string",
            Type::Bytes => "bytes",
            Type::Duration => "google.protobuf.Duration",
            Type::Timestamp => "google.protobuf.Timestamp",
            Type::Type => "type",
            Type::Object(object) => &object.name,
            Type::Named(name) => name,
            Type::List(of, _) => return write!(f, "list({of})"),
            Type::Map(key, value, _) => return write!(f, "map({key}, {value})"),
            Type::Optional(of) => return write!(f, "optional_type({of})"),
            Type::Param(letter) => return write!(f, "{letter}"),
        })
    }
}

/// The types that stand for the type parameters of a declaration.
#[derive(Default)]
pub struct TypeSubstitutions(BTreeMap<char, Type>);

impl TypeSubstitutions {
    /// Whether a value of type `found` can be passed where `wanted` is declared.
    pub fn is_assignable(&mut self, wanted: &Type, found: &Type) -> bool {
        match (wanted, found) {
            (Type::Param(letter), found) => match self.0.get(letter).cloned() {
                None | Some(Type::Dyn) => {
                    self.0.insert(*letter, found.clone());
                    true
                }
                Some(substituted) if matches!(substituted, Type::Null) && is_nullable(found) => {
                    self.0.insert(*letter, found.clone());
                    true
                }
                Some(substituted) => self.is_assignable(&substituted, found),
            },
            (Type::Dyn, _) | (_, Type::Dyn) => true,
            (wanted, Type::Null) if is_nullable(wanted) => true,
            (Type::List(wanted, _), Type::List(found, _)) => self.is_assignable(wanted, found),
            (Type::Map(key, value, _), Type::Map(found_key, found_value, _)) => {
                self.is_assignable(key, found_key) && self.is_assignable(value, found_value)
            }
            // A function that only uses the keys of a map also accepts objects with known fields.
            (Type::Map(key, _, _), Type::Object(_)) => self.is_assignable(key, &Type::String),
            (Type::Object(_), Type::Map(..)) | (Type::Object(_), Type::Object(_)) => true,
            (Type::Optional(wanted), Type::Optional(found)) => self.is_assignable(wanted, found),
            (Type::Named(wanted), Type::Named(found)) => wanted == found,
            (Type::String | Type::Text(_), Type::String | Type::Text(_)) => true,
            (wanted, found) => std::mem::discriminant(wanted) == std::mem::discriminant(found),
        }
    }

    /// The declared type with its type parameters replaced.
    pub fn substituted(&self, declared: &Type) -> Type {
        match declared {
            Type::Param(letter) => self.0.get(letter).cloned().unwrap_or(Type::Dyn),
            Type::List(of, _) => Type::list(self.substituted(of)),
            Type::Map(key, value, _) => Type::map(self.substituted(key), self.substituted(value)),
            Type::Optional(of) => Type::Optional(Arc::new(self.substituted(of))),
            other => other.clone(),
        }
    }
}

fn is_nullable(type_: &Type) -> bool {
    matches!(
        type_,
        Type::Object(_) | Type::Duration | Type::Timestamp | Type::Named(_) | Type::Null | Type::Optional(_)
    )
}
