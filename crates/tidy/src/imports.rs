//! Finds the dependencies between the top-level modules of a crate.
//!
//! Test code and documentation are ignored. A name that the crate root re-exports counts as a
//! dependency on the module that it is re-exported from.

use std::collections::{BTreeMap, BTreeSet};

use syn::{
    Attribute, Ident, ImplItemFn, Item, ItemMod, ItemUse, Macro, UseTree, Visibility,
    visit::{self, Visit},
};

use crate::File;

/// A reference from one top-level module to another.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Import {
    /// The full path of the module that contains the reference.
    pub from: Vec<String>,
    /// The top-level module that is referenced. For an item that the crate root defines itself,
    /// this is the item's name, and for a glob import of the root it is `*`.
    pub to: String,
}

/// Returns the imports of the library, or else the binary, whose `files` are in the directory `src`.
///
/// # Panics
///
/// If the file of a module is missing or is not valid Rust.
#[must_use]
pub fn imports(src: &str, files: &[File]) -> BTreeSet<Import> {
    let mut scanner = Scanner { src, files, ..Scanner::default() };
    let is_library = files.iter().any(|file| file.path == format!("{src}/lib.rs"));
    scanner.scan_file(if is_library { "lib" } else { "main" });
    let Scanner { references, mut reexports, top_level, globbed, mut exports, .. } = scanner;
    for module in globbed {
        reexports.extend(exports.remove(&module).unwrap_or_default());
    }
    // A function may have the name of a module, as `kontiki_sim::check` does.
    reexports.retain(|name, _| !top_level.contains(name));
    let resolve = |Import { from, to }| match reexports.get(&to) {
        Some(origin) => top_level.contains(origin).then(|| Import { from, to: origin.clone() }),
        None => Some(Import { from, to }),
    };
    references.into_iter().filter_map(resolve).filter(|it| it.from[0] != it.to).collect()
}

#[derive(Default)]
struct Scanner<'a> {
    src: &'a str,
    files: &'a [File],
    module: Vec<String>,
    top_level: BTreeSet<String>,
    /// The first path segment of each name that the crate root imports.
    reexports: BTreeMap<String, String>,
    /// The modules whose names the crate root imports with a glob.
    globbed: Vec<String>,
    /// The public names of each top-level module, and the module or crate that they come from.
    exports: BTreeMap<String, BTreeMap<String, String>>,
    /// Whether the current `use` item is public.
    is_public: bool,
    references: Vec<Import>,
}

impl Scanner<'_> {
    fn scan_file(&mut self, stem: &str) {
        let paths = [".rs", "/mod.rs"].map(|suffix| format!("{}/{stem}{suffix}", self.src));
        let file = self.files.iter().find(|file| paths.contains(&file.path));
        let file = file.unwrap_or_else(|| panic!("none of {paths:?} exists"));
        let parsed = syn::parse_file(&file.text);
        self.visit_file(&parsed.unwrap_or_else(|error| panic!("{}: {error}", file.path)));
    }

    /// Records a path if it passes through the crate root.
    fn record(&mut self, path: &[String]) {
        let depth = self.module.len();
        let target = match path {
            _ if depth == 0 => None,
            [first, second, ..] if first == "crate" => Some(second),
            _ if path.iter().take(depth).all(|segment| segment == "super") => path.get(depth),
            _ => None,
        };
        if let Some(to) = target {
            self.references.push(Import { from: self.module.clone(), to: to.clone() });
        }
    }

    /// Records a public name of a top-level module. Without an `origin`, it is the module's own.
    fn export(&mut self, name: &Ident, origin: Option<&String>) {
        if let [module] = &self.module[..] {
            let exports = self.exports.entry(module.clone()).or_default();
            exports.insert(name.to_string(), origin.unwrap_or(module).clone());
        }
    }

    fn scan_use(&mut self, tree: &UseTree, prefix: &[String]) {
        let extend = |segment: &dyn ToString| [prefix, &[segment.to_string()]].concat();
        let (path, name) = match tree {
            UseTree::Path(it) => return self.scan_use(&it.tree, &extend(&it.ident)),
            UseTree::Group(it) => return it.items.iter().for_each(|it| self.scan_use(it, prefix)),
            UseTree::Glob(_) if self.module.is_empty() => {
                return self.globbed.extend(prefix.last().cloned());
            }
            UseTree::Glob(_) => return self.record(&extend(&"*")),
            UseTree::Name(it) => (extend(&it.ident), &it.ident),
            UseTree::Rename(it) => (extend(&it.ident), &it.rename),
        };
        self.record(&path);
        if self.is_public {
            let origin = path.iter().find(|it| *it != "crate").filter(|it| *it != "self");
            self.export(name, origin);
        }
        if self.module.is_empty()
            && let Some(origin) = path.into_iter().find(|it| it != "crate" && it != "self")
        {
            self.reexports.insert(name.to_string(), origin);
        }
    }
}

impl Visit<'_> for Scanner<'_> {
    fn visit_item(&mut self, item: &Item) {
        let attributes: &[Attribute] = match item {
            Item::Fn(it) => &it.attrs,
            Item::Impl(it) => &it.attrs,
            Item::Mod(it) => &it.attrs,
            Item::Use(it) => &it.attrs,
            _ => &[],
        };
        let definition = match item {
            Item::Enum(it) => Some((&it.vis, &it.ident)),
            Item::Fn(it) => Some((&it.vis, &it.sig.ident)),
            Item::Struct(it) => Some((&it.vis, &it.ident)),
            Item::Trait(it) => Some((&it.vis, &it.ident)),
            Item::Type(it) => Some((&it.vis, &it.ident)),
            _ => None,
        };
        if let Some((Visibility::Public(_), name)) = definition {
            self.export(name, None);
        }
        if !is_test_only(attributes) {
            visit::visit_item(self, item);
        }
    }

    fn visit_impl_item_fn(&mut self, item: &ImplItemFn) {
        if !is_test_only(&item.attrs) {
            visit::visit_impl_item_fn(self, item);
        }
    }

    fn visit_item_mod(&mut self, item: &ItemMod) {
        self.module.push(item.ident.to_string());
        self.top_level.insert(self.module[0].clone());
        match item.content {
            Some(_) => visit::visit_item_mod(self, item),
            None => self.scan_file(&self.module.join("/")),
        }
        self.module.pop();
    }

    fn visit_item_use(&mut self, item: &ItemUse) {
        self.is_public = matches!(item.vis, Visibility::Public(_));
        self.scan_use(&item.tree, &[]);
    }

    fn visit_path(&mut self, path: &syn::Path) {
        let segments: Vec<_> = path.segments.iter().map(|it| it.ident.to_string()).collect();
        self.record(&segments);
        visit::visit_path(self, path);
    }

    /// Macro arguments have no syntax tree, so their text is searched for paths.
    fn visit_macro(&mut self, call: &Macro) {
        let text = call.tokens.to_string().replace(" :: ", "::");
        for word in text.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c)) {
            self.record(&word.split("::").map(str::to_owned).collect::<Vec<_>>());
        }
        visit::visit_macro(self, call);
    }

    /// The path in `pub(in path)` is not an import.
    fn visit_visibility(&mut self, _: &Visibility) {}
}

fn is_test_only(attributes: &[Attribute]) -> bool {
    let mut lists = attributes.iter().filter_map(|it| it.meta.require_list().ok());
    lists.any(|list| list.path.is_ident("cfg") && list.tokens.to_string() == "test")
}
