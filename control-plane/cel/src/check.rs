//! The type checker: infers the type of an expression, reports its errors before there are any values, and estimates
//! its maximum cost.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    ast::{
        AstNode, AstNodeKind, Comprehension, ComprehensionKind, Element, FunctionCall, MapEntry, Select, SelectMode,
    },
    compile_error::CompileError,
    cost::{self, CheckedExpr},
    overloads,
    parse::marked,
    types::{Type, TypeSubstitutions},
};

/// The variables that an expression may use.
#[derive(Clone, Default)]
pub struct Declarations {
    names: BTreeMap<String, Type>,
    /// Whether the expression may construct objects: `Object{…}`, `JSONPatch{…}`.
    pub makes_objects: bool,
}

impl Declarations {
    pub fn with(mut self, name: &str, type_: Type) -> Declarations {
        self.names.insert(name.to_owned(), type_);
        self
    }

    pub fn declare(&mut self, name: &str, type_: Type) {
        self.names.insert(name.to_owned(), type_);
    }
}

/// Infers the type of an expression and all of its parts.
pub fn check(text: &str, node: &AstNode, scope: &Declarations) -> Result<CheckedExpr, CompileError> {
    let mut checker = Checker { text, scope, local: Vec::new(), errors: Vec::new() };
    let checked = checker.node(node);
    match checker.errors.is_empty() {
        true => Ok(checked),
        false => Err(CompileError::new(checker.errors.join("\n"))),
    }
}

/// How many errors in one expression are reported.
const ERRORS_MAX: usize = 10;

const TYPES: &[&str] =
    &["bool", "bytes", "double", "int", "list", "map", "null_type", "string", "type", "uint", "optional_type"];

struct Checker<'a> {
    text: &'a str,
    scope: &'a Declarations,
    /// Variables that macros define for elements; the innermost is last.
    local: Vec<(String, CheckedExpr)>,
    errors: Vec<String>,
}

impl Checker<'_> {
    fn report(&mut self, node: &AstNode, why: &str) -> Type {
        if self.errors.len() < ERRORS_MAX {
            self.errors.push(marked(self.text, node.at, why));
        }
        Type::Dyn
    }

    fn node(&mut self, node: &AstNode) -> CheckedExpr {
        match &node.kind {
            AstNodeKind::Literal(value) => CheckedExpr::computed(literal(value), 0).of_size(cost::literal_size(value)),
            AstNodeKind::Name(name) => self.named(node, name),
            AstNodeKind::Select(select) => self.select(node, select),
            AstNodeKind::And(sides) | AstNodeKind::Or(sides) => {
                let (left, right) = (self.node(&sides.0), self.node(&sides.1));
                let operator = if matches!(node.kind, AstNodeKind::And(_)) { "_&&_" } else { "_||_" };
                if !self.is_assignable(&Type::Bool, &left.type_) || !self.is_assignable(&Type::Bool, &right.type_) {
                    self.no_overload(node, operator, &[left.type_, right.type_]);
                }
                CheckedExpr::computed(Type::Bool, left.cost.saturating_add(right.cost))
            }
            AstNodeKind::Conditional(parts) => self.conditional(node, parts),
            AstNodeKind::List(elements) => self.list(elements),
            AstNodeKind::Map(entries) => self.map(entries),
            AstNodeKind::Structure { name, fields } => {
                let is_known = name == "JSONPatch" || name == "Object" || name.starts_with("Object.");
                if !self.scope.makes_objects || !is_known {
                    self.report(node, &format!("undeclared reference to '{name}' (in container '')"));
                }
                let costs = fields.iter().map(|field| self.node(&field.value).cost);
                let cost = costs.fold(40_u64, u64::saturating_add);
                CheckedExpr::computed(Type::object(name, []), cost)
            }
            AstNodeKind::FunctionCall(call) => self.call(node, call),
            AstNodeKind::Comprehension(fold) => self.fold(node, fold),
            AstNodeKind::IfPresent(present) => {
                let of = self.node(&present.of);
                self.local.push((present.name.clone(), CheckedExpr::computed(inner(&of.type_), 1)));
                let body = self.node(&present.body);
                self.local.pop();
                // The optional is evaluated twice: once to test for a value, and once to bind the value to the
                // variable.
                let cost = of.cost.saturating_mul(2).saturating_add(body.cost);
                match present.is_flat {
                    true => CheckedExpr::computed(body.type_, cost.saturating_add(12)),
                    false => CheckedExpr::computed(Type::Optional(Arc::new(body.type_)), cost.saturating_add(13)),
                }
            }
        }
    }

    fn conditional(&mut self, node: &AstNode, parts: &(AstNode, AstNode, AstNode)) -> CheckedExpr {
        let (condition, then, otherwise) = (self.node(&parts.0), self.node(&parts.1), self.node(&parts.2));
        let mut meanings = TypeSubstitutions::default();
        let all = [condition.type_.clone(), then.type_.clone(), otherwise.type_.clone()];
        let any = Type::Param('A');
        let is_assignable = self.is_assignable(&Type::Bool, &condition.type_)
            && meanings.is_assignable(&any, &then.type_)
            && meanings.is_assignable(&any, &otherwise.type_);
        if !is_assignable {
            self.no_overload(node, "_?_:_", &all);
        }
        let cost = condition.cost.saturating_add(then.cost.max(otherwise.cost));
        CheckedExpr::computed(meanings.substituted(&any), cost).of_size(then.size.max(otherwise.size))
    }

    fn list(&mut self, elements: &[Element]) -> CheckedExpr {
        let (mut of, mut cost) = (None, 10_u64);
        for element in elements {
            let checked = self.node(&element.value);
            cost = cost.saturating_add(checked.cost);
            let type_ = if element.is_optional { inner(&checked.type_) } else { checked.type_ };
            of = Some(joined(of, type_));
        }
        let of = of.unwrap_or(Type::Dyn);
        let count = elements.len() as u64;
        CheckedExpr::computed(Type::List(Arc::new(of), count), cost).of_size(count)
    }

    fn map(&mut self, entries: &[MapEntry]) -> CheckedExpr {
        let (mut key_type, mut value_type, mut cost) = (None, None, 30_u64);
        for entry in entries {
            let (key, value) = (self.node(&entry.key), self.node(&entry.value));
            cost = cost.saturating_add(key.cost).saturating_add(value.cost);
            let type_ = if entry.is_optional { inner(&value.type_) } else { value.type_ };
            key_type = Some(joined(key_type, key.type_));
            value_type = Some(joined(value_type, type_));
        }
        let (key, value) = (key_type.unwrap_or(Type::Dyn), value_type.unwrap_or(Type::Dyn));
        let count = entries.len() as u64;
        CheckedExpr::computed(Type::Map(Arc::new(key), Arc::new(value), count), cost).of_size(count)
    }

    fn named(&mut self, node: &AstNode, name: &str) -> CheckedExpr {
        let bare = name.trim_start_matches('.');
        if let Some((_, known)) = self.local.iter().rev().find(|(own, _)| own == name) {
            return known.clone();
        }
        if let Some(type_) = self.scope.names.get(bare) {
            return CheckedExpr::described(type_.clone(), 1);
        }
        if TYPES.contains(&bare) {
            return CheckedExpr::computed(Type::Type, 1).of_size(0);
        }
        CheckedExpr::computed(self.report(node, &format!("undeclared reference to '{name}' (in container '')")), 1)
    }

    fn select(&mut self, node: &AstNode, select: &Select) -> CheckedExpr {
        if let (AstNodeKind::Name(name), SelectMode::Get) = (&select.of.kind, select.mode)
            && !self.local.iter().any(|(own, _)| own == name)
            && let Some(type_) = self.scope.names.get(&format!("{name}.{}", select.field))
        {
            return CheckedExpr::described(type_.clone(), 2);
        }
        let from = self.node(&select.of);
        let (of, was_optional) = match &from.type_ {
            Type::Optional(of) => ((**of).clone(), true),
            other => (other.clone(), false),
        };
        let field = match &of {
            Type::Dyn => Type::Dyn,
            Type::Map(_, value, _) => (**value).clone(),
            Type::Object(object) if object.fields.is_empty() => Type::Dyn,
            Type::Object(object) => match object.fields.get(&select.field) {
                Some(field) => field.clone(),
                None => self.report(node, &format!("undefined field '{}'", select.field)),
            },
            other => {
                let why = format!("type '{other}' does not support field selection");
                self.report(node, &why)
            }
        };
        // Testing for a field is free.
        let own = u64::from(
            select.mode == SelectMode::Try
                || select.mode == SelectMode::Get && matches!(from.type_, Type::Map(..) | Type::Object(_)),
        );
        let cost = from.cost.saturating_add(own);
        match select.mode {
            SelectMode::Test => CheckedExpr::computed(Type::Bool, cost),
            SelectMode::Try => CheckedExpr::computed(Type::Optional(Arc::new(field)), cost),
            SelectMode::Get if was_optional => CheckedExpr::computed(Type::Optional(Arc::new(field)), cost),
            SelectMode::Get if from.is_described && matches!(of, Type::Object(_)) => {
                CheckedExpr::described(field, cost)
            }
            SelectMode::Get => CheckedExpr::computed(field, cost),
        }
    }

    fn call(&mut self, node: &AstNode, call: &FunctionCall) -> CheckedExpr {
        let args: Vec<CheckedExpr> = call.args.iter().map(|arg| self.node(arg)).collect();
        let (own, size) = cost::call_cost(call, &args);
        let cost = args.iter().fold(own, |cost, arg| cost.saturating_add(arg.cost));
        let is_described = args.first().is_some_and(|of| of.is_described);
        let types: Vec<Type> = args.into_iter().map(|arg| arg.type_).collect();
        // An object with known fields may be indexed by any string, constant or not.
        if let ("_[_]" | "_[?_]", [Type::Object(_), _]) = (&*call.name, &types[..]) {
            return CheckedExpr::computed(Type::Dyn, cost);
        }
        // Any value may be compared with null, even if its type is not nullable.
        if let ("_==_" | "_!=_", true) = (&*call.name, types.iter().any(|type_| matches!(type_, Type::Null))) {
            return CheckedExpr::computed(Type::Bool, cost);
        }
        let declared = overloads::lookup(&call.name);
        let same_shape = declared.iter().filter(|declared| declared.is_member == call.is_member);
        let mut result: Option<Type> = None;
        let mut is_known = false;
        for declared in same_shape {
            is_known = true;
            let mut meanings = TypeSubstitutions::default();
            let is_assignable = declared.args.len() == types.len()
                && declared.args.iter().zip(&types).all(|(wanted, found)| meanings.is_assignable(wanted, found));
            if is_assignable {
                result = Some(joined(result, meanings.substituted(&declared.result)));
            }
        }
        // `math.greatest` takes any number of arguments.
        if call.name.starts_with("math.") && types.len() > 2 {
            result = Some(types[0].clone());
        }
        let type_ = match result {
            Some(result) => result,
            None if is_known => self.no_overload_of(node, call, &types),
            None => self.report(node, &format!("undeclared reference to '{}' (in container '')", call.name)),
        };
        match size {
            Some(size) => CheckedExpr::computed(type_, cost).of_size(size),
            None if call.name == "_[_]" && !matches!(type_, Type::Optional(_)) => self.part(is_described, type_, cost),
            None => CheckedExpr::computed(type_, cost),
        }
    }

    /// An element of a list or map. Elements without a schema count as large as the whole of `self`. Kubernetes
    /// estimates them this way, and definitions are written for its limits.
    fn part(&self, is_described: bool, type_: Type, cost: u64) -> CheckedExpr {
        match is_described {
            true => CheckedExpr::described(type_, cost),
            false => {
                let whole = self.scope.names.get("self").map_or(0, cost::described_size);
                CheckedExpr::computed(type_, cost).of_size(whole)
            }
        }
    }

    fn fold(&mut self, node: &AstNode, fold: &Comprehension) -> CheckedExpr {
        let range = self.node(&fold.range);
        let (first, second) = match (&range.type_, &fold.second) {
            (Type::Dyn, _) => (Type::Dyn, Type::Dyn),
            (Type::List(of, _), None) => ((**of).clone(), Type::Dyn),
            (Type::List(of, _), Some(_)) => (Type::Int, (**of).clone()),
            (Type::Map(key, value, _), _) => ((**key).clone(), (**value).clone()),
            (Type::Object(_), _) => (Type::String, Type::Dyn),
            (other, _) => {
                let why = format!(
                    "expression of type '{other}' cannot be range of a comprehension (must be list, map, or dynamic)"
                );
                (self.report(&fold.range, &why), Type::Dyn)
            }
        };
        let element = |type_: Type| self.part(range.is_described, type_, 1);
        // The keys of maps have size zero.
        let is_key = matches!(range.type_, Type::Map(..));
        let first = if is_key { element(first).of_size(0) } else { element(first) };
        let second = element(second);
        let depth = self.local.len();
        self.local.push((fold.name.clone(), first));
        if let Some(name) = &fold.second {
            self.local.push((name.clone(), second));
        }
        let filter = fold.filter.as_ref().map(|filter| self.node(filter));
        let body = self.node(&fold.body);
        self.local.truncate(depth);

        let is_test =
            matches!(fold.kind, ComprehensionKind::All | ComprehensionKind::Exists | ComprehensionKind::ExistsOne);
        let tested = filter.iter().map(|filter| &filter.type_).chain(is_test.then_some(&body.type_));
        for type_ in tested.cloned().collect::<Vec<_>>() {
            if !self.is_assignable(&Type::Bool, &type_) {
                let operator = if fold.kind == ComprehensionKind::Exists { "_||_" } else { "_&&_" };
                self.no_overload(node, operator, &[Type::Bool, type_]);
            }
        }
        let max = match range.type_ {
            Type::List(..) | Type::Map(..) => range.size.min(range.type_.elements()),
            _ => range.type_.elements(),
        };
        let (once, each) = cost::comprehension_cost(fold.kind, body.cost, filter.map(|filter| filter.cost));
        let cost = range.cost.saturating_add(max.saturating_mul(each)).saturating_add(once);
        let type_ = match (fold.kind, &range.type_) {
            (ComprehensionKind::Sorted, own) => own.clone(),
            (ComprehensionKind::List, _) => Type::List(Arc::new(body.type_), max),
            (ComprehensionKind::Values, Type::Map(key, ..)) => Type::Map(key.clone(), Arc::new(body.type_), max),
            (ComprehensionKind::Values | ComprehensionKind::Entries, _) => Type::map(Type::Dyn, Type::Dyn),
            _ => Type::Bool,
        };
        match fold.kind {
            ComprehensionKind::All | ComprehensionKind::Exists | ComprehensionKind::ExistsOne => {
                CheckedExpr::computed(type_, cost)
            }
            _ => CheckedExpr::computed(type_, cost).of_size(max),
        }
    }

    fn is_assignable(&self, wanted: &Type, found: &Type) -> bool {
        TypeSubstitutions::default().is_assignable(wanted, found)
    }

    fn no_overload(&mut self, node: &AstNode, operator: &str, types: &[Type]) -> Type {
        let why = format!("found no matching overload for '{operator}' applied to '({})'", listed(types));
        self.report(node, &why)
    }

    fn no_overload_of(&mut self, node: &AstNode, call: &FunctionCall, types: &[Type]) -> Type {
        match types.split_first() {
            Some((target, rest)) if call.is_member => {
                let (name, rest) = (&call.name, listed(rest));
                let why = format!("found no matching overload for '{name}' applied to '{target}.({rest})'");
                self.report(node, &why)
            }
            _ => self.no_overload(node, &call.name, types),
        }
    }
}

fn listed(types: &[Type]) -> String {
    types.iter().map(Type::to_string).collect::<Vec<_>>().join(", ")
}

/// The type of an optional's value.
fn inner(type_: &Type) -> Type {
    match type_ {
        Type::Optional(of) => (**of).clone(),
        _ => Type::Dyn,
    }
}

/// The type of a value that has one of two types.
fn joined(one: Option<Type>, other: Type) -> Type {
    match one {
        None => other,
        Some(one) if one.to_string() == other.to_string() => one,
        Some(_) => Type::Dyn,
    }
}

fn literal(value: &crate::CelValue) -> Type {
    use crate::CelValue;
    match value {
        CelValue::Null => Type::Null,
        CelValue::Bool(_) => Type::Bool,
        CelValue::Int(_) => Type::Int,
        CelValue::Uint(_) => Type::Uint,
        CelValue::Double(_) => Type::Double,
        CelValue::String(_) => Type::String,
        CelValue::Bytes(_) => Type::Bytes,
        CelValue::Type(_) => Type::Type,
        _ => Type::Dyn,
    }
}
