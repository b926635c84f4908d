//! Locates functions in a source file, and the parts of a function that can be mutated.

use std::{collections::BTreeSet, ops::Range};

use syn::{
    Attribute, ExprAsync, ExprClosure, ImplItemFn, ItemFn, ItemImpl, ItemMod, ItemTrait, Signature,
    TraitItemFn, Type, TypeImplTrait,
    spanned::Spanned,
    visit::{self, Visit},
};

/// A function outside of test modules.
pub(crate) struct Function {
    name: String,
    /// `name`, or `Type::name` for an associated function.
    path: String,
    /// Its bytes in the file.
    pub(crate) range: Range<usize>,
}

impl Function {
    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.path == name || self.name == name
    }
}

/// Whether `source` may define one of these functions. This is much cheaper than parsing it.
pub(crate) fn may_define(source: &str, names: &BTreeSet<&str>) -> bool {
    source.split("fn ").skip(1).any(|rest| {
        let mut words = rest.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_');
        words.next().is_some_and(|name| names.contains(name))
    })
}

/// Returns the functions of a file in source order. Nested functions belong to their parent.
pub(crate) fn in_file(source: &str) -> syn::Result<Vec<Function>> {
    let mut finder = Finder::default();
    finder.visit_file(&syn::parse_file(source)?);
    Ok(finder.found)
}

#[derive(Default)]
struct Finder {
    prefix: String,
    found: Vec<Function>,
}

impl Finder {
    fn add(&mut self, signature: &Signature, item: &impl Spanned) {
        let name = signature.ident.to_string();
        let path = format!("{}{name}", self.prefix);
        self.found.push(Function { name, path, range: item.span().byte_range() });
    }
}

fn is_cfg_test(attribute: &Attribute) -> bool {
    attribute.path().is_ident("cfg")
        && attribute.parse_args::<syn::Ident>().is_ok_and(|condition| condition == "test")
}

impl Visit<'_> for Finder {
    fn visit_item_mod(&mut self, module: &ItemMod) {
        if !module.attrs.iter().any(is_cfg_test) {
            visit::visit_item_mod(self, module);
        }
    }

    fn visit_item_impl(&mut self, item: &ItemImpl) {
        if let Type::Path(owner) = &*item.self_ty
            && let Some(owner) = owner.path.segments.last()
        {
            self.prefix = format!("{}::", owner.ident);
        }
        visit::visit_item_impl(self, item);
        self.prefix.clear();
    }

    fn visit_item_trait(&mut self, item: &ItemTrait) {
        self.prefix = format!("{}::", item.ident);
        visit::visit_item_trait(self, item);
        self.prefix.clear();
    }

    fn visit_item_fn(&mut self, item: &ItemFn) {
        self.add(&item.sig, item);
    }

    fn visit_impl_item_fn(&mut self, item: &ImplItemFn) {
        self.add(&item.sig, item);
    }

    fn visit_trait_item_fn(&mut self, item: &TraitItemFn) {
        self.add(&item.sig, item);
    }
}

/// The parts of one function, as byte ranges of its text.
#[derive(Default)]
pub(crate) struct Layout {
    /// Expressions that can be switched at run time. This is the function body, unless it returns
    /// `impl Trait`: two variants would then have different types, so the bodies of its closures
    /// and async blocks are used instead.
    pub(crate) bodies: Vec<Range<usize>>,
    /// The `const` keyword, or an empty range.
    pub(crate) constness: Range<usize>,
    returns_opaque_type: bool,
}

impl Layout {
    pub(crate) fn parse(function: &str) -> syn::Result<Self> {
        let ImplItemFn { sig, block, .. } = syn::parse_str(function)?;
        let constness = sig.constness.map_or(0..0, |keyword| keyword.span.byte_range());
        let mut layout = Self { constness, ..Self::default() };
        layout.visit_return_type(&sig.output);
        if layout.returns_opaque_type {
            layout.visit_block(&block);
        } else {
            layout.bodies.push(block.span().byte_range());
        }
        Ok(layout)
    }

    /// Returns `function` with empty bodies.
    pub(crate) fn skeleton(&self, function: &str) -> String {
        let mut skeleton = function.to_owned();
        self.bodies.iter().rev().for_each(|body| skeleton.replace_range(body.clone(), "{}"));
        skeleton
    }
}

impl Visit<'_> for Layout {
    fn visit_type_impl_trait(&mut self, _: &TypeImplTrait) {
        self.returns_opaque_type = true;
    }

    fn visit_expr_closure(&mut self, closure: &ExprClosure) {
        self.bodies.push(closure.body.span().byte_range());
    }

    fn visit_expr_async(&mut self, expression: &ExprAsync) {
        self.bodies.push(expression.block.span().byte_range());
    }
}
