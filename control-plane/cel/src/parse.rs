//! The parser: builds the syntax tree of an expression, expands macros, and enforces the size limits.
//!
//! The grammar is that of CEL's language definition, with the optionals that Kubernetes uses. Each function parses the
//! construct in its name and leaves the rest.

use crate::{
    CelValue, CompileError,
    ast::{
        AstNode, AstNodeKind, Comprehension, ComprehensionKind, Element, FunctionCall, IfPresent, MapEntry, Select,
        SelectMode, StructureField,
    },
    lexer::{self, CelToken, CelTokenKind as Token},
    overloads,
};

/// The maximum length of an expression. The longest in known policies have some thousand characters.
const EXPRESSION_BYTES_MAX: usize = 10 * 1024;

/// How deep expressions may nest. The parser and all later passes recurse.
const DEPTH_MAX: usize = 200;

/// How much a pair of brackets adds to the depth: it contains a whole expression, with everything that may start one.
const BRACKETS_DEPTH: usize = 2;

type ParseResult<T = AstNode> = Result<T, CompileError>;
type Position = (usize, usize);

pub fn parse(text: &str) -> ParseResult {
    if text.len() > EXPRESSION_BYTES_MAX {
        return Err(CompileError::new(format!(
            "the expression is {} bytes, which exceeds the limit of {EXPRESSION_BYTES_MAX}",
            text.len()
        )));
    }
    let words = lexer::tokenize(text).map_err(|(at, why)| syntax_error(text, at, &why))?;
    let mut parser = Parser { text, words, next: 0, depth: 0 };
    let node = parser.expression()?;
    if *parser.token() == Token::End { Ok(node) } else { Err(parser.unexpected("an operator or the end")) }
}

/// An error message for a position in the text, with the line and a marker below it.
pub fn marked(text: &str, (line, column): Position, message: &str) -> String {
    let shown = text.lines().nth(line - 1).unwrap_or_default();
    let dots = ".".repeat(column.saturating_sub(1));
    format!("ERROR: <input>:{line}:{column}: {message}\n | {shown}\n | {dots}^")
}

fn syntax_error(text: &str, at: Position, why: &str) -> CompileError {
    CompileError::new(marked(text, at, &format!("Syntax error: {why}")))
}

struct Parser<'a> {
    text: &'a str,
    /// Ends with `Token::End`, which is never consumed.
    words: Vec<CelToken>,
    next: usize,
    /// A lower bound of the depth in the tree at which the next node will be.
    depth: usize,
}

impl Parser<'_> {
    fn expression(&mut self) -> ParseResult {
        let condition = self.either()?;
        let at = self.at();
        if !self.takes("?") {
            return Ok(condition);
        }
        let then = self.either()?;
        self.expect(":")?;
        let otherwise = self.deeper(1, Self::expression)?;
        Ok(AstNode { kind: AstNodeKind::Conditional(Box::new((condition, then, otherwise))), at })
    }

    fn either(&mut self) -> ParseResult {
        self.joined("||", AstNodeKind::Or, Self::both)
    }

    fn both(&mut self) -> ParseResult {
        self.joined("&&", AstNodeKind::And, |parser| parser.operation(0))
    }

    /// Operands of the same logical operator. They may be evaluated in any order, so the tree is balanced to keep it
    /// flat.
    fn joined(
        &mut self,
        sign: &str,
        join: fn(Box<(AstNode, AstNode)>) -> AstNodeKind,
        term: fn(&mut Self) -> ParseResult,
    ) -> ParseResult {
        fn tree(
            mut terms: Vec<AstNode>,
            signs: &[Position],
            join: fn(Box<(AstNode, AstNode)>) -> AstNodeKind,
        ) -> Option<AstNode> {
            let middle = signs.len() / 2;
            let Some(at) = signs.get(middle) else { return terms.pop() };
            let right = tree(terms.split_off(middle + 1), &signs[middle + 1..], join)?;
            let left = tree(terms, &signs[..middle], join)?;
            Some(AstNode { kind: join(Box::new((left, right))), at: *at })
        }
        let first = term(self)?;
        if !self.is(sign) {
            return Ok(first);
        }
        let (mut terms, mut signs) = (vec![first], Vec::new());
        while self.is(sign) {
            signs.push(self.at());
            self.next += 1;
            terms.push(term(self)?);
        }
        tree(terms, &signs, join).ok_or_else(|| self.unexpected("an expression"))
    }

    /// Comparisons, sums and products, as far as their operators have at least this precedence.
    fn operation(&mut self, strength_min: u8) -> ParseResult {
        let depth = self.depth;
        let mut left = self.signed()?;
        while let Some((name, strength)) = self.operator().filter(|(_, strength)| *strength >= strength_min) {
            let at = self.at();
            self.next += 1;
            // A chain of operators is as deep as it is long.
            self.go_down(1)?;
            let right = self.operation(strength + 1)?;
            left = called(name, false, vec![left, right], at);
        }
        self.depth = depth;
        Ok(left)
    }

    fn operator(&self) -> Option<(&'static str, u8)> {
        let Token::Symbol(sign) = self.token() else { return None };
        Some(match *sign {
            "<" => ("_<_", 0),
            "<=" => ("_<=_", 0),
            ">" => ("_>_", 0),
            ">=" => ("_>=_", 0),
            "==" => ("_==_", 0),
            "!=" => ("_!=_", 0),
            "in" => ("@in", 0),
            "+" => ("_+_", 1),
            "-" => ("_-_", 1),
            "*" => ("_*_", 2),
            "/" => ("_/_", 2),
            "%" => ("_%_", 2),
            _ => return None,
        })
    }

    /// `!a`, `-a`, `a`. Two equal signs in a row cancel out.
    fn signed(&mut self) -> ParseResult {
        let at = self.at();
        let (sign, name) = match self.token() {
            Token::Symbol("!") => ("!", "!_"),
            Token::Symbol("-") if !self.is_negative_number() => ("-", "-_"),
            _ => return self.member(),
        };
        let mut is_odd = false;
        while self.takes(sign) {
            is_odd = !is_odd;
        }
        let of = self.member()?;
        Ok(if is_odd { called(name, false, vec![of], at) } else { of })
    }

    fn is_negative_number(&self) -> bool {
        let next = self.words.get(self.next + 1).map(|token| &token.kind);
        self.is("-") && matches!(next, Some(Token::Integer(_) | Token::Literal(CelValue::Double(_))))
    }

    /// A value followed by member accesses, `a.b[0].c(1)`, or the construction of an object, `Object.spec{a: 1}`.
    fn member(&mut self) -> ParseResult {
        let depth = self.depth;
        let mut is_type = matches!(self.token(), Token::Name(_) | Token::Symbol("."));
        let mut node = self.primary()?;
        is_type &= matches!(node.kind, AstNodeKind::Name(_));
        loop {
            let at = self.at();
            if self.takes(".") {
                let is_optional = self.takes("?");
                let is_call = matches!(self.words.get(self.next + 1), Some(CelToken { kind: Token::Symbol("("), .. }));
                let is_name = matches!(self.token(), Token::Name(_));
                let name = self.field_name()?;
                if is_call && is_name && !is_optional {
                    let at = self.at();
                    let args = self.arguments()?;
                    (node, is_type) = (self.member_call(name, node, args, at)?, false);
                } else {
                    is_type &= is_name && !is_optional;
                    let mode = if is_optional { SelectMode::Try } else { SelectMode::Get };
                    node = selected(node, name, mode, at);
                }
            } else if self.takes("[") {
                let is_optional = self.takes("?");
                let index = self.deeper(BRACKETS_DEPTH, Self::expression)?;
                self.expect("]")?;
                let name = if is_optional { "_[?_]" } else { "_[_]" };
                (node, is_type) = (called(name, false, vec![node, index], at), false);
            } else if is_type && self.takes("{") {
                let name = spelled(&node).unwrap_or_default();
                let fields = self.listed("}", Self::field)?;
                (node, is_type) = (AstNode { kind: AstNodeKind::Structure { name, fields }, at }, false);
            } else {
                self.depth = depth;
                return Ok(node);
            }
            self.go_down(1)?;
        }
    }

    fn primary(&mut self) -> ParseResult {
        let at = self.at();
        if self.is_negative_number() {
            self.next += 1;
            return self.number(true);
        }
        match self.token().clone() {
            Token::Integer(_) => self.number(false),
            Token::Literal(value) => {
                self.next += 1;
                Ok(AstNode { kind: AstNodeKind::Literal(value), at })
            }
            Token::Name(_) | Token::Symbol(".") => self.named(),
            Token::Symbol("(") => {
                self.next += 1;
                let inner = self.deeper(BRACKETS_DEPTH, Self::expression)?;
                self.expect(")")?;
                Ok(inner)
            }
            Token::Symbol("[") => {
                self.next += 1;
                let elements = self.listed("]", |parser| {
                    let is_optional = parser.takes("?");
                    Ok(Element { value: parser.expression()?, is_optional })
                })?;
                Ok(AstNode { kind: AstNodeKind::List(elements), at })
            }
            Token::Symbol("{") => {
                self.next += 1;
                let entries = self.listed("}", |parser| {
                    let is_optional = parser.takes("?");
                    let key = parser.expression()?;
                    parser.expect(":")?;
                    Ok(MapEntry { key, value: parser.expression()?, is_optional })
                })?;
                Ok(AstNode { kind: AstNodeKind::Map(entries), at })
            }
            _ => Err(self.unexpected("a value")),
        }
    }

    /// A number. Its sign has been consumed.
    fn number(&mut self, is_negative: bool) -> ParseResult {
        let at = self.at();
        let value = match self.token() {
            Token::Integer(number) => {
                let number = if is_negative { -i128::from(*number) } else { i128::from(*number) };
                let number =
                    i64::try_from(number).map_err(|_| self.syntax_error(at, &format!("{number} is too large")))?;
                CelValue::Int(number)
            }
            Token::Literal(CelValue::Double(number)) => CelValue::Double(if is_negative { -number } else { *number }),
            _ => return Err(self.unexpected("a number")),
        };
        self.next += 1;
        Ok(AstNode { kind: AstNodeKind::Literal(value), at })
    }

    /// `a`, `a(1)`, and both with a leading dot.
    fn named(&mut self) -> ParseResult {
        let dot = if self.takes(".") { "." } else { "" };
        let at = self.at();
        let Token::Name(name) = self.token() else { return Err(self.unexpected("a name")) };
        if RESERVED.contains(&name.as_str()) {
            return Err(self.syntax_error(at, &format!("reserved identifier: {name}")));
        }
        let name = format!("{dot}{name}");
        self.next += 1;
        if !self.is("(") {
            return Ok(AstNode { kind: AstNodeKind::Name(name), at });
        }
        let at = self.at();
        let mut args = self.arguments()?;
        if name != "has" || args.len() != 1 {
            return Ok(called(&name, false, args, at));
        }
        match args.pop().map(|arg| arg.kind) {
            Some(AstNodeKind::Select(mut select)) if select.mode == SelectMode::Get => {
                select.mode = SelectMode::Test;
                Ok(AstNode { kind: AstNodeKind::Select(select), at })
            }
            _ => Err(self.syntax_error(at, "invalid argument to has() macro")),
        }
    }

    fn arguments(&mut self) -> ParseResult<Vec<AstNode>> {
        self.expect("(")?;
        if self.takes(")") {
            return Ok(Vec::new());
        }
        let args = self.deeper(BRACKETS_DEPTH, |parser| {
            let mut args = vec![parser.expression()?];
            while parser.takes(",") {
                args.push(parser.expression()?);
            }
            Ok(args)
        })?;
        self.expect(")")?;
        Ok(args)
    }

    /// A comma-separated list up to a closing bracket. One trailing comma is allowed.
    fn listed<T>(&mut self, end: &str, read: impl Fn(&mut Self) -> ParseResult<T>) -> ParseResult<Vec<T>> {
        self.deeper(BRACKETS_DEPTH, |parser| {
            let mut all = Vec::new();
            while !(parser.is(end) || all.is_empty() && parser.is(",")) {
                all.push(read(parser)?);
                if !parser.is(",") {
                    break;
                }
                parser.next += 1;
            }
            if all.is_empty() {
                parser.takes(",");
            }
            parser.expect(end)?;
            Ok(all)
        })
    }

    fn field(&mut self) -> ParseResult<StructureField> {
        let is_optional = self.takes("?");
        let name = self.field_name()?;
        self.expect(":")?;
        Ok(StructureField { name, value: self.expression()?, is_optional })
    }

    fn field_name(&mut self) -> ParseResult<String> {
        let (Token::Name(name) | Token::Quoted(name)) = self.token() else { return Err(self.unexpected("a field")) };
        let name = name.clone();
        self.next += 1;
        Ok(name)
    }

    /// A call of a member function. Some are macros, whose arguments are evaluated for each element.
    fn member_call(&self, name: String, of: AstNode, args: Vec<AstNode>, at: Position) -> ParseResult {
        let (kind, has_two_names) = match (name.as_str(), args.len()) {
            ("all", names @ (2 | 3)) => (ComprehensionKind::All, names == 3),
            ("exists", names @ (2 | 3)) => (ComprehensionKind::Exists, names == 3),
            ("exists_one" | "existsOne", names @ (2 | 3)) => (ComprehensionKind::ExistsOne, names == 3),
            ("map", 2 | 3) | ("filter", 2) => (ComprehensionKind::List, false),
            ("transformList", 3 | 4) => (ComprehensionKind::List, true),
            ("transformMap", 3 | 4) => (ComprehensionKind::Values, true),
            ("transformMapEntry", 3 | 4) => (ComprehensionKind::Entries, true),
            ("sortBy", 2) => (ComprehensionKind::Sorted, false),
            ("optMap" | "optFlatMap", 2) => {
                let mut args = args.into_iter();
                let (variable, body) = (self.variable(args.next())?, self.last(args.next())?);
                let present = IfPresent { of, name: variable, body, is_flat: name == "optFlatMap" };
                return Ok(AstNode { kind: AstNodeKind::IfPresent(Box::new(present)), at });
            }
            _ => {
                // `math.greatest(…)` and `optional.none()` are functions with a dot in their name, and not members.
                if let AstNodeKind::Name(prefix) = &of.kind {
                    let name = format!("{prefix}.{name}");
                    if !overloads::lookup(&name).is_empty() {
                        return Ok(called(&name, false, args, at));
                    }
                }
                return Ok(called(&name, true, std::iter::once(of).chain(args).collect(), at));
            }
        };
        let element = args.first().cloned();
        let mut args = args.into_iter();
        let first = self.variable(args.next())?;
        let second = if has_two_names { Some(self.variable(args.next())?) } else { None };
        let (filter, body) = match (args.next(), args.next()) {
            (filter, Some(body)) => (filter, Some(body)),
            (filter, None) if name == "filter" => (filter, element),
            (body, None) => (None, body),
        };
        let fold = Comprehension { kind, range: of, name: first, second, filter, body: self.last(body)? };
        Ok(AstNode { kind: AstNodeKind::Comprehension(Box::new(fold)), at })
    }

    fn variable(&self, arg: Option<AstNode>) -> ParseResult<String> {
        let arg = self.last(arg)?;
        match arg.kind {
            AstNodeKind::Name(name) => Ok(name),
            _ => Err(self.syntax_error(arg.at, "argument must be a simple name")),
        }
    }

    fn last(&self, arg: Option<AstNode>) -> ParseResult {
        arg.ok_or_else(|| self.unexpected("an argument"))
    }

    fn token(&self) -> &Token {
        self.words.get(self.next).map_or(&Token::End, |token| &token.kind)
    }

    fn at(&self) -> Position {
        self.words.get(self.next).or(self.words.last()).map_or((1, 1), |token| token.at)
    }

    fn is(&self, sign: &str) -> bool {
        matches!(self.token(), Token::Symbol(own) if *own == sign)
    }

    fn takes(&mut self, sign: &str) -> bool {
        let is_it = self.is(sign);
        self.next += usize::from(is_it);
        is_it
    }

    fn expect(&mut self, sign: &str) -> ParseResult<()> {
        if self.takes(sign) { Ok(()) } else { Err(self.unexpected(&format!("'{sign}'"))) }
    }

    fn go_down(&mut self, steps: usize) -> ParseResult<()> {
        self.depth += steps;
        if self.depth > DEPTH_MAX {
            return Err(
                self.syntax_error(self.at(), &format!("the expression is nested more than {DEPTH_MAX} levels deep"))
            );
        }
        Ok(())
    }

    fn deeper<T>(&mut self, steps: usize, read: impl FnOnce(&mut Self) -> ParseResult<T>) -> ParseResult<T> {
        let depth = self.depth;
        self.go_down(steps)?;
        let read = read(self);
        self.depth = depth;
        read
    }

    fn syntax_error(&self, at: Position, why: &str) -> CompileError {
        syntax_error(self.text, at, why)
    }

    fn unexpected(&self, wanted: &str) -> CompileError {
        let found = match self.token() {
            Token::Name(name) | Token::Quoted(name) => format!("'{name}'"),
            Token::Symbol(sign) => format!("'{sign}'"),
            Token::Integer(_) | Token::Literal(_) => "a literal".to_owned(),
            Token::End => "the end of the expression".to_owned(),
        };
        self.syntax_error(self.at(), &format!("expected {wanted}, found {found}"))
    }
}

fn called(name: &str, is_member: bool, args: Vec<AstNode>, at: Position) -> AstNode {
    AstNode { kind: AstNodeKind::FunctionCall(FunctionCall { name: name.to_owned(), is_member, args }), at }
}

/// A field access, or the name of a type that has dots.
fn selected(of: AstNode, field: String, mode: SelectMode, at: Position) -> AstNode {
    let kind = AstNodeKind::Select(Box::new(Select { of, field, mode }));
    let node = AstNode { kind, at };
    match spelled(&node).and_then(|name| TYPES.iter().find(|known| **known == name)) {
        Some(name) => AstNode { kind: AstNodeKind::Literal(CelValue::Type((*name).into())), at },
        None => node,
    }
}

/// The dotted name `a.b.c` that a node consists of, if it is one.
fn spelled(node: &AstNode) -> Option<String> {
    match &node.kind {
        AstNodeKind::Name(name) => Some(name.clone()),
        AstNodeKind::Literal(CelValue::Type(name)) => Some(name.to_string()),
        AstNodeKind::Select(select) if select.mode == SelectMode::Get => {
            Some(format!("{}.{}", spelled(&select.of)?, select.field))
        }
        _ => None,
    }
}

/// Names of types that have dots.
const TYPES: &[&str] = &[
    "google.protobuf.Duration",
    "google.protobuf.Timestamp",
    "kubernetes.Quantity",
    "kubernetes.Semver",
    "kubernetes.URL",
    "net.CIDR",
    "net.IP",
];

/// Reserved words of the language. Fields may have these names.
const RESERVED: &[&str] = &[
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];
