//! Evaluates expressions. Every step is charged to the budget.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    Budget, CelValue, EvalError, Structure,
    ast::{
        AstNode, AstNodeKind, Comprehension, ComprehensionKind, Element, MapEntry, Select, SelectMode, StructureField,
    },
    budget::no_overload,
    functions,
    value::CelKey,
};

/// The maximum size of strings and lists. Without a limit, a few doublings would exceed the machine's memory.
const SIZE_MAX: usize = 4 * 1024 * 1024;

/// The variables of an expression.
pub trait Activation {
    /// The value of a variable, or of a field of one (`variables.replicas`) if that field has a value of its own.
    /// `None` if there is no such variable. Called each time that an expression uses the name. An implementation that
    /// computes values must cache them, and charge the work to `budget`.
    fn get(&self, name: &str, budget: &mut Budget) -> Option<Result<CelValue, EvalError>>;
}

/// Variables with fixed values.
#[derive(Clone, Debug, Default)]
pub struct Variables(BTreeMap<String, CelValue>);

impl Variables {
    pub fn set(&mut self, name: &str, value: CelValue) {
        self.0.insert(name.to_owned(), value);
    }

    pub fn with(mut self, name: &str, value: CelValue) -> Variables {
        self.set(name, value);
        self
    }
}

impl Activation for Variables {
    fn get(&self, name: &str, _: &mut Budget) -> Option<Result<CelValue, EvalError>> {
        self.0.get(name).cloned().map(Ok)
    }
}

pub fn evaluate(node: &AstNode, bindings: &dyn Activation, budget: &mut Budget) -> Result<CelValue, EvalError> {
    Evaluation { bindings, budget, local: Vec::new() }.node(node)
}

struct Evaluation<'a> {
    bindings: &'a dyn Activation,
    budget: &'a mut Budget,
    local: Vec<(&'a str, CelValue)>,
}

impl<'a> Evaluation<'a> {
    fn node(&mut self, node: &'a AstNode) -> Result<CelValue, EvalError> {
        match &node.kind {
            AstNodeKind::Literal(value) => Ok(value.clone()),
            AstNodeKind::Name(name) => self.named(name),
            AstNodeKind::Select(select) => self.select(select),
            AstNodeKind::And(sides) => self.logic(sides, false),
            AstNodeKind::Or(sides) => self.logic(sides, true),
            AstNodeKind::Conditional(parts) => match self.node(&parts.0)? {
                CelValue::Bool(true) => self.node(&parts.1),
                CelValue::Bool(false) => self.node(&parts.2),
                _ => Err(no_overload()),
            },
            AstNodeKind::List(elements) => self.list(elements),
            AstNodeKind::Map(entries) => self.map(entries),
            AstNodeKind::Structure { name, fields } => self.structure(name, fields),
            AstNodeKind::FunctionCall(call) => {
                let args = call.args.iter().map(|arg| self.node(arg)).collect::<Result<Vec<_>, _>>()?;
                self.budget.spend(1)?;
                let value = functions::call(&call.name, args, self.budget)?;
                if value.size() > SIZE_MAX {
                    return Err(EvalError::Cost);
                }
                Ok(value)
            }
            AstNodeKind::Comprehension(fold) => self.fold(fold),
            AstNodeKind::IfPresent(present) => match self.node(&present.of)? {
                CelValue::Optional(None) => Ok(CelValue::Optional(None)),
                CelValue::Optional(Some(value)) => {
                    self.local.push((&present.name, *value));
                    let body = self.node(&present.body);
                    self.local.pop();
                    if present.is_flat { body } else { Ok(CelValue::Optional(Some(Box::new(body?)))) }
                }
                _ => Err(no_overload()),
            },
        }
    }

    fn named(&mut self, name: &str) -> Result<CelValue, EvalError> {
        self.budget.spend(1)?;
        if let Some((_, value)) = self.local.iter().rev().find(|(own, _)| *own == name) {
            return Ok(value.clone());
        }
        let bare = name.trim_start_matches('.');
        match self.bindings.get(bare, self.budget) {
            Some(value) => value,
            // It is the name of a type: the checker has refused all other unknown names.
            None => Ok(CelValue::Type(bare.into())),
        }
    }

    fn select(&mut self, select: &'a Select) -> Result<CelValue, EvalError> {
        self.budget.spend(1)?;
        if let (AstNodeKind::Name(name), SelectMode::Get) = (&select.of.kind, select.mode)
            && !self.local.iter().any(|(own, _)| own == name)
            && let Some(value) = self.bindings.get(&format!("{name}.{}", select.field), self.budget)
        {
            return value;
        }
        let (of, was_optional) = match self.node(&select.of)? {
            CelValue::Optional(None) if select.mode == SelectMode::Test => return Ok(CelValue::Bool(false)),
            CelValue::Optional(None) => return Ok(CelValue::Optional(None)),
            CelValue::Optional(Some(value)) => (*value, true),
            value => (value, false),
        };
        let found = match &of {
            CelValue::Map(fields) => fields.get(&CelKey::text(&select.field)).cloned(),
            CelValue::Structure(structure) => structure.fields.get(&select.field).cloned(),
            CelValue::Null if select.mode != SelectMode::Get => None,
            _ => return Err(no_overload()),
        };
        match select.mode {
            SelectMode::Test => Ok(CelValue::Bool(found.is_some())),
            SelectMode::Try => Ok(CelValue::Optional(found.map(Box::new))),
            SelectMode::Get if was_optional => Ok(CelValue::Optional(found.map(Box::new))),
            SelectMode::Get => found.ok_or_else(|| EvalError::new(format!("no such key: {}", select.field))),
        }
    }

    /// One operand can decide the result, even if the other one fails.
    fn logic(&mut self, sides: &'a (AstNode, AstNode), decides: bool) -> Result<CelValue, EvalError> {
        let left = self.node(&sides.0);
        match &left {
            Ok(CelValue::Bool(value)) if *value == decides => return Ok(CelValue::Bool(decides)),
            Err(EvalError::Cost) => return left,
            _ => {}
        }
        let right = self.node(&sides.1);
        match (left, right) {
            (_, Ok(CelValue::Bool(value))) if value == decides => Ok(CelValue::Bool(decides)),
            (_, Err(EvalError::Cost)) => Err(EvalError::Cost),
            (Ok(CelValue::Bool(_)), Ok(CelValue::Bool(value))) => Ok(CelValue::Bool(value)),
            (Err(fault), _) | (_, Err(fault)) => Err(fault),
            _ => Err(no_overload()),
        }
    }

    fn list(&mut self, elements: &'a [Element]) -> Result<CelValue, EvalError> {
        self.budget.spend(10)?;
        let mut items = Vec::with_capacity(elements.len());
        for element in elements {
            items.extend(self.present(&element.value, element.is_optional)?);
        }
        Ok(items.into())
    }

    fn map(&mut self, entries: &'a [MapEntry]) -> Result<CelValue, EvalError> {
        self.budget.spend(30)?;
        let mut fields = BTreeMap::new();
        for entry in entries {
            let key = key(&self.node(&entry.key)?)?;
            if let Some(value) = self.present(&entry.value, entry.is_optional)?
                && fields.insert(key, value).is_some()
            {
                return Err(EvalError::new("duplicate key in map"));
            }
        }
        Ok(CelValue::Map(Arc::new(fields)))
    }

    fn structure(&mut self, name: &str, fields: &'a [StructureField]) -> Result<CelValue, EvalError> {
        self.budget.spend(40)?;
        let mut made = BTreeMap::new();
        for field in fields {
            if let Some(value) = self.present(&field.value, field.is_optional)? {
                made.insert(field.name.clone(), value);
            }
        }
        Ok(CelValue::Structure(Arc::new(Structure { name: name.to_owned(), fields: made })))
    }

    /// The value of an element; `None` if it is optional and has no value.
    fn present(&mut self, node: &'a AstNode, is_optional: bool) -> Result<Option<CelValue>, EvalError> {
        match (self.node(node)?, is_optional) {
            (CelValue::Optional(value), true) => Ok(value.map(|value| *value)),
            (_, true) => Err(no_overload()),
            (value, false) => Ok(Some(value)),
        }
    }

    fn fold(&mut self, fold: &'a Comprehension) -> Result<CelValue, EvalError> {
        self.budget.spend(1)?;
        let range = self.node(&fold.range)?;
        // Elements are taken one by one: a loop that ends early pays for no others.
        let pairs: Box<dyn Iterator<Item = (CelValue, CelValue)>> = match &range {
            CelValue::List(items) if fold.second.is_some() => {
                Box::new(items.iter().enumerate().map(|(at, item)| (CelValue::Int(at as i64), item.clone())))
            }
            CelValue::List(items) => Box::new(items.iter().map(|item| (item.clone(), CelValue::Null))),
            CelValue::Map(fields) => {
                Box::new(fields.iter().map(|(key, value)| (CelValue::from(key.clone()), value.clone())))
            }
            _ => return Err(no_overload()),
        };
        let mut result = ComprehensionResult::new(fold.kind);
        let depth = self.local.len();
        for (first, second) in pairs {
            self.budget.spend(1)?;
            let name = first.clone();
            self.local.push((&fold.name, first));
            if let Some(own) = &fold.second {
                self.local.push((own, second));
            }
            let is_in = match &fold.filter {
                None => Ok(true),
                Some(filter) => self.node(filter).and_then(|value| as_bool(&value)),
            };
            let outcome = match is_in {
                Ok(true) => Some(self.node(&fold.body)),
                Ok(false) => None,
                Err(fault) => Some(Err(fault)),
            };
            self.local.truncate(depth);
            let Some(outcome) = outcome else { continue };
            if result.take(name, outcome)? {
                break;
            }
        }
        result.end()
    }
}

/// The result of a comprehension so far.
struct ComprehensionResult {
    kind: ComprehensionKind,
    items: Vec<CelValue>,
    /// The keys by which `sortBy` sorts the items.
    keys: Vec<CelValue>,
    fields: BTreeMap<CelKey, CelValue>,
    count: usize,
    /// The first error of `all` and `exists`, which a later element can still override.
    fault: Option<EvalError>,
}

impl ComprehensionResult {
    fn new(kind: ComprehensionKind) -> ComprehensionResult {
        ComprehensionResult {
            kind,
            items: Vec::new(),
            keys: Vec::new(),
            fields: BTreeMap::new(),
            count: 0,
            fault: None,
        }
    }

    /// Adds the value for one element. Returns whether the result is final.
    fn take(&mut self, name: CelValue, outcome: Result<CelValue, EvalError>) -> Result<bool, EvalError> {
        match self.kind {
            ComprehensionKind::All | ComprehensionKind::Exists => match outcome.and_then(|value| as_bool(&value)) {
                Ok(value) if value == (self.kind == ComprehensionKind::Exists) => {
                    self.count = 1;
                    return Ok(true);
                }
                Ok(_) => {}
                Err(EvalError::Cost) => return Err(EvalError::Cost),
                Err(fault) => self.fault = Some(fault),
            },
            ComprehensionKind::ExistsOne => self.count += usize::from(as_bool(&outcome?)?),
            ComprehensionKind::List => self.items.push(outcome?),
            ComprehensionKind::Sorted => {
                self.keys.push(outcome?);
                self.items.push(name);
            }
            ComprehensionKind::Values => {
                self.fields.insert(key(&name)?, outcome?);
            }
            ComprehensionKind::Entries => match outcome? {
                CelValue::Map(fields) => {
                    for (key, value) in fields.iter() {
                        if self.fields.insert(key.clone(), value.clone()).is_some() {
                            return Err(EvalError::new("insert failed: key already exists"));
                        }
                    }
                }
                _ => return Err(no_overload()),
            },
        }
        Ok(false)
    }

    fn end(self) -> Result<CelValue, EvalError> {
        match (self.kind, self.fault) {
            (ComprehensionKind::All | ComprehensionKind::Exists, Some(fault)) if self.count == 0 => Err(fault),
            (ComprehensionKind::All, _) => Ok(CelValue::Bool(self.count == 0)),
            (ComprehensionKind::Exists | ComprehensionKind::ExistsOne, _) => Ok(CelValue::Bool(self.count == 1)),
            (ComprehensionKind::List, _) => Ok(self.items.into()),
            (ComprehensionKind::Sorted, _) => {
                crate::sorting::sorted_by_keys(&self.items, &self.keys).map(CelValue::from)
            }
            (ComprehensionKind::Values | ComprehensionKind::Entries, _) => Ok(CelValue::Map(Arc::new(self.fields))),
        }
    }
}

fn as_bool(value: &CelValue) -> Result<bool, EvalError> {
    match value {
        CelValue::Bool(value) => Ok(*value),
        _ => Err(no_overload()),
    }
}

fn key(value: &CelValue) -> Result<CelKey, EvalError> {
    CelKey::of(value).ok_or_else(|| EvalError::new(format!("unsupported key type: {}", value.type_name())))
}
