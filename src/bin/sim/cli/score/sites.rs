//! Finds the places in a source file at which a mutant can be generated, and puts chosen ones behind switches.
//!
//! A switch is asked only when its mutant would decide otherwise than the source. So one run with all switches off shows which
//! mutants could change that run at all. No drawn mutant adds a line, so the copy has the line numbers of the source.

use std::ops::{Range, RangeInclusive};

use cairn_sim::bugs::mutant::Edit;
use serde::Serialize;
use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Attribute, BinOp, Expr, Stmt};

/// The functions that the switches call. The copy has them at the end of `cairn_model::mark`.
pub const SWITCHES: &str = r#"
#[doc(hidden)]
pub fn decides(name: &'static str) -> bool {
    hit(name);
    is_bug_on(name)
}

#[doc(hidden)]
pub fn replaced(name: &'static str, mutated: bool, original: bool) -> bool {
    if original != mutated && decides(name) { mutated } else { original }
}

#[doc(hidden)]
pub fn compared<A: PartialOrd<B> + ?Sized, B: ?Sized>(name: &'static str, operator: &str, left: &A, right: &B) -> bool {
    match operator {
        "<" => replaced(name, left <= right, left < right),
        "<=" => replaced(name, left < right, left <= right),
        ">" => replaced(name, left >= right, left > right),
        _ => replaced(name, left > right, left >= right),
    }
}
"#;

/// How a mutant differs from the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A statement that is only run for its effect is skipped.
    Statement,
    /// The condition of an `if` or of a match arm is never true.
    Condition,
    /// An operand of `&&` or `||` is dropped.
    Operand,
    /// `<` and `<=` change places, or `>` and `>=`.
    Bound,
    /// A bug from the file of `--bugs`.
    Written,
}

impl Kind {
    /// Those that are drawn, in the order in which they can contain each other.
    pub const DRAWN: [Self; 4] = [Self::Statement, Self::Condition, Self::Operand, Self::Bound];

    /// For tables.
    pub fn title(self) -> &'static str {
        match self {
            Self::Statement => "skipped statement",
            Self::Condition => "false condition",
            Self::Operand => "dropped operand",
            Self::Bound => "moved bound",
            Self::Written => "written bug",
        }
    }
}

/// A place at which the source can be mutated.
#[derive(Clone, Debug, Serialize)]
pub struct Site {
    /// The path within the repository.
    pub file: String,
    /// From 1.
    pub line: usize,
    /// What the mutant does here.
    pub kind: Kind,
    /// The code that it changes, on one line.
    pub code: String,
    /// The lines of the function that has it.
    #[serde(skip)]
    pub function: RangeInclusive<usize>,
    #[serde(skip)]
    bytes: Range<usize>,
    #[serde(skip)]
    change: Change,
}

#[derive(Clone, Debug)]
enum Change {
    Skip,
    /// The value that the expression always has.
    Constant(bool),
    /// The bytes of the operator.
    Comparison(Range<usize>),
    /// The text that replaces it, as in `sim/bugs/mutants.toml`.
    Written(Edit),
}

impl Site {
    /// The place of an edit in the text of its file. `what` describes the bug.
    ///
    /// # Errors
    /// The edit's old text does not occur exactly once.
    pub fn of_edit(edit: &Edit, what: &str, text: &str) -> Result<Self, String> {
        let bytes = edit.find(text)?;
        let line = text[..bytes.start].matches('\n').count() + 1;
        let (file, code, change) = (edit.file.clone(), what.to_owned(), Change::Written(edit.clone()));
        // A written bug that does not compile is an error, so it needs no function.
        Ok(Self { file, line, kind: Kind::Written, code, function: 0..=0, bytes, change })
    }

    /// Whether the two have code in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.file == other.file && self.bytes.start <= other.bytes.end && other.bytes.start <= self.bytes.end
    }
}

/// All sites of a file, outside its tests, constants and macro calls.
///
/// # Errors
/// The file is no Rust.
pub fn find(file: &str, text: &str) -> Result<Vec<Site>, String> {
    let syntax = syn::parse_file(text).map_err(|error| format!("parse {file}: {error}"))?;
    let mut finder = Finder { file, text, function: None, sites: Vec::new() };
    finder.visit_file(&syntax);
    Ok(finder.sites)
}

struct Finder<'a> {
    file: &'a str,
    text: &'a str,
    function: Option<RangeInclusive<usize>>,
    sites: Vec<Site>,
}

fn is_for_tests(attributes: &[Attribute]) -> bool {
    let is_test = |meta: &syn::MetaList| meta.path.is_ident("cfg") && meta.tokens.to_string() == "test";
    attributes.iter().any(|attribute| attribute.meta.require_list().is_ok_and(is_test))
}

/// Whether an expression is `let PATTERN = VALUE`, or several conditions. Neither is a single value.
fn is_compound(expression: &Expr) -> bool {
    match expression {
        Expr::Let(_) => true,
        Expr::Binary(binary) => matches!(binary.op, BinOp::And(_) | BinOp::Or(_)),
        _ => false,
    }
}

/// Whether a statement with this expression is a call or an assignment. Without a `drop`, borrows would no longer compile.
fn has_only_effects(expression: &Expr) -> bool {
    match expression {
        Expr::Call(call) => !matches!(&*call.func, Expr::Path(function) if function.path.is_ident("drop")),
        Expr::MethodCall(_) | Expr::Assign(_) => true,
        Expr::Try(inner) => has_only_effects(&inner.expr),
        Expr::Await(inner) => has_only_effects(&inner.base),
        Expr::Binary(binary) => matches!(
            binary.op,
            BinOp::AddAssign(_) | BinOp::SubAssign(_) | BinOp::BitOrAssign(_) | BinOp::BitAndAssign(_)
        ),
        _ => false,
    }
}

impl Finder<'_> {
    fn add(&mut self, kind: Kind, node: &impl Spanned, change: Change) {
        let Some(function) = self.function.clone() else { return };
        let (line, bytes) = (node.span().start().line, node.span().byte_range());
        let code = Vec::from_iter(self.text[bytes.clone()].split_whitespace()).join(" ");
        self.sites.push(Site { file: self.file.into(), line, kind, code, function, bytes, change });
    }

    fn add_condition(&mut self, condition: &Expr) {
        if !is_compound(condition) {
            self.add(Kind::Condition, condition, Change::Constant(false));
        }
    }

    fn visit_function(&mut self, attributes: &[Attribute], signature: &syn::Signature, body: &syn::Block) {
        if is_for_tests(attributes) || signature.constness.is_some() {
            return;
        }
        let outer = self.function.replace(signature.span().start().line..=body.span().end().line);
        self.visit_block(body);
        self.function = outer;
    }
}

impl Visit<'_> for Finder<'_> {
    fn visit_item_mod(&mut self, module: &syn::ItemMod) {
        if !is_for_tests(&module.attrs) {
            visit::visit_item_mod(self, module);
        }
    }

    fn visit_item_impl(&mut self, block: &syn::ItemImpl) {
        if !is_for_tests(&block.attrs) {
            visit::visit_item_impl(self, block);
        }
    }

    fn visit_item_const(&mut self, _: &syn::ItemConst) {}

    fn visit_item_static(&mut self, _: &syn::ItemStatic) {}

    fn visit_expr_const(&mut self, _: &syn::ExprConst) {}

    fn visit_item_fn(&mut self, function: &syn::ItemFn) {
        self.visit_function(&function.attrs, &function.sig, &function.block);
    }

    fn visit_impl_item_fn(&mut self, function: &syn::ImplItemFn) {
        self.visit_function(&function.attrs, &function.sig, &function.block);
    }

    fn visit_trait_item_fn(&mut self, function: &syn::TraitItemFn) {
        if let Some(body) = &function.default {
            self.visit_function(&function.attrs, &function.sig, body);
        }
    }

    fn visit_stmt(&mut self, statement: &Stmt) {
        if let Stmt::Expr(expression, Some(_)) = statement
            && has_only_effects(expression)
        {
            self.add(Kind::Statement, statement, Change::Skip);
        }
        visit::visit_stmt(self, statement);
    }

    fn visit_expr_if(&mut self, branch: &syn::ExprIf) {
        self.add_condition(&branch.cond);
        visit::visit_expr_if(self, branch);
    }

    fn visit_pat_guard(&mut self, pattern: &syn::PatGuard) {
        self.add_condition(&pattern.guard);
        visit::visit_pat_guard(self, pattern);
    }

    fn visit_expr_binary(&mut self, binary: &syn::ExprBinary) {
        match binary.op {
            BinOp::And(_) | BinOp::Or(_) => {
                let neutral = matches!(binary.op, BinOp::And(_));
                for operand in [&*binary.left, &*binary.right].into_iter().filter(|operand| !is_compound(operand)) {
                    self.add(Kind::Operand, operand, Change::Constant(neutral));
                }
            }
            BinOp::Lt(_) | BinOp::Le(_) | BinOp::Gt(_) | BinOp::Ge(_) => {
                self.add(Kind::Bound, binary, Change::Comparison(binary.op.span().byte_range()));
            }
            _ => {}
        }
        visit::visit_expr_binary(self, binary);
    }
}

/// The text of a file with these of its sites behind switches, each of which has a name.
pub fn plant(file: &str, text: &str, sites: &[(&str, &Site)]) -> String {
    let mark = if file.starts_with("crates/model/") { "crate::mark" } else { "cairn_model::mark" };
    // Sites nest, so the outer one comes first.
    let mut sites = sites.to_vec();
    sites.sort_by_key(|(_, site)| (site.bytes.start, std::cmp::Reverse(site.bytes.end), site.kind));

    // Of the edits at one offset, closings come first, and the inner closing before the outer.
    let mut edits = Vec::new();
    for (depth, (name, site)) in (1_isize..).zip(sites) {
        let (opening, closing) = match &site.change {
            Change::Skip => (format!("if !{mark}::decides({name:?}) {{ "), " }"),
            Change::Constant(value) => (format!("{mark}::replaced({name:?}, {value}, "), ")"),
            Change::Comparison(operator) => {
                edits.push((operator.clone(), 0, "), &(".to_owned()));
                (format!("{mark}::compared({name:?}, {:?}, &(", &text[operator.clone()]), "))")
            }
            Change::Written(edit) => {
                edits.push((site.bytes.clone(), 0, edit.behind(&format!("{mark}::decides({name:?})"))));
                continue;
            }
        };
        edits.push((site.bytes.start..site.bytes.start, depth, opening));
        edits.push((site.bytes.end..site.bytes.end, -depth, closing.to_owned()));
    }
    edits.sort_by_key(|(bytes, order, _)| (bytes.start, *order));

    let (mut planted, mut done) = (String::new(), 0);
    for (bytes, _, new) in edits {
        planted.push_str(&text[done..bytes.start]);
        planted.push_str(&new);
        done = bytes.end;
    }
    planted + &text[done..]
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "
const FITS: bool = 1 < 2;

fn größe(all: &mut Vec<u8>, limit: Option<usize>) {
    if let Some(limit) = limit && all.len() >= limit {
        all.retain(|byte| *byte > 0);
        drop(limit);
    }
}

#[cfg(test)]
mod tests {
    fn helper() { check(1 < 2); }
}";

    #[test]
    fn nested_sites_are_planted_and_constants_and_tests_are_left_alone() {
        let sites = find("crates/state/src/lib.rs", SOURCE).unwrap();
        let found = Vec::from_iter(sites.iter().map(|site| (site.line, site.kind, &*site.code)));
        assert_eq!(
            found,
            [
                (5, Kind::Operand, "all.len() >= limit"),
                (5, Kind::Bound, "all.len() >= limit"),
                (6, Kind::Statement, "all.retain(|byte| *byte > 0);"),
                (6, Kind::Bound, "*byte > 0"),
            ]
        );
        let named = Vec::from_iter(["a", "b", "c", "d"].into_iter().zip(&sites).rev());
        let planted = plant("crates/state/src/lib.rs", SOURCE, &named).replace("cairn_model::mark::", "");
        assert_eq!(
            Vec::from_iter(planted.lines().skip(4).take(2).map(str::trim)),
            [
                r#"if let Some(limit) = limit && replaced("a", true, compared("b", ">=", &(all.len() ), &( limit))) {"#,
                r#"if !decides("c") { all.retain(|byte| compared("d", ">", &(*byte ), &( 0))); }"#,
            ]
        );
    }
}
