//! Generates CEL expressions from the declarations of all functions, then compiles and evaluates them.
//!
//! Expressions are mostly well typed, so that they are evaluated. `dyn` lets values of any type through all the same,
//! as it does for the fields of objects.

use std::sync::{Arc, LazyLock};

use copepod_cel::{Budget, Declarations, Overload, Program, Type, Variables, overloads, to_json};
use serde_json::json;

use crate::{FuzzInput, FuzzTarget, scalars};

pub const TARGET: FuzzTarget = FuzzTarget { name: "cel", run, examples: &[] };

const DEPTH_MAX: usize = 4;

/// Far below the real limit, so that no input takes long.
const COST_MAX: u64 = 20_000;

/// Rust sorts up to 20 elements by insertion, which tolerates an order that is not total.
pub const LONG_LIST: usize = 21;

const DOUBLES: &[&str] = &[
    "0.5",
    "-0.0",
    "1e308",
    "-1e308",
    "5e-324",
    "9223372036854775808.0",
    "9007199254740992.0",
    "(0.0/0.0)",
    "(1.0/0.0)",
];

const VARIABLES: &[&str] = &["self", "self.list", "self.map", "self.text", "self.none", "self.?none", "self.list[1]"];

fn run(input: &mut FuzzInput<'_>) {
    evaluate(input);
}

/// Returns whether the expression had a value.
pub fn evaluate(input: &mut FuzzInput<'_>) -> bool {
    let text = match input.below(16) {
        15 => String::from_utf8_lossy(input.rest()).into_owned(),
        14 => scalars::damaged(&expression(input), input),
        _ => expression(input),
    };
    input.note(format_args!("{text}"));
    let mut declarations = Declarations::default().with("self", Type::Dyn);
    declarations.makes_objects = true;
    let program = match Program::compile(&text, &declarations) {
        Ok(program) => program,
        Err(error) => {
            assert!(!error.to_string().is_empty(), "an error says what is wrong");
            return false;
        }
    };
    let object = json!({"list": [1, "a", 2.5, null, [u64::MAX]], "map": {"a": 1, "é": {}}, "text": "aé🦐"});
    let variables = Variables::default().with("self", (&object).into());
    program.evaluate(&variables, &mut Budget::new(COST_MAX)).and_then(|value| to_json(&value)).is_ok()
}

pub fn expression(input: &mut FuzzInput<'_>) -> String {
    let mut generator = Generator { input, variables: Vec::new() };
    let wanted = if generator.input.one_in(4) { generator.any_type() } else { Type::Dyn };
    generator.compound(&wanted, DEPTH_MAX)
}

struct Generator<'a, 'b> {
    input: &'a mut FuzzInput<'b>,
    /// The types of the variables `v0`, `v1` and so on of the enclosing macros.
    variables: Vec<Type>,
}

impl Generator<'_, '_> {
    fn any_type(&mut self) -> Type {
        match self.input.below(16) {
            0 | 1 => Type::Int,
            2 | 3 => Type::String,
            4 => Type::Double,
            5 => Type::Uint,
            6 => Type::Bool,
            7 => Type::Bytes,
            8 => Type::Duration,
            9 => Type::Timestamp,
            10 => Type::list(self.any_type()),
            11 => Type::map(Type::String, self.any_type()),
            12 => Type::Optional(Arc::new(self.any_type())),
            _ => Type::Dyn,
        }
    }

    fn of(&mut self, wanted: &Type, depth: usize) -> String {
        match self.input.below(8) {
            _ if depth == 0 => self.literal(wanted, 0),
            0..4 => self.literal(wanted, depth - 1),
            4 => self.variable(wanted),
            _ => self.compound(wanted, depth - 1),
        }
    }

    fn variable(&mut self, wanted: &Type) -> String {
        match self.variables.iter().rposition(|declared| fits(declared, wanted)) {
            Some(number) => format!("v{number}"),
            None => (*self.input.pick(VARIABLES)).to_owned(),
        }
    }

    fn compound(&mut self, wanted: &Type, depth: usize) -> String {
        match self.input.below(16) {
            15 => {
                let condition = self.of(&Type::Bool, depth);
                format!("({condition} ? {} : {})", self.of(wanted, depth), self.of(wanted, depth))
            }
            14 => format!("dyn({})", self.of(&Type::Dyn, depth)),
            13 => format!(
                "dyn({} {} {})",
                self.of(&Type::Bool, depth),
                self.input.pick(&["&&", "||"]),
                self.of(&Type::Bool, depth)
            ),
            12 => format!("dyn(Object.spec{{a: {}, ?b: self.?text}})", self.of(&Type::Dyn, depth)),
            10 | 11 => format!("dyn({})", self.comprehension(depth)),
            _ => self.call(wanted, depth),
        }
    }

    fn call(&mut self, wanted: &Type, depth: usize) -> String {
        static ALL: LazyLock<Vec<(&str, &Overload)>> = LazyLock::new(|| {
            overloads().iter().flat_map(|(name, all)| all.iter().map(move |one| (name.as_str(), one))).collect()
        });
        let fitting: Vec<_> = ALL.iter().filter(|(_, overload)| fits(&overload.result, wanted)).collect();
        let (name, overload) = **self.input.pick(&fitting);
        let parameter = if matches!(overload.result, Type::Param(_)) { wanted.clone() } else { self.any_type() };
        let types = overload.args.iter().map(|declared| substituted(declared, &parameter));
        let arguments: Vec<String> = types.map(|type_| self.of(&type_, depth)).collect();
        match (name, arguments.as_slice()) {
            (_, [target, rest @ ..]) if overload.is_member => format!("({target}).{name}({})", rest.join(", ")),
            ("@in", [item, all]) => format!("({item} in {all})"),
            ("_[_]", [all, index]) => format!("({all})[{index}]"),
            ("_[?_]", [all, index]) => format!("({all})[?{index}]"),
            (_, [operand]) if name.ends_with('_') => format!("{}({operand})", name.trim_matches('_')),
            (_, [left, right]) if name.ends_with('_') => format!("({left} {} {right})", name.trim_matches('_')),
            _ => format!("{name}({})", arguments.join(", ")),
        }
    }

    fn comprehension(&mut self, depth: usize) -> String {
        let item = self.any_type();
        let entry = Type::map(Type::String, Type::Dyn);
        let optional = Type::Optional(Arc::new(Type::Dyn));
        let macros = [
            ("all", Type::Bool),
            ("exists", Type::Bool),
            ("exists_one", Type::Bool),
            ("filter", Type::Bool),
            ("map", Type::Dyn),
            ("sortBy", item.clone()),
            ("transformList", Type::Dyn),
            ("transformMap", Type::Dyn),
            ("transformMapEntry", entry),
            ("optMap", Type::Dyn),
            ("optFlatMap", optional),
        ];
        let (name, body) = self.input.pick(&macros);
        let range = match self.input.one_in(4) {
            _ if name.starts_with("opt") => Type::Optional(Arc::new(item.clone())),
            true => Type::map(Type::String, item.clone()),
            false => Type::list(item.clone()),
        };
        let range = self.of(&range, depth);
        let number = self.variables.len();
        let index = if name.starts_with("transform") { format!("i{number}, ") } else { String::new() };
        self.variables.push(item);
        let body = if self.input.one_in(3) { self.variable(body) } else { self.of(body, depth) };
        self.variables.pop();
        format!("({range}).{name}({index}v{number}, {body})")
    }

    fn literal(&mut self, wanted: &Type, depth: usize) -> String {
        let input = &mut *self.input;
        let mut parsed =
            |function: &str, texts: &[&str]| format!("{function}({})", json!(scalars::text_of(texts, input)));
        match wanted {
            Type::Duration => parsed("duration", scalars::DURATIONS),
            Type::Timestamp => parsed("timestamp", scalars::TIMES),
            Type::Named("kubernetes.Quantity") => parsed("quantity", scalars::QUANTITIES),
            Type::Named("kubernetes.URL") => parsed("url", scalars::URLS),
            Type::Named("kubernetes.Semver") => parsed("semver", scalars::VERSIONS),
            Type::Named("net.IP") => parsed("ip", scalars::ADDRESSES),
            Type::Named("net.CIDR") => parsed("cidr", scalars::RANGES),
            Type::Named("kubernetes.NamedFormat") => self.call(wanted, 0),
            Type::Bool => input.one_in(2).to_string(),
            Type::Int => scalars::integer(input).to_string(),
            Type::Uint => format!("{}u", scalars::integer(input).cast_unsigned()),
            Type::Double => (*input.pick(DOUBLES)).to_owned(),
            Type::String | Type::Text(_) => json!(scalars::text(input)).to_string(),
            Type::Bytes => format!("b'a\\x{:02x}'", input.byte()),
            Type::Optional(_) if input.one_in(4) => "optional.none()".to_owned(),
            Type::Optional(of) => format!("optional.of({})", self.of(of, depth)),
            Type::List(of, _) if input.one_in(4) => self.long_list(of),
            Type::List(of, _) => {
                let items: Vec<String> = (0..input.below(4)).map(|_| self.of(of, depth)).collect();
                format!("[{}]", items.join(", "))
            }
            Type::Map(key, value, _) => {
                let n_entries = input.below(3);
                let entry = |_| format!("{}: {}", self.literal(key, 0), self.of(value, depth));
                format!("{{{}}}", (0..n_entries).map(entry).collect::<Vec<_>>().join(", "))
            }
            Type::Dyn => {
                let type_ = self.any_type();
                format!("dyn({})", self.of(&type_, depth))
            }
            _ => "dyn(null)".to_owned(),
        }
    }

    /// Distinct numbers in no order, with a few other values among them.
    fn long_list(&mut self, of: &Type) -> String {
        let length = LONG_LIST + self.input.below(16);
        let item = |_| match of {
            _ if self.input.one_in(6) => self.literal(of, 0),
            Type::Double => format!("{}.0", self.input.byte()),
            Type::Int => self.input.byte().to_string(),
            _ => format!("dyn({})", self.input.byte()),
        };
        format!("[{}]", (0..length).map(item).collect::<Vec<_>>().join(", "))
    }
}

/// Whether a value of the type `found` is likely to pass for `wanted`.
fn fits(found: &Type, wanted: &Type) -> bool {
    match (found, wanted) {
        (Type::Named(found), Type::Named(wanted)) => found == wanted,
        (_, Type::Named("kubernetes.NamedFormat")) => false,
        (Type::Dyn | Type::Param(_), _) | (_, Type::Dyn) => true,
        _ => std::mem::discriminant(found) == std::mem::discriminant(wanted),
    }
}

/// The declared type, with `parameter` for every type parameter.
fn substituted(declared: &Type, parameter: &Type) -> Type {
    match declared {
        Type::Param(_) => parameter.clone(),
        Type::List(of, _) => Type::list(substituted(of, parameter)),
        Type::Map(key, value, _) => Type::map(substituted(key, parameter), substituted(value, parameter)),
        Type::Optional(of) => Type::Optional(Arc::new(substituted(of, parameter))),
        other => other.clone(),
    }
}
