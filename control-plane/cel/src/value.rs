//! CEL values.

pub(crate) mod json;
pub(crate) mod list;
pub(crate) mod time;
pub(crate) mod url;

use std::{cmp::Ordering, collections::BTreeMap, fmt, net::IpAddr, sync::Arc};

use base64::{Engine, engine::general_purpose::STANDARD};
use copepod_api::{CollectMap, cidr::IpNet, quantity::Quantity};
use jiff::{SignedDuration, Timestamp};
use semver::Version;
use url::Url;

use crate::{EvalError, List};

#[derive(Clone, Debug)]
pub enum CelValue {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Arc<str>),
    Bytes(Arc<[u8]>),
    List(Arc<List>),
    Map(Arc<BTreeMap<CelKey, CelValue>>),
    Duration(SignedDuration),
    Timestamp(Timestamp),
    Type(Arc<str>),
    Optional(Option<Box<CelValue>>),
    /// An object that an expression constructs: `Object.spec{…}`, `JSONPatch{…}`.
    Structure(Arc<Structure>),
    Quantity(Quantity),
    Url(Arc<Url>),
    Ip(IpAddr),
    Cidr(IpNet),
    Version(Arc<Version>),
    /// A named string format: `format.dns1123Label()`.
    Format(&'static str),
    /// An object of the host program, such as the authorizer.
    HostObject(Arc<dyn HostObject>),
}

/// An object whose member functions the host program implements, such as the authorizer. They are declared in
/// `overloads` like all other functions.
pub trait HostObject: fmt::Debug + Send + Sync {
    /// The name of the type in the declarations: `kubernetes.authorization.Authorizer`.
    fn type_name(&self) -> &'static str;

    /// What a call of this function costs, besides the one unit that every call costs.
    fn cost(&self, name: &str) -> u64;

    /// Calls a member function; `args` are the arguments after the object itself. `None` if there is no such function
    /// for these arguments, of which those with a dynamic type have not been checked. It is called during a write, so
    /// it must not wait for anything.
    fn call(&self, name: &str, args: &[CelValue]) -> Option<Result<CelValue, EvalError>>;
}

#[derive(Clone, Debug, PartialEq)]
pub struct Structure {
    pub name: String,
    pub fields: BTreeMap<String, CelValue>,
}

/// The keys of a map.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CelKey {
    Bool(bool),
    Int(i64),
    /// Only for numbers that do not fit into `Int`, so that `1u` and `1` are the same key.
    Uint(u64),
    String(Arc<str>),
}

impl From<&str> for CelValue {
    fn from(text: &str) -> CelValue {
        CelValue::String(text.into())
    }
}

impl From<String> for CelValue {
    fn from(text: String) -> CelValue {
        CelValue::String(text.into())
    }
}

impl From<bool> for CelValue {
    fn from(value: bool) -> CelValue {
        CelValue::Bool(value)
    }
}

impl From<i64> for CelValue {
    fn from(value: i64) -> CelValue {
        CelValue::Int(value)
    }
}

impl From<Vec<CelValue>> for CelValue {
    fn from(items: Vec<CelValue>) -> CelValue {
        CelValue::List(Arc::new(items.into()))
    }
}

impl From<CelKey> for CelValue {
    fn from(key: CelKey) -> CelValue {
        match key {
            CelKey::Bool(value) => CelValue::Bool(value),
            CelKey::Int(value) => CelValue::Int(value),
            CelKey::Uint(value) => CelValue::Uint(value),
            CelKey::String(text) => CelValue::String(text),
        }
    }
}

impl CelKey {
    pub fn of(value: &CelValue) -> Option<CelKey> {
        Some(match value {
            CelValue::Bool(value) => CelKey::Bool(*value),
            CelValue::Int(value) => CelKey::Int(*value),
            CelValue::Uint(value) => i64::try_from(*value).map_or(CelKey::Uint(*value), CelKey::Int),
            CelValue::Double(value) if value.fract() == 0.0 && value.abs() < 9.0e15 => CelKey::Int(*value as i64),
            CelValue::String(text) => CelKey::String(text.clone()),
            _ => return None,
        })
    }

    pub fn text(text: &str) -> CelKey {
        CelKey::String(text.into())
    }
}

impl CelValue {
    /// A map with these entries.
    pub fn map<'a>(fields: impl IntoIterator<Item = (&'a str, CelValue)>) -> CelValue {
        CelValue::Map(Arc::new(fields.into_iter().map(|(name, value)| (CelKey::text(name), value)).collect_map()))
    }

    /// Decodes bytes from base64.
    pub fn bytes(text: &str) -> Option<CelValue> {
        STANDARD.decode(text).ok().map(|bytes| CelValue::Bytes(bytes.into()))
    }

    /// Parses a duration such as `1h30m`.
    pub fn duration(text: &str) -> Option<CelValue> {
        time::duration(text).ok().map(CelValue::Duration)
    }

    /// Parses a timestamp in the format of RFC 3339. A date means its first moment.
    pub fn timestamp(text: &str) -> Option<CelValue> {
        let at = time::timestamp(text).or_else(|_| time::timestamp(&format!("{text}T00:00:00Z")));
        at.ok().map(CelValue::Timestamp)
    }

    pub fn type_name(&self) -> &str {
        match self {
            CelValue::Null => "null_type",
            CelValue::Bool(_) => "bool",
            CelValue::Int(_) => "int",
            CelValue::Uint(_) => "uint",
            CelValue::Double(_) => "double",
            CelValue::String(_) => "string",
            CelValue::Bytes(_) => "bytes",
            CelValue::List(_) => "list",
            CelValue::Map(_) => "map",
            CelValue::Duration(_) => "google.protobuf.Duration",
            CelValue::Timestamp(_) => "google.protobuf.Timestamp",
            CelValue::Type(_) => "type",
            CelValue::Optional(_) => "optional_type",
            CelValue::Structure(structure) => &structure.name,
            CelValue::Quantity(_) => "kubernetes.Quantity",
            CelValue::Url(_) => "kubernetes.URL",
            CelValue::Ip(_) => "net.IP",
            CelValue::Cidr(_) => "net.CIDR",
            CelValue::Version(_) => "kubernetes.Semver",
            CelValue::Format(_) => "kubernetes.NamedFormat",
            CelValue::HostObject(host) => host.type_name(),
        }
    }

    /// Numbers of different types are equal if they have the same value.
    pub fn is_equal(&self, other: &CelValue) -> bool {
        match (self, other) {
            (CelValue::Null, CelValue::Null) => true,
            (CelValue::Bool(one), CelValue::Bool(other)) => one == other,
            (CelValue::String(one), CelValue::String(other)) => one == other,
            (CelValue::Bytes(one), CelValue::Bytes(other)) => one == other,
            (CelValue::Type(one), CelValue::Type(other)) => one == other,
            (CelValue::List(one), CelValue::List(other)) => one.is_equal(other),
            (CelValue::Map(one), CelValue::Map(other)) => {
                one.len() == other.len()
                    && one.iter().all(|(key, value)| other.get(key).is_some_and(|other| value.is_equal(other)))
            }
            (CelValue::Optional(one), CelValue::Optional(other)) => match (one, other) {
                (Some(one), Some(other)) => one.is_equal(other),
                (None, None) => true,
                _ => false,
            },
            (CelValue::Structure(one), CelValue::Structure(other)) => {
                let is_same = |(name, value): (&String, &CelValue)| {
                    other.fields.get(name).is_some_and(|other| value.is_equal(other))
                };
                one.name == other.name && one.fields.len() == other.fields.len() && one.fields.iter().all(is_same)
            }
            (CelValue::Url(one), CelValue::Url(other)) => one == other,
            (CelValue::Version(one), CelValue::Version(other)) => one == other,
            (CelValue::Ip(one), CelValue::Ip(other)) => one == other,
            (CelValue::Cidr(one), CelValue::Cidr(other)) => one == other,
            (CelValue::Format(one), CelValue::Format(other)) => one == other,
            _ => self.compare(other) == Some(Ordering::Equal),
        }
    }

    /// Compares two values; `None` if their types have no order.
    pub fn compare(&self, other: &CelValue) -> Option<Ordering> {
        match (self, other) {
            (CelValue::Int(one), CelValue::Int(other)) => Some(one.cmp(other)),
            (CelValue::Uint(one), CelValue::Uint(other)) => Some(one.cmp(other)),
            (CelValue::Double(one), CelValue::Double(other)) => one.partial_cmp(other),
            (CelValue::Int(one), CelValue::Uint(other)) => Some(i128::from(*one).cmp(&i128::from(*other))),
            (CelValue::Uint(one), CelValue::Int(other)) => Some(i128::from(*one).cmp(&i128::from(*other))),
            (CelValue::Int(one), CelValue::Double(other)) => (*one as f64).partial_cmp(other),
            (CelValue::Double(one), CelValue::Int(other)) => one.partial_cmp(&(*other as f64)),
            (CelValue::Uint(one), CelValue::Double(other)) => (*one as f64).partial_cmp(other),
            (CelValue::Double(one), CelValue::Uint(other)) => one.partial_cmp(&(*other as f64)),
            (CelValue::String(one), CelValue::String(other)) => Some(one.cmp(other)),
            (CelValue::Bytes(one), CelValue::Bytes(other)) => Some(one.cmp(other)),
            (CelValue::Bool(one), CelValue::Bool(other)) => Some(one.cmp(other)),
            (CelValue::Duration(one), CelValue::Duration(other)) => Some(one.cmp(other)),
            (CelValue::Timestamp(one), CelValue::Timestamp(other)) => Some(one.cmp(other)),
            (CelValue::Quantity(one), CelValue::Quantity(other)) => Some(one.cmp(other)),
            _ => None,
        }
    }

    /// A rough size for cost estimates: the number of characters or elements.
    pub fn size(&self) -> usize {
        match self {
            CelValue::String(text) => text.len(),
            CelValue::Bytes(bytes) => bytes.len(),
            CelValue::List(items) => items.len(),
            CelValue::Map(fields) => fields.len(),
            _ => 1,
        }
    }
}

impl PartialEq for CelValue {
    fn eq(&self, other: &CelValue) -> bool {
        self.is_equal(other)
    }
}

/// The value as a string, if it can be converted.
pub fn text_of(value: &CelValue) -> Option<String> {
    Some(match value {
        CelValue::String(text) => text.to_string(),
        CelValue::Bool(value) => value.to_string(),
        CelValue::Int(number) => number.to_string(),
        CelValue::Uint(number) => number.to_string(),
        CelValue::Double(number) => number.to_string(),
        CelValue::Bytes(bytes) => String::from_utf8(bytes.to_vec()).ok()?,
        CelValue::Timestamp(at) => at.to_string(),
        CelValue::Duration(duration) => time::shown(*duration),
        CelValue::Ip(ip) => ip.to_string(),
        CelValue::Cidr(cidr) => cidr.to_string(),
        CelValue::Quantity(quantity) => quantity.to_string(),
        CelValue::Url(url) => url.to_string(),
        CelValue::Version(version) => version.to_string(),
        _ => return None,
    })
}
