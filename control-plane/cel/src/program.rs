//! Compiled expressions.

use crate::{
    Activation, Budget, CALL_COST_MAX, CelValue, Declarations, EvalError, Type, ast::AstNode, check,
    compile_error::CompileError, cost::CheckedExpr, eval, parse::parse,
};

/// A parsed and type-checked expression, ready for evaluation.
#[derive(Clone, Debug)]
pub struct Program {
    node: AstNode,
    checked: CheckedExpr,
}

impl Program {
    /// Parses an expression and checks it against the declarations.
    pub fn compile(text: &str, declared: &Declarations) -> Result<Program, CompileError> {
        let node = parse(text)?;
        let checked = check::check(text, &node, declared)?;
        Ok(Program { node, checked })
    }

    /// Like `compile`, but also requires that the value has one of the `wanted` types.
    pub fn of_type(text: &str, declared: &Declarations, wanted: &[Type]) -> Result<Program, CompileError> {
        let program = Program::compile(text, declared)?;
        let found = program.type_();
        if wanted.iter().any(|wanted| crate::types::TypeSubstitutions::default().is_assignable(wanted, found)) {
            return Ok(program);
        }
        let names: Vec<String> = wanted.iter().map(Type::to_string).collect();
        Err(CompileError::new(format!("must evaluate to {}", names.join(" or "))))
    }

    pub fn type_(&self) -> &Type {
        &self.checked.type_
    }

    /// The estimated maximum cost of an evaluation.
    pub fn cost(&self) -> u64 {
        self.checked.cost
    }

    /// Evaluates a single expression. It may cost no more than `CALL_COST_MAX`, even if more is left in the budget.
    pub fn evaluate_once(&self, bindings: &dyn Activation, budget: &mut Budget) -> Result<CelValue, EvalError> {
        let mut own = Budget::new(CALL_COST_MAX.min(budget.left()));
        let value = self.evaluate(bindings, &mut own);
        let spent = CALL_COST_MAX.min(budget.left()) - own.left();
        budget.spend(spent)?;
        value
    }

    /// Whether the expression uses a name.
    pub fn uses(&self, name: &str) -> bool {
        self.node.uses(name)
    }

    pub fn evaluate(&self, bindings: &dyn Activation, budget: &mut Budget) -> Result<CelValue, EvalError> {
        eval::evaluate(&self.node, bindings, budget)
    }
}
